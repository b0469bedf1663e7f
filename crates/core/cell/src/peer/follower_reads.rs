//! Tracks which cohorts receive follower reads on this peer, and checks whether a replica meets a
//! staleness bound.

use skein_cohort::Cohort;
use skein_model::locked;
use skein_model::planted::{self, Bug};
use skein_model::{RaftGroupId, TxClock};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a cohort is considered in demand after a read.
const INTEREST: Duration = Duration::from_secs(10);
/// The maximum number of groups in one request for closed timestamps.
pub(crate) const GROUPS_MAX: usize = 4096;
/// The timeout for a leader's response. Time spent waiting for a slow leader also delays the closed
/// timestamps of other cohorts.
pub(crate) const WITHIN: Duration = Duration::from_millis(700);

/// The cohorts for which this peer is serving follower reads. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct FollowerReadDemand {
    until: Arc<Mutex<BTreeMap<RaftGroupId, Instant>>>,
    bell: Arc<Notify>,
}

impl FollowerReadDemand {
    fn until(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, Instant>> {
        locked(&self.until)
    }

    /// Records a read of a cohort.
    pub(crate) fn note(&self, group: RaftGroupId) {
        let until = Instant::now() + INTEREST;
        if self.until().insert(group, until).is_none() {
            self.bell.notify_one();
        }
    }

    /// Waits until a cohort that was not in demand receives a follower read.
    pub(crate) async fn wait(&self) {
        self.bell.notified().await;
    }

    /// The cohorts in which more reads are expected.
    pub(crate) fn groups(&self) -> Vec<RaftGroupId> {
        let now = Instant::now();
        let mut until = self.until();
        until.retain(|_, until| now < *until);
        until.keys().copied().collect()
    }
}

/// The latest closed timestamp of a replica, if it includes all writes acknowledged at least `age`
/// ago.
pub(crate) fn recent(cohort: &Cohort, age: Duration) -> Option<TxClock> {
    let closed = cohort.closed();
    shows(cohort, closed, age).then_some(closed)
}

/// Whether a read of a replica at `at` includes all writes acknowledged at least `age` ago.
pub(crate) fn shows(cohort: &Cohort, at: TxClock, age: Duration) -> bool {
    cohort.closed_shows(at).is_some_and(|since| since.elapsed() <= age || planted::is(Bug::StaleShown))
}
