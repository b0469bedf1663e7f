//! Health checks: checks this peer and its cell for faults once a second, and raises or clears
//! alerts.
//!
//! [`faults`] contains the decision logic, and the other functions collect its input. A fault is
//! reported only after it has lasted for [`GRACE`], so that elections and quick restarts do not
//! raise alerts.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::wire::{self, HostReport, Service};
use crate::tasks::runner::{Job, JobResult, Next};
use bytes::Bytes;
use skein_api::alerts::AlertKind;
use skein_catalog::link::CatalogLink as _;
use skein_catalog::state::{CatalogState, decide};
use skein_cohort::SpaceUse;
use skein_model::{HostId, RaftGroupId};
use skein_transport::CallError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a fault must last before it is reported.
const GRACE: Duration = Duration::from_secs(2);
/// The timeout for a peer's response. A connected peer that takes longer is still considered to be
/// up.
const RESPONSE_WITHIN: Duration = Duration::from_secs(1);
/// Connected peers are probed every tenth round, so that their connections are not closed as idle.
const ASK_EVERY: u64 = 10;
/// How long a remote cohort is assumed to be available, under the same or a new leader, after its
/// leader was last seen.
const LEADER_KEPT: Duration = Duration::from_secs(5);
/// The number of hosts that each peer monitors in addition to those that share a group with it.
/// Each host is monitored by the same number of peers, so the per-peer cost is independent of cell
/// size.
const WATCHED_MIN: usize = 16;
/// The kinds of alerts that only this module raises and clears.
const KINDS: [AlertKind; 9] = [
    AlertKind::NotServing,
    AlertKind::NoMajority,
    AlertKind::PeerDown,
    AlertKind::PeerRelayed,
    AlertKind::HostMissing,
    AlertKind::HailUnanswered,
    AlertKind::ReplicaFailed,
    AlertKind::LogFailed,
    AlertKind::DiskFull,
];

/// The current fault messages, keyed by kind and subject.
type Faults = BTreeMap<(AlertKind, String), String>;

/// The input of [`faults`].
struct HealthInputs {
    me: HostId,
    state: Arc<CatalogState>,
    /// For each group with a local replica, whether it has a leader with a quorum.
    replicas: BTreeMap<RaftGroupId, bool>,
    /// The watched hosts that cannot be reached, and why.
    unreachable: BTreeMap<HostId, String>,
    /// The seed hosts that have not responded since this peer started, with their addresses and
    /// errors.
    unanswered: BTreeMap<HostId, (String, String)>,
    /// The reason, if any, that this peer cannot serve any rows.
    not_serving: Option<String>,
    /// Whether this peer has no connection, because the others reject it.
    is_rejected: bool,
    /// The replicas on this peer that have stopped, and why.
    failed: BTreeMap<RaftGroupId, String>,
    log: Option<String>,
    full: Option<String>,
}

/// The job `check-health`.
#[derive(Default)]
pub(crate) struct CheckHealth {
    /// When each fault was first seen.
    since: BTreeMap<(AlertKind, String), Instant>,
    responded: BTreeSet<HostId>,
    served: bool,
    round: u64,
}

impl Job for CheckHealth {
    const NAME: &str = "check-health";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let look = peer.collect(self.round, &mut self.responded).await;
        self.round += 1;
        if *peer.stopping.borrow() {
            // A stopping peer closes its connections, which is not a fault.
            return Ok(Next::Done);
        }
        if !std::mem::replace(&mut self.served, look.not_serving.is_none()) && self.served {
            tracing::info!("ready to serve rows");
        }
        let mut found = faults(&look);
        for (name, detail) in peer.client.hails().unanswered.iter().flatten() {
            found.insert((AlertKind::HailUnanswered, name.clone()), detail.clone());
        }
        if let Some(why) = &peer.client.hails().unfound {
            found.insert(
                (AlertKind::HailUnanswered, "--find lan".to_owned()),
                format!("no peers found: {why}"),
            );
        }
        found.extend(peer.client.relay_alerts().into_iter().map(|it| ((it.kind, it.subject), it.detail)));
        let mut lasting = lasting(found, &mut self.since, Instant::now());
        for kind in KINDS {
            let present = lasting.extract_if(.., |(it, _), _| *it == kind);
            peer.alerts.set(kind, present.map(|((_, subject), detail)| (subject, detail)).collect());
        }
        Ok(Next::Every(PERIOD))
    }
}

