//! The memtable: entries written to a keyspace that are not yet flushed to an SSTable.
//!
//! Optimised for cheap inserts by a single writer. Entries are appended in write order. A hash
//! table maps each key to its newest entry, and each entry links to the previous entry for that
//! key. Sorting is deferred until a range read or flush. Sorting in bulk on the distinguishing key
//! bytes is much faster than ordered insertion, because a skip list or tree incurs a CPU cache miss
//! at every step.
//!
//! ```text
//! chunks: | 512 entries | 512 entries | ...    full, and never changed again
//! tail:   | up to 511 entries |                at the end of what was written
//! runs:   positions of entries in the order of their keys, over chunks that a range read met
//! ```
//!
//! A range read sorts any chunks that are not yet in a run, then merges runs until each is at least
//! twice as long as the next. This keeps both the number of runs and the number of sorts per entry
//! small. The tail is short enough for a linear search. In an indexed buffer, runs hold only the
//! newest entry for each key, which links to the older entries. A range read therefore advances
//! past a row in one step, however often the row was written.

use super::lock;
use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Place;
use lsm_tree::SeqNo;
use skein_model::{Order, read_locked, write_locked};
use std::cmp::{Ordering, Reverse};
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64;

/// The number of entries in a chunk.
const CHUNK: usize = 512;

/// The number of entries that can be sorted in a fraction of a millisecond.
const QUICKLY_SORTED: usize = 4096;

/// The per-entry overhead in bytes: the entry struct, its slots in the hash table and runs, and
/// allocator rounding.
const ENTRY_BYTES: u64 = 128;

/// The number of key bytes compared at a time.
const MARKED_BYTES: usize = 7;

/// A sentinel position meaning "no entry". A buffer would need to grow to 2^39 bytes for a real
/// entry to have this position.
const NONE: u32 = u32::MAX;

/// A single write to a key.
#[derive(Debug, Clone)]
pub(super) struct BufferEntry {
    pub(super) key: Bytes,
    /// The value; `None` for a deletion.
    pub(super) value: Option<Bytes>,
    /// The sequence number of the entry's batch.
    pub(super) seqno: SeqNo,
    /// Position of the key's previous entry; only set in an indexed buffer.
    previous: u32,
}

impl BufferEntry {
    /// Wraps an entry read from an SSTable. It is older than all entries in memory.
    pub(super) fn of_table(key: Bytes, value: Option<Bytes>) -> BufferEntry {
        BufferEntry { key, value, seqno: 0, previous: NONE }
    }
}

type Chunks = Vec<Arc<Vec<BufferEntry>>>;

/// Entry positions in ascending key order. Entries for the same key are ordered newest first; an
/// indexed buffer includes only the newest.
type Run = Arc<Vec<u32>>;

/// The in-memory entries for one keyspace. Supports a single writer and any number of readers.
pub(super) struct Buffer {
    is_indexed: bool,
    state: RwLock<BufferState>,
    runs: Mutex<Runs>,
}

#[derive(Default)]
struct BufferState {
    chunks: Arc<Chunks>,
    tail: Vec<BufferEntry>,
    /// The newest entry for each key.
    newest: HashTable<NewestOf>,
}

#[derive(Clone, Copy)]
struct NewestOf {
    /// 32 bits of the key's hash. The full keys are compared only if these bits match.
    hash: u32,
    at: u32,
}

#[derive(Default)]
struct Runs {
    /// The chunks that the runs point into.
    chunks: Arc<Chunks>,
    runs: Vec<Run>,
}

impl Buffer {
    /// Creates an empty buffer. Point lookups use a hash index if `is_indexed` is set, and a range
    /// read otherwise.
    pub(super) fn new(is_indexed: bool) -> Buffer {
        Buffer { is_indexed, state: RwLock::default(), runs: Mutex::default() }
    }

    /// An empty buffer of the same kind.
    pub(super) fn new_like(&self) -> Buffer {
        Buffer::new(self.is_indexed)
    }

    /// The number of keys in an indexed buffer; 0 without an index.
    pub(super) fn keys(&self) -> usize {
        read_locked(&self.state).newest.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        let state = read_locked(&self.state);
        state.tail.is_empty() && state.chunks.is_empty()
    }

