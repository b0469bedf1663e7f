//! State shared by callers, the writer and the segment recycler, mainly the queue between them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

use bytes::Bytes;

use super::control::ControlFile;
use super::error::LogError;
use super::group::{Group, GroupMemory};
use super::manual_driver::ManuallyDriven;
use super::placement::Placement;
use super::record::{ENTRY_PREFIX, RECORD_HEADER, Summary, entry_record_bytes, peek_sequence, record_bytes};
use super::rewrite::EntryCopy;
use super::segment::Segment;
use super::segment_recycler;
use super::sync_times::SyncTimes;
use super::{Count, Done, LogOptions, LogStats, lock};
use crate::disk::{Disk, DiskFile};

/// After a failed attempt to prepare a segment, callers get the same error for this long.
const RETRY: Duration = Duration::from_millis(20);
/// The maximum time that a caller waits for a new segment. The wait blocks a thread that other
/// tasks may need, so it must be bounded even if the disk hangs.
const ROOM_WITHIN: Duration = Duration::from_secs(1);

/// A log operation.
pub(super) enum Work {
    Entries(Vec<(u64, Bytes)>),
    Rewrite(Vec<EntryCopy>),
    Vote(Bytes),
    Truncate(Option<u64>),
    Purge {
        index: u64,
        log_id: Bytes,
    },
    Committed(Bytes),
    Forget,
    /// Continues in the next segment; see [`super::scrub`].
    EndSegment,
}

impl Work {
    fn frees_segments(&self) -> bool {
        !matches!(self, Work::Entries(_) | Work::Vote(_) | Work::Committed(_))
    }

    /// The record size in bytes, for operations without entries.
    fn single_record_bytes(&self) -> Option<u64> {
        let body = match self {
            Work::Entries(_) | Work::Rewrite(_) | Work::EndSegment => return None,
            Work::Vote(blob) | Work::Committed(blob) => blob.len(),
            Work::Truncate(_) => 8,
            Work::Forget => 0,
            Work::Purge { log_id, .. } => 8 + log_id.len(),
        };
        Some(record_bytes(body as u64))
    }
}

/// A queued operation.
pub(super) struct Op {
    pub group: Arc<Group>,
    /// A sequential ID, unique among all operations ever queued.
    pub id: u64,
    pub work: Work,
    pub done: Option<Done>,
}

/// State shared by the log's threads and its callers.
pub(super) struct Shared {
    pub disk: Arc<dyn Disk>,
    pub options: LogOptions,
    pub salt: u32,
    pub groups: Mutex<BTreeMap<u64, Arc<Group>>>,
    pub control: Mutex<ControlFile>,
    pub queue: Mutex<Queue>,
    /// Set only for a manually driven log.
    pub manual: Option<ManuallyDriven>,
    /// The writer waits here for work.
    pub writer_wakes: Condvar,
    /// Wakes the segment recycler when there is a segment to prepare or reclaim.
    pub keeper_wakes: Condvar,
    /// Callers wait here for a segment.
    pub room_changes: Condvar,
    /// The total payload bytes held by reservations.
    pub held: AtomicU64,
    pub appends: Count,
    pub syncs: Count,
    pub metrics: Metrics,
}

/// A segment in use or prepared.
pub(super) struct Kept {
    pub segment: Arc<Segment>,
    /// The sequence number of the segment's first record, if any.
    pub first_sequence: Option<u64>,
}

/// The location of a durable record.
#[derive(Clone)]
pub(super) struct LastRecord {
    pub segment: Arc<Segment>,
    pub at: u64,
    pub sequence: u64,
}