/// Returns the faults that were present in every check for [`GRACE`]. `since` records when each one
/// began.
fn lasting(mut faults: Faults, since: &mut BTreeMap<(AlertKind, String), Instant>, now: Instant) -> Faults {
    since.retain(|fault, _| faults.contains_key(fault));
    faults.retain(|fault, _| *since.entry(fault.clone()).or_insert(now) + GRACE <= now);
    faults
}

/// The hosts that this peer watches: those that share a group with it, and the next [`WATCHED_MIN`]
/// by ID.
pub(super) fn watched(state: &CatalogState, me: HostId) -> BTreeSet<HostId> {
    let named = state.begun_groups();
    let mut all: BTreeSet<HostId> = named.iter().flat_map(|(_, hosts)| hosts).copied().collect();
    all.extend(state.members.keys());
    all.remove(&me);
    let shared = named.iter().filter(|(_, hosts)| hosts.contains(&me)).flat_map(|(_, hosts)| hosts);
    let next = all.range(me..).chain(all.range(..me)).take(WATCHED_MIN);
    let watched: BTreeSet<HostId> = next.chain(shared).copied().collect();
    watched.into_iter().filter(|host| *host != me).collect()
}

/// A sample of the other hosts that store rows, which varies from round to round.
fn holders(state: &CatalogState, me: HostId, round: u64) -> Vec<HostId> {
    let hosts: BTreeSet<HostId> = state.known_groups().flat_map(|known| known.hosts).collect();
    let others: Vec<HostId> = hosts.into_iter().filter(|host| *host != me).collect();
    let first = (round as usize).wrapping_mul(WATCHED_MIN) % others.len().max(1);
    others.iter().cycle().skip(first).take(WATCHED_MIN.min(others.len())).copied().collect()
}