    /// Whether there is an entry with this sequence number or a later one.
    pub(super) fn reaches(&self, seqno: SeqNo) -> bool {
        let state = read_locked(&self.state);
        state.tail.last().or_else(|| state.chunks.last()?.last()).is_some_and(|last| seqno <= last.seqno)
    }

    /// The total size of the selected values, in bytes. An indexed buffer counts only the newest
    /// entry of each key.
    pub(super) fn value_bytes(&self, selects: &dyn Fn(&[u8]) -> bool) -> usize {
        let state = read_locked(&self.state);
        let size = |it: &BufferEntry| it.value.as_ref().filter(|it| selects(it)).map_or(0, Bytes::len);
        let all = state.chunks.iter().flat_map(|chunk| chunk.iter()).chain(&state.tail).map(size).sum();
        match self.is_indexed && all != 0 {
            true => state.newest.iter().map(|it| size(state.entry(it.at))).sum(),
            false => all,
        }
    }

    /// Selects the most recent entries that fit in approximately `bytes` of memory. Returns their
    /// starting sequence number and the number of bytes left over.
    pub(super) fn latest(&self, bytes: u64) -> (SeqNo, u64) {
        let state = read_locked(&self.state);
        let mut left = bytes;
        for entries in std::iter::once(&state.tail).chain(state.chunks.iter().rev().map(|chunk| &**chunk)) {
            let size = |entry: &BufferEntry| entry.key.len() + entry.value.as_ref().map_or(0, Bytes::len);
            let taken = entries.iter().map(size).sum::<usize>() as u64 + entries.len() as u64 * ENTRY_BYTES;
            if left < taken {
                return (entries.last().map_or(0, |last| last.seqno + 1), 0);
            }
            left -= taken;
        }
        (0, left)
    }

    /// Appends a batch of entries. `seqno` must be higher than in all earlier calls. A later entry
    /// for a key supersedes an earlier one, even within a batch. Returns the approximate memory
    /// used, in bytes.
    pub(super) fn append(&self, entries: Vec<(Bytes, Option<Bytes>)>, seqno: SeqNo) -> u64 {
        let mut bytes = 0;
        let mut state = write_locked(&self.state);
        let state = &mut *state;
        for (key, value) in entries {
            bytes += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64 + ENTRY_BYTES;
            let previous = if self.is_indexed { state.index(&key) } else { NONE };
            state.tail.push(BufferEntry { key, value, seqno, previous });
            if state.tail.len() == CHUNK {
                let full = std::mem::replace(&mut state.tail, Vec::with_capacity(CHUNK));
                Arc::make_mut(&mut state.chunks).push(Arc::new(full));
            }
        }
        bytes
    }

    /// The newest value of a key with a sequence number lower than `below`. `Some(None)` if that
    /// entry is a deletion, `None` if there is no such entry.
    pub(super) fn get(&self, key: &[u8], below: SeqNo) -> Option<Option<Bytes>> {
        if !self.is_indexed {
            return self.range(Bound::Included(key), Bound::Included(key), below).next().map(|e| e.value);
        }
        let state = read_locked(&self.state);
        let hash = short_hash(key);
        let is_it = |newest: &NewestOf| newest.hash == hash && state.entry(newest.at).key == key;
        let mut at = state.newest.find(spread(hash), is_it)?.at;
        while at != NONE {
            let entry = state.entry(at);
            if entry.seqno < below {
                return Some(entry.value.clone());
            }
            at = entry.previous;
        }
        None
    }

