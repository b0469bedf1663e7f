//! Two-phase commit steps in a log entry, which update this cohort's state for a transaction
//! attempt.
//!
//! ```text
//! step:      | kind u8 | id length u16 | id | fingerprint u64 | attempt u32 | by kind |
//! kind 1:    intent: | flags u8 (1 staged, 2 prepared, 4 committed, 8 division, 16 deadline)
//!            | [division u64] | [deadline u64] | owner u64 | time u64
//!            | participants u32 | hash u32 …
//!            | holds u32 | { table u64 | key length u16 | key } … | writes u32 | write … |
//! kind 2:    given up, with all earlier attempts
//! kind 3:    committed: | time u64 |
//! kind 4:    forgotten: the transaction is decided, and all participants know the outcome
//! ```
//!
//! An *intent* is stored in the same layout, prefixed with a version byte (1). It is kept until a
//! later step or decision for the same transaction supersedes it.

use super::{EntryError, Reader, Write, decode_write, encode_write};
use bytes::{BufMut, Bytes, BytesMut};
use skein_model::limits::{STORED_KEY_BYTES_MAX, TX_ID_DIGITS_MAX};
use skein_model::{TableId, TxClock, TxId};

/// The format version of a stored intent.
const HELD_VERSION: u8 = 1;
const STAGED: u8 = 1;
const PREPARED: u8 = 2;
const COMMITTED: u8 = 4;
const DIVIDED: u8 = 8;
const DEADLINE: u8 = 16;

/// The state of an undecided attempt in this cohort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// The transaction ID.
    pub id: TxId,
    /// A hash of the operations across all cohorts if the client chose the ID; otherwise zero.
    pub fingerprint: u64,
    /// The attempt number.
    pub attempt: u32,
    /// See [`Begin::division`](crate::rules::two_phase::Begin::division).
    pub division: u64,
    /// The coordinator's ID, if the attempt is staged in this cohort.
    pub staged: Option<u64>,
    /// The timestamp that this cohort assigned, if it has prepared rows.
    pub prepared: Option<TxClock>,
    /// The timestamp before which the attempt must commit. Requires cell version 0.10.
    pub deadline: Option<TxClock>,
    /// The commit timestamp, if the transaction is committed and the record remains only until all
    /// participants know the outcome.
    pub committed: Option<TxClock>,
    /// The participants, each identified by the hash of one of its rows. Set only in the cohort
    /// where the attempt is staged.
    pub participants: Vec<u32>,
    /// Rows that must not change before the transaction ends.
    pub holds: Vec<(TableId, Bytes)>,
    /// The versions to write if the transaction commits.
    pub writes: Vec<Write>,
}

/// A step of a transaction in this cohort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Stores this intent, replacing any earlier intent for the transaction.
    Intent(Intent),
    /// This attempt and all earlier ones are abandoned in this cohort.
    GivenUp {
        /// The transaction ID.
        id: TxId,
        /// See [`Intent::fingerprint`].
        fingerprint: u64,
        /// The last abandoned attempt.
        attempt: u32,
    },
    /// The transaction is committed, and the cohort writes the versions stored in the intent.
    Committed {
        /// The transaction ID.
        id: TxId,
        /// See [`Intent::fingerprint`].
        fingerprint: u64,
        /// The committed attempt.
        attempt: u32,
        /// The commit timestamp.
        time: TxClock,
    },
    /// Removes the transaction's intent, because only its outcome needs to be kept.
    Forgotten {
        /// The transaction ID.
        id: TxId,
    },
}

impl Intent {
    /// Encodes the intent for the store.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(256);
        out.put_u8(HELD_VERSION);
        encode_held(&mut out, self);
        out.freeze()
    }

    /// Decodes the output of [`Intent::encode`]. Returns an error if there are trailing bytes.
    pub fn decode(bytes: Bytes) -> Result<Intent, EntryError> {
        let mut r = Reader(bytes);
        match r.u8("held version")? {
            HELD_VERSION => {}
            found => return Err(EntryError::OtherVersion { found }),
        }
        match decode_step(&mut r)? {
            Step::Intent(held) if r.0.is_empty() => Ok(held),
            _ => Err(EntryError::Malformed { what: "held attempt" }),
        }
    }
}