/// Decides which faults are present.
fn faults(look: &HealthInputs) -> Faults {
    let HealthInputs { me, state, .. } = look;
    let mut faults = Faults::new();
    let mut fault = |kind, subject: String, detail: String| drop(faults.insert((kind, subject), detail));
    if let Some(why) = &look.not_serving {
        fault(AlertKind::NotServing, me.to_string(), why.clone());
    }
    let named = state.begun_groups();
    let excluded = state.excluded_hosts();
    // Skip the quorum checks if the other peers reject this peer, because it then cannot determine
    // whether they have a majority.
    for (group, hosts) in named.iter().filter(|_| !look.is_rejected) {
        let hosts = &(hosts - &excluded);
        let down: BTreeSet<HostId> =
            hosts.iter().copied().filter(|host| look.unreachable.contains_key(host)).collect();
        let reaches_majority = decide(hosts, &(hosts - &down));
        let led = match look.replicas.get(group) {
            Some(led) if hosts.contains(me) => *led,
            // Assume that a moving cohort has a leader, because only its own replicas know who the
            // voters are.
            _ if state.position(*group).is_some_and(|at| !state.atlas.cohorts[at].is_settled()) => true,
            _ => reaches_majority,
        };
        if !led {
            let lost = match *group {
                RaftGroupId::CATALOG => "the atlas and the schema cannot be changed",
                _ => "its rows cannot be read or written",
            };
            let next = match down.is_empty() {
                true => "next: if this lasts, see the other alerts for stopped replicas or broken links"
                    .to_owned(),
                // The other replicas may well have a leader, so do not suggest a forced recovery.
                false if reaches_majority => format!(
                    "this peer reaches a majority of its hosts, but not {}; next: run `skein status` on \
                     another peer, and see the other alerts for replicas that have stopped",
                    listed(&down)
                ),
                false => format!(
                    "waiting for {} of its {} hosts, which cannot be reached ({}); next: bring a \
                     majority back online to recover without data loss; if their directories are \
                     permanently lost, run `skein recover`",
                    down.len(),
                    hosts.len(),
                    listed(&down)
                ),
            };
            let detail = format!("this peer knows no leader with a quorum, so {lost}; {next}");
            fault(AlertKind::NoMajority, state.group_name(*group), detail);
        }
    }
    for (host, why) in look.unreachable.iter().filter(|(host, _)| state.members.contains_key(host)) {
        let next = match named.iter().any(|(_, hosts)| hosts.contains(host)) {
            true => "restart the peer, or replace it if it cannot be recovered",
            false => "restart the peer, or run `skein forget` if it is permanently lost (it holds no rows)",
        };
        fault(AlertKind::PeerDown, host.to_string(), format!("cannot be reached: {why}; next: {next}"));
    }
    let hosts: BTreeSet<HostId> = named.iter().flat_map(|(_, hosts)| hosts).copied().collect();
    for host in hosts.into_iter().filter(|host| !state.members.contains_key(host)) {
        let detail = if state.peer_keys.is_revoked(host) {
            "the host is in the atlas, but was revoked; next: apply an atlas without it"
        } else {
            "the host is in the atlas, but has not joined the cell or was forgotten; next: \
             start it with an empty directory (and a new ticket or certificate, if it had one), or apply \
             an atlas without it"
        };
        fault(AlertKind::HostMissing, host.to_string(), detail.to_owned());
    }
    for (host, (addr, why)) in look.unanswered.iter().filter(|it| !state.peer_keys.is_revoked(*it.0)) {
        // An unreachable member has its own alert. A forgotten host needs none, although the other
        // peers keep the address that their tickets listed.
        let is_explained = match state.members.contains_key(host) {
            true => look.unreachable.contains_key(host),
            false => state.peer_keys.was_forgotten(*host),
        };
        if !is_explained {
            let detail =
                format!("does not respond at {addr}, which was set with --hail or by a ticket: {why}");
            fault(AlertKind::HailUnanswered, host.to_string(), detail);
        }
    }
    // If the log has failed, do not also report each replica. They have all stopped, but their data
    // is intact.
    for (group, why) in look.failed.iter().filter(|_| look.log.is_none()) {
        let detail = format!("{why}; next: stop the peer, then run `skein doctor DIR`");
        fault(AlertKind::ReplicaFailed, format!("{} on {me}", state.group_name(*group)), detail);
    }
    if let Some(why) = &look.log {
        let detail = format!("{why}; next: restart the peer to recover the data that reached the disk");
        fault(AlertKind::LogFailed, me.to_string(), detail);
    }
    if let Some(why) = &look.full {
        fault(AlertKind::DiskFull, me.to_string(), format!("writes are rejected: {why}"));
    }
    faults
}

/// Formats a set of host IDs for a message.
pub(super) fn listed(hosts: &BTreeSet<HostId>) -> String {
    hosts.iter().map(HostId::to_string).collect::<Vec<_>>().join(", ")
}