/// The operation queue and its placement plan, protected by a single lock.
pub(super) struct Queue {
    pub ops: Vec<Op>,
    /// The ID of the next operation.
    pub next_op: u64,
    /// All operations with smaller IDs are durable.
    pub durable_op: u64,
    /// All records up to this sequence number are durable.
    pub durable_sequence: u64,
    /// The generation in which the last finished round ended.
    pub generation: u64,
    /// The last record of the last finished round.
    pub last_record: Option<LastRecord>,
    pub room: Placement,
    pub times: SyncTimes,
    pub kept: BTreeMap<u64, Kept>,
    /// Unused segment files of the right size.
    pub spares: Vec<String>,
    /// During a [scrub](super::scrub), the last generation that must not be recycled.
    pub scrubbed_through: Option<u64>,
    pub groups: usize,
    /// The error that stopped the log from accepting operations.
    pub fault: Option<LogError>,
    pub closing: bool,
    /// Whether the writer has exited, which allows the segment recycler to exit.
    pub writer_ended: bool,
    pub writer_waits: bool,
    /// Whether a caller is running the next round inline; see [`super::inline_write`].
    pub turn_taken: bool,
    /// Whether records have been written since the last durability mark.
    pub unmarked: bool,
    /// The number of prepared segments that callers are waiting for.
    pub demand: usize,
    /// How many times the segment recycler has tried to prepare a segment.
    pub attempts: u64,
    /// The error and time of the recycler's last attempt, or `None` if it succeeded.
    pub refusal: Option<(LogError, Instant)>,
    /// Set when entries are removed, so that the recycler searches for reclaimable segments.
    pub look_for_free: bool,
    /// Whether the segment recycler is waiting for more operations to become durable.
    pub keeper_wants_durable: bool,
}

impl Queue {
    /// Checks that the log is accepting operations.
    pub fn check(&self) -> Result<(), LogError> {
        match &self.fault {
            Some(fault) => Err(fault.clone()),
            None if self.closing => Err(LogError::Closed),
            None => Ok(()),
        }
    }

    /// Whether the segment recycler should prepare a segment ahead of demand.
    pub fn wants_segment(&self) -> bool {
        self.room.ready() == 0 && self.refusal.is_none()
    }

    fn recent_refusal(&self) -> Option<&LogError> {
        self.refusal.as_ref().filter(|(_, when)| when.elapsed() < RETRY).map(|(error, _)| error)
    }
}

impl Shared {
    /// Checks that the log is accepting operations.
    pub fn check(&self) -> Result<(), LogError> {
        lock(&self.queue).check()
    }

    /// Queues an operation for a group. The group's in-memory state is updated immediately.
    pub fn submit(&self, group: &Arc<Group>, mut work: Work, mut done: Option<Done>) -> Result<(), LogError> {
        loop {
            let mut memory = group.lock();
            if let Work::Entries(entries) = &work {
                check_order(group.id, &memory, entries)?;
            }
            if let Work::Rewrite(copies) = &mut work {
                // A copy must not overwrite the entry that has replaced its original.
                copies.retain(|copy| memory.slot(copy.index).is_some_and(|slot| slot.op == copy.op));
                if copies.is_empty() {
                    drop(memory);
                    done.into_iter().for_each(|done| done(Ok(())));
                    return Ok(());
                }
            }
            let mut queue = lock(&self.queue);
            queue.check()?;
            self.count_group(&mut memory, &mut queue)?;
            let hint = memory.summary.committed.clone();
            let hint = hint.filter(|_| memory.hint_unwritten && !matches!(work, Work::Forget));
            let hint_bytes = hint.as_ref().map(|hint| record_bytes(hint.len() as u64));
            let entries: &[(u64, Bytes)] = if let Work::Entries(entries) = &work { entries } else { &[] };
            let copies: &[EntryCopy] = if let Work::Rewrite(copies) = &work { copies } else { &[] };
            let payloads =
                entries.iter().map(|(_, payload)| payload).chain(copies.iter().map(|it| &it.payload));
            let entry_bytes = payloads.map(|payload| entry_record_bytes(payload));
            let sizes = hint_bytes.into_iter().chain(work.single_record_bytes()).chain(entry_bytes);
            if let Err(short) = queue.room.place(sizes) {
                // Release the group's lock before waiting, because the segment recycler also
                // acquires it.
                drop(memory);
                drop(self.wait_for_segments(queue, short.segments)?);
                continue;
            }
            if let Some(hint) = hint {
                memory.hint_unwritten = false;
                queue.push(Op { group: group.clone(), id: 0, work: Work::Committed(hint), done: None });
            }
            apply(&mut memory, &work, queue.next_op);
            if matches!(work, Work::Rewrite(_)) && queue.scrubbed_through.is_some() {
                // The copies may contain erased data.
                queue.scrub_all_segments();
            }
            if matches!(work, Work::Forget) {
                // Stop reserving space for the group's state, which is omitted from segments
                // started after this record.
                queue.groups -= 1;
                queue.room.state_bytes_max = Summary::bytes_max(queue.groups);
            }
            queue.push(Op { group: group.clone(), id: 0, work, done: done.take() });
            if queue.wants_segment() {
                self.keeper_wakes.notify_one();
            }
            let wake = !queue.turn_taken && std::mem::take(&mut queue.writer_waits);
            drop(queue);
            drop(memory);
            if wake {
                self.writer_wakes.notify_one();
                self.wake_driver();
            }
            return Ok(());
        }
    }

