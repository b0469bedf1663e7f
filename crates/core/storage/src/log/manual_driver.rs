//! A manually driven log, which has no threads: its owner runs the writer and the segment recycler.
//!
//! The writer and recycler are the same as in a threaded log, but signal pending work through
//! [`ManualDriver::on_work`] instead of waiting on a thread. A caller that needs a segment
//! immediately prepares it inline. No call waits for another thread, so events occur in call order.

use std::sync::{Arc, Mutex, OnceLock, TryLockError};

use super::lock;
use super::segment_recycler::{self, Found};
use super::shared::{Op, Shared};
use super::writer::{Next, Writer};

/// A callback that notifies the log's owner of pending work.
type Wake = Box<dyn Fn() + Send + Sync>;

/// State specific to a manually driven log.
#[derive(Default)]
pub(super) struct ManuallyDriven {
    /// Held while a segment is prepared or reclaimed, because callers may also do this work.
    pub keeping: Mutex<()>,
    wake: OnceLock<Wake>,
}

impl ManuallyDriven {
    pub fn wake(&self) {
        if let Some(wake) = self.wake.get() {
            wake();
        }
    }
}

/// Drives a log opened with [`super::Log::open_with_manual_driver`]. Records are written and
/// callbacks run only when these methods are called or the log is closed.
///
/// Between [`ManualDriver::write`] and [`ManualDriver::sync`], a simulation advances time by the
/// sync latency. A crash can therefore occur when bytes have been written but are not yet durable,
/// as on a real machine.
pub struct ManualDriver {
    turns: Arc<Mutex<Turns>>,
    shared: Arc<Shared>,
}

/// The state of the writer and the segment recycler.
pub(super) struct Turns {
    writer: Writer,
    /// Operations in the current round that are written but not yet synced.
    ops: Vec<Op>,
    is_written: bool,
    found: Option<Found>,
    has_ended: bool,
}

impl Turns {
    pub fn new(writer: Writer) -> Turns {
        Turns { writer, ops: Vec::new(), is_written: false, found: None, has_ended: false }
    }

    fn write(&mut self, shared: &Shared) -> bool {
        if self.is_written || self.has_ended {
            return self.is_written;
        }
        match self.writer.take(&mut self.ops) {
            Next::Nothing => {
                segment_recycler::catch_up(shared, &mut self.found);
                false
            }
            Next::Work => match self.writer.write_ops(&self.ops) {
                Ok(()) => {
                    self.is_written = true;
                    true
                }
                Err(fault) => {
                    shared.fail(fault);
                    self.end(shared);
                    false
                }
            },
            Next::End => {
                self.end(shared);
                false
            }
        }
    }

    fn sync(&mut self, shared: &Shared) {
        if !std::mem::take(&mut self.is_written) {
            return;
        }
        match self.writer.sync_written() {
            Ok(()) => self.writer.finish_round(&mut self.ops),
            Err(fault) => {
                shared.fail(fault);
                return self.end(shared);
            }
        }
        segment_recycler::catch_up(shared, &mut self.found);
    }

    fn end(&mut self, shared: &Shared) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.writer.end(&mut self.ops);
            lock(&shared.queue).writer_ended = true;
            segment_recycler::note_close(shared);
        }
    }
}

impl ManualDriver {
    pub(super) fn new(shared: Arc<Shared>, turns: Arc<Mutex<Turns>>) -> ManualDriver {
        ManualDriver { turns, shared }
    }

    /// Registers a callback that is invoked whenever work may be pending, on the thread that queued
    /// the work. `wake` must not call the driver. Only the first registration takes effect. The
    /// callback is also invoked immediately, in case work is already pending.
    pub fn on_work(&self, wake: impl Fn() + Send + Sync + 'static) {
        if let Some(manual) = &self.shared.manual {
            let _ = manual.wake.set(Box::new(wake));
            manual.wake();
        }
    }

    /// Writes all queued operations. Returns `true` if a call to [`ManualDriver::sync`] is needed.
    pub fn write(&self) -> bool {
        lock(&self.turns).write(&self.shared)
    }

    /// Makes the written records durable, runs the callbacks, prepares the next segment and
    /// reclaims unused segments. Has no effect if nothing has been written.
    pub fn sync(&self) {
        lock(&self.turns).sync(&self.shared);
    }

    /// Calls [`ManualDriver::write`] and then [`ManualDriver::sync`]. Returns true if there was
    /// anything to write.
    pub fn round(&self) -> bool {
        let mut turns = lock(&self.turns);
        let wrote = turns.write(&self.shared);
        turns.sync(&self.shared);
        wrote
    }

    /// Writes a durability mark without syncing, as a threaded log does after being idle for
    /// [`super::LogOptions::idle_mark`]. Does nothing in the middle of a round.
    pub fn mark_idle(&self) {
        let mut turns = lock(&self.turns);
        if !turns.is_written
            && !turns.has_ended
            && let Err(fault) = turns.writer.put_idle_mark()
        {
            self.shared.fail(fault);
        }
    }

    /// Whether the log has been closed or has failed, and all callbacks have run.
    pub fn has_ended(&self) -> bool {
        lock(&self.turns).has_ended
    }
}

/// Finishes all pending work when the log is closed. If the driver is already running, for example
/// because a callback closed the log, the work is left to the driver's next round.
pub(super) fn close(shared: &Shared, turns: &Mutex<Turns>) {
    let mut turns = match turns.try_lock() {
        Ok(turns) => turns,
        Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
        Err(TryLockError::WouldBlock) => return,
    };
    // No more operations are accepted, so this takes one or two rounds.
    while !turns.has_ended {
        turns.sync(shared);
        turns.write(shared);
    }
}
