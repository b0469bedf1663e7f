//! The catch-up log for live migration, which records changes to a slice while its rows are copied
//! to another cohort. The source replica keeps the changes in memory until the importer has fetched
//! them.
//!
//! A change log is created before the first chunk is read, and records every applied change in log
//! order until the slice is frozen. The chunks and the change log come from the same replica, so
//! together they contain all of the data even if the leader changes. If the replica is lost, or its
//! unfetched changes exceed the size limit, the importer starts a new change log. It then rescans
//! the rows for everything written since the previous change log was created.
//!
//! The chunks already contain any versions written before the rows were read, so the change log
//! omits those versions. Otherwise the importer would have to insert each one beneath later
//! versions, which is many times more expensive than adding a new version.
//!
//! Items are stored consecutively. All integers are little-endian:
//!
//! ```text
//! versions: | 1 | time u64 | writes u32 | write … |         (write as in an entry)
//! record:   | 2 | id length u16 | id | length u16 | the record as it is stored |
//! TTL:      | 3 | extension |                                (as in an entry)
//! ```

use crate::rules::entry::{
    EntryError, Reader, Write, decode_extension, decode_write, encode_extension, encode_write,
};
use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use skein_model::limits::TX_ID_DIGITS_MAX;
use skein_model::probe::{self, Probe};
use skein_model::system_tables::{MARKERS, RANGES};
use skein_model::{RaftGroupId, Slice, TxClock, TxId, locked};
use skein_storage::rows::{ExtractPosition, Rows, StoredOutcome, TtlExtension, TxRecord};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A change log is dropped after being idle for this long.
pub const CHANGE_LOG_KEPT_FOR: Duration = Duration::from_secs(30);
/// The maximum number of change logs on one replica.
const CHANGE_LOGS_MAX: usize = 64;
/// The memory overhead of an item, in bytes.
const OVERHEAD: usize = 64;
/// The number of items processed before the lock is released.
const ITEMS_MAX: usize = 4096;
/// The tag byte for an item that contains versions.
const VERSIONS: u8 = 1;
/// The tag byte for a TTL extension item.
const EXTENSION: u8 = 3;

/// A recorded change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item {
    /// Versions were written.
    Versions {
        /// The timestamp of the versions.
        time: TxClock,
        /// The writes; never empty.
        writes: Vec<Write>,
    },
    /// A transaction record was written.
    Record {
        /// The transaction.
        id: TxId,
        /// The record.
        record: TxRecord,
    },
    /// A sliding TTL was extended.
    Extension(TtlExtension),
}

/// Decodes the items of a [`ChangeLog`].
pub fn decode_items(bytes: Bytes) -> Result<Vec<Item>, EntryError> {
    let mut r = Reader(bytes);
    let mut items = Vec::new();
    while !r.0.is_empty() {
        items.push(match r.u8("change log item")? {
            VERSIONS => {
                let time = TxClock(r.u64("time")?);
                let mut writes = Vec::new();
                for _ in 0..r.u32("writes")? {
                    writes.push(decode_write(&mut r)?);
                }
                Item::Versions { time, writes }
            }
            2 => {
                let length = r.u16("ID length")? as usize;
                let id = TxId::from_be_bytes(&r.bytes(length, TX_ID_DIGITS_MAX / 2, "ID")?);
                let length = r.u16("record length")? as usize;
                let record = r.bytes(length, usize::MAX, "record")?;
                let record =
                    TxRecord::decode(&record).map_err(|_| EntryError::Malformed { what: "record" })?;
                Item::Record { id, record }
            }
            EXTENSION => Item::Extension(decode_extension(&mut r)?),
            _ => return Err(EntryError::Malformed { what: "change log item" }),
        });
    }
    Ok(items)
}

fn encode_versions(slice: Slice, time: TxClock, writes: &[Write]) -> Option<Bytes> {
    // A range operation is finished before its slice moves, so only its effects are needed.
    let own =
        || writes.iter().filter(|write| write.table != RANGES && slice.contains(write.table, &write.key));
    let count = own().count();
    if count == 0 {
        return None;
    }
    let mut out = BytesMut::new();
    out.put_u8(VERSIONS);
    out.put_u64_le(time.0);
    out.put_u32_le(count as u32);
    own()
        .for_each(|write| encode_write(&mut out, write.table, &write.key, write.value.as_ref(), &write.info));
    Some(out.freeze())
}