impl PeerState {
    /// Why this peer cannot serve any row. `None` if it can.
    ///
    /// One reachable cohort is enough for the peer to count as serving. A cohort without a majority
    /// is unavailable through every peer, and if a load balancer removed all peers for that reason,
    /// the healthy cohorts would become unreachable too.
    pub(crate) fn not_serving(&self) -> Option<String> {
        if let Some(conflict) = *self.catalog.conflict().borrow() {
            return Some(conflict.to_string());
        }
        let refused = self.client.turned_away().filter(|_| self.client.connected().is_empty());
        if self.catalog_state().atlas.is_empty() {
            return Some(refused.unwrap_or_else(|| {
                "there is no atlas; next: once all peers are up, run `skein atlas apply --spread all` or \
                 `skein atlas apply --hosts HOST,…`; for a single server, restart with --solo"
                    .to_owned()
            }));
        }
        let leader = self.check_results.leader();
        if leader.is_some_and(|(_, seen)| seen.elapsed() < LEADER_KEPT)
            || self.groups.all().iter().any(|(_, cohort)| cohort.is_led() || cohort.is_relocating())
        {
            return None;
        }
        let stranded = || self.drive_set.of(*self.drive_set.stranded().first()?).err();
        let why = refused.or_else(stranded).unwrap_or_else(|| {
            "no majority is running, or this peer is partitioned from the others".to_owned()
        });
        Some(format!("this peer cannot reach any cohort leader: {why}"))
    }

    /// Collects the input of [`faults`]. `responded` holds the hailed hosts that have been reached
    /// since startup.
    async fn collect(&self, round: u64, responded: &mut BTreeSet<HostId>) -> HealthInputs {
        let (me, state) = (self.me().host, self.catalog_state());
        let mut replicas: BTreeMap<RaftGroupId, bool> =
            self.groups.all().iter().map(|(group, cohort)| (*group, cohort.is_led())).collect();
        let connected: BTreeSet<HostId> =
            self.client.connected().into_iter().map(|peer| peer.identity.host).collect();
        responded.extend(&connected);
        let hailed = self.options.hail.iter().filter(|(host, _)| *host != me && !responded.contains(host));
        let hailed: BTreeMap<HostId, &String> = hailed.map(|(host, addr)| (*host, addr)).collect();
        let watched = watched(&state, me);
        let leader = self.check_results.leader();
        // If no local replica knows of a leader, ask other peers: the last peer that reported a
        // leader, or else any peer.
        let candidates = match leader {
            _ if replicas.values().any(|led| *led) => Vec::new(),
            Some((host, seen)) if seen.elapsed() < 2 * PERIOD => vec![host],
            _ => holders(&state, me, round),
        };
        let ambiguous = |host: &HostId| round.is_multiple_of(ASK_EVERY) || !connected.contains(host);
        let asked = watched.iter().chain(hailed.keys()).copied().filter(ambiguous).chain(candidates);
        let asked: BTreeSet<HostId> = asked.collect();
        let answers = asked.iter().map(|host| async move { (*host, self.ask_whether_it_leads(*host).await) });
        let (mut unreachable, mut leaders) = (BTreeMap::new(), BTreeSet::new());
        for (host, response) in futures_util::future::join_all(answers).await {
            match response {
                Ok(true) => drop(leaders.insert(host)),
                Ok(false) => {}
                Err(why) => drop(unreachable.insert(host, why)),
            }
        }
        let names = &self.gossip.look().unresolved;
        let unanswered = hailed.into_iter().filter_map(|(host, addr)| {
            let why = names.get(&host).or(unreachable.get(&host))?;
            Some((host, (addr.clone(), why.clone())))
        });
        let unanswered = unanswered.collect();
        unreachable.retain(|host, _| watched.contains(host));
        let same = leader.map(|(host, _)| host).filter(|host| leaders.contains(host));
        let now = same.or(leaders.first().copied()).map(|host| (host, Instant::now()));
        self.check_results.set(unreachable.keys().copied().collect(), now.or(leader));
        replicas.insert(RaftGroupId::CATALOG, self.catalog.group().is_led());
        // Ignore replicas that are stopped or new, because they may not know the leader even though
        // the group has one.
        replicas.retain(|group, led| !self.is_rebuilding(*group) && (*led || self.votes(*group)));
        let failed = state.known_groups().filter(|it| !self.is_rebuilding(it.group));
        // Skip replicas on failed drives, because a drive failure has its own alert.
        let failed = failed.filter(|it| self.drive_set.of(it.group).is_ok());
        let failed = failed.filter_map(|it| Some((it.group, self.groups.failure(it.group)?)));
        HealthInputs {
            me,
            replicas,
            unreachable,
            unanswered,
            not_serving: self.not_serving(),
            is_rejected: connected.is_empty() && self.client.turned_away().is_some(),
            failed: failed.collect(),
            log: self.log.health().err().map(|error| error.to_string()),
            full: self
                .drive_set
                .in_use()
                .iter()
                .find_map(|it| it.space.full_for().and(it.space.check(SpaceUse::NewData).err())),
            state: state.clone(),
        }
    }