    /// Iterates over the keys between two bounds in ascending order, yielding each key's newest
    /// entry with a sequence number lower than `below`. Deletions are included, and later writes
    /// are not visible.
    pub(super) fn range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, below: SeqNo) -> Entries {
        self.range_in(Order::Ascending, from, to, 0..below)
    }

    /// Like [`Buffer::range`], but in the given order. Entries older than the start of `seqnos` may
    /// be omitted.
    pub(super) fn range_in(
        &self,
        order: Order,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        seqnos: Range<SeqNo>,
    ) -> Entries {
        let below = seqnos.end;
        let old_chunks = |chunks: &Chunks| {
            chunks.partition_point(|it| it.last().is_some_and(|it| it.seqno < seqnos.start))
        };
        let (chunks, tail) = {
            let state = read_locked(&self.state);
            let leads = lead_of(from, u128::MIN)..=lead_of(to, u128::MAX);
            let wanted = |e: &&BufferEntry| {
                leads.contains(&lead(&e.key))
                    && e.seqno < below
                    && is_after(&e.key, from)
                    && is_before(&e.key, to)
            };
            let recent = &state.tail[state.tail.partition_point(|e| e.seqno < seqnos.start)..];
            let mut tail: Vec<BufferEntry> = recent.iter().rev().filter(wanted).cloned().collect();
            // A stable sort keeps the newest entry of a key first.
            tail.sort_by(|a, b| order.compare(&a.key, &b.key));
            (state.chunks.clone(), tail)
        };
        let (chunks, runs) =
            if old_chunks(&chunks) == chunks.len() { (chunks, Vec::new()) } else { self.runs_over(chunks) };
        let first_recent = old_chunks(&chunks) * CHUNK;
        let mut entries = Entries {
            cursors: Vec::with_capacity(runs.len()),
            tail: tail.into_iter().peekable(),
            chunks,
            is_indexed: self.is_indexed,
            order,
            below,
            last: None,
        };
        for mut run in runs.into_iter().rev() {
            let first = run.partition_point(|at| !is_after(&entry(&entries.chunks, *at).key, from));
            let count = run[first..].partition_point(|at| is_before(&entry(&entries.chunks, *at).key, to));
            let mut part = first..first + count;
            // Runs cover consecutive chunks, so one old entry shows that the earlier runs are old.
            let is_last = run.first().is_some_and(|at| (*at as usize) < first_recent);
            if first_recent != 0 {
                run = Arc::new(run[part].iter().copied().filter(|at| first_recent <= *at as usize).collect());
                part = 0..run.len();
            }
            entries.put_back(match order {
                Order::Ascending => Cursor { run, next: part, lower: 0..0 },
                Order::Descending => Cursor { run, next: 0..0, lower: part },
            });
            if is_last {
                break;
            }
        }
        entries
    }

    /// Whether a range read would have few entries to sort, and would not need to wait for another
    /// reader to finish sorting.
    pub(super) fn is_nearly_sorted(&self) -> bool {
        let chunks = read_locked(&self.state).chunks.len();
        let Ok(runs) = self.runs.try_lock() else { return false };
        let mut sorted = chunks.saturating_sub(runs.chunks.len()) * CHUNK;
        for run in runs.runs.iter().rev() {
            if sorted == 0 || 2 * sorted <= run.len() {
                break;
            }
            sorted += run.len();
        }
        sorted <= QUICKLY_SORTED
    }

    /// Sorts all chunks in preparation for a flush. The lock is released during the sort, which may
    /// be slow and would otherwise block range reads.
    pub(super) fn sort(&self) {
        let chunks = read_locked(&self.state).chunks.clone();
        let (covered, runs) = {
            let runs = lock(&self.runs);
            (runs.chunks.len(), runs.runs.clone())
        };
        if covered == chunks.len() && runs.len() <= 1 {
            return;
        }
        let known = runs.iter().flat_map(|run| run.iter().copied());
        let run = Arc::new(self.run(known.chain(positions(covered, chunks.len())).collect(), &chunks));
        let mut runs = lock(&self.runs);
        if runs.chunks.len() <= chunks.len() {
            *runs = Runs { chunks, runs: vec![run] };
        }
    }

    /// Returns sorted runs that cover at least `chunks`, together with the chunks that they point
    /// into.
    fn runs_over(&self, chunks: Arc<Chunks>) -> (Arc<Chunks>, Vec<Run>) {
        let mut runs = lock(&self.runs);
        let covered = runs.chunks.len();
        if covered < chunks.len() {
            runs.runs.push(Arc::new(self.run(positions(covered, chunks.len()), &chunks)));
            runs.chunks = chunks;
        }
        let runs = &mut *runs;
        while let [.., older, newer] = &runs.runs[..]
            && older.len() < 2 * newer.len()
        {
            let both = older.iter().chain(newer.iter()).copied().collect();
            let merged = self.run(both, &runs.chunks);
            runs.runs.pop();
            runs.runs.pop();
            runs.runs.push(Arc::new(merged));
        }
        (runs.chunks.clone(), runs.runs.clone())
    }

    fn run(&self, positions: Vec<u32>, chunks: &Chunks) -> Vec<u32> {
        let mut run = sorted(positions, chunks);
        if self.is_indexed {
            run.dedup_by(|later, first| entry(chunks, *later).key == entry(chunks, *first).key);
        }
        run
    }
}

