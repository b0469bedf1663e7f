//! Log retention: decides which entries survive a purge after a checkpoint.
//!
//! A copy of the state machine, for a follower or for another drive, is useful only if the log
//! still has the entries that follow it. A [`Hold`] retains those entries from before the snapshot
//! is taken until the copy has caught up. Entries are also retained for lagging followers, to spare
//! them a snapshot. Size limits protect the disk from followers that never catch up.

use super::engine::Engine;
use skein_model::locked;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

// The limits are multiples of the log size that triggers a checkpoint.

/// The limit on the entries that follow a snapshot for a follower.
const COPY_LIMIT: f64 = 16.0;
/// The limit on the whole log, below which a [`Purge::Routine`] waits for every follower.
const ROUTINE_LIMIT: f64 = 4.0;
/// The limit on the lag of a responsive follower, below which every purge waits for it. It is
/// small, because a single stalled peer lags in all of its groups at once.
const FOLLOWER_LIMIT: f64 = 0.25;

/// A follower that has been silent for longer is presumed to be down.
const RESPONDS_WITHIN: Duration = Duration::from_secs(2);

/// Whether a follower has stopped responding to this leader. False before its first response,
/// because a new member's snapshot may start that early.
pub(crate) fn is_silent(engine: &Engine, follower: u64) -> bool {
    let silent = engine.look(|core| core.member_progress(follower, Instant::now())?.silent);
    silent.is_some_and(|it| RESPONDS_WITHIN < it)
}

/// The reason for a purge.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purge {
    /// The group's own log has grown.
    Routine,
    /// The owner has requested a checkpoint, for example to free space in a shared log.
    Forced,
}

/// The entries that a [`Hold`] retains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// The entries from this index onwards, up to [`COPY_LIMIT`].
    From(u64),
    /// The whole log, regardless of its size.
    All,
}

/// The retention policy of one replica's log.
pub(crate) struct Retention {
    engine: Arc<Engine>,
    /// One element for each hold that retains entries.
    holds: Mutex<Vec<Extent>>,
    checkpoint_log_bytes: u64,
}

impl Retention {
    pub(crate) fn new(engine: Arc<Engine>, checkpoint_log_bytes: u64) -> Arc<Retention> {
        Arc::new(Retention { engine, holds: Mutex::default(), checkpoint_log_bytes })
    }

    /// Creates a hold. It retains nothing until [`Hold::retain_from`] is called.
    pub(crate) fn hold(self: &Arc<Retention>) -> Hold {
        Hold { retention: self.clone(), extent: None }
    }

    /// Creates a hold on the whole log, without a size limit.
    pub(crate) fn hold_all(self: &Arc<Retention>) -> Hold {
        let mut hold = self.hold();
        hold.set(Some(Extent::All));
        hold
    }

    /// Whether any copy retains entries.
    pub(crate) fn is_held(&self) -> bool {
        !locked(&self.holds).is_empty()
    }

    /// Purges the entries before `durable`, the position that the state machine has persisted,
    /// except those that a copy or a follower needs.
    pub(crate) fn purge(&self, durable: u64, reason: Purge) {
        let (start, followers) = self.engine.look(|core| (core.ids().start(), core.followers()));
        let waits_for_all = reason == Purge::Routine && self.size_from(start) < ROUTINE_LIMIT;
        let mut end = durable;
        for (node, position) in followers {
            let is_close = || !is_silent(&self.engine, node) && self.size_from(position) < FOLLOWER_LIMIT;
            // A follower that is empty, or that lacks purged entries, needs a snapshot anyway.
            if start.max(1) <= position && (waits_for_all || is_close()) {
                end = end.min(position);
            }
        }
        for &extent in locked(&self.holds).iter() {
            let Extent::From(position) = extent else { return };
            // A hold is useless once its first entry has been purged.
            if start <= position && self.size_from(position) < COPY_LIMIT {
                end = end.min(position);
            }
        }
        if let Some(last) = end.checked_sub(1) {
            self.engine.purge(last);
        }
    }

    /// Whether the copy of a snapshot that ends at `position` is behind a schedule that completes
    /// it before half of [`COPY_LIMIT`] is used. The first eighth is ignored, so that most
    /// copies are never urgent.
    pub(crate) fn is_urgent(&self, position: u64, bytes_copied: u64, bytes_total: u64) -> bool {
        let done = (bytes_copied as f64 / bytes_total as f64).min(1.0);
        (1.0 + 3.0 * done) / 8.0 * COPY_LIMIT < self.size_from(position)
    }

    /// The size of the entries from `position` onwards, in the unit of the limits.
    fn size_from(&self, position: u64) -> f64 {
        self.engine.log.bytes_since_position(position) as f64 / self.checkpoint_log_bytes as f64
    }
}

/// Retains log entries for a copy until it is dropped.
pub(crate) struct Hold {
    retention: Arc<Retention>,
    extent: Option<Extent>,
}

impl Hold {
    /// Retains the entries from `position` onwards. Fails if they have already been purged.
    pub(crate) fn retain_from(&mut self, position: u64) -> Result<(), &'static str> {
        self.set(Some(Extent::From(position)));
        if position < self.retention.engine.look(|core| core.ids().start()) {
            return Err("the log entries after the snapshot have been purged; if this recurs, raise \
                        --checkpoint-every or a fixed --copy-rate, or reduce the write load");
        }
        Ok(())
    }

    fn set(&mut self, extent: Option<Extent>) {
        let mut holds = locked(&self.retention.holds);
        if let Some(index) = holds.iter().position(|it| Some(*it) == self.extent) {
            holds.swap_remove(index);
        }
        holds.extend(extent);
        self.extent = extent;
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.set(None);
    }
}
