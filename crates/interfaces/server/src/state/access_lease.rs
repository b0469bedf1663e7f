//! A lease on this peer's copy of the access list (Gray and Cheriton, SOSP 1989), which bounds how
//! long a revoked credential works on a peer that is cut off from the catalog.
//!
//! A linearizable read of the catalog renews the lease, counted from the start of that read. A peer
//! starts without a lease, and renews it only while users are connected, so an idle peer sends
//! nothing. Renewal begins early enough to outlast an election.

use crate::http::problem::{Kind, Problem};
use rustix::time::{ClockId, clock_gettime};
use skein_catalog::CatalogState;
use skein_cell::{Cell, Job, JobReport, JobResult, Next};
use skein_model::{Cohort, HostId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The duration of the lease. It leaves streams time to notice its end within 20 seconds.
const DURATION_MILLIS: u64 = 18_000;
/// The lease is renewed when no more than this is left.
const RENEW_AT_MILLIS: u64 = 13_000;
/// The timeout for one renewal, which is also the longest that a request waits for one.
const RENEW_WITHIN: Duration = Duration::from_secs(4);
/// The pause after a failed renewal.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Why credentials are not honoured.
pub(crate) const LAPSED: &str =
    "This peer cannot reach a majority of the catalog's hosts, so it cannot check credentials.";

/// The time since boot, including the time in which the machine was suspended.
fn uptime_millis() -> u64 {
    let time = clock_gettime(cfg_select! {
        target_os = "linux" => ClockId::Boottime,
        _ => ClockId::Monotonic,
    });
    (time.tv_sec * 1000 + time.tv_nsec / 1_000_000).cast_unsigned()
}

/// The response to a request with credentials while there is no lease.
#[cold]
pub(super) fn lapsed() -> Box<Problem> {
    let detail = format!(
        "{LAPSED} Nothing changed. Try another peer or, to diagnose the cell, use the local key: on this \
         peer's machine, unset SKEIN_TOKEN and set SKEIN_DIR to its data directory."
    );
    Problem::new(Kind::AccessChanged, detail).retry_after(Duration::from_secs(1))
}

/// The lease, and the job `renew-access-lease`. Clones share the same state.
#[derive(Clone)]
pub(crate) struct AccessLease(Arc<Shared>);

struct Shared {
    host: HostId,
    catalog: watch::Receiver<Arc<CatalogState>>,
    /// The uptime at which the lease ends.
    ends_millis: AtomicU64,
    is_wanted: AtomicBool,
    wanted: Notify,
    /// Whether the last renewal failed. Every attempt notifies the subscribers.
    is_failing: watch::Sender<bool>,
}

impl AccessLease {
    pub(super) fn new(host: HostId, catalog: watch::Receiver<Arc<CatalogState>>) -> AccessLease {
        AccessLease(Arc::new(Shared {
            host,
            catalog,
            ends_millis: AtomicU64::new(0),
            is_wanted: AtomicBool::new(false),
            wanted: Notify::new(),
            is_failing: watch::Sender::new(false),
        }))
    }

    /// Whether credentials may be honoured. Starts a renewal if one is due.
    pub(crate) fn is_valid(&self) -> bool {
        self.left_millis(uptime_millis()) != 0
    }

    /// Whether the lease has ended although this peer is trying to renew it.
    pub(crate) fn is_lost(&self) -> bool {
        let is_failing = *self.0.is_failing.borrow();
        is_failing && !self.is_valid()
    }

    /// Waits for a renewal, unless the catalog is known to be unreachable. Returns whether the
    /// lease is valid.
    pub(crate) async fn renewed(&self) -> bool {
        let mut is_failing = self.0.is_failing.subscribe();
        let _ = timeout(RENEW_WITHIN, is_failing.wait_for(|is_failing| *is_failing || self.is_valid())).await;
        self.is_valid()
    }

    /// Keeps the lease renewed, and returns when that has failed for so long that it has ended.
    pub(crate) async fn ended(&self) {
        while let left @ 1.. = self.left_millis(uptime_millis()) {
            let until_due = left.checked_sub(RENEW_AT_MILLIS).filter(|millis| *millis != 0);
            sleep(Duration::from_millis(until_due.unwrap_or(left))).await;
        }
    }

    fn left_millis(&self, now: u64) -> u64 {
        let left = self.0.ends_millis.load(Ordering::Acquire).saturating_sub(now);
        if RENEW_AT_MILLIS < left {
            return left;
        } else if self.is_only_copy() {
            self.extend(now);
            return DURATION_MILLIS;
        }
        if !self.0.is_wanted.swap(true, Ordering::AcqRel) {
            self.0.wanted.notify_one();
        }
        left
    }

    /// Whether no other peer can have changed the access list.
    fn is_only_copy(&self) -> bool {
        let catalog = self.0.catalog.borrow();
        match catalog.atlas.cohorts.first() {
            Some(Cohort::Settled { hosts }) => hosts.iter().eq([&self.0.host]),
            _ => !catalog.is_bootstrapped(),
        }
    }

    fn extend(&self, confirmed_millis: u64) {
        self.0.ends_millis.fetch_max(confirmed_millis + DURATION_MILLIS, Ordering::AcqRel);
    }
}

impl Job for AccessLease {
    const NAME: &str = "renew-access-lease";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        if self.0.is_wanted.load(Ordering::Acquire) {
            let began = uptime_millis();
            if let Err(error) = cell.catalog().read_linearizable(Instant::now() + RENEW_WITHIN).await {
                if !self.0.is_failing.send_replace(true) {
                    tracing::warn!(%error, "cannot confirm the access list; credentials will be rejected until it is confirmed");
                }
                return Ok(Next::After(RETRY_AFTER));
            }
            self.extend(began);
            self.0.is_wanted.store(false, Ordering::Release);
            self.0.is_failing.send_replace(false);
        }
        let shared = self.0.clone();
        Ok(Next::When(Box::pin(async move { shared.wanted.notified().await })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_catalog::BootstrapId;
    use skein_model::Atlas;

    /// The lease of host 1, in a cell whose catalog is on these hosts.
    fn lease(hosts: &[u64]) -> AccessLease {
        let cohorts = vec![Cohort::Settled { hosts: hosts.iter().copied().map(HostId).collect() }];
        let atlas = Arc::new(Atlas { cohorts, ..Atlas::empty() });
        let state = CatalogState { bootstrap_id: Some(BootstrapId(1)), atlas, ..CatalogState::default() };
        AccessLease::new(HostId(1), watch::channel(Arc::new(state)).1)
    }

    #[test]
    fn a_lease_is_renewed_early_and_ends_within_twenty_seconds() {
        let lease = lease(&[1, 2, 3]);
        let check = |now| (lease.left_millis(now) != 0, lease.0.is_wanted.swap(false, Ordering::AcqRel));
        assert_eq!(check(1000), (false, true), "a peer starts without a lease");
        lease.extend(1000);
        assert_eq!(
            [2000, 7000, 18_000, 21_000].map(check),
            [(true, false), (true, true), (true, true), (false, true)]
        );
    }

    #[test]
    fn only_the_sole_host_of_the_catalog_needs_no_renewal() {
        assert!(lease(&[1]).is_valid());
        assert!(!lease(&[2]).is_valid());
    }
}
