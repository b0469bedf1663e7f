//! Slow-disk detection: transfers leadership away from this peer when its disk is slowing down the
//! cell.
//!
//! A leader commits only entries that are on its own disk. The peer therefore transfers leadership,
//! and asks the others to avoid it, if the drive is full or has failed, if a log write hangs, or if
//! writes take several times as long as on a majority of the other replicas. The decision is based
//! on the worst drive in use. All cohorts are transferred concurrently and independently.
//!
//! If all disks are slow, no leadership is transferred, because a disk is judged only on entries
//! that a majority of the other replicas has already written. [`SlowDiskDetector`] performs no I/O.

use crate::peer::gossip::fact;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::handover::transfer_to_first;
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::FutureExt;
use skein_api::alerts::AlertKind;
use skein_model::{HostId, RaftGroupId};
use skein_raft::{CommitWait, RaftGroupStatus, ReplicaAddr};
use skein_storage::log::DiskPace;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_millis(100);
/// A write that takes longer than this is considered hung. Healthy but busy disks usually need less
/// than a tenth of this time.
const HANGS_AFTER: Duration = Duration::from_millis(1200);
/// A disk whose typical latency is below this is never considered slow, however fast the others
/// are.
const SLOW_MIN: Duration = Duration::from_millis(20);
/// The minimum number of observations required to classify a disk as slow.
const LOOKS_MIN: f64 = 15.0;
/// A disk is considered slow if entries spend this fraction of their time waiting only for that
/// disk. This corresponds to being four times as slow as the other disks.
const SHARE_MIN: f64 = 0.75;
/// How long a peer avoids leadership after its last disk fault. Doubles each time that a fault
/// recurs quickly.
const REST_MIN: Duration = Duration::from_secs(10);
const REST_MAX: Duration = Duration::from_secs(320);
/// A write that takes longer than this is reported, even if no other peer is healthier.
const REPORTED_AFTER: Duration = Duration::from_secs(3);
/// The interval between attempts to transfer leadership.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskFault {
    Hangs,
    /// The disk is slow. Contains its typical write latency.
    Slow(Duration),
}

/// Decides whether a disk is so much worse than the others that its peer should not lead.
#[derive(Debug)]
struct SlowDiskDetector {
    /// The fraction of groups waiting only for this disk, summed over recent observations, and the
    /// number of those observations.
    own: f64,
    looks: f64,
    /// The current fault, and when it expires unless it is seen again.
    aside: Option<(DiskFault, Instant)>,
    /// How long the last fault remained in effect, and when it ended.
    rest: Duration,
    ended: Option<Instant>,
}

impl Default for SlowDiskDetector {
    fn default() -> SlowDiskDetector {
        SlowDiskDetector::new()
    }
}

impl SlowDiskDetector {
    fn new() -> SlowDiskDetector {
        SlowDiskDetector { own: 0.0, looks: 0.0, aside: None, rest: REST_MIN, ended: None }
    }

    /// Whether the disk is slow enough that the detector needs to know what uncommitted entries are
    /// waiting for.
    fn needs_waits(pace: DiskPace) -> bool {
        pace.typical.is_some_and(|typical| SLOW_MIN <= typical)
    }

    /// Processes one observation: the disk's latency, what each group led by this peer is waiting
    /// for in order to commit, and whether any group has made progress without this disk.
    fn look(&mut self, now: Instant, pace: DiskPace, waits: &[CommitWait], left_behind: bool) {
        self.count(pace, waits);
        let hangs = HANGS_AFTER <= pace.waiting;
        if let Some((trouble, until)) = self.aside {
            let lasts = match trouble {
                DiskFault::Hangs => hangs,
                DiskFault::Slow(typical) => hangs || pace.typical.is_some_and(|now| typical <= 2 * now),
            };
            if lasts {
                self.aside = Some((trouble, now + self.rest));
            } else if until <= now {
                (self.aside, self.ended) = (None, Some(now));
            }
            return;
        }
        let trouble = match pace.typical {
            _ if hangs && left_behind => DiskFault::Hangs,
            Some(typical) if LOOKS_MIN <= self.looks && SHARE_MIN * self.looks <= self.own => {
                DiskFault::Slow(typical)
            }
            _ => return,
        };
        let again = self.ended.is_some_and(|ended| now < ended + 4 * self.rest);
        self.rest = if again { REST_MAX.min(2 * self.rest) } else { REST_MIN };
        self.aside = Some((trouble, now + self.rest));
        (self.own, self.looks) = (0.0, 0.0);
    }