/// Appends table events to encoded items.
pub(crate) fn with_table_events(items: &[u8], rows: &Rows) -> Bytes {
    let mut out = BytesMut::from(items);
    for (table, state) in rows.table_states() {
        for (marker, time) in state.markers(table) {
            let (key, value) = (marker.key(), Some(state.value_of(&marker)));
            let marker = Write { table: MARKERS, key, value, info: Default::default() };
            out.extend(encode_versions(Slice::ALL, time, &[marker]));
        }
    }
    out.freeze()
}

fn encode_record(id: &TxId, record: &TxRecord) -> Bytes {
    let (id, record) = (id.as_be_bytes(), record.encode());
    let mut out = BytesMut::with_capacity(5 + id.len() + record.len());
    out.put_u8(2);
    out.put_u16_le(id.len() as u16);
    out.put_slice(id);
    out.put_u16_le(record.len() as u16);
    out.put_slice(&record);
    out.freeze()
}

/// The scope of a change log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLogScope {
    /// The slice to export.
    pub slice: Slice,
    /// The slice covering all of the cohort's rows; see
    /// [`Extract::of`](skein_storage::rows::Extract::of).
    pub of: Slice,
    /// The importer.
    pub to: RaftGroupId,
    /// The importer's epoch.
    pub epoch: u64,
}

/// For each chunk, the position up to which rows were read and the number of items logged before
/// the read.
///
/// If a chunk is requested twice, the exporter cannot know which result the importer used, so the
/// positions are treated as unknown from then on.
#[derive(Default)]
struct ReadProgress {
    chunks: Vec<(ExtractPosition, u64)>,
    /// Only versions after this timestamp were read.
    since: TxClock,
    is_unclear: bool,
}

impl ReadProgress {
    /// When the number of chunks exceeds this limit, adjacent chunks are merged in pairs.
    const CHUNKS_MAX: usize = 1024;

    fn note(
        &mut self,
        from: &ExtractPosition,
        next: Option<&ExtractPosition>,
        since: TxClock,
        items_before: u64,
    ) {
        let goes_on =
            self.chunks.last().map_or(*from == ExtractPosition::default(), |(last, _)| last == from);
        if !goes_on || self.is_unclear {
            probe::reached(Probe::ChunkAgain);
            *self = ReadProgress { is_unclear: true, ..ReadProgress::default() };
            return;
        }
        self.since = self.since.max(since);
        self.chunks.extend(next.map(|next| (next.clone(), items_before)));
        if ReadProgress::CHUNKS_MAX < self.chunks.len() {
            let joined =
                self.chunks.chunks(2).filter_map(|both| Some((both.last()?.0.clone(), both.first()?.1)));
            self.chunks = joined.collect();
        }
    }

    /// Whether the exported chunks already contain this write from the given change log item.
    fn has(&self, item: u64, time: TxClock, write: &Write) -> bool {
        let before = self.chunks.partition_point(|(until, _)| !until.is_past(write.table, &write.key));
        self.since < time && self.chunks.get(before).is_some_and(|(_, items_before)| item < *items_before)
    }
}

struct ChangeLog {
    of: ChangeLogScope,
    read: ReadProgress,
    items: VecDeque<Bytes>,
    /// The number of items that were fetched and removed.
    fetched: u64,
    bytes: usize,
    /// The total size of all items, including those that were removed.
    bytes_written: u64,
    /// The total size of the chunks of stored rows that were exported.
    bytes_exported: u64,
    /// The exporter's clock ceiling, set when the slice is frozen. No items are added afterwards.
    frozen: Option<TxClock>,
    /// Whether the change log exceeded its limits and is unusable.
    lost: bool,
    asked: Instant,
}