fn encode_head(out: &mut BytesMut, kind: u8, id: &TxId, fingerprint: u64, attempt: u32) {
    out.put_u8(kind);
    out.put_u16_le(id.as_be_bytes().len() as u16);
    out.put_slice(id.as_be_bytes());
    out.put_u64_le(fingerprint);
    out.put_u32_le(attempt);
}

fn encode_held(out: &mut BytesMut, held: &Intent) {
    encode_head(out, 1, &held.id, held.fingerprint, held.attempt);
    let flag = |flag, set| if set { flag } else { 0 };
    out.put_u8(
        flag(STAGED, held.staged.is_some())
            | flag(PREPARED, held.prepared.is_some())
            | flag(COMMITTED, held.committed.is_some())
            | flag(DIVIDED, held.division != 0)
            | flag(DEADLINE, held.deadline.is_some()),
    );
    if held.division != 0 {
        out.put_u64_le(held.division);
    }
    if let Some(deadline) = held.deadline {
        out.put_u64_le(deadline.0);
    }
    out.put_u64_le(held.staged.unwrap_or(0));
    out.put_u64_le(held.committed.or(held.prepared).unwrap_or(TxClock::ZERO).0);
    out.put_u32_le(held.participants.len() as u32);
    held.participants.iter().for_each(|hash| out.put_u32_le(*hash));
    out.put_u32_le(held.holds.len() as u32);
    for (table, key) in &held.holds {
        out.put_u64_le(table.0);
        out.put_u16_le(key.len() as u16);
        out.put_slice(key);
    }
    out.put_u32_le(held.writes.len() as u32);
    for write in &held.writes {
        encode_write(out, write.table, &write.key, write.value.as_ref(), &write.info);
    }
}

pub(super) fn encode_step(out: &mut BytesMut, step: &Step) {
    match step {
        Step::Intent(held) => encode_held(out, held),
        Step::GivenUp { id, fingerprint, attempt } => encode_head(out, 2, id, *fingerprint, *attempt),
        Step::Committed { id, fingerprint, attempt, time } => {
            encode_head(out, 3, id, *fingerprint, *attempt);
            out.put_u64_le(time.0);
        }
        Step::Forgotten { id } => encode_head(out, 4, id, 0, 0),
    }
}

pub(super) fn decode_step(r: &mut Reader) -> Result<Step, EntryError> {
    let kind = r.u8("step")?;
    let id_len = r.u16("ID length")?;
    let id = TxId::from_be_bytes(&r.bytes(id_len as usize, TX_ID_DIGITS_MAX / 2, "ID")?);
    let fingerprint = r.u64("fingerprint")?;
    let attempt = r.u32("attempt")?;
    match kind {
        1 => decode_held(r, id, fingerprint, attempt).map(Step::Intent),
        2 => Ok(Step::GivenUp { id, fingerprint, attempt }),
        3 => Ok(Step::Committed { id, fingerprint, attempt, time: TxClock(r.u64("time")?) }),
        4 if fingerprint == 0 && attempt == 0 => Ok(Step::Forgotten { id }),
        _ => Err(EntryError::Malformed { what: "step" }),
    }
}

