//! A fast path that runs one round of the writer (a write and a sync) in the caller's thread.
//!
//! This saves two context switches (to the writer and back) for a caller that is the log's only
//! user and has nothing else to do until its entry is durable.

use std::sync::MutexGuard;

use super::writer::{Next, Writer};
use super::{Handle, lock};

/// A permit to run the next write round on the calling thread. The writer thread is paused until
/// the permit is [used](InlineWrite::take) or dropped.
#[must_use = "the log is blocked until this value is used or dropped"]
pub struct InlineWrite<'a> {
    handle: &'a Handle,
    writer: MutexGuard<'a, Writer>,
    /// Whether the log ended with a durability mark before this round. If so, the writer thread is
    /// sleeping without a timeout, and must be woken to write the next mark.
    was_marked: bool,
}

impl<'a> InlineWrite<'a> {
    /// Acquires the permit. Returns `None` if operations are queued or being written, or if the log
    /// is manually driven.
    pub(super) fn of(handle: &'a Handle) -> Option<InlineWrite<'a>> {
        let writer = handle.writer.as_ref()?.try_lock().ok()?;
        let mut queue = lock(&handle.shared.queue);
        if !queue.ops.is_empty() || queue.check().is_err() {
            return None;
        }
        queue.turn_taken = true;
        let was_marked = !queue.unmarked;
        drop(queue);
        Some(InlineWrite { handle, writer, was_marked })
    }

    /// Writes and syncs everything queued since the permit was acquired, and runs the callbacks.
    /// Blocks until the disk I/O completes.
    pub fn take(mut self) {
        let mut ops = Vec::new();
        if let Next::Work = self.writer.take(&mut ops) {
            // Register this thread as a writer, so that a callback that closes the log does not
            // deadlock waiting for the writer.
            let me = std::thread::current().id();
            lock(&self.handle.thread_ids).push(me);
            self.writer.round(&mut ops);
            lock(&self.handle.thread_ids).retain(|id| *id != me);
        }
    }
}

impl Drop for InlineWrite<'_> {
    fn drop(&mut self) {
        let shared = &self.handle.shared;
        shared.fail_if_panicking();
        let mut queue = lock(&shared.queue);
        queue.turn_taken = false;
        // Wake the writer thread if operations were queued in the meantime, or if it needs to
        // schedule a durability mark.
        let wakes = !queue.ops.is_empty() || (self.was_marked && queue.unmarked);
        drop(queue);
        if wakes {
            shared.writer_wakes.notify_one();
        }
    }
}