    /// Makes sure that each new segment has space for the state of this group.
    fn count_group(&self, memory: &mut GroupMemory, queue: &mut Queue) -> Result<(), LogError> {
        if memory.counted {
            return Ok(());
        }
        let max = self.options.groups_max();
        if max <= queue.groups {
            return Err(LogError::TooManyGroups { max });
        }
        memory.counted = true;
        queue.groups += 1;
        queue.room.state_bytes_max = Summary::bytes_max(queue.groups);
        Ok(())
    }

    /// Makes sure that there is space for `bytes` more payload bytes in addition to existing
    /// reservations.
    pub fn promise(&self, bytes: u64) -> Result<(), LogError> {
        // Leave headroom for Raft's own records, which are small and are written without a
        // reservation.
        let own = (self.options.segment_bytes / 16).min(1 << 20);
        let mut queue = lock(&self.queue);
        loop {
            queue.check()?;
            let needed = bytes.saturating_add(self.held.load(Ordering::Relaxed)).saturating_add(own);
            match queue.room.promises(needed) {
                Ok(()) => return Ok(()),
                Err(short) => queue = self.wait_for_segments(queue, short.segments)?,
            }
        }
    }

    /// Requests prepared segments and waits for the segment recycler's next attempt.
    pub fn wait_for_segments<'a>(
        &'a self,
        mut queue: MutexGuard<'a, Queue>,
        segments: usize,
    ) -> Result<MutexGuard<'a, Queue>, LogError> {
        if let Some(manual) = &self.manual {
            drop(queue);
            return self.prepare_here(manual, segments);
        }
        if let Some(refusal) = queue.recent_refusal() {
            return Err(refusal.clone());
        }
        queue.demand = queue.demand.max(segments);
        let seen = queue.attempts;
        self.keeper_wakes.notify_one();
        // All callers share one deadline, so that later callers do not wait the full timeout for a
        // hung disk.
        let waited = queue.times.wants_room(Instant::now());
        let (mut queue, timeout) = self
            .room_changes
            .wait_timeout_while(queue, ROOM_WITHIN.saturating_sub(waited), |queue| {
                queue.attempts == seen && queue.room.ready() < segments && queue.check().is_ok()
            })
            .unwrap_or_else(PoisonError::into_inner);
        queue.check()?;
        if timeout.timed_out() {
            return Err(LogError::Stalled { waited: queue.times.wants_room(Instant::now()) });
        }
        queue.times.has_room();
        match &queue.refusal {
            // The writer may also have freed space by returning planned segments that it did not
            // need.
            _ if segments <= queue.room.ready() => Ok(queue),
            Some((refusal, _)) => Err(refusal.clone()),
            None => Ok(queue),
        }
    }

    /// For a log without threads: prepares segments in the caller's thread.
    fn prepare_here(
        &self,
        manual: &ManuallyDriven,
        segments: usize,
    ) -> Result<MutexGuard<'_, Queue>, LogError> {
        let _one_at_a_time = lock(&manual.keeping);
        loop {
            let queue = lock(&self.queue);
            queue.check()?;
            if segments <= queue.room.ready() {
                return Ok(queue);
            }
            drop(queue);
            segment_recycler::try_prepare(self)?;
        }
    }

    fn wake_driver(&self) {
        if let Some(manual) = &self.manual {
            manual.wake();
        }
    }

    /// Checks that a file being written is still in place for the next startup.
    pub fn check_place(&self, file: &dyn DiskFile, name: impl Fn() -> String) -> Result<(), LogError> {
        match file.is_in_place() {
            Ok(false) => Err(LogError::Displaced {
                why: format!("{} is missing or was replaced", self.disk.describe(&name())),
            }),
            // Ignore lookup errors, which do not prove that the file was moved.
            Ok(true) | Err(_) => Ok(()),
        }
    }

    /// Checks that a record is still where it was written. This detects a segment that was
    /// overwritten with a copy of the directory.
    pub fn check_record(&self, segment: &Segment, at: u64, sequence: u64) -> Result<(), LogError> {
        let mut header = [0; RECORD_HEADER];
        match segment.file.read_at(&mut header, at) {
            Ok(_) if peek_sequence(&header) != sequence => Err(LogError::Displaced {
                why: format!("{} was overwritten", self.disk.describe(&segment.name())),
            }),
            // Ignore read errors, which do not prove that the record was overwritten.
            _ => Ok(()),
        }
    }

    /// Stops the log, because the state of the disk is unknown. The writer reports the error to all
    /// waiting callers.
    pub fn fail(&self, fault: LogError) {
        tracing::error!(error = %fault, "the log has stopped, and will not accept writes until the peer \
             is restarted");
        lock(&self.queue).fault.get_or_insert(fault);
        self.wake_all();
    }

    /// Queues the group's commit hint if it has changed. Never blocks: if the current segment is
    /// full, the hint is deferred until the group's next record.
    pub fn queue_hint(&self, group: &Arc<Group>) {
        let mut memory = group.lock();
        let Some(hint) = memory.summary.committed.clone().filter(|_| memory.hint_unwritten) else { return };
        let mut queue = lock(&self.queue);
        if queue.check().is_err()
            || self.count_group(&mut memory, &mut queue).is_err()
            || !queue.room.place_here(record_bytes(hint.len() as u64))
        {
            return;
        }
        memory.hint_unwritten = false;
        queue.push(Op { group: group.clone(), id: 0, work: Work::Committed(hint), done: None });
        let wake = !queue.turn_taken && std::mem::take(&mut queue.writer_waits);
        drop((queue, memory));
        if wake {
            self.writer_wakes.notify_one();
            self.wake_driver();
        }
    }

    /// Begins closing the log: queues the final commit hints, and rejects all later operations.
    pub fn ask_to_close(&self) {
        let groups: Vec<Arc<Group>> = lock(&self.groups).values().cloned().collect();
        groups.iter().for_each(|group| self.queue_hint(group));
        {
            let mut queue = lock(&self.queue);
            queue.closing = true;
            // Count the closing mark as a pending write for latency tracking.
            queue.times.queued();
        }
        self.wake_all();
    }

    pub fn wake_all(&self) {
        self.writer_wakes.notify_all();
        self.keeper_wakes.notify_all();
        self.room_changes.notify_all();
        self.wake_driver();
    }

    pub fn stats(&self) -> LogStats {
        let groups: Vec<Arc<Group>> = lock(&self.groups).values().cloned().collect();
        let live_bytes = groups.iter().map(|group| group.lock().bytes_live()).sum();
        let queue = lock(&self.queue);
        let kept: u64 = queue.kept.values().map(|kept| kept.segment.bytes).sum();
        LogStats {
            bytes_on_disk: kept + queue.spares.len() as u64 * self.options.segment_bytes,
            live_bytes,
            segments: queue.kept.len(),
            appends: self.appends.get(),
            syncs: self.syncs.get(),
            durable_sequence: queue.durable_sequence,
        }
    }
}

