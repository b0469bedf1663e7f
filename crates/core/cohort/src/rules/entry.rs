//! The content of a cohort's Raft entry: decided transactions, in timestamp order.
//!
//! The sequencer checks conditions before proposing, so an entry contains outcomes and can be
//! applied regardless of the state of the rows. The layout, with little-endian integers, is also
//! documented in `docs/format/index.md`:
//!
//! ```text
//! | version u8 = 7 | term u64 | first u64 | proposer u64 | sequence u64 | ceiling u64 |
//! | decisions u32 | decision … |
//! | horizons u32 | { flag u8 (0 default, 1 table) | table u64 | time u64 } … |
//! | steps u32 | step … |                        (see `entry/step.rs`)
//! | ownership steps u32 | ownership step … |    (see `entry/ownership_step.rs`)
//! | extensions u32 | { table u64 | key length u16 | key | version u64 | time u64 } … |
//! decision: | id length u16 | id | fingerprint u64 | outcome u8 | time u64 | op u32
//!           | writes u32 | write … |
//! write:    | table u64 | key length u16 | key | header | [value length u32 | value] |
//! header:   as of a stored version, without its time (see `skein_storage::rows::VersionHeader`)
//! outcome:  0 committed at time, 1 collision at op, 2 stale at op with latest time, 3 aborted,
//!           4 a change refused at op, with the reason in place of the time
//! ```
//!
//! Replicas apply ownership steps first, then other steps, then decisions, and finally TTL
//! extensions.
//!
//! An entry depends on its proposer's earlier entries, because its conditions were checked against
//! their writes. It is therefore valid only at its intended position: it must be appended in the
//! term in which it was proposed, and must either directly follow its predecessor or be the first
//! entry in its leadership period. Replicas treat any other entry as *void* and ignore it. This
//! matters when a replica loses and regains leadership between two entries, or when the log rejects
//! one entry and accepts the next.

use crate::rules::ownership::OwnershipStep;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use skein_model::limits::{CONTENT_TYPE_BYTES_MAX, STORED_KEY_BYTES_MAX, TX_ID_DIGITS_MAX, VALUE_BYTES_MAX};
use skein_model::{ContentType, PatchFault, Refusal, TableId, TxClock, TxId, TxOutcome, Value, VersionInfo};
use skein_storage::rows::{TtlExtension, VersionHeader, put_header};

mod ownership_step;
mod step;

pub use step::{Intent, Step};
use step::{decode_step, encode_step};

/// The format version that this build reads and writes.
pub const ENTRY_VERSION: u8 = 7;

const _: () = assert!(STORED_KEY_BYTES_MAX <= u16::MAX as usize, "a key's length has to fit in 16 bits");
const _: () = assert!(TX_ID_DIGITS_MAX / 2 <= u16::MAX as usize, "an ID's length has to fit in 16 bits");

/// A version that a committed transaction adds to a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
    /// The new value; `None` for a tombstone.
    pub value: Option<Value>,
    /// The version's metadata.
    pub info: VersionInfo,
}

/// A decided transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The transaction ID.
    pub id: TxId,
    /// A hash of the operations if the client chose the ID; otherwise zero.
    pub fingerprint: u64,
    /// The outcome.
    pub outcome: TxOutcome,
    /// The versions to add; empty unless committed.
    pub writes: Vec<Write>,
}

/// The leadership period in which an entry was proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryLeadership {
    /// The term in which the proposer was the leader.
    pub term: u64,
    /// The sequence number of the first entry in this leadership period.
    pub first: u64,
}

/// The last entry that took effect. The next entry must follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Predecessor {
    /// See [`WriteEntry::proposer`].
    pub proposer: u64,
    /// See [`WriteEntry::sequence`].
    pub sequence: u64,
}

/// One Raft entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteEntry {
    /// The leadership period in which the entry was proposed.
    pub leadership: EntryLeadership,
    /// Identifies the proposer's process run: a random number chosen when the replica was opened.
    pub proposer: u64,
    /// The entry's sequence number within the proposer's process run, used to identify the entry
    /// when it is applied.
    pub sequence: u64,
    /// An upper bound on all issued and promised timestamps, until a later entry changes it.
    pub ceiling: TxClock,
    /// The horizons (oldest readable timestamps) that this entry advances, by table. `None` stands
    /// for all tables without their own horizon.
    pub horizons: Vec<(Option<TableId>, TxClock)>,
    /// The decided transactions. Committed transactions are in timestamp order.
    pub decisions: Vec<Decision>,
    /// Steps of multi-cohort transactions.
    pub steps: Vec<Step>,
    /// Changes to the set of slices that this cohort owns.
    pub ownership_steps: Vec<OwnershipStep>,
    /// Sliding TTL extensions.
    pub extensions: Vec<TtlExtension>,
}