    fn count(&mut self, pace: DiskPace, waits: &[CommitWait]) {
        if !SlowDiskDetector::needs_waits(pace) {
            (self.own, self.looks) = (0.0, 0.0);
            return;
        }
        let count = |wanted| waits.iter().filter(|wait| **wait == wanted).count() as f64;
        let (own, others) = (count(CommitWait::OwnDisk), count(CommitWait::Others));
        if own + others == 0.0 {
            return;
        }
        if 2.0 * LOOKS_MIN <= self.looks {
            // Give older observations less weight.
            (self.own, self.looks) = (self.own / 2.0, self.looks / 2.0);
        }
        self.own += own / (own + others);
        self.looks += 1.0;
    }
}

/// The job `detect-slow-disk`.
#[derive(Default)]
pub(crate) struct DetectSlowDisk {
    detector: SlowDiskDetector,
    reported: bool,
    leaving: BTreeSet<RaftGroupId>,
    handovers: JoinSet<RaftGroupId>,
    /// The earliest time at which the next leadership transfers may start.
    next: Option<Instant>,
}

impl Job for DetectSlowDisk {
    const NAME: &str = "detect-slow-disk";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        while let Some(done) = self.handovers.try_join_next() {
            match done {
                Ok(group) => drop(self.leaving.remove(&group)),
                // A failed task does not identify its group, so allow all transfers to be retried.
                Err(_) => self.leaving.clear(),
            }
        }
        peer.check_disk(&mut self.detector, &mut self.reported);
        if peer.disk_health.steps_aside() && self.next.is_none_or(|next| next <= Instant::now()) {
            self.next = Some(Instant::now() + AGAIN_AFTER);
            peer.step_aside(&mut self.leaving, &mut self.handovers);
        }
        Ok(Next::Every(PERIOD))
    }
}

impl PeerState {
    /// Checks this peer's disk, and tells the others whether to avoid this peer.
    fn check_disk(&self, judge: &mut SlowDiskDetector, reported: &mut bool) {
        let drives = self.drive_set.in_use();
        let paces = drives.iter().map(|drive| (drive, drive.log.pace()));
        let slowest = paces.max_by_key(|(_, pace)| (pace.waiting.max(HANGS_AFTER), pace.typical));
        let (now, Some((slowest, pace))) = (Instant::now(), slowest) else { return };
        let hangs = HANGS_AFTER <= pace.waiting;
        let (mut waits, mut left_behind) = (Vec::new(), false);
        if hangs || SlowDiskDetector::needs_waits(pace) {
            let (cohorts, catalog) = (self.groups.all(), self.catalog.group());
            waits = cohorts.iter().map(|(_, cohort)| cohort.commit_wait()).collect();
            waits.push(catalog.commit_wait());
            left_behind =
                hangs && (catalog.is_left_behind() || cohorts.iter().any(|(_, it)| it.is_left_behind()));
        }
        judge.look(now, pace, &waits, left_behind);

        let place = || slowest.stores.log_disk().describe("");
        let waiting =
            hangs.then(|| format!("a write to {} has been running for {:.1?}", place(), pace.waiting));
        let why = match judge.aside {
            None if pace.waiting < REPORTED_AFTER => None,
            _ if hangs => waiting.clone(),
            Some((DiskFault::Slow(typical), _)) => Some(format!(
                "a write to {} takes {typical:.0?}, several times as long as on the other peers",
                place()
            )),
            _ => Some(format!("a recent write to {} timed out", place())),
        };
        let me = self.me().host;
        match why {
            Some(why) => {
                let next = "leadership is being transferred to other peers where possible; next: check the \
                     drive and any other processes that use it";
                self.alerts.raise(AlertKind::DiskSlow, me, format!("{why}; {next}"));
            }
            None => self.alerts.clear(AlertKind::DiskSlow, me),
        }
        // A failed log accepts no writes until the peer restarts.
        let failed = self.log.health().is_err() || !self.drive_set.stranded().is_empty();
        let bad = judge.aside.is_some() || failed || self.has_full_drive();
        self.disk_health.set(bad, waiting.map(|waiting| (pace.waiting, waiting)));
        if std::mem::replace(reported, bad) != bad {
            self.gossip.publish(fact::BAD_DISK, bad.then(|| "1".to_owned()));
        }
    }

    fn has_full_drive(&self) -> bool {
        self.drive_set.in_use().iter().any(|drive| drive.space.full_for().is_some())
    }