impl Queue {
    pub fn push(&mut self, mut op: Op) {
        op.id = self.next_op;
        self.next_op += 1;
        self.times.queued();
        self.ops.push(op);
    }

    /// Updates the durable position and the writer's position after a round.
    pub fn round_is_durable(&mut self, ops: &[Op], sequence: u64, segment: &Segment, at: u64) {
        if let Some(last) = ops.last() {
            self.durable_op = last.id + 1;
        }
        self.times.round_ends(!self.ops.is_empty(), Instant::now());
        self.durable_sequence = sequence;
        self.generation = segment.generation;
        self.look_for_free |= ops.iter().any(|op| op.work.frees_segments());
        if self.ops.is_empty() {
            self.room.settle(segment, at);
        }
    }
}

fn check_order(group: u64, memory: &GroupMemory, entries: &[(u64, Bytes)]) -> Result<(), LogError> {
    let mut expected = memory.summary.next_index();
    for (index, _) in entries {
        if let Some(expected) = expected.filter(|expected| expected != index) {
            return Err(LogError::OutOfOrder { group, index: *index, expected });
        }
        let next = index.checked_add(1);
        // Reject `u64::MAX` as an index, because no entry could follow it.
        expected = Some(next.ok_or(LogError::OutOfOrder { group, index: *index, expected: 0 })?);
    }
    Ok(())
}

