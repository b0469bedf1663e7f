//! Log retention for followers that receive a snapshot, or lag slightly.
//!
//! A snapshot is useful only if the leader still has the entries that follow it. Those entries are
//! retained from before the snapshot is taken until the follower has caught up. Every purge after a
//! checkpoint respects this, up to a size limit that protects the leader's disk.

use super::engine::Engine;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The limit on the retained entries, as a multiple of the log size that triggers a checkpoint.
const CHECKPOINTS_MAX: u64 = 16;
/// The fraction of that limit for a follower without a snapshot. It is small, because a single
/// stalled peer lags in all of its groups at once.
const FOLLOWER_USAGE_MAX: f64 = 1.0 / 64.0;
/// A follower that has been silent for longer is presumed to be down.
const RESPONDS_WITHIN: Duration = Duration::from_secs(2);

/// Whether a follower has stopped responding to this leader. False before its first response,
/// because a new member's snapshot may start that early.
pub(crate) fn is_silent(engine: &Engine, follower: u64) -> bool {
    let silent = engine.look(|core| core.member_progress(follower, Instant::now())?.silent);
    silent.is_some_and(|it| RESPONDS_WITHIN < it)
}

/// The log positions that snapshot transfers depend on. Clones share them.
#[derive(Clone)]
pub(crate) struct Retention {
    /// The index of the first entry that is needed, by snapshot ID.
    positions: Arc<Mutex<BTreeMap<u64, u64>>>,
    bytes_max: u64,
}

impl Retention {
    pub(crate) fn new(checkpoint_log_bytes: u64) -> Retention {
        Retention {
            positions: Arc::default(),
            bytes_max: checkpoint_log_bytes.saturating_mul(CHECKPOINTS_MAX),
        }
    }

    /// Creates a hold for a snapshot. It retains nothing until [`Hold::retain_from`] is called.
    pub(crate) fn hold(&self, snapshot: u64) -> Hold<'_> {
        Hold { retention: self, snapshot }
    }

    /// The index of the first entry that must not be purged, if any.
    pub(crate) fn first_needed(&self, engine: &Engine) -> Option<u64> {
        let (start, mut followers) = engine.look(|core| (core.ids().start(), core.followers()));
        followers.retain(|&(node, end)| {
            start.max(1) <= end && !is_silent(engine, node) && self.usage(engine, end) < FOLLOWER_USAGE_MAX
        });
        // A hold is useless once its first entry has been purged.
        let is_valid = |it: &u64| start <= *it && self.usage(engine, *it) < 1.0;
        let held = locked(&self.positions).values().copied().filter(is_valid).min();
        followers.into_iter().map(|(_, end)| end).chain(held).min()
    }

    /// Whether any snapshot transfer retains entries.
    pub(crate) fn is_held(&self) -> bool {
        !locked(&self.positions).is_empty()
    }

    /// The size of the entries from `position` onwards, as a fraction of the limit.
    pub(crate) fn usage(&self, engine: &Engine, position: u64) -> f64 {
        engine.log.bytes_since_position(position) as f64 / self.bytes_max as f64
    }
}

/// Retains log entries until it is dropped.
pub(crate) struct Hold<'a> {
    retention: &'a Retention,
    pub(crate) snapshot: u64,
}

impl Hold<'_> {
    /// Retains the entries from `position` onwards. Fails if they have already been purged.
    pub(crate) fn retain_from(&self, engine: &Engine, position: u64) -> Result<(), &'static str> {
        locked(&self.retention.positions).insert(self.snapshot, position);
        if position < engine.look(|core| core.ids().start()) {
            return Err("the log entries after the snapshot have been purged; if this recurs, raise \
                        --checkpoint-every or a fixed --copy-rate, or reduce the write load");
        }
        Ok(())
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        locked(&self.retention.positions).remove(&self.snapshot);
    }
}