/// The bytes could not be decoded as an entry in a known format version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The entry was written by a different release.
    #[error(
        "the entry has format version {found}, but this release supports only version {ENTRY_VERSION}; \
         start the release that wrote it"
    )]
    OtherVersion {
        /// The entry's version.
        found: u8,
    },
    /// The entry is too short, too long, or has an invalid field.
    #[error("the entry has an invalid field: {what}")]
    Malformed {
        /// The field at which decoding stopped.
        what: &'static str,
    },
}

/// Encodes an entry, one decision at a time.
#[derive(Debug)]
pub struct EntryBuilder {
    bytes: BytesMut,
    count_at: usize,
    ceiling_at: usize,
    count: u32,
    horizons: Vec<(Option<TableId>, TxClock)>,
    steps: BytesMut,
    step_count: u32,
    ownership_steps: BytesMut,
    ownership_step_count: u32,
    extensions: BytesMut,
    extension_count: u32,
}

impl EntryBuilder {
    /// Starts an entry without decisions.
    pub fn new(leadership: EntryLeadership, proposer: u64, sequence: u64) -> EntryBuilder {
        let mut bytes = BytesMut::with_capacity(512);
        bytes.put_u8(ENTRY_VERSION);
        bytes.put_u64_le(leadership.term);
        bytes.put_u64_le(leadership.first);
        bytes.put_u64_le(proposer);
        bytes.put_u64_le(sequence);
        let ceiling_at = bytes.len();
        bytes.put_u64_le(0);
        let count_at = bytes.len();
        bytes.put_u32_le(0);
        EntryBuilder {
            bytes,
            count_at,
            ceiling_at,
            count: 0,
            horizons: Vec::new(),
            steps: BytesMut::new(),
            step_count: 0,
            ownership_steps: BytesMut::new(),
            ownership_step_count: 0,
            extensions: BytesMut::new(),
            extension_count: 0,
        }
    }

    /// Starts a decision. Must be followed by exactly `writes` calls to [`EntryBuilder::write`].
    pub fn decision(&mut self, id: &TxId, fingerprint: u64, outcome: &TxOutcome, writes: usize) {
        let id = id.as_be_bytes();
        self.count += 1;
        self.bytes.reserve(id.len() + 32);
        self.bytes.put_u16_le(id.len() as u16);
        self.bytes.put_slice(id);
        self.bytes.put_u64_le(fingerprint);
        let (kind, time, op) = match outcome {
            TxOutcome::Committed(time) => (0, *time, 0),
            TxOutcome::Refused(Refusal::Collision { op }) => (1, TxClock::ZERO, *op),
            TxOutcome::Refused(Refusal::Stale { op, latest }) => (2, *latest, *op),
            TxOutcome::Aborted => (3, TxClock::ZERO, 0),
            TxOutcome::Refused(Refusal::Change { op, why }) => (4, TxClock(why.code()), *op),
        };
        self.bytes.put_u8(kind);
        self.bytes.put_u64_le(time.0);
        self.bytes.put_u32_le(op);
        self.bytes.put_u32_le(writes as u32);
    }

    /// Adds a version to the last decision.
    pub fn write(&mut self, table: TableId, key: &[u8], value: Option<&Value>, info: &VersionInfo) {
        encode_write(&mut self.bytes, table, key, value, info);
    }

    /// Adds a step of a multi-cohort transaction.
    pub fn step(&mut self, step: &Step) {
        self.step_count += 1;
        encode_step(&mut self.steps, step);
    }

    /// Adds an ownership step.
    pub fn ownership_step(&mut self, step: &OwnershipStep) {
        self.ownership_step_count += 1;
        ownership_step::encode(&mut self.ownership_steps, step);
    }

    /// Adds a TTL extension.
    pub fn extension(&mut self, extension: &TtlExtension) {
        self.extension_count += 1;
        encode_extension(&mut self.extensions, extension);
    }