/// A batch of items from a change log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLogChunk {
    /// The encoded items, for [`decode_items`]; may be empty.
    pub items: Bytes,
    /// The number of the next item to request.
    pub next: u64,
    /// The exporter's ceiling, if the slice is frozen and these are the last items.
    pub frozen: Option<TxClock>,
    /// The number of bytes left to fetch after this batch.
    pub behind: u64,
}

/// The change logs of a replica.
pub(crate) struct ChangeLogs {
    change_logs: Mutex<Kept>,
    any: AtomicBool,
    /// The maximum number of unfetched bytes. If this limit is exceeded, the largest change log is
    /// dropped.
    bytes_max: usize,
}

#[derive(Default)]
struct Kept {
    next: u64,
    change_logs: BTreeMap<u64, ChangeLog>,
}

impl ChangeLogs {
    /// Creates an empty set of change logs. `bytes_max` limits their total size.
    pub(crate) fn new(bytes_max: usize) -> ChangeLogs {
        ChangeLogs { change_logs: Mutex::default(), any: AtomicBool::new(false), bytes_max }
    }

    /// Starts a change log for a slice, which may already be frozen, and returns its number. Drops
    /// any earlier log for the same slice and importer. If there are too many logs, also evicts the
    /// least recently used log.
    pub(crate) fn begin(&self, of: ChangeLogScope, frozen: Option<TxClock>, now: Instant) -> u64 {
        let mut kept = locked(&self.change_logs);
        kept.change_logs.retain(|_, change_log| (change_log.of.slice, change_log.of.to) != (of.slice, of.to));
        if CHANGE_LOGS_MAX <= kept.change_logs.len() {
            let oldest = kept
                .change_logs
                .iter()
                .min_by_key(|(_, change_log)| change_log.asked)
                .map(|(number, _)| *number);
            oldest.map(|number| kept.change_logs.remove(&number));
        }
        kept.next += 1;
        let number = kept.next;
        let read = ReadProgress::default();
        let change_log = ChangeLog {
            of,
            read,
            items: VecDeque::new(),
            fetched: 0,
            bytes: 0,
            bytes_written: 0,
            bytes_exported: 0,
            frozen,
            lost: false,
            asked: now,
        };
        kept.change_logs.insert(number, change_log);
        self.any.store(true, Ordering::Release);
        number
    }

    /// Whether there are any change logs. If not, changes need not be recorded.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Drops all change logs, because the rows were replaced.
    pub(crate) fn clear(&self) {
        let mut kept = locked(&self.change_logs);
        kept.change_logs.clear();
        self.any.store(false, Ordering::Release);
    }

    /// The scope of a change log, if it exists and is complete.
    pub(crate) fn of(&self, number: u64, now: Instant) -> Option<ChangeLogScope> {
        let mut kept = locked(&self.change_logs);
        let change_log = kept.change_logs.get_mut(&number).filter(|change_log| !change_log.lost)?;
        change_log.asked = now;
        Some(change_log.of)
    }

    /// Returns about `bytes_max` bytes of items, starting at item `from`. Earlier items are
    /// removed. `None` if the change log is lost.
    pub(crate) fn fetch(
        &self,
        number: u64,
        from: u64,
        bytes_max: usize,
        now: Instant,
    ) -> Option<ChangeLogChunk> {
        let mut kept = locked(&self.change_logs);
        let change_log = kept.change_logs.get_mut(&number)?;
        change_log.asked = now;
        if change_log.lost || from < change_log.fetched {
            kept.change_logs.remove(&number);
            return None;
        }
        while change_log.fetched < from {
            let item = change_log.items.pop_front()?;
            change_log.bytes -= item.len() + OVERHEAD;
            change_log.fetched += 1;
        }
        let (mut out, mut next, mut counted) = (BytesMut::new(), from, 0);
        for item in change_log.items.iter().take(ITEMS_MAX) {
            if !out.is_empty() && bytes_max < out.len() + item.len() {
                break;
            }
            out.put_slice(&change_log.left_of(next, item));
            counted += item.len() + OVERHEAD;
            next += 1;
        }
        let is_last = next - from == change_log.items.len() as u64;
        let behind = (change_log.bytes - counted) as u64;
        Some(ChangeLogChunk {
            items: out.freeze(),
            next,
            frozen: change_log.frozen.filter(|_| is_last),
            behind,
        })
    }

