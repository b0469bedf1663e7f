//! A write-ahead log with group commit. Each drive has one log, which is shared by all Raft groups
//! on the drive and is the source of truth for acknowledged writes.
//!
//! Callers append entries, votes, truncations and purges through a [`GroupLog`]. A callback reports
//! when each operation is on stable storage. In each *round*, a single writer thread drains the
//! queue, persists the operations with one write and one sync, and runs their callbacks. Operations
//! that arrive in the meantime go into the next round. The writer never delays an append to build a
//! larger batch.
//!
//! On disk, the log is a series of preallocated segment files and a small control file. A second
//! thread, the segment recycler, prepares the next segment before it is needed, and reuses or
//! deletes segments whose entries have all been purged. See `docs/format/index.md` for diagrams.
//!
//! To read the code, start with [`mod@error`] and the on-disk format (`record`, `segment`,
//! `control`). Continue with recovery (`recover`), in-memory state (`group`, `placement`,
//! `sync_times`), and the running log (`shared`, `writer`, `segment_recycler`, `open`, `read`,
//! `rewrite`, `scrub`). Finish with the alternatives to the writer thread (`inline_write`,
//! `manual_driver`) and [`mod@report`].

mod control;
pub mod error;
mod group;
mod inline_write;
mod manual_driver;
mod open;
mod placement;
mod read;
mod record;
mod recover;
pub mod report;
mod rewrite;
mod scrub;
mod segment;
mod segment_recycler;
mod shared;
mod sync_times;
#[cfg(test)]
mod tests;
mod writer;

use skein_model::locked;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;
use tokio::time::Instant;

use bytes::Bytes;

pub use error::LogError;
pub use inline_write::InlineWrite;
pub use manual_driver::ManualDriver;
pub use report::{LogCut, LogGroupReport, LogReport, LogSegmentReport};
pub use sync_times::DiskPace;

use crate::disk::Disk;
use group::Group;
use record::{BLOB_BYTES_MAX, ENTRY_PREFIX, RECORD_HEADER, Summary, entry_record_bytes};
use segment::{SEGMENT_HEADER, SEGMENT_TRAILER};
use shared::{Shared, Work};
use writer::Writer;

/// Called once, on the writer thread, when the work is durable or has failed. It must not block,
/// and must not panic: a panic stops the log.
pub type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Ignore poisoning: the panic is reported where it occurred, and each update is a single step,
    // so the data remains valid.
    locked(mutex)
}

/// Log options. The segment size may be changed when the log is reopened.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Size of a segment file in bytes. A record cannot be longer than
    /// [`LogOptions::record_bytes_max`].
    pub segment_bytes: u64,
    /// Whether new segments are sparse files. A full disk then makes the log fail, instead of
    /// rejecting the append.
    pub is_sparse: bool,
    /// The size of the cache for recent entry payloads, in bytes, shared by all groups.
    pub cache_bytes: usize,
    /// The idle time after which the log writes a durability mark, without an extra sync. The mark
    /// states that all earlier records are durable, so that recovery can distinguish corruption in
    /// the last records from a torn write.
    pub idle_mark: Duration,
    /// The ID of the directory that contains the log, or 0 for none. A log created with a different
    /// ID is rejected.
    pub store: u64,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            is_sparse: false,
            cache_bytes: 16 << 20,
            idle_mark: Duration::from_millis(50),
            store: 0,
        }
    }
}

/// The maximum segment size. Records are addressed by 32-bit offsets.
const SEGMENT_BYTES_MAX: u64 = 2 << 30;

impl LogOptions {
    /// Validates the segment size.
    ///
    /// # Errors
    ///
    /// [`LogError::Options`] if the size is invalid.
    pub fn check(&self) -> Result<(), LogError> {
        const MIN: u64 = 16 << 10;
        const MAX: u64 = SEGMENT_BYTES_MAX;
        if !(MIN..=MAX).contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(4096) {
            let problem = format!(
                "({}) must be a multiple of 4096 between {MIN} and {MAX}; try {}",
                self.segment_bytes,
                LogOptions::default().segment_bytes,
            );
            return Err(LogError::Options { option: "log.segment_bytes", problem });
        }
        Ok(())
    }

    /// The space reserved at the start of each segment for the groups' states, in bytes.
    fn state_bytes_max(&self) -> u64 {
        (self.segment_bytes / 4).min(8 << 20)
    }

    /// The maximum number of Raft groups that the log can hold.
    pub fn groups_max(&self) -> usize {
        (self.state_bytes_max() / Summary::bytes_max(1)) as usize
    }