impl BufferState {
    fn entry(&self, at: u32) -> &BufferEntry {
        entry_of(&self.chunks, &self.tail, at)
    }

    /// Indexes the entry about to be appended as the newest for `key`. Returns the position of the
    /// previous entry.
    fn index(&mut self, key: &[u8]) -> u32 {
        let BufferState { chunks, tail, newest } = self;
        let at = u32::try_from(chunks.len() * CHUNK + tail.len()).unwrap_or(NONE);
        assert!(at < NONE, "a write buffer has at most {NONE} entries");
        let hash = short_hash(key);
        let is_it = |newest: &NewestOf| newest.hash == hash && entry_of(chunks, tail, newest.at).key == key;
        match newest.entry(spread(hash), is_it, |newest| spread(newest.hash)) {
            Place::Occupied(mut place) => std::mem::replace(&mut place.get_mut().at, at),
            Place::Vacant(place) => {
                place.insert(NewestOf { hash, at });
                NONE
            }
        }
    }
}

/// The entry at a position, in the chunks or in the tail after them.
fn entry_of<'a>(chunks: &'a Chunks, tail: &'a [BufferEntry], at: u32) -> &'a BufferEntry {
    let (chunk, offset) = (at as usize / CHUNK, at as usize % CHUNK);
    chunks.get(chunk).map_or_else(|| &tail[offset], |chunk| &chunk[offset])
}

fn entry(chunks: &Chunks, at: u32) -> &BufferEntry {
    &chunks[at as usize / CHUNK][at as usize % CHUNK]
}

/// Positions of all entries in a range of chunks.
fn positions(from_chunk: usize, to_chunk: usize) -> Vec<u32> {
    (from_chunk * CHUNK..to_chunk * CHUNK).map(|at| at as u32).collect()
}

/// Sorts entry positions by key, with the newest entry first among equal keys.
///
/// The common key prefix is skipped, and the following bytes are compared as an integer. Keys that
/// still tie, such as keys in the same table, are then sorted in the same way. Each key is
/// therefore fetched from memory only a few times, rather than once per comparison.
fn sorted(positions: Vec<u32>, chunks: &Chunks) -> Vec<u32> {
    let mut marked: Vec<(u64, Reverse<u32>)> = positions.into_iter().map(|at| (0, Reverse(at))).collect();
    // The unsorted partitions, each with the length of its common key prefix.
    let mut parts = vec![(&mut marked[..], 0)];
    while let Some((part, known)) = parts.pop() {
        let rest = |Reverse(at): Reverse<u32>| &entry(chunks, at).key[known..];
        let Some(first) = part.first().map(|(_, at)| rest(*at)) else { continue };
        let common = |shared: usize, (_, at): &(u64, _)| {
            first[..shared].iter().zip(rest(*at)).take_while(|(a, b)| a == b).count()
        };
        let shared = part.iter().fold(first.len(), common);
        part.iter_mut().for_each(|(number, at)| *number = mark(&rest(*at)[shared..]));
        part.sort_unstable();
        let is_open = |same: &&mut [(u64, _)]| 1 < same.len() && MARKED_BYTES < usize::from(same[0].0 as u8);
        let open = part.chunk_by_mut(|a, b| a.0 == b.0).filter(is_open);
        parts.extend(open.map(|same| (same, known + shared + MARKED_BYTES)));
    }
    marked.into_iter().map(|(_, Reverse(at))| at).collect()
}

/// Packs the first [`MARKED_BYTES`] bytes of the input into an order-preserving integer. Its lowest
/// byte holds the number of bytes packed, plus one if the input is longer.
fn mark(bytes: &[u8]) -> u64 {
    let marked = bytes.iter().zip((1..=MARKED_BYTES).rev());
    let count = bytes.len().min(MARKED_BYTES + 1) as u64;
    marked.fold(count, |sum, (byte, place)| sum | u64::from(*byte) << (8 * place))
}

/// Returns a 32-bit hash of the key.
fn short_hash(key: &[u8]) -> u32 {
    (xxh3_64(key) >> 32) as u32
}

/// Expands a short hash for the hash table, which uses both the highest and the lowest bits.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// The first bytes of a key as a number. A higher key never has a lower number, so most keys can be
/// excluded from a range without comparing them.
fn lead(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    match key.first_chunk() {
        Some(first) => bytes = *first,
        None => bytes[..key.len()].copy_from_slice(key),
    }
    u128::from_be_bytes(bytes)
}