    /// Adds horizons to raise.
    pub fn horizons(&mut self, horizons: &[(Option<TableId>, TxClock)]) {
        self.horizons.extend_from_slice(horizons);
    }

    /// The encoded size so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.steps.len() + self.ownership_steps.len() + self.extensions.len()
    }

    /// Completes the entry.
    pub fn finish(mut self, ceiling: TxClock) -> Bytes {
        self.bytes[self.ceiling_at..self.ceiling_at + 8].copy_from_slice(&ceiling.0.to_le_bytes());
        self.bytes[self.count_at..self.count_at + 4].copy_from_slice(&self.count.to_le_bytes());
        self.bytes.put_u32_le(self.horizons.len() as u32);
        for (table, time) in &self.horizons {
            self.bytes.put_u8(u8::from(table.is_some()));
            self.bytes.put_u64_le(table.map_or(0, |t| t.0));
            self.bytes.put_u64_le(time.0);
        }
        self.bytes.put_u32_le(self.step_count);
        self.bytes.unsplit(self.steps);
        self.bytes.put_u32_le(self.ownership_step_count);
        self.bytes.unsplit(self.ownership_steps);
        self.bytes.put_u32_le(self.extension_count);
        self.bytes.unsplit(self.extensions);
        self.bytes.freeze()
    }
}

/// The size of a decision without its ID and writes, in bytes.
const DECISION_BYTES_MIN: usize = 27;

/// The size of a tombstone with an empty key, in bytes.
const WRITE_BYTES_MIN: usize = 11;

/// Reads an entry's fields sequentially. Errors name the field at which the input ran out.
pub(crate) struct Reader(pub(crate) Bytes);

impl Reader {
    /// Caps an allocation of `count` items at the number that could fit in the remaining input,
    /// given that each item takes at least `bytes_min` bytes.
    fn at_most(&self, count: u32, bytes_min: usize) -> usize {
        (count as usize).min(self.0.len() / bytes_min)
    }

    pub(crate) fn u8(&mut self, what: &'static str) -> Result<u8, EntryError> {
        self.0.try_get_u8().map_err(|_| EntryError::Malformed { what })
    }
    pub(crate) fn u16(&mut self, what: &'static str) -> Result<u16, EntryError> {
        self.0.try_get_u16_le().map_err(|_| EntryError::Malformed { what })
    }
    pub(crate) fn u32(&mut self, what: &'static str) -> Result<u32, EntryError> {
        self.0.try_get_u32_le().map_err(|_| EntryError::Malformed { what })
    }
    pub(crate) fn u64(&mut self, what: &'static str) -> Result<u64, EntryError> {
        self.0.try_get_u64_le().map_err(|_| EntryError::Malformed { what })
    }
    pub(crate) fn bytes(
        &mut self,
        bytes: usize,
        max: usize,
        what: &'static str,
    ) -> Result<Bytes, EntryError> {
        if max.min(self.0.len()) < bytes {
            return Err(EntryError::Malformed { what });
        }
        Ok(self.0.split_to(bytes))
    }
}

impl WriteEntry {
    /// Whether the entry takes effect, given that it was appended in `term` and that `before` is
    /// the last entry that took effect.
    pub fn counts(&self, term: u64, before: Predecessor) -> bool {
        let follows =
            before.proposer == self.proposer && before.sequence.checked_add(1) == Some(self.sequence);
        self.leadership.term == term && (follows || self.sequence == self.leadership.first)
    }

    /// Returns the identifier against which the next entry's position is validated.
    pub fn as_predecessor(&self) -> Predecessor {
        Predecessor { proposer: self.proposer, sequence: self.sequence }
    }