    /// The maximum size of a record in bytes, including its header: the segment size minus the
    /// segment's overhead.
    pub fn record_bytes_max(&self) -> u64 {
        self.segment_bytes - SEGMENT_HEADER - SEGMENT_TRAILER - self.state_bytes_max()
    }
}

/// Log statistics, for users and monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// The total size of all segment files in bytes, including spares.
    pub bytes_on_disk: u64,
    /// The total record size of all live entries, in bytes.
    pub live_bytes: u64,
    /// The number of segments that contain records, are being written or are prepared. Excludes
    /// spares.
    pub segments: usize,
    /// Operations since the log was opened: appends, votes, truncations, purges.
    pub appends: u64,
    /// The number of write rounds since the log was opened. Each round has one sync.
    pub syncs: u64,
    /// Every record up to and including this sequence number is durable.
    pub durable_sequence: u64,
}

/// A group's state in the log, excluding its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// The most recently saved vote.
    pub vote: Option<Bytes>,
    /// The last purged index and its log ID.
    pub purged: Option<(u64, Bytes)>,
    /// The most recently saved commit hint. May revert to an earlier hint after a restart.
    pub committed: Option<Bytes>,
    /// Index of the first entry.
    pub first: Option<u64>,
    /// Index of the last entry.
    pub last: Option<u64>,
}

/// An open log. Clones share the same state. It closes when the last clone and the last
/// [`GroupLog`] are dropped.
#[derive(Clone)]
pub struct Log {
    handle: Arc<Handle>,
}

/// A Raft group's view of the log. Clones share the same state.
#[derive(Clone)]
pub struct GroupLog {
    handle: Arc<Handle>,
    group: Arc<Group>,
}

/// Closes the log when dropped.
struct Handle {
    shared: Arc<Shared>,
    /// Locked while a caller waits for the threads to exit.
    threads: Mutex<Vec<JoinHandle<()>>>,
    thread_ids: Mutex<Vec<ThreadId>>,
    /// The writer, which is locked during each write round. `None` for a manually driven log.
    writer: Option<Arc<Mutex<Writer>>>,
    /// Set only for a manually driven log.
    turns: Option<Arc<Mutex<manual_driver::Turns>>>,
}

impl Log {
    /// Opens the log on `disk`, or creates one if there is none.
    ///
    /// A torn tail is truncated. Any other corruption leaves the log unchanged, and causes an error
    /// that reports the file and offset. No other process may have the directory open.
    pub fn open(disk: Arc<dyn Disk>, options: LogOptions) -> Result<Log, LogError> {
        open::open(disk, options)
    }

    /// Like [`Log::open`], but starts no threads. The owner does the threads' work by calling the
    /// [`ManualDriver`]. Intended for simulations, where a seed determines the order of events. If
    /// an append cannot proceed without a new segment, it prepares the segment inline.
    pub fn open_with_manual_driver(
        disk: Arc<dyn Disk>,
        options: LogOptions,
    ) -> Result<(Log, ManualDriver), LogError> {
        open::open_with_manual_driver(disk, options)
    }

    /// The view of the Raft group `id`, which need not exist yet.
    pub fn group(&self, id: u64) -> GroupLog {
        let group = lock(&self.handle.shared.groups)
            .entry(id)
            .or_insert_with(|| Arc::new(Group::new(id, group::GroupMemory::default())))
            .clone();
        GroupLog { handle: self.handle.clone(), group }
    }

    /// All groups that have written to the log, in ascending order.
    pub fn groups(&self) -> Vec<u64> {
        let groups: BTreeMap<u64, Arc<Group>> = lock(&self.handle.shared.groups).clone();
        groups.values().filter(|group| group.lock().counted).map(|group| group.id).collect()
    }

    /// Checks that the log accepts appends. If the log has stopped permanently, returns an error
    /// that describes the cause.
    pub fn health(&self) -> Result<(), LogError> {
        self.handle.shared.check()
    }

    /// Checks that all log files are still in place for the next startup, and stops the log
    /// otherwise. Blocks briefly.
    pub fn check_place(&self) -> Result<(), LogError> {
        let shared = &self.handle.shared;
        shared.check()?;
        segment_recycler::check_files(shared).inspect_err(|fault| shared.fail(fault.clone()))
    }

    /// Stops the log permanently. Later writes are not acknowledged.
    pub fn stop(&self, fault: LogError) {
        self.handle.shared.fail(fault);
    }

    /// The current log statistics.
    pub fn stats(&self) -> LogStats {
        self.handle.shared.stats()
    }

    /// The disk latency observed by the log. A failed log reports no wait time.
    pub fn pace(&self) -> DiskPace {
        let queue = lock(&self.handle.shared.queue);
        match queue.fault {
            Some(_) => DiskPace::default(),
            None => queue.times.pace(Instant::now()),
        }
    }