    /// Concurrently transfers leadership of all groups for which another peer would be a better
    /// leader.
    fn step_aside(&self, leaving: &mut BTreeSet<RaftGroupId>, handovers: &mut JoinSet<RaftGroupId>) {
        let cohorts: Vec<_> =
            self.groups.all().into_iter().filter(|(_, it)| it.leader().borrow().leading).collect();
        let (catalog, status) = (self.catalog.group(), self.catalog.group().status());
        if cohorts.is_empty() && !status.leading {
            return;
        }
        let (avoided, preferred) = (self.avoided(), self.preferred());
        let full = self.has_full_drive();
        let transferees =
            |status: &RaftGroupStatus, suffice: bool, preferred: Option<HostId>| -> Vec<ReplicaAddr> {
                // If the quorum depends on this peer's disk, another leader would be just as slow,
                // and none can be elected while the disk is hung.
                if !(suffice || full && !self.disk_health.hangs()) {
                    return Vec::new();
                }
                let mut transferees = self.transferees(status, false);
                transferees.retain(|transferee| !avoided.contains(&transferee.host));
                transferees.sort_by_key(|transferee| Some(transferee.host) != preferred);
                transferees
            };
        for (group, cohort) in cohorts {
            if leaving.contains(&group) {
                continue;
            }
            let preferred =
                self.catalog_state().position(group).and_then(|at| preferred.get(at).copied().flatten());
            let transferees = transferees(&cohort.status(), cohort.others_suffice(), preferred);
            if !transferees.is_empty() {
                leaving.insert(group);
                handovers.spawn(
                    async move {
                        if transfer_to_first(transferees, |store| cohort.transfer(store)).await {
                            metrics::counter!("skein_handovers_total").increment(1);
                        }
                        group
                    }
                    .boxed(),
                );
            }
        }
        if status.leading && !leaving.contains(&RaftGroupId::CATALOG) {
            let transferees = transferees(&status, catalog.others_suffice(), None);
            if !transferees.is_empty() {
                leaving.insert(RaftGroupId::CATALOG);
                handovers.spawn(
                    async move {
                        transfer_to_first(transferees, |store| catalog.transfer(store)).await;
                        RaftGroupId::CATALOG
                    }
                    .boxed(),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A detector with a simulated clock.
    struct Bench {
        judge: SlowDiskDetector,
        now: Instant,
    }

    impl Bench {
        /// Simulates `millis` milliseconds with a write latency of `typical`. Returns whether the
        /// peer should then give up leadership.
        fn watch(&mut self, millis: u64, typical: u64, waits: &[CommitWait]) -> bool {
            let typical = Some(Duration::from_millis(typical));
            for _ in 0..millis / 100 {
                self.now += PERIOD;
                self.judge.look(self.now, DiskPace { waiting: Duration::ZERO, typical }, waits, false);
            }
            self.judge.aside.is_some()
        }

        /// Observes a hung disk for `millis`.
        fn hang(&mut self, millis: u64, left_behind: bool) -> bool {
            for waited in 0..=millis / 100 {
                let waiting = PERIOD * u32::try_from(waited).unwrap();
                self.judge.look(self.now + waiting, DiskPace { waiting, typical: None }, &[], left_behind);
            }
            self.now += Duration::from_millis(millis);
            self.judge.aside.is_some()
        }
    }

    fn bench() -> Bench {
        Bench { judge: SlowDiskDetector::new(), now: Instant::now() }
    }

    use CommitWait::{Nothing, Others, OwnDisk};

    #[test]
    fn a_disk_that_hangs_costs_the_leadership_if_the_others_go_on() {
        assert!(!bench().hang(1100, true));
        assert!(bench().hang(1200, true));
        assert!(!bench().hang(60_000, false), "the others hang, too");
    }

    #[test]
    fn a_slow_disk_costs_the_leadership_if_entries_mostly_wait_for_it_alone() {
        assert!(bench().watch(1500, 200, &[OwnDisk, OwnDisk, Nothing]));
        assert!(!bench().watch(1400, 200, &[OwnDisk]), "too few looks");
        assert!(!bench().watch(60_000, 200, &[OwnDisk, Others]), "the others are hardly faster");
        assert!(!bench().watch(60_000, 10, &[OwnDisk]), "it is fast enough");
        assert!(!bench().watch(60_000, 200, &[Nothing]), "no entry is in progress");
    }

    #[test]
    fn a_disk_that_is_bad_again_and_again_is_given_more_and_more_time() {
        let mut bench = bench();
        assert!(bench.hang(2000, true));
        assert!(bench.watch(9900, 1, &[]) && !bench.watch(200, 1, &[]));
        assert!(bench.hang(2000, true));
        assert!(bench.watch(19_900, 1, &[]) && !bench.watch(200, 1, &[]), "twice as long");
        assert!(!bench.watch(200_000, 1, &[]));
        assert!(bench.hang(2000, true));
        assert!(!bench.watch(10_100, 1, &[]), "it was well for long");
    }

    #[test]
    fn a_peer_with_a_slow_disk_stays_aside_until_that_is_faster() {
        let mut bench = bench();
        assert!(bench.watch(2000, 200, &[OwnDisk]));
        assert!(bench.watch(60_000, 110, &[]));
        assert!(!bench.watch(10_100, 90, &[]));
    }
}