fn apply(memory: &mut GroupMemory, work: &Work, op: u64) {
    match work {
        Work::Entries(entries) => {
            for (index, payload) in entries {
                // The cast cannot overflow: the payload length was checked against the segment
                // size, which is far below 4 GiB.
                let length = (RECORD_HEADER + ENTRY_PREFIX + payload.len()) as u32;
                memory.append_unwritten(*index, op, length, payload.clone());
            }
        }
        Work::Vote(vote) => memory.summary.vote = Some(vote.clone()),
        Work::Truncate(after) => memory.truncate_after(*after),
        Work::Purge { index, log_id } => memory.purge(*index, log_id.clone()),
        Work::Committed(_) | Work::Rewrite(_) | Work::EndSegment => {}
        Work::Forget => *memory = GroupMemory::default(),
    }
}

/// Handles to the log's metrics, looked up once.
pub(super) struct Metrics {
    pub sync_seconds: metrics::Histogram,
    pub group_bytes: metrics::Histogram,
    pub group_appends: metrics::Histogram,
    pub records: metrics::Counter,
    pub bytes: metrics::Counter,
    pub segments: metrics::Gauge,
}

impl Metrics {
    pub fn register() -> Metrics {
        use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
        describe_histogram!("skein_log_sync_seconds", Unit::Seconds, "Duration of each log sync.");
        describe_histogram!("skein_log_group_bytes", Unit::Bytes, "Bytes written per sync.");
        describe_histogram!("skein_log_group_appends", Unit::Count, "Appends made durable by one sync.");
        describe_counter!("skein_log_records_total", Unit::Count, "Records written to the log.");
        describe_counter!("skein_log_bytes_total", Unit::Bytes, "Bytes written to the log.");
        describe_gauge!("skein_log_segments", Unit::Count, "Segments in use or prepared.");
        Metrics {
            sync_seconds: metrics::histogram!("skein_log_sync_seconds"),
            group_bytes: metrics::histogram!("skein_log_group_bytes"),
            group_appends: metrics::histogram!("skein_log_group_appends"),
            records: metrics::counter!("skein_log_records_total"),
            bytes: metrics::counter!("skein_log_bytes_total"),
            segments: metrics::gauge!("skein_log_segments"),
        }
    }
}

/// The initial queue of an opened log.
pub(super) fn queue(
    room: Placement,
    kept: BTreeMap<u64, Kept>,
    spares: Vec<String>,
    generation: u64,
    groups: usize,
    last_sequence: u64,
) -> Queue {
    Queue {
        ops: Vec::new(),
        // Entries recovered from disk use their sequence numbers as operation IDs, so new IDs start
        // after the last sequence number.
        next_op: last_sequence + 1,
        durable_op: last_sequence + 1,
        durable_sequence: last_sequence,
        generation,
        last_record: None,
        room,
        times: SyncTimes::default(),
        kept,
        spares,
        scrubbed_through: None,
        groups,
        fault: None,
        closing: false,
        writer_ended: false,
        writer_waits: false,
        turn_taken: false,
        unmarked: false,
        demand: 0,
        attempts: 0,
        refusal: None,
        look_for_free: true,
        keeper_wants_durable: false,
    }
}

/// Prepared segments, in the form expected by [`Placement::new`].
pub(super) type Ready = VecDeque<Arc<Segment>>;

impl Queue {
    /// Call when the writer puts the first record into a segment.
    pub fn note_begun(&mut self, generation: u64, sequence: u64) {
        if let Some(kept) = self.kept.get_mut(&generation) {
            kept.first_sequence.get_or_insert(sequence);
        }
    }
}