fn decode_held(r: &mut Reader, id: TxId, fingerprint: u64, attempt: u32) -> Result<Intent, EntryError> {
    let flags = r.u8("flags")?;
    let division = if flags & DIVIDED == 0 { 0 } else { r.u64("division")? };
    if (flags & DIVIDED != 0) != (division != 0) {
        return Err(EntryError::Malformed { what: "division" });
    }
    let deadline = if flags & DEADLINE == 0 { None } else { Some(TxClock(r.u64("deadline")?)) };
    let flags = flags & !(DIVIDED | DEADLINE);
    let owner = r.u64("owner")?;
    let time = TxClock(r.u64("time")?);
    let (staged, prepared, committed) = match flags {
        0 | STAGED | PREPARED => (flags == STAGED, flags == PREPARED, false),
        3 => (true, true, false),
        // A committed record is staged in this cohort but no longer prepared, because its rows have
        // already been written.
        5 => (true, false, true),
        _ => return Err(EntryError::Malformed { what: "flags" }),
    };
    if (!staged && owner != 0) || (!prepared && !committed && time != TxClock::ZERO) {
        return Err(EntryError::Malformed { what: "flags" });
    }
    let mut participants = Vec::new();
    for _ in 0..r.u32("participants")? {
        participants.push(r.u32("participant")?);
    }
    let mut holds = Vec::new();
    for _ in 0..r.u32("holds")? {
        let table = TableId(r.u64("table")?);
        let key_len = r.u16("key length")?;
        holds.push((table, r.bytes(key_len as usize, STORED_KEY_BYTES_MAX, "key")?));
    }
    let mut writes = Vec::new();
    for _ in 0..r.u32("writes")? {
        writes.push(decode_write(r)?);
    }
    Ok(Intent {
        id,
        fingerprint,
        attempt,
        division,
        staged: staged.then_some(owner),
        prepared: prepared.then_some(time),
        deadline,
        committed: committed.then_some(time),
        participants,
        holds,
        writes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_model::access::UserNumber;
    use skein_model::{ContentType, Value, VersionInfo};
    use skein_testkit::golden;

    fn held() -> impl Strategy<Value = Intent> {
        let key = || proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        let value =
            proptest::option::of(key().prop_map(|bytes| Value { content_type: ContentType::Json, bytes }));
        let write = (any::<u64>(), key(), value).prop_map(|(table, key, value)| Write {
            table: TableId(table),
            key,
            value,
            info: VersionInfo { author: (table % 2 == 0).then_some(UserNumber(7)), ttl: None, origin: None },
        });
        let hold = (any::<u64>(), key()).prop_map(|(table, key)| (TableId(table), key));
        let part = (
            proptest::option::of(any::<u64>()),
            proptest::option::of(any::<u64>()),
            any::<bool>(),
            proptest::collection::vec(any::<u32>(), 0..4),
        );
        (
            proptest::collection::vec(any::<u8>(), 0..24),
            any::<u64>(),
            any::<u32>(),
            part,
            proptest::collection::vec(hold, 0..3),
            proptest::collection::vec(write, 0..3),
        )
            .prop_map(
                |(id, fingerprint, attempt, (staged, time, committed, participants), holds, writes)| {
                    let committed = committed && staged.is_some();
                    Intent {
                        id: TxId::from_be_bytes(&id),
                        fingerprint,
                        attempt,
                        division: fingerprint % 3,
                        staged,
                        prepared: if committed { None } else { time.map(TxClock) },
                        deadline: (attempt % 2 == 0).then_some(TxClock(fingerprint)),
                        committed: committed.then_some(TxClock(time.unwrap_or(9))),
                        participants,
                        holds,
                        writes,
                    }
                },
            )
    }

    fn step() -> impl Strategy<Value = Step> {
        (held(), 0..4u8, any::<u64>()).prop_map(|(held, kind, time)| match kind {
            0 => Step::GivenUp { id: held.id, fingerprint: held.fingerprint, attempt: held.attempt },
            1 => Step::Committed {
                id: held.id,
                fingerprint: held.fingerprint,
                attempt: held.attempt,
                time: TxClock(time),
            },
            2 => Step::Forgotten { id: held.id },
            _ => Step::Intent(held),
        })
    }

    proptest! {
        #[test]
        fn a_step_comes_back_as_it_was(step in step()) {
            let mut out = BytesMut::new();
            encode_step(&mut out, &step);
            let mut r = Reader(out.freeze());
            prop_assert_eq!(decode_step(&mut r), Ok(step));
            prop_assert!(r.0.is_empty());
        }

        #[test]
        fn a_held_attempt_comes_back_from_the_store_and_not_if_it_is_cut_short(held in held(), cut in 1..20usize) {
            let bytes = held.encode();
            prop_assert!(Intent::decode(bytes.slice(..bytes.len() - cut.min(bytes.len()))).is_err());
            prop_assert_eq!(Intent::decode(bytes), Ok(held));
        }

        #[test]
        fn any_bytes_are_a_held_attempt_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Intent::decode(Bytes::from(bytes));
        }
    }

    #[test]
    fn golden_steps() {
        let encode = |step: &Step| {
            let mut out = BytesMut::new();
            encode_step(&mut out, step);
            out.freeze()
        };
        let (format, steps) = (crate::rules::entry::ENTRY_VERSION, step().prop_map(|it| encode(&it)));
        golden::check_samples("transaction_steps", format, steps, |it| decode_step(&mut Reader(it)), encode);
    }
}
