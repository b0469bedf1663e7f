//! Group commit: the writer persists all queued records with one write and one sync, then runs the
//! callbacks.

use skein_model::planted::{self, Bug};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::error::LogError;
use super::group::Cache;
use super::lock;
use super::record::{ALIGN, Body, ENTRY_PREFIX, RECORD_HEADER, Summary, encode, encode_head, record_bytes};
use super::rewrite::EntryCopy;
use super::segment::{SEGMENT_HEADER, Segment};
use super::shared::{LastRecord, Op, Queue, Shared, Work};

/// The size at which the buffer is written, even in the middle of a round. A payload of this size
/// is written without being copied to the buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// The number of bytes zero-filled ahead of the records. The first write to an allocated block
/// requires a file system journal update, which can make a sync take up to twice as long.
const AHEAD: usize = 256 << 10;
/// The size of each write of zeros. Linux caches a large write in large units (folios), and every
/// later sync of a record would have to process a whole unit.
const ZEROED_AT_ONCE: usize = 16 << 10;
static ZEROS: [u8; 2 * AHEAD] = [0; 2 * AHEAD];

/// The only component that writes to segments once the log is open.
pub(super) struct Writer {
    shared: Arc<Shared>,
    segment: Arc<Segment>,
    /// Whether the segment is still empty, so that the group state records must be written first.
    opening: bool,
    /// Records from the current round that have not been written yet.
    buffer: Vec<u8>,
    /// The offset in the segment at which the buffer will be written.
    buffer_at: u64,
    /// The offset of the last record.
    last_at: u64,
    /// The offset and sequence number of the last record written to this segment's file.
    last_written: Option<(u64, u64)>,
    /// The offset up to which the segment has been filled with records or zeros.
    written: u64,
    next_sequence: u64,
    durable: u64,
    ends_in_mark: bool,
    /// Each group's state according to the records written so far. Callers see
    /// [`super::group::GroupMemory`], which is ahead of this state.
    groups: BTreeMap<u64, Summary>,
    cache: Cache,
    /// The locations of the entries written in this round.
    placed: Vec<Placed>,
    round: Round,
}

struct Placed {
    op: usize,
    index: u64,
    /// For a copy, the ID of the append that wrote the original.
    copy_of: Option<u64>,
    segment: Arc<Segment>,
    /// The record's offset in the segment, in units of the record alignment.
    offset: u32,
}

/// Per-round statistics, used for metrics.
#[derive(Default)]
struct Round {
    records: u64,
    bytes: u64,
}

/// The result of polling the queue.
pub(super) enum Next {
    Work,
    Nothing,
    /// There will be no more work, or the log has failed.
    End,
}

fn look_for_work(queue: &mut Queue, ops: &mut Vec<Op>) -> Next {
    if queue.fault.is_some() {
        return Next::End;
    }
    if !queue.ops.is_empty() {
        std::mem::swap(ops, &mut queue.ops);
        queue.times.round_begins();
        return Next::Work;
    }
    if queue.closing {
        return Next::End;
    }
    queue.writer_waits = true;
    Next::Nothing
}