    /// Writes and syncs all queued operations and a closing mark, then stops the log. Later appends
    /// are rejected. Closing is idempotent. When called from a completion callback, this requests
    /// the close without waiting for it.
    pub fn close(&self) {
        self.handle.close();
    }

    /// Checks only the format versions of a log's files, without changing them.
    ///
    /// # Errors
    ///
    /// [`LogError::NewerFormat`]. Other problems are left for [`Log::open`] to report.
    pub fn check_formats(disk: &dyn Disk) -> Result<(), LogError> {
        let names = disk.list().unwrap_or_default();
        let generations = names.iter().filter_map(|name| segment::parse_segment_name(name));
        // The format is checked before the salt, so any salt will do.
        let errors = generations.filter_map(|generation| segment::Segment::open(disk, 0, generation).err());
        let mut errors = control::read(disk).err().into_iter().chain(errors);
        errors.find(|error| matches!(error, LogError::NewerFormat { .. })).map_or(Ok(()), Err)
    }

    /// Inspects a stopped log without changing it. The report describes its contents and any tail
    /// that would be truncated on opening.
    ///
    /// Returns the same errors as [`Log::open`].
    pub fn verify(disk: &dyn Disk) -> Result<LogReport, LogError> {
        Log::verify_with(disk, &BTreeMap::new())
    }

    /// Like [`Log::verify`], but also returns the entry at the given index for each group in
    /// `entries`.
    pub fn verify_with(disk: &dyn Disk, entries: &BTreeMap<u64, u64>) -> Result<LogReport, LogError> {
        report::verify(disk, entries)
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl GroupLog {
    /// The group's ID.
    pub fn id(&self) -> u64 {
        self.group.id
    }

    /// Checks that appends of `bytes` payload bytes in total would fit, in addition to everything
    /// queued and [held](GroupLog::hold), and requests more segments if not. Reserves nothing. May
    /// block while a segment is being prepared, which takes milliseconds.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Full`] while the drive is out of space, [`LogError::TooLarge`] if the
    /// request exceeds the size limit, and [`LogError::Failed`] if the log has stopped after an I/O
    /// error.
    pub fn reserve(&self, bytes: u64) -> Result<(), LogError> {
        self.handle.shared.promise(bytes)
    }

    /// The maximum payload size of one entry, in bytes.
    pub fn entry_bytes_max(&self) -> usize {
        let record = usize::try_from(self.handle.shared.options.record_bytes_max()).unwrap_or(usize::MAX);
        // Subtracts the maximum padding of a record.
        record.saturating_sub(RECORD_HEADER + ENTRY_PREFIX + 8)
    }

    /// Like [`GroupLog::reserve`], but also withholds the space from other reservations until the
    /// result is dropped. Drop it once the append has been accepted.
    pub fn hold(&self, bytes: u64) -> Result<Reservation, LogError> {
        let shared = &self.handle.shared;
        shared.held.fetch_add(bytes, Ordering::Relaxed);
        let reservation = Reservation { shared: shared.clone(), bytes };
        // Request zero additional bytes, because `bytes` has already been added to the reserved
        // total.
        shared.promise(0)?;
        Ok(reservation)
    }

    /// Appends entries to the log. Their indexes must continue consecutively from the last entry
    /// and must not include `u64::MAX`. [`GroupLog::read`] sees the entries immediately. `done` is
    /// called when they are durable or the write has failed.
    ///
    /// On error, nothing is queued and `done` is dropped without being called. May block while a
    /// segment is being prepared, unless [`GroupLog::reserve`] was called first.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) -> Result<(), LogError> {
        entries.iter().try_for_each(|(_, payload)| self.check_entry(payload))?;
        self.submit(Work::Entries(entries), done)
    }

    fn check_entry(&self, payload: &[u8]) -> Result<(), LogError> {
        let max = self.handle.shared.options.record_bytes_max();
        let bytes = entry_record_bytes(payload);
        if max < bytes { Err(LogError::TooLarge { bytes, max }) } else { Ok(()) }
    }

    /// Returns a permit to run the next write round on the calling thread, if nothing is queued or
    /// being written.
    pub fn turn(&self) -> Option<InlineWrite<'_>> {
        InlineWrite::of(&self.handle)
    }

    /// Saves the group's vote, an opaque value of up to 512 bytes. Returns the same errors as
    /// [`GroupLog::append`].
    pub fn save_vote(&self, vote: Bytes, done: Done) -> Result<(), LogError> {
        check_blob(&vote)?;
        self.submit(Work::Vote(vote), done)
    }