    /// Decodes an entry. Keys and values share the memory of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<WriteEntry, EntryError> {
        let mut r = Reader(bytes);
        match r.u8("version")? {
            ENTRY_VERSION => {}
            found => return Err(EntryError::OtherVersion { found }),
        }
        let leadership = EntryLeadership { term: r.u64("term")?, first: r.u64("first")? };
        let proposer = r.u64("proposer")?;
        let sequence = r.u64("sequence")?;
        let ceiling = TxClock(r.u64("ceiling")?);
        let count = r.u32("decision count")?;
        let mut decisions = Vec::with_capacity(r.at_most(count, DECISION_BYTES_MIN));
        for _ in 0..count {
            decisions.push(decode_decision(&mut r)?);
        }
        let mut horizons = Vec::new();
        for _ in 0..r.u32("horizon count")? {
            let flag = r.u8("horizon flag")?;
            let table = TableId(r.u64("horizon table")?);
            let time = TxClock(r.u64("horizon timestamp")?);
            horizons.push((
                match flag {
                    0 => None,
                    1 => Some(table),
                    _ => return Err(EntryError::Malformed { what: "horizon flag" }),
                },
                time,
            ));
        }
        let mut steps = Vec::new();
        for _ in 0..r.u32("step count")? {
            steps.push(decode_step(&mut r)?);
        }
        let mut ownership_steps = Vec::new();
        for _ in 0..r.u32("ownership step count")? {
            ownership_steps.push(ownership_step::decode(&mut r)?);
        }
        let mut extensions = Vec::new();
        for _ in 0..r.u32("extension count")? {
            extensions.push(decode_extension(&mut r)?);
        }
        if !r.0.is_empty() {
            return Err(EntryError::Malformed { what: "end" });
        }
        Ok(WriteEntry {
            leadership,
            proposer,
            sequence,
            ceiling,
            horizons,
            decisions,
            steps,
            ownership_steps,
            extensions,
        })
    }
}

fn decode_decision(r: &mut Reader) -> Result<Decision, EntryError> {
    let id_len = r.u16("ID length")?;
    let id = TxId::from_be_bytes(&r.bytes(id_len as usize, TX_ID_DIGITS_MAX / 2, "ID")?);
    let fingerprint = r.u64("fingerprint")?;
    let kind = r.u8("outcome")?;
    let time = TxClock(r.u64("time")?);
    let op = r.u32("operation")?;
    let outcome = match kind {
        0 => TxOutcome::Committed(time),
        1 => TxOutcome::Refused(Refusal::Collision { op }),
        2 => TxOutcome::Refused(Refusal::Stale { op, latest: time }),
        3 => TxOutcome::Aborted,
        4 => {
            let why = PatchFault::of_code(time.0).ok_or(EntryError::Malformed { what: "reason" })?;
            TxOutcome::Refused(Refusal::Change { op, why })
        }
        _ => return Err(EntryError::Malformed { what: "outcome" }),
    };
    let count = r.u32("write count")?;
    if count != 0 && !matches!(outcome, TxOutcome::Committed(_)) {
        return Err(EntryError::Malformed { what: "write count" });
    }
    let mut writes = Vec::with_capacity(r.at_most(count, WRITE_BYTES_MIN));
    for _ in 0..count {
        writes.push(decode_write(r)?);
    }
    Ok(Decision { id, fingerprint, outcome, writes })
}

pub(crate) fn encode_extension(out: &mut BytesMut, extension: &TtlExtension) {
    out.put_u64_le(extension.table.0);
    out.put_u16_le(extension.key.len() as u16);
    out.put_slice(&extension.key);
    out.put_u64_le(extension.version.0);
    out.put_u64_le(extension.time.0);
}

pub(crate) fn decode_extension(r: &mut Reader) -> Result<TtlExtension, EntryError> {
    let (table, length) = (TableId(r.u64("table")?), r.u16("key length")?);
    let key = r.bytes(length.into(), STORED_KEY_BYTES_MAX, "key")?;
    Ok(TtlExtension { table, key, version: TxClock(r.u64("version")?), time: TxClock(r.u64("time")?) })
}

pub(crate) fn decode_write(r: &mut Reader) -> Result<Write, EntryError> {
    let table = TableId(r.u64("table")?);
    let key_len = r.u16("key length")?;
    let key = r.bytes(key_len as usize, STORED_KEY_BYTES_MAX, "key")?;
    let malformed = |what| EntryError::Malformed { what };
    let (VersionHeader { content_type, info }, bytes) =
        VersionHeader::decode(&r.0).map_err(|_| malformed("version header"))?;
    r.0.advance(bytes);
    let value = match content_type {
        None => None,
        Some(ContentType::Other(name) | ContentType::Large(name)) if CONTENT_TYPE_BYTES_MAX < name.len() => {
            return Err(malformed("content type"));
        }
        Some(content_type) => {
            let len = r.u32("value length")?;
            Some(Value { content_type, bytes: r.bytes(len as usize, VALUE_BYTES_MAX, "value")? })
        }
    };
    Ok(Write { table, key, value, info })
}