/// Waits until there is something to write or the log shuts down. Writes a durability mark after an
/// idle period.
fn wait_for_work(writer: &Mutex<Writer>, shared: &Shared) {
    let is_idle = |queue: &mut Queue| {
        (queue.ops.is_empty() || queue.turn_taken) && !queue.closing && queue.fault.is_none()
    };
    let mut queue = lock(&shared.queue);
    while is_idle(&mut queue) {
        queue.writer_waits = true;
        if !queue.unmarked {
            queue = shared.writer_wakes.wait(queue).unwrap_or_else(PoisonError::into_inner);
            continue;
        }
        let (seen, idle) = (queue.durable_sequence, shared.options.idle_mark);
        let waited = shared.writer_wakes.wait_timeout_while(queue, idle, is_idle);
        let (back, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        queue = back;
        if timeout.timed_out() && queue.durable_sequence == seen {
            drop(queue);
            let marked = lock(writer).put_idle_mark();
            marked.unwrap_or_else(|fault| shared.fail(fault));
            queue = lock(&shared.queue);
        }
    }
}

/// The offset up to which a segment is known to be initialised, given that its records end at `at`.
fn written(segment: &Segment, at: u64) -> u64 {
    if segment.fresh { at } else { segment.bytes }
}

/// The state from which a writer starts.
pub(super) struct Start {
    pub segment: Arc<Segment>,
    pub at: u64,
    pub last_sequence: u64,
    pub ends_in_mark: bool,
    pub groups: BTreeMap<u64, Summary>,
    pub cache: Cache,
}

impl Writer {
    pub fn new(shared: Arc<Shared>, start: Start) -> Writer {
        Writer {
            shared,
            opening: start.at == SEGMENT_HEADER,
            written: written(&start.segment, start.at),
            segment: start.segment,
            buffer: Vec::new(),
            buffer_at: start.at,
            last_at: start.at,
            last_written: None,
            next_sequence: start.last_sequence + 1,
            durable: start.last_sequence,
            ends_in_mark: start.ends_in_mark,
            groups: start.groups,
            cache: start.cache,
            placed: Vec::new(),
            round: Round::default(),
        }
    }

    /// Runs until the log is closed or fails. While the writer is idle, a caller may run a write
    /// round [inline](super::inline_write).
    pub fn run(writer: &Mutex<Writer>, shared: &Arc<Shared>) {
        let guard = Ended { shared: shared.clone() };
        let mut ops = Vec::new();
        loop {
            wait_for_work(writer, shared);
            let mut writer = lock(writer);
            match writer.take(&mut ops) {
                Next::Work => writer.round(&mut ops),
                Next::Nothing => {}
                Next::End => break writer.end(&mut ops),
            }
        }
        drop(guard);
    }

    /// Writes and syncs the dequeued operations, and runs their callbacks.
    pub fn round(&mut self, ops: &mut Vec<Op>) {
        match self.write_ops(ops).and_then(|()| self.sync_written()) {
            Ok(()) => self.finish_round(ops),
            Err(fault) => {
                self.shared.fail(fault.clone());
                self.shared.refuse(ops, &fault);
            }
        }
    }

    /// The writer's last step: closes the log, or reports its failure to all waiting callers.
    pub fn end(&mut self, ops: &mut Vec<Op>) {
        let fault = lock(&self.shared.queue).fault.clone();
        if let Some(fault) = fault {
            self.shared.refuse(ops, &fault);
        } else if let Err(fault) = self.write_closing_mark() {
            self.shared.fail(fault);
        }
    }

    /// Drains the queue.
    pub fn take(&mut self, ops: &mut Vec<Op>) -> Next {
        look_for_work(&mut lock(&self.shared.queue), ops)
    }

    /// Writes a durability mark that covers all earlier records, without syncing. Must be called
    /// between rounds.
    pub fn put_idle_mark(&mut self) -> Result<(), LogError> {
        if !self.ends_in_mark && self.next_sequence != 1 {
            // Skip the mark if it does not fit. The first record in the next segment will carry the
            // same durable sequence number.
            let fits = !self.opening
                && self.at() + record_bytes(0) <= self.segment.records_end()
                && lock(&self.shared.queue).room.place_here(record_bytes(0));
            self.ends_in_mark = true;
            if fits {
                self.put(0, &Body::Mark);
                self.write_buffer()?;
            }
        }
        lock(&self.shared.queue).unmarked = false;
        Ok(())
    }

    /// The offset of the next record.
    fn at(&self) -> u64 {
        self.buffer_at + self.buffer.len() as u64
    }

    /// The write phase of a round.
    pub fn write_ops(&mut self, ops: &[Op]) -> Result<(), LogError> {
        for (number, op) in ops.iter().enumerate() {
            self.encode_op(number, op)?;
        }
        if self.buffer.is_empty() { Ok(()) } else { self.write_buffer() }
    }

    /// The sync phase of a round. Callbacks may run once it completes.
    pub fn sync_written(&mut self) -> Result<(), LogError> {
        if self.durable + 1 < self.next_sequence { self.sync() } else { Ok(()) }
    }

    fn encode_op(&mut self, number: usize, op: &Op) -> Result<(), LogError> {
        let id = op.group.id;
        match &op.work {
            Work::Entries(entries) => {
                for (index, payload) in entries {
                    let body = Body::Entry { index: *index, payload };
                    let at = self.put_fitting(id, &body, ENTRY_PREFIX + payload.len())?;
                    self.groups.entry(id).or_default().append(*index);
                    self.note_place(number, *index, None, at);
                }
            }
            Work::Rewrite(copies) => {
                for EntryCopy { index, op, payload } in copies {
                    let body = Body::Rewrite { index: *index, payload };
                    let at = self.put_fitting(id, &body, ENTRY_PREFIX + payload.len())?;
                    self.note_place(number, *index, Some(*op), at);
                }
            }
            Work::Vote(vote) => {
                self.put_fitting(id, &Body::Vote(vote), vote.len())?;
                self.groups.entry(id).or_default().vote = Some(vote.clone());
            }
            Work::Truncate(after) => {
                self.put_fitting(id, &Body::Truncate { after: *after }, 8)?;
                self.groups.entry(id).or_default().truncate_after(*after);
            }
            Work::Purge { index, log_id } => {
                let body = Body::Purge { index: *index, log_id };
                self.put_fitting(id, &body, 8 + log_id.len())?;
                self.groups.entry(id).or_default().purge(*index, log_id.clone());
            }
            Work::Committed(committed) => {
                self.put_fitting(id, &Body::Committed(committed), committed.len())?;
                self.groups.entry(id).or_default().committed = Some(committed.clone());
            }
            Work::Forget => {
                self.put_fitting(id, &Body::Forget, 0)?;
                self.groups.remove(&id);
            }
            Work::EndSegment => {
                if self.opening {
                    self.put_states();
                }
                self.begin_next_segment()?;
            }
        }
        Ok(())
    }

    fn note_place(&mut self, op: usize, index: u64, copy_of: Option<u64>, at: u64) {
        let (segment, offset) = (self.segment.clone(), (at / ALIGN) as u32);
        self.placed.push(Placed { op, index, copy_of, segment, offset });
    }

    /// Adds a record to this segment, or to the next one if it does not fit. Returns its offset.
    fn put_fitting(&mut self, group: u64, body: &Body<'_>, body_bytes: usize) -> Result<u64, LogError> {
        if self.opening {
            self.put_states();
        }
        if self.at() + record_bytes(body_bytes as u64) > self.segment.records_end() {
            self.begin_next_segment()?;
        }
        let at = self.at();
        if body_bytes < BUFFER_BYTES {
            self.put(group, body);
        } else {
            let sequences = (self.next_sequence, self.durable);
            let (_, payload) = encode_head(&mut self.buffer, self.segment.seed, sequences, group, body);
            self.count_record(at, body);
            let padding = at + record_bytes(body_bytes as u64) - self.at() - payload.len() as u64;
            self.write_buffer_and(&[payload, &ZEROS[..padding as usize]])?;
        }
        if BUFFER_BYTES <= self.buffer.len() {
            self.write_buffer()?;
        }
        Ok(at)
    }

    fn put(&mut self, group: u64, body: &Body<'_>) {
        let at = self.at();
        encode(&mut self.buffer, self.segment.seed, self.next_sequence, self.durable, group, body);
        self.count_record(at, body);
    }

    fn count_record(&mut self, at: u64, body: &Body<'_>) {
        self.last_at = at;
        self.next_sequence += 1;
        self.round.records += 1;
        self.ends_in_mark = matches!(body, Body::Mark);
    }

    /// Adds the group state records, which contain no entries, at the start of a segment. These
    /// records allow earlier segments to be dropped.
    fn put_states(&mut self) {
        self.opening = false;
        let groups = std::mem::take(&mut self.groups);
        lock(&self.shared.queue).note_begun(self.segment.generation, self.next_sequence);
        for (id, summary) in &groups {
            self.put(*id, &Body::State(summary.clone()));
        }
        self.groups = groups;
    }

    /// Ends this segment and makes it durable, so that only one segment can have a torn tail.
    fn begin_next_segment(&mut self) -> Result<(), LogError> {
        self.put(0, &Body::End);
        self.write_buffer()?;
        self.sync()?;
        let next = lock(&self.shared.queue).room.begin_next();
        let Some(next) = next else {
            // Unreachable, because space is planned for every record before it is queued; see
            // [`super::placement`].
            panic!("no segment was claimed for the record after {}", self.next_sequence - 1);
        };
        self.last_written = None;
        self.written = written(&next, SEGMENT_HEADER);
        self.segment = next;
        self.buffer_at = SEGMENT_HEADER;
        self.put_states();
        Ok(())
    }

    fn write_buffer(&mut self) -> Result<(), LogError> {
        self.write_buffer_and(&[])
    }

    /// Writes the buffer, followed by the remaining pieces of its last record.
    fn write_buffer_and(&mut self, rest: &[&[u8]]) -> Result<(), LogError> {
        // Check that the previous record is still on disk. If it were lost, recovery would not find
        // the records written after it.
        if let Some((at, sequence)) = self.last_written {
            self.shared.check_record(&self.segment, at, sequence)?;
        }
        for piece in [&self.buffer[..]].iter().chain(rest) {
            self.segment.file.write_at(piece, self.buffer_at).map_err(|error| self.fault("write", error))?;
            self.buffer_at += piece.len() as u64;
            self.round.bytes += piece.len() as u64;
        }
        if self.written < self.buffer_at {
            self.write_ahead()?;
        }
        self.last_written = Some((self.last_at, self.next_sequence - 1));
        self.buffer.clear();
        Ok(())
    }

    /// Zero-fills from the end of the records to the end of the next full `AHEAD` interval.
    fn write_ahead(&mut self) -> Result<(), LogError> {
        let step = AHEAD as u64;
        let to = ((self.buffer_at / step + 2) * step).min(self.segment.bytes);
        let zeros = &ZEROS[..(to - self.buffer_at) as usize];
        let mut pieces = zeros.chunks(ZEROED_AT_ONCE).zip((self.buffer_at..).step_by(ZEROED_AT_ONCE));
        let ahead = pieces.try_for_each(|(zeros, at)| self.segment.file.write_at(zeros, at));
        ahead.map_err(|error| self.fault("write", error))?;
        self.written = to;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogError> {
        let began = Instant::now();
        if !planted::is(Bug::AckBeforeSync) {
            self.segment.file.sync_data().map_err(|error| self.fault("sync", error))?;
        }
        // Check that the file is still in place, and do so after the sync. Recovery is then
        // guaranteed to find these records, unless the directory is replaced later.
        if !planted::is(Bug::LostDirectory) {
            self.shared.check_place(&*self.segment.file, || self.segment.name())?;
        }
        self.shared.metrics.sync_seconds.record(began.elapsed());
        self.shared.syncs.add(1);
        self.durable = self.next_sequence - 1;
        Ok(())
    }

    fn fault(&self, doing: &'static str, error: std::io::Error) -> LogError {
        let file = self.shared.disk.describe(&self.segment.name());
        LogError::Failed { doing, file, source: Arc::new(error) }
    }

    /// Runs the callbacks once a round is durable.
    pub fn finish_round(&mut self, ops: &mut Vec<Op>) {
        for op in ops.iter_mut() {
            if let Some(done) = op.done.take() {
                done(Ok(()));
            }
        }
        self.record_places(ops);
        let metrics = &self.shared.metrics;
        metrics.group_appends.record(ops.len() as f64);
        metrics.group_bytes.record(self.round.bytes as f64);
        metrics.records.increment(self.round.records);
        metrics.bytes.increment(self.round.bytes);
        self.round = Round::default();
        self.shared.appends.add(ops.len() as u64);

        let mut queue = lock(&self.shared.queue);
        let state = if self.opening { queue.room.state_bytes_max } else { 0 };
        queue.round_is_durable(ops, self.durable, &self.segment, self.at() + state);
        // A log without groups begins a segment without a record.
        queue.last_record = self.last_written.map(|(at, sequence)| LastRecord {
            segment: self.segment.clone(),
            at,
            sequence,
        });
        queue.unmarked = !self.ends_in_mark;
        let settled = queue.demand > 0 && queue.demand <= queue.room.ready();
        if settled {
            queue.demand = 0;
        }
        let keeper = queue.look_for_free || queue.keeper_wants_durable || queue.wants_segment();
        drop(queue);
        if keeper {
            self.shared.keeper_wakes.notify_one();
        }
        if settled {
            self.shared.room_changes.notify_all();
        }
        ops.clear();
    }

    /// Records the entry locations, and evicts the oldest payloads from the cache.
    fn record_places(&mut self, ops: &[Op]) {
        for placed in self.placed.drain(..) {
            let op = &ops[placed.op];
            let mut memory = op.group.lock();
            // Skip an entry that was truncated, purged or replaced while it was being written.
            let append = placed.copy_of.unwrap_or(op.id);
            let Some(slot) = memory.slot_mut(placed.index).filter(|slot| slot.op == append) else { continue };
            if placed.copy_of.is_some() {
                memory.relocate(placed.index, placed.segment, placed.offset);
            } else {
                slot.segment = Some(placed.segment);
                slot.offset = placed.offset;
                let payload_bytes = slot.length - (RECORD_HEADER + ENTRY_PREFIX) as u32;
                drop(memory);
                self.cache.push(op.group.clone(), placed.index, op.id, payload_bytes);
            }
        }
        self.cache.trim(self.shared.options.cache_bytes);
    }

    /// Writes the final record on a clean close, marking all earlier records as durable.
    fn write_closing_mark(&mut self) -> Result<(), LogError> {
        if self.next_sequence == 1 {
            return Ok(());
        }
        if self.opening {
            self.put_states();
        }
        if !self.ends_in_mark {
            self.put(0, &Body::Mark);
        }
        self.write_buffer()?;
        self.sync()?;
        lock(&self.shared.queue).round_is_durable(&[], self.durable, &self.segment, self.buffer_at);
        Ok(())
    }
}

impl Shared {
    /// Marks the log as failed if the current thread is panicking, because the state of the disk is
    /// then unknown. Call this whenever a thread stops writing.
    pub fn fail_if_panicking(&self) {
        if std::thread::panicking() {
            let source = Arc::new(std::io::Error::other("the log's writer panicked"));
            let fault = LogError::Failed { doing: "run the writer of", file: self.disk.describe(""), source };
            self.fail(fault.clone());
            self.refuse(&mut Vec::new(), &fault);
        }
    }

    /// Reports the failure of the log to all waiting callers.
    fn refuse(&self, taken: &mut Vec<Op>, fault: &LogError) {
        let queued = std::mem::take(&mut lock(&self.queue).ops);
        for op in taken.drain(..).chain(queued) {
            if let Some(done) = op.done {
                done(Err(fault.clone()));
            }
        }
    }
}

/// A guard that lets the segment recycler exit when the writer exits for any reason.
struct Ended {
    shared: Arc<Shared>,
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.shared.fail_if_panicking();
        lock(&self.shared.queue).writer_ended = true;
        self.shared.keeper_wakes.notify_all();
    }
}