    /// Removes all entries after `index`, or all entries if it is `None`. Returns the same errors
    /// as [`GroupLog::append`].
    pub fn truncate_after(&self, index: Option<u64>, done: Done) -> Result<(), LogError> {
        self.submit(Work::Truncate(index), done)
    }

    /// Discards the entries up to and including `index`. If `index` is beyond the last entry, the
    /// next entry to be appended must have index `index + 1`. `log_id` is an opaque value of up to
    /// 512 bytes. Segments that contain only purged entries are recycled soon after `done` is
    /// called. Purging below an already purged index has no effect. Returns the same errors as
    /// [`GroupLog::append`].
    pub fn purge(&self, index: u64, log_id: Bytes, done: Done) -> Result<(), LogError> {
        check_blob(&log_id)?;
        if index == u64::MAX {
            return Err(LogError::OutOfOrder { group: self.group.id, index, expected: 0 });
        }
        self.submit(Work::Purge { index, log_id }, done)
    }

    /// Deletes the group's entries, vote, purge position and commit hint, for a replica that is
    /// removed permanently. Once this is durable, the group pins no segments and takes no space in
    /// new segments. If the group is used again, even through this handle, it starts empty. Returns
    /// the same errors as [`GroupLog::append`].
    pub fn forget(&self, done: Done) -> Result<(), LogError> {
        if !self.group.lock().counted {
            // The group has nothing in the log, so no record needs to be written.
            self.handle.shared.check()?;
            done(Ok(()));
            return Ok(());
        }
        self.submit(Work::Forget, done)
    }

    /// Saves a hint of the group's commit position, an opaque value of up to 512 bytes (longer
    /// values are ignored). It is written along with the group's next record, at close, or after
    /// [`GroupLog::flush_committed`].
    pub fn save_committed(&self, committed: Bytes) {
        if committed.len() <= BLOB_BYTES_MAX {
            let mut memory = self.group.lock();
            memory.summary.committed = Some(committed);
            memory.hint_unwritten = true;
        }
    }

    /// Writes and syncs the commit hint in the background, if it has changed since it was last
    /// written.
    pub fn flush_committed(&self) {
        self.handle.shared.queue_hint(&self.group);
    }

    /// The group's state, including queued operations.
    pub fn state(&self) -> GroupState {
        let summary = self.group.lock().summary.clone();
        GroupState {
            vote: summary.vote,
            purged: summary.purged,
            committed: summary.committed,
            first: summary.span.map(|(first, _)| first),
            last: summary.span.map(|(_, last)| last),
        }
    }

    /// Reads the existing entries in `from..to_exclusive`, in order. Stops once the total payload
    /// size reaches `bytes_max`, but returns at least one entry if any exists.
    ///
    /// # Errors
    ///
    /// [`LogError::Corrupt`] or [`LogError::Io`] when an entry cannot be read back.
    pub fn read(
        &self,
        from: u64,
        to_exclusive: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, LogError> {
        read::read(&*self.handle.shared.disk, &self.group, from..to_exclusive, bytes_max)
    }

    /// The log space used by the entries after `index`, in bytes. Used to decide when a checkpoint
    /// is worthwhile.
    pub fn bytes_since(&self, index: u64) -> u64 {
        self.group.lock().bytes_since(index)
    }

    /// The log space used by all unpurged entries, in bytes.
    pub fn bytes_live(&self) -> u64 {
        self.group.lock().bytes_live()
    }

    fn submit(&self, work: Work, done: Done) -> Result<(), LogError> {
        self.handle.shared.submit(&self.group, work, Some(done))
    }
}

impl fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupLog").field("id", &self.group.id).finish_non_exhaustive()
    }
}

fn check_blob(blob: &Bytes) -> Result<(), LogError> {
    if blob.len() > BLOB_BYTES_MAX {
        return Err(LogError::TooLarge { bytes: blob.len() as u64, max: BLOB_BYTES_MAX as u64 });
    }
    Ok(())
}

/// Space in the log that is unavailable to other reservations; see [`GroupLog::hold`].
#[must_use = "dropping the reservation releases its space"]
pub struct Reservation {
    shared: Arc<Shared>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.held.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Handle {
    fn close(&self) {
        self.shared.ask_to_close();
        if let Some(turns) = &self.turns {
            return manual_driver::close(&self.shared, turns);
        }
        if lock(&self.thread_ids).contains(&std::thread::current().id()) {
            // The log's threads cannot join themselves; they will exit on their own.
            return;
        }
        let mut threads = lock(&self.threads);
        for thread in threads.drain(..) {
            // Ignore the result. A thread that panicked has already reported the panic and stopped
            // the log.
            let _ = thread.join();
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close();
    }
}

/// A monotonic counter, for [`LogStats`].
#[derive(Default)]
struct Count(AtomicU64);

impl Count {
    fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