    /// The total number of items appended to a change log so far.
    pub(crate) fn items(&self, number: u64) -> u64 {
        let kept = locked(&self.change_logs);
        kept.change_logs
            .get(&number)
            .map_or(0, |change_log| change_log.fetched + change_log.items.len() as u64)
    }

    /// Records that a chunk was read for the importer: its start and end positions, the lower bound
    /// `since` on its versions, and the length of the change log at the time of the read.
    pub(crate) fn read(
        &self,
        number: u64,
        from: &ExtractPosition,
        next: Option<&ExtractPosition>,
        since: TxClock,
        items: u64,
    ) {
        if let Some(change_log) = locked(&self.change_logs).change_logs.get_mut(&number) {
            change_log.read.note(from, next, since, items);
        }
    }

    /// Records the size of an exported chunk, and returns whether the export must speed up.
    ///
    /// New versions add to the rows that remain to be read, so an export that is slower than the
    /// writers may never end. It should be twice as fast. The first writes are ignored, so that
    /// short exports are never urgent.
    ///
    /// If `rounds` slices are copied one after another, the waiting ones grow, too. Their writes
    /// are assumed to equal this slice's. Ignoring them would double the time in every round.
    pub(crate) fn exported(&self, number: u64, bytes: usize, rounds: u32) -> bool {
        locked(&self.change_logs).change_logs.get_mut(&number).is_some_and(|it| {
            it.bytes_exported += bytes as u64;
            it.bytes_exported / 2 + self.bytes_max as u64 / 4 < it.bytes_written.saturating_mul(rounds.into())
        })
    }

    /// Records applied versions with their timestamp, and the record of their transaction.
    pub(crate) fn committed(&self, id: &TxId, record: &TxRecord, time: TxClock, writes: &[Write]) {
        self.each(|change_log| {
            if let Some(versions) = encode_versions(change_log.of.slice, time, writes) {
                change_log.push(versions);
            }
            change_log.record(id, record);
        });
    }

    /// Records the outcome of a transaction without writes.
    pub(crate) fn recorded(&self, id: &TxId, record: &TxRecord) {
        self.each(|change_log| change_log.record(id, record));
    }

    /// Records a TTL extension.
    pub(crate) fn extended(&self, extension: &TtlExtension) {
        self.each(|change_log| {
            if change_log.of.slice.contains(extension.table, &extension.key) {
                let mut item = BytesMut::from(&[EXTENSION][..]);
                encode_extension(&mut item, extension);
                change_log.push(item.freeze());
            }
        });
    }

    /// Records that a slice was frozen.
    pub(crate) fn frozen(&self, slice: Slice, to: RaftGroupId, epoch: u64, ceiling: TxClock) {
        self.each(|change_log| {
            if change_log.of.slice == slice && change_log.of.to == to && change_log.of.epoch == epoch {
                change_log.frozen = Some(ceiling);
            }
        });
    }

    /// Drops change logs from earlier epochs.
    pub(crate) fn over(&self, slice: Slice, to: RaftGroupId, epoch: u64) {
        let mut kept = locked(&self.change_logs);
        kept.change_logs.retain(|_, it| it.of.slice != slice || it.of.to != to || epoch <= it.of.epoch);
        self.any.store(!kept.change_logs.is_empty(), Ordering::Release);
    }

    /// Drops idle change logs.
    pub(crate) fn tidy(&self, now: Instant) {
        let mut kept = locked(&self.change_logs);
        kept.change_logs.retain(|_, change_log| now < change_log.asked + CHANGE_LOG_KEPT_FOR);
        self.any.store(!kept.change_logs.is_empty(), Ordering::Release);
    }

    fn each(&self, update: impl Fn(&mut ChangeLog)) {
        let mut kept = locked(&self.change_logs);
        kept.change_logs
            .values_mut()
            .filter(|change_log| !change_log.lost && change_log.frozen.is_none())
            .for_each(update);
        while self.bytes_max < kept.change_logs.values().map(|change_log| change_log.bytes).sum()
            && let Some(largest) = kept.change_logs.values_mut().max_by_key(|change_log| change_log.bytes)
        {
            largest.lose();
        }
    }
}