pub(crate) fn encode_write(
    out: &mut BytesMut,
    table: TableId,
    key: &[u8],
    value: Option<&Value>,
    info: &VersionInfo,
) {
    // The margin keeps the fields around a large value from reallocating the buffer.
    out.reserve(key.len() + 24 + value.map_or(0, |v| v.bytes.len() + v.bytes.len() / 64));
    out.put_u64_le(table.0);
    out.put_u16_le(key.len() as u16);
    out.put_slice(key);
    put_header(out, value, info);
    if let Some(value) = value {
        out.put_u32_le(value.bytes.len() as u32);
        out.put_slice(&value.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_model::access::UserNumber;
    use skein_model::{RaftGroupId, Slice};
    use skein_testkit::golden;
    use std::sync::Arc;

    const LEADERSHIP: EntryLeadership = EntryLeadership { term: 5, first: 2 };

    fn value() -> impl Strategy<Value = Option<Value>> {
        proptest::option::of((any::<bool>(), proptest::collection::vec(any::<u8>(), 0..40)).prop_map(
            |(json, bytes)| Value {
                content_type: if json { ContentType::Json } else { ContentType::Other(Arc::from("text/x")) },
                bytes: Bytes::from(bytes),
            },
        ))
    }

    fn decision() -> impl Strategy<Value = Decision> {
        let author = proptest::option::of(any::<u32>());
        let write = (any::<u64>(), proptest::collection::vec(any::<u8>(), 0..20), value(), author).prop_map(
            |(t, k, value, author)| Write {
                table: TableId(t),
                key: Bytes::from(k),
                value,
                info: VersionInfo { author: author.map(UserNumber), ttl: None, origin: None },
            },
        );
        (
            proptest::collection::vec(any::<u8>(), 0..24),
            any::<u64>(),
            0..5u8,
            any::<u64>(),
            any::<u32>(),
            proptest::collection::vec(write, 0..4),
        )
            .prop_map(|(id, fingerprint, kind, time, op, writes)| Decision {
                id: TxId::from_be_bytes(&id),
                fingerprint,
                outcome: match kind {
                    0 => TxOutcome::Committed(TxClock(time)),
                    1 => TxOutcome::Refused(Refusal::Collision { op }),
                    2 => TxOutcome::Refused(Refusal::Stale { op, latest: TxClock(time) }),
                    3 => TxOutcome::Refused(Refusal::Change { op, why: PatchFault::TestFailed }),
                    _ => TxOutcome::Aborted,
                },
                writes: if kind == 0 { writes } else { Vec::new() },
            })
    }

    fn encode(entry: &WriteEntry) -> Bytes {
        let mut builder = EntryBuilder::new(entry.leadership, entry.proposer, entry.sequence);
        builder.horizons(&entry.horizons);
        for d in &entry.decisions {
            builder.decision(&d.id, d.fingerprint, &d.outcome, d.writes.len());
            for w in &d.writes {
                builder.write(w.table, &w.key, w.value.as_ref(), &w.info);
            }
        }
        entry.ownership_steps.iter().for_each(|step| builder.ownership_step(step));
        entry.extensions.iter().for_each(|extension| builder.extension(extension));
        builder.finish(entry.ceiling)
    }

    fn any_ownership_step() -> impl Strategy<Value = OwnershipStep> {
        let bytes = || proptest::collection::vec(any::<u8>(), 1..30).prop_map(Bytes::from);
        let about = (0..5u32, any::<u32>(), any::<u64>(), any::<u64>());
        (0..8u8, about, proptest::option::of(bytes()), bytes(), any::<u64>(), any::<u64>()).prop_map(
            |(kind, (log, number, other, epoch), next, chunk, settled, rows)| {
                let slice = Slice::new((number & ((1 << log) - 1)).into(), 1 << log).unwrap();
                let (from, to, settled) = (RaftGroupId(other), RaftGroupId(other), TxClock(settled));
                match kind {
                    0 => OwnershipStep::StartImport { slice, from, epoch },
                    1 => OwnershipStep::ImportRows { epoch, settled, next, rows, chunk },
                    2 => OwnershipStep::ImportChanges { epoch, items: chunk },
                    3 => OwnershipStep::Open { epoch },
                    4 => OwnershipStep::CancelImport { epoch },
                    5 => OwnershipStep::StartExport { slice, to, epoch },
                    6 => OwnershipStep::Freeze { slice, to, epoch },
                    _ => OwnershipStep::CancelExport { slice, to, epoch },
                }
            },
        )
    }

    proptest! {
        #[test]
        fn an_entry_comes_back_as_it_was(
            term: u64, first: u64, proposer: u64, sequence: u64, ceiling: u64,
            horizons in proptest::collection::vec((proptest::option::of(any::<u64>()), any::<u64>()), 0..3),
            decisions in proptest::collection::vec(decision(), 0..4),
            ownership_steps in proptest::collection::vec(any_ownership_step(), 0..3),
        ) {
            let horizons = horizons.into_iter().map(|(t, h)| (t.map(TableId), TxClock(h))).collect();
            let entry = WriteEntry { leadership: EntryLeadership { term, first }, proposer, sequence, ceiling: TxClock(ceiling), horizons, decisions, steps: vec![], ownership_steps,
                extensions: vec![TtlExtension { table: TableId(term), key: "k".into(), version: TxClock(first), time: TxClock(ceiling) }] };
            prop_assert_eq!(WriteEntry::decode(encode(&entry)), Ok(entry));
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = WriteEntry::decode(Bytes::from(bytes));
        }

        #[test]
        fn an_entry_cut_short_is_refused(decisions in proptest::collection::vec(decision(), 1..3), cut in 1..40usize) {
            let entry = WriteEntry { leadership: LEADERSHIP, proposer: 1, sequence: 2, ceiling: TxClock(3), horizons: vec![], decisions, steps: vec![], ownership_steps: vec![], extensions: vec![] };
            let bytes = encode(&entry);
            prop_assert!(WriteEntry::decode(bytes.slice(..bytes.len() - cut.min(bytes.len()))).is_err());
        }
    }

    #[test]
    fn writes_of_a_transaction_that_was_not_committed_are_refused() {
        for outcome in [
            TxOutcome::Refused(Refusal::Collision { op: 0 }),
            TxOutcome::Refused(Refusal::Stale { op: 0, latest: TxClock(1) }),
            TxOutcome::Aborted,
        ] {
            let mut builder = EntryBuilder::new(LEADERSHIP, 1, 2);
            builder.decision(&TxId::from_be_bytes(&[1]), 0, &outcome, 1);
            builder.write(TableId(1), b"key", None, &VersionInfo::default());
            let malformed = EntryError::Malformed { what: "write count" };
            assert_eq!(WriteEntry::decode(builder.finish(TxClock(3))), Err(malformed), "{outcome:?}");
        }
    }

    #[test]
    fn an_entry_counts_only_in_its_term_and_after_its_predecessor() {
        let entry = |sequence| {
            WriteEntry::decode(EntryBuilder::new(LEADERSHIP, 1, sequence).finish(TxClock(3))).unwrap()
        };
        let (first, second, third) = (entry(2), entry(3), entry(4));
        let another = Predecessor { proposer: 9, sequence: 2 };
        assert!(first.counts(5, another));
        assert!(!first.counts(6, another) && !first.counts(4, another));
        assert!(second.counts(5, first.as_predecessor()));
        assert!(!second.counts(6, first.as_predecessor()));
        assert!(!second.counts(5, another));
        // The second entry was rejected, and the third was accepted.
        assert!(!third.counts(5, first.as_predecessor()));
    }

    #[test]
    fn an_entry_of_another_release_is_refused_by_version() {
        for found in [0, 4, 9] {
            let entry = Bytes::copy_from_slice(&[found, 0, 0]);
            assert_eq!(WriteEntry::decode(entry), Err(EntryError::OtherVersion { found }));
        }
    }

    #[test]
    fn golden_entries() {
        let entries = (decision(), any_ownership_step()).prop_map(|(decision, step)| {
            let extension =
                TtlExtension { table: TableId(9), key: "k".into(), version: TxClock(10), time: TxClock(11) };
            encode(&WriteEntry {
                leadership: LEADERSHIP,
                proposer: 1,
                sequence: 3,
                ceiling: TxClock(4),
                horizons: vec![(None, TxClock(6)), (Some(TableId(7)), TxClock(8))],
                decisions: vec![decision],
                steps: vec![],
                ownership_steps: vec![step],
                extensions: vec![extension],
            })
        });
        golden::check_samples("cohort_entries", ENTRY_VERSION, entries, WriteEntry::decode, encode);
    }
}