    /// Returns whether a host leads a cohort, or the reason that it is unreachable. A host that
    /// times out is treated as not leading.
    async fn ask_whether_it_leads(&self, host: HostId) -> Result<bool, String> {
        let deadline = Instant::now() + RESPONSE_WITHIN;
        match self.client.request(host, Service::Status, Bytes::new(), deadline).await {
            Ok(response) => {
                let report = wire::decode::<HostReport>("status", &response);
                Ok(report.is_ok_and(|report| report.led.iter().any(|led| led.group != RaftGroupId::CATALOG)))
            }
            Err(CallError::NotSent { why, .. }) => {
                Err(self.client.transport().and_then(|transport| transport.failure(host)).unwrap_or(why))
            }
            Err(CallError::NoResponse { .. } | CallError::Failed(_)) => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_catalog::CohortFacts;
    use skein_catalog::fixtures::state_of;
    use skein_model::{Atlas, Cohort, StoreId};

    /// The health inputs on a peer of a healthy cell with these cohorts.
    fn look(me: u64, cohorts: &[&[u64]]) -> HealthInputs {
        let mut state = state_of(&[&[1]]);
        let facts = CohortFacts { opened: true, ..state.cohorts[0].clone() };
        let groups = (0..cohorts.len() as u64).map(|index| RaftGroupId(RaftGroupId::FIRST.0 + index));
        state.cohorts = groups.map(|group| CohortFacts { group, ..facts.clone() }).collect();
        let settled = |cohort: &&[u64]| Cohort::Settled { hosts: hosts(cohort) };
        state.atlas = Arc::new(Atlas { version: 1, cohorts: cohorts.iter().map(settled).collect() });
        state.members = cohorts.concat().into_iter().map(|host| (HostId(host), StoreId(host))).collect();
        let here = state.known_groups().filter(|known| known.hosts.contains(&HostId(me)));
        let replicas = here.map(|known| (known.group, true)).chain([(RaftGroupId::CATALOG, true)]).collect();
        HealthInputs {
            me: HostId(me),
            replicas,
            state: Arc::new(state),
            unreachable: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            not_serving: None,
            is_rejected: false,
            failed: BTreeMap::new(),
            log: None,
            full: None,
        }
    }

    fn hosts(some: &[u64]) -> BTreeSet<HostId> {
        some.iter().copied().map(HostId).collect()
    }

    fn found(look: &HealthInputs) -> Vec<(AlertKind, String)> {
        faults(look)
            .into_keys()
            .map(|(kind, subject)| (kind, subject.replace("000000000000000", "")))
            .collect()
    }

    #[test]
    fn a_peer_that_is_down_is_a_fault_until_it_is_back_or_forgotten() {
        let mut look = look(1, &[&[1, 2, 3]]);
        assert_eq!(found(&look), []);
        look.unreachable.insert(HostId(3), "refused".into());
        assert_eq!(found(&look), [(AlertKind::PeerDown, "0x3".into())]);
        // After the host is forgotten, the atlas still lists it, so it is reported as missing.
        Arc::make_mut(&mut look.state).members.remove(&HostId(3));
        assert_eq!(found(&look), [(AlertKind::HostMissing, "0x3".into())]);
    }

    #[test]
    fn a_cohort_without_a_majority_is_a_fault_wherever_it_is() {
        let mut look = look(1, &[&[1, 2, 3], &[4, 5, 6], &[1]]);
        let cohort = look.state.cohorts[0].group;
        look.replicas.insert(cohort, false);
        look.unreachable = [4, 5].map(|host| (HostId(host), "refused".into())).into();
        let no_majority = |look: &HealthInputs| -> Vec<String> {
            let kinds = found(look).into_iter().filter(|(kind, _)| *kind == AlertKind::NoMajority);
            kinds.map(|(_, subject)| subject).collect()
        };
        assert_eq!(no_majority(&look), ["cohort 0", "cohort 1"]);
        look.unreachable.remove(&HostId(5));
        assert_eq!(no_majority(&look), ["cohort 0"]);
    }

    #[test]
    fn a_forced_recovery_is_suggested_only_if_a_majority_is_unreachable() {
        let mut look = look(1, &[&[1, 2, 3]]);
        look.replicas.insert(look.state.cohorts[0].group, false);
        let suggests_recovery = [2, 3].map(|host| {
            look.unreachable.insert(HostId(host), "timed out".into());
            faults(&look)[&(AlertKind::NoMajority, "cohort 0".to_owned())].contains("skein recover")
        });
        assert_eq!(suggests_recovery, [false, true]);
    }

    #[test]
    fn an_address_that_does_not_answer_is_told_once() {
        let mut look = look(1, &[&[1, 2, 3]]);
        for host in [3, 9] {
            look.unanswered.insert(HostId(host), ("db:6278".into(), "refused".into()));
        }
        look.unreachable.insert(HostId(3), "refused".into());
        let wanted = [(AlertKind::PeerDown, "0x3".into()), (AlertKind::HailUnanswered, "0x9".into())];
        assert_eq!(found(&look), wanted);
    }

    #[test]
    fn everybody_is_watched_by_some_and_nobody_watches_a_large_cell() {
        let cohorts: Vec<Vec<u64>> = (0..64).map(|n| vec![3 * n + 1, 3 * n + 2, 3 * n + 3]).collect();
        let cohorts: Vec<&[u64]> = cohorts.iter().map(Vec::as_slice).collect();
        let state = look(1, &cohorts).state;
        let mut watchers = BTreeMap::<HostId, usize>::new();
        for host in 1..=192 {
            let watched = watched(&state, HostId(host));
            assert!(watched.len() <= WATCHED_MIN + 2 && !watched.contains(&HostId(host)));
            watched.into_iter().for_each(|host| *watchers.entry(host).or_default() += 1);
        }
        assert!(watchers.len() == 192 && watchers.values().all(|count| WATCHED_MIN <= *count));
        assert_eq!(watched(&look(2, &[&[1, 2, 3]]).state, HostId(2)), hosts(&[1, 3]));
    }

    #[test]
    fn who_looks_for_a_leader_asks_all_holders_in_turn() {
        let cohorts: Vec<Vec<u64>> = (0..16).map(|n| vec![3 * n + 1, 3 * n + 2, 3 * n + 3]).collect();
        let cohorts: Vec<&[u64]> = cohorts.iter().map(Vec::as_slice).collect();
        let state = look(1, &cohorts).state;
        let asked: BTreeSet<HostId> = (0..3).flat_map(|round| holders(&state, HostId(99), round)).collect();
        assert_eq!(asked.len(), 48);
        assert_eq!(holders(&look(1, &[&[1]]).state, HostId(1), 5), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_fault_is_reported_when_it_lasts() {
        let (mut since, start) = (BTreeMap::new(), Instant::now());
        let fault = || Faults::from([((AlertKind::PeerDown, "0x1".to_owned()), "refused".to_owned())]);
        assert!(lasting(fault(), &mut since, start).is_empty());
        assert!(lasting(Faults::new(), &mut since, start + GRACE).is_empty());
        assert!(lasting(fault(), &mut since, start + GRACE).is_empty(), "it was gone in between");
        assert_eq!(lasting(fault(), &mut since, start + 2 * GRACE), fault());
    }
}