fn lead_of(bound: Bound<&[u8]>, unbounded: u128) -> u128 {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => lead(key),
        Bound::Unbounded => unbounded,
    }
}

fn is_after(key: &[u8], from: Bound<&[u8]>) -> bool {
    match from {
        Bound::Included(from) => from <= key,
        Bound::Excluded(from) => from < key,
        Bound::Unbounded => true,
    }
}

fn is_before(key: &[u8], to: Bound<&[u8]>) -> bool {
    match to {
        Bound::Included(to) => key <= to,
        Bound::Excluded(to) => key < to,
        Bound::Unbounded => true,
    }
}

/// The iterator that [`Buffer::range`] returns. Holds no lock.
pub(super) struct Entries {
    /// The cursors that are not yet exhausted. The last cursor points to the next entry.
    cursors: Vec<Cursor>,
    tail: std::iter::Peekable<std::vec::IntoIter<BufferEntry>>,
    chunks: Arc<Chunks>,
    is_indexed: bool,
    order: Order,
    below: SeqNo,
    /// The key of the entry returned last.
    last: Option<Bytes>,
}

struct Cursor {
    run: Run,
    /// The next section of the run to read, in forward order.
    next: Range<usize>,
    /// For descending scans, the remaining section with lower keys, which is consumed one key at a
    /// time.
    lower: Range<usize>,
}

impl Entries {
    /// Reinserts a cursor in sorted order, unless it has reached the end of its run or the range.
    /// The cursor usually goes last, because the longest run holds most of the entries.
    fn put_back(&mut self, mut cursor: Cursor) {
        let key = |at: &u32| &entry(&self.chunks, *at).key;
        if cursor.next.is_empty() {
            let lower = cursor.run.get(cursor.lower.clone()).unwrap_or_default();
            let Some(last) = lower.last() else { return };
            // Entries for the same key are returned newest first in both scan directions.
            let same = lower.iter().rev().take_while(|at| key(at) == key(last)).count();
            cursor.next = cursor.lower.end - same..cursor.lower.end;
            cursor.lower.end -= same;
        }
        let at = &cursor.run[cursor.next.start];
        let comes_first = |other: &Cursor| {
            let other = other.run[other.next.start];
            let keys = self.order.compare(key(&other), key(at));
            // For equal keys, the newer entry has the higher position.
            keys.then_with(|| at.cmp(&other)) == Ordering::Less
        };
        let behind = self.cursors.iter().rev().take_while(|other| comes_first(other)).count();
        self.cursors.insert(self.cursors.len() - behind, cursor);
    }

    /// The newest visible entry of a key, starting from the entry at a position in a run.
    fn visible(&self, at: u32) -> Option<&BufferEntry> {
        let mut found = entry(&self.chunks, at);
        while self.below <= found.seqno {
            if !self.is_indexed || found.previous == NONE {
                return None;
            }
            found = entry(&self.chunks, found.previous);
        }
        Some(found)
    }

    /// Returns the next visible entry, which may be an older entry for the key that was just
    /// returned.
    fn advance(&mut self) -> Option<BufferEntry> {
        loop {
            let Some(cursor) = self.cursors.last() else { return self.tail.next() };
            let at = cursor.run[cursor.next.start];
            // For equal keys, prefer the tail entry, because it is newer than all entries in
            // chunks.
            if let Some(newer) =
                self.tail.next_if(|tail| self.order.compare(&tail.key, &entry(&self.chunks, at).key).is_le())
            {
                return Some(newer);
            }
            let is_known = self.last.as_ref() == Some(&entry(&self.chunks, at).key);
            let found = if is_known { None } else { self.visible(at).cloned() };
            if let Some(mut cursor) = self.cursors.pop() {
                cursor.next.start += 1;
                self.put_back(cursor);
            }
            if found.is_some() {
                return found;
            }
        }
    }
}

impl Iterator for Entries {
    type Item = BufferEntry;

    fn next(&mut self) -> Option<BufferEntry> {
        loop {
            let found = self.advance()?;
            if self.last.as_ref() != Some(&found.key) {
                self.last = Some(found.key.clone());
                return Some(found);
            }
        }
    }
}

#[cfg(test)]
mod tests;