impl ChangeLog {
    fn push(&mut self, item: Bytes) {
        self.bytes += item.len() + OVERHEAD;
        self.bytes_written += item.len() as u64;
        self.items.push_back(item);
    }

    /// The part of an item that the chunks do not contain; may be empty.
    fn left_of(&self, number: u64, item: &Bytes) -> Bytes {
        if item.first() != Some(&VERSIONS) || self.read.chunks.is_empty() {
            return item.clone();
        }
        let decoded = decode_items(item.clone()).ok().and_then(|mut items| items.pop());
        let Some(Item::Versions { time, mut writes }) = decoded else { return item.clone() };
        let count = writes.len();
        writes.retain(|write| !self.read.has(number, time, write));
        match writes.len() < count {
            true => encode_versions(self.of.slice, time, &writes).unwrap_or_default(),
            false => item.clone(),
        }
    }

    fn lose(&mut self) {
        probe::reached(Probe::ChangeLogLost);
        self.lost = true;
        self.items = VecDeque::new();
        self.bytes = 0;
    }

    /// Filters transaction records by the same rule as row extraction.
    fn record(&mut self, id: &TxId, record: &TxRecord) {
        let anchor = id.anchor();
        let for_rows = !self.of.of.has(anchor) || matches!(record.outcome, StoredOutcome::GivenUp { .. });
        if for_rows || self.of.slice.has(anchor) {
            self.push(encode_record(id, record));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{ContentType, TableId, Value, row_hash};

    const TO: RaftGroupId = RaftGroupId(9);
    const BYTES_MAX: usize = 8 << 20;

    fn half(number: i64) -> Slice {
        Slice::new(number, 2).unwrap()
    }

    fn of(number: i64, epoch: u64) -> ChangeLogScope {
        ChangeLogScope { slice: half(number), of: Slice::ALL, to: TO, epoch }
    }

    fn write(key: u8) -> Write {
        let value = Value { content_type: ContentType::Json, bytes: Bytes::from(vec![b'1'; 10]) };
        Write {
            table: TableId(1),
            key: Bytes::from(vec![key]),
            value: key.is_multiple_of(2).then_some(value),
            info: skein_model::VersionInfo::default(),
        }
    }

    fn record(time: u64) -> TxRecord {
        let outcome = StoredOutcome::Committed(TxClock(time));
        TxRecord { outcome, fingerprint: 3, decided_at: TxClock(time) }
    }

    fn commit(change_logs: &ChangeLogs, number: u8) -> (TxId, Vec<Write>) {
        let (id, writes) = (TxId::from_be_bytes(&[number]), vec![write(number), write(number + 1)]);
        change_logs.committed(&id, &record(number.into()), TxClock(number.into()), &writes);
        (id, writes)
    }

    #[tokio::test(start_paused = true)]
    async fn a_tail_tells_what_is_done_to_its_rows_in_order_until_the_seal() {
        let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
        commit(&change_logs, 1);
        let number = change_logs.begin(of(1, 4), None, now);
        let mut wanted = Vec::new();
        for at in 2..40u8 {
            let (id, writes) = commit(&change_logs, at);
            let time = TxClock(at.into());
            let writes: Vec<Write> =
                writes.into_iter().filter(|w| row_hash(w.table, &w.key) & 1 == 1).collect();
            if !writes.is_empty() {
                wanted.push(Item::Versions { time, writes });
            }
            if id.anchor() & 1 == 1 {
                wanted.push(Item::Record { id, record: record(at.into()) });
            }
        }
        // A freeze for a different epoch or slice does not affect this change log.
        change_logs.frozen(half(1), TO, 3, TxClock(1));
        change_logs.frozen(half(0), TO, 4, TxClock(1));
        let (mut found, mut from) = (Vec::new(), 0);
        loop {
            let intent = change_logs.fetch(number, from, 60, now).unwrap();
            // Unacknowledged items are returned again.
            assert_eq!(change_logs.fetch(number, from, 60, now).as_ref(), Some(&intent));
            assert_eq!(intent.frozen, None);
            if intent.next == from {
                assert_eq!(intent.behind, 0);
                break;
            }
            from = intent.next;
            found.extend(decode_items(intent.items).unwrap());
        }
        assert_eq!(found, wanted);
        change_logs.frozen(half(1), TO, 4, TxClock(77));
        commit(&change_logs, 50);
        let last = change_logs.fetch(number, from, 60, now).unwrap();
        assert_eq!((last.items.len(), last.frozen), (0, Some(TxClock(77))));
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_written_before_its_row_was_read_is_not_told_unless_a_chunk_may_have_been_read_twice() {
        let position = |step: u8, key: &[u8]| {
            let after = if key.is_empty() { vec![] } else { [&1u64.to_be_bytes()[..], key].concat() };
            ExtractPosition::decode(&[&[step][..], &after].concat()).unwrap()
        };
        let (start, middle, end) = (ExtractPosition::default(), position(0, &[100]), position(1, &[]));
        // Write rows 0 to 199, one per item, before, between and after two chunk reads.
        let items_before = |again: bool| {
            let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
            let all = ChangeLogScope { slice: Slice::ALL, ..of(0, 1) };
            let number = change_logs.begin(all, None, now);
            let mut since = 0;
            let mut write_all = |time: u64| {
                for key in 0..200 {
                    change_logs.each(|change_log| {
                        change_log.push(encode_versions(Slice::ALL, TxClock(time), &[write(key)]).unwrap())
                    });
                }
                since += 200;
            };
            write_all(5);
            let items = change_logs.items(number);
            write_all(6);
            change_logs.read(number, &start, Some(&middle), TxClock(4), items);
            if again {
                change_logs.read(number, &start, Some(&middle), TxClock(4), change_logs.items(number));
            }
            change_logs.read(number, &middle, Some(&end), TxClock(4), change_logs.items(number));
            write_all(7);
            let (mut items_before, mut from) = (Vec::new(), 0);
            while from < since {
                let intent = change_logs.fetch(number, from, 4000, now).unwrap();
                from = intent.next;
                items_before.extend(decode_items(intent.items).unwrap());
            }
            let one = |item: Item| match item {
                Item::Versions { time, writes } => (time.0, writes[0].key[0]),
                Item::Record { .. } | Item::Extension(_) => unreachable!("there were none"),
            };
            items_before.into_iter().map(one).collect::<Vec<_>>()
        };
        let times = |times: &[u64], keys: std::ops::Range<u8>| {
            times.iter().flat_map(|time| keys.clone().map(|key| (*time, key))).collect::<Vec<_>>()
        };
        let expected = [times(&[6], 0..101), times(&[7], 0..200)].concat();
        assert_eq!(items_before(false), expected);
        assert_eq!(items_before(true), times(&[5, 6, 7], 0..200));
    }

    #[tokio::test(start_paused = true)]
    async fn aborted_attempts_go_to_every_importer_as_do_transactions_with_their_anchor_elsewhere() {
        let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
        let elsewhere = ChangeLogScope { slice: Slice::new(1, 4).unwrap(), of: half(1), to: TO, epoch: 1 };
        let (here, there) = (change_logs.begin(of(0, 1), None, now), change_logs.begin(elsewhere, None, now));
        let id = (0..=255u8).map(|n| TxId::from_be_bytes(&[n])).find(|id| id.anchor() & 3 == 2).unwrap();
        change_logs.recorded(&id, &record(5));
        let outcome = StoredOutcome::GivenUp { attempt: 2 };
        let odd = (0..=255u8).map(|n| TxId::from_be_bytes(&[n])).find(|id| id.anchor() & 3 == 3).unwrap();
        change_logs.recorded(&odd, &TxRecord { outcome, ..record(6) });
        change_logs.recorded(&odd, &record(7));
        let count =
            |number| decode_items(change_logs.fetch(number, 0, 999, now).unwrap().items).unwrap().len();
        assert_eq!((count(here), count(there)), (2, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_log_that_outgrows_its_bounds_or_has_no_reader_is_dropped() {
        let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
        let number = change_logs.begin(of(0, 1), None, now);
        let mut big = (0..=255u8).map(write).find(|w| row_hash(w.table, &w.key) & 1 == 0).unwrap();
        big.value = Some(Value { content_type: ContentType::Json, bytes: Bytes::from(vec![b'1'; 1 << 20]) });
        let odd = (0..=255u8).map(|n| TxId::from_be_bytes(&[n])).find(|id| id.anchor() & 1 == 1).unwrap();
        let small = change_logs.begin(of(1, 1), None, now);
        for time in 0..=(BYTES_MAX >> 20) as u64 {
            change_logs.committed(&odd, &record(time), TxClock(time), std::slice::from_ref(&big));
        }
        assert_eq!(change_logs.fetch(number, 0, 1, now), None);
        assert!(change_logs.fetch(small, 0, 1, now).is_some(), "only the largest is given up");
        let number = change_logs.begin(of(0, 1), None, now);
        change_logs.tidy(now + CHANGE_LOG_KEPT_FOR / 2);
        assert!(change_logs.any() && change_logs.of(number, now + CHANGE_LOG_KEPT_FOR / 2).is_some());
        change_logs.tidy(now + CHANGE_LOG_KEPT_FOR);
        assert!(change_logs.any());
        change_logs.tidy(now + 2 * CHANGE_LOG_KEPT_FOR);
        assert!(!change_logs.any() && change_logs.fetch(number, 0, 1, now).is_none());
    }

    #[test]
    fn slices_that_are_copied_in_turn_take_no_longer_than_one_large_slice() {
        const STORED: usize = 256 << 20;
        const WRITTEN_PER_STEP: usize = 1 << 20;
        for slices in [1, 4, 16] {
            let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
            let (item, mut steps) = (Bytes::from(vec![0; WRITTEN_PER_STEP / slices]), 0);
            for epoch in 1..=slices {
                let (number, mut copied) = (change_logs.begin(of(0, epoch as u64), None, now), 0);
                while copied < (STORED + steps * WRITTEN_PER_STEP) / slices {
                    steps += 1;
                    assert!(steps * WRITTEN_PER_STEP < 2 * STORED, "slice {epoch} of {slices} is late");
                    change_logs.each(|it| it.push(item.clone()));
                    change_logs.fetch(number, change_logs.items(number), 1, now).unwrap();
                    // In the worst case, the throttle passes only urgent chunks.
                    while change_logs.exported(number, 0, slices as u32) {
                        change_logs.exported(number, item.len(), slices as u32);
                        copied += item.len();
                        assert!(copied < 4 * STORED, "slice {epoch} of {slices} is always urgent");
                    }
                }
            }
        }
    }

    #[test]
    fn an_export_is_urgent_while_it_is_not_twice_as_fast_as_the_writers() {
        const MIB: usize = 1 << 20;
        let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
        let number = change_logs.begin(of(0, 1), None, now);
        let is_urgent = [1, 1, 1, 1, 1, 2, 3, 2, 2, 1].map(|exported| {
            change_logs.each(|it| it.push(vec![0; MIB].into()));
            // Fetching the changes does not reduce the rows that remain.
            change_logs.fetch(number, change_logs.items(number), 1, now).unwrap();
            change_logs.exported(number, exported * MIB, 1)
        });
        assert_eq!(is_urgent, [false, false, false, false, true, true, false, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_attempt_ends_the_tail_of_an_earlier_one() {
        let (change_logs, now) = (ChangeLogs::new(BYTES_MAX), Instant::now());
        let (first, other) = (change_logs.begin(of(0, 1), None, now), change_logs.begin(of(1, 1), None, now));
        change_logs.over(half(0), TO, 2);
        assert!(change_logs.of(first, now).is_none() && change_logs.of(other, now).is_some());
        let again = change_logs.begin(of(1, 1), Some(TxClock(5)), now);
        assert!(change_logs.of(other, now).is_none());
        assert_eq!(change_logs.fetch(again, 0, 1, now).unwrap().frozen, Some(TxClock(5)));
    }
}
