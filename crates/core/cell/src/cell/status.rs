//! Builds the cell status from this peer's state and the leaders' reports.

use crate::cell::{Cell, Monitor};
use crate::peer::reports::ReportScope;
use crate::rules::progress::{of_import, of_move};
use crate::rules::wire::LedStatus;
use futures_util::future::BoxFuture;
use skein_api::alerts::{Alert, AlertKind};
use skein_api::operating::is_leader_changing;
use skein_api::status::{
    CatalogMember, CatalogStatus, CellStatus, CohortStatus, Health, PeerStatus, ReplicaStatus, ReportedAlert,
    ReshardStatus,
};
use skein_catalog::state::resharding::ReshardPhase;
use skein_model::{Cohort, HostId, RaftGroupId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// How long a status request waits for a change of leader to complete.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The interval between requests for reports during that wait.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Cell {
    /// The position of the cohort or slice that owns `hash`, and its leader if known.
    pub fn cohort_at(&self, hash: u32) -> Option<(usize, Option<HostId>)> {
        let routes = self.peer.routes.borrow();
        let slice_index = routes.slice_for(hash);
        let group = routes.group(slice_index)?;
        let role = routes.local(slice_index).map(|cohort| *cohort.leader().borrow());
        let leader = role.and_then(|role| role.leader).map(|leader| leader.host);
        Some((slice_index, leader.or_else(|| self.peer.router.leaders().known(group))))
    }
}

impl Monitor {
    /// The status of the cell as this peer sees it. Requests reports from the other leaders, and
    /// waits for them until the deadline. Also waits briefly for a change of leader, so that a
    /// routine transfer does not appear as an outage.
    pub fn status(&self, deadline: Instant) -> BoxFuture<'_, CellStatus> {
        Box::pin(async move {
            let began = Instant::now();
            // Leave time for the last reports, or their peers would count as unresponsive.
            let timeout = LEADER_CHANGE_TIMEOUT.min(deadline.saturating_duration_since(began) / 2);
            loop {
                let status = self.collect_status(ReportScope::All, deadline, Duration::ZERO).await;
                // A new leader may not have heard from all of its followers yet.
                let is_settling = is_leader_changing(&status)
                    || status.peers.iter().any(|it| it.unresponsive && it.connected);
                if timeout < began.elapsed() + LEADER_POLL_INTERVAL || !is_settling {
                    return status;
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        })
    }

    /// Like [`Monitor::status`], but asks only connected peers, does not wait for a new leader, and
    /// reuses reports up to `age` old. This limits the cost, regardless of the number of clients.
    /// The leaders are hints, so the result is not suitable for a health check.
    pub fn status_lately(&self, deadline: Instant, age: Duration) -> BoxFuture<'_, CellStatus> {
        self.collect_status(ReportScope::Connected, deadline, age)
    }

    fn collect_status(
        &self,
        scope: ReportScope,
        deadline: Instant,
        age: Duration,
    ) -> BoxFuture<'_, CellStatus> {
        Box::pin(async move {
            let peer = &self.peer;
            let reports = peer.reports_lately(scope, deadline, age).await;
            let led = &reports.led;
            let state = peer.catalog_state();
            let preferred = peer.preferred();
            let atlas = self.atlas();
            let down = peer.check_results.unreachable();
            let slice_moves = state.slice_moves();
            let groups: Vec<RaftGroupId> = match slice_moves.is_empty() {
                true => state.cohorts.iter().map(|facts| facts.group).collect(),
                false => slice_moves
                    .iter()
                    .map(|slice_move| if slice_move.opened { slice_move.to } else { slice_move.from })
                    .collect(),
            };
            // Count the slices in the same cohort, to estimate each slice's size as an equal share
            // of the cohort's total.
            let share = |index: usize| match slice_moves.get(index) {
                Some(slice_move) if slice_move.opened => {
                    slice_moves.iter().filter(|it| it.opened && it.to == slice_move.to).count()
                }
                Some(slice_move) => slice_moves.iter().filter(|it| it.from == slice_move.from).count(),
                None => 1,
            } as u64;
            let preferred_of = |group| preferred.get(state.position(group)?).copied().flatten();
            let moving =
                |index: usize, cohort: &Cohort, reported: Option<&LedStatus>| match slice_moves.get(index) {
                    Some(slice_move) if !slice_move.opened => {
                        let importer = led.get(&slice_move.to).map(|(_, led)| led);
                        Some(of_import(cohort, (slice_move.slice, share(index) as usize), reported, importer))
                    }
                    Some(_) => None,
                    None => of_move(cohort, reported),
                };
            let cohorts: Vec<CohortStatus> = atlas
                .cohorts
                .iter()
                .zip(groups)
                .enumerate()
                .map(|(index, (cohort, group))| {
                    let reported = led.get(&group);
                    let local = peer.groups.get(group);
                    let role = local.as_ref().map(|cohort| *cohort.leader().borrow());
                    // Without a majority there is no leader, regardless of the last known leader.
                    let known = match &local {
                        Some(cohort) => {
                            role.and_then(|it| it.leader).filter(|_| cohort.is_led()).map(|it| it.host)
                        }
                        // A working leader would have reported.
                        None if scope == ReportScope::All => None,
                        None => peer.router.leaders().known(group).filter(|host| !down.contains(host)),
                    };
                    CohortStatus {
                        index,
                        group,
                        state: cohort.into(),
                        origin: cohort.origin().clone(),
                        target: cohort.target().clone(),
                        leader: reported.map(|(host, _)| *host).or(known),
                        preferred: preferred_of(group),
                        term: reported.map_or(role.map_or(0, |role| role.term), |(_, led)| led.term),
                        committed: reported.map_or(0, |(_, led)| led.committed),
                        replicas: reported.map(|(_, led)| led.replicas.clone()).unwrap_or_default(),
                        voters_changing: reported.is_some_and(|(_, led)| led.changing),
                        bytes: reported.map(|(_, led)| led.bytes / share(index)),
                        rows: reported.map(|(_, led)| led.rows / share(index)),
                        moving: moving(index, cohort, reported.map(|(_, led)| led)),
                        failure: peer.groups.failure(group),
                    }
                })
                .collect();
            let mut unresponsive = reports.unresponsive.clone();
            for (_, status) in state.begun_groups().iter().filter_map(|(group, _)| led.get(group)) {
                let silent =
                    |it: &&ReplicaStatus| it.lag.is_none() && status.is_intact_voter(it, &state.members);
                unresponsive.extend(status.replicas.iter().filter(silent).map(|it| it.host));
            }
            // An isolated replica cannot tell that the other replicas still have a leader.
            let is_refuted = |kind: AlertKind, subject: &str| {
                kind == AlertKind::NoMajority && led.keys().any(|group| state.group_name(*group) == subject)
            };
            let mut peers = self.peers();
            for peer in &mut peers {
                let led = cohorts.iter().filter(|cohort| cohort.leader == Some(peer.host));
                let leads = led.map(|cohort| cohort.group).collect::<BTreeSet<_>>().len();
                peer.unresponsive = unresponsive.contains(&peer.host);
                peer.leads = u32::try_from(leads).unwrap_or(u32::MAX);
            }
            CellStatus {
                cell: peer.options.cell,
                host: peer.options.host,
                alerts: reports
                    .alerts
                    .iter()
                    .filter(|((kind, subject), _)| !is_refuted(*kind, subject))
                    .map(|((kind, subject), (host, detail))| ReportedAlert {
                        alert: Alert { kind: *kind, subject: subject.clone(), detail: detail.clone() },
                        reported_by: *host,
                    })
                    .collect(),
                atlas_version: state.atlas.version,
                peers,
                cohorts,
                resharding: state.resharding.as_ref().map(|change| ReshardStatus {
                    from: state.atlas.cohorts.iter().map(|cohort| cohort.origin().clone()).collect(),
                    to: change.cohorts.iter().map(|cohort| cohort.hosts.clone()).collect(),
                    slices: slice_moves.len() as u32,
                    moved: change.opened.len() as u32,
                    cancelled: change.phase == ReshardPhase::Cancelled,
                }),
                cohorts_next: state.then.as_ref().map(|next| next.len() as u32),
                catalog: self.catalog_status(led.get(&RaftGroupId::CATALOG)),
            }
        })
    }

    /// All known peers, including this one, sorted by host ID.
    pub fn peers(&self) -> Vec<PeerStatus> {
        let peer = &self.peer;
        let (state, view, options) = (peer.catalog_state(), peer.gossip.look(), &peer.options);
        let down = peer.check_results.unreachable();
        let connected: BTreeSet<HostId> =
            peer.client.connected().into_iter().map(|peer| peer.identity.host).collect();
        let leaders: Vec<Option<HostId>> =
            state.known_groups().map(|known| peer.router.leaders().known(known.group)).collect();
        let mut hosts: BTreeSet<HostId> = state.known_groups().flat_map(|known| known.hosts).collect();
        hosts.extend(state.members.keys());
        // Omit the hosts excluded by a forced recovery, which gossip may still list.
        let gone = &state.excluded_hosts() - &connected;
        hosts.extend(view.peers.keys().filter(|host| !gone.contains(host)));
        hosts.insert(options.host);
        let peer = |host: HostId| {
            let is_me = host == options.host;
            let facts = view.peers.get(&host);
            let cohorts = state.known_groups().filter(|known| known.hosts.contains(&host)).count();
            let leads = leaders.iter().filter(|leader| **leader == Some(host)).count();
            let own_addr = peer.client.transport().map(|transport| transport.advertised_addr().to_string());
            let site = state.additions.sites.get(&host).cloned().unwrap_or_default();
            // Before the first atlas, there is no catalog that could hold the zone.
            let announced = if is_me { Some(&options.domains) } else { facts.map(|it| &it.domains) };
            PeerStatus {
                host,
                domains: if site.domains.is_empty() {
                    announced.cloned().unwrap_or_default()
                } else {
                    site.domains
                },
                capacity_bytes: site.capacity,
                name: if is_me { options.name.clone() } else { view.names.get(&host).cloned() },
                store: state.members.get(&host).copied().or(is_me.then_some(options.store)),
                is_me,
                health: match () {
                    () if is_me => Health::Healthy,
                    () if connected.contains(&host) => match view.health(host) {
                        // A connected peer is not missing: gossip just learns of new peers slightly
                        // later than the transport does.
                        Health::Missing => Health::Healthy,
                        health => health,
                    },
                    () if down.contains(&host) => Health::Down,
                    () => view.health(host),
                },
                connected: is_me || connected.contains(&host),
                unresponsive: false,
                peer_addr: if is_me { own_addr } else { facts.map(|it| it.addr.to_string()) },
                http_addr: if is_me {
                    Some(options.share_http_addr.clone())
                } else {
                    facts.and_then(|it| it.http.clone())
                },
                build: if is_me {
                    Some(options.build.clone())
                } else {
                    facts.and_then(|it| it.build.clone())
                },
                supported_version: match is_me {
                    true => Some(options.supported_version),
                    false => facts.and_then(|it| it.supported_version),
                },
                leads_last: if is_me { options.lead_last } else { facts.is_some_and(|it| it.leads_last) },
                draining: if is_me { peer.gossip.is_draining() } else { facts.is_some_and(|it| it.draining) },
                seen: if is_me { Some(state.version) } else { facts.and_then(|it| it.seen) },
                disk_free_bytes: if is_me {
                    peer.drive_set.free_bytes()
                } else {
                    facts.and_then(|it| it.disk_free)
                },
                cohorts: u32::try_from(cohorts).unwrap_or(u32::MAX),
                leads: u32::try_from(leads).unwrap_or(u32::MAX),
                facts: match is_me {
                    true => peer.published_facts(),
                    false => facts.map(|it| it.published()).unwrap_or_default(),
                },
            }
        };
        hosts.into_iter().map(peer).collect()
    }

    /// The state of the catalog's group, from this peer's replica if it has one, and from the
    /// leader's report if there is one.
    fn catalog_status(&self, reported: Option<&(HostId, LedStatus)>) -> CatalogStatus {
        let info = self.peer.catalog.info();
        let peers = self.peers();
        let own = self.peer.catalog.group().status();
        // Use the leader's report unless this peer's replica knows a later term.
        let reported = reported.filter(|(_, led)| info.term <= led.term);
        let replicas: Vec<_> = match reported {
            Some((_, led)) => led.replicas.iter().map(|it| (it.host, it.store, it.votes)).collect(),
            None => own.members.iter().map(|it| (it.replica.host, it.replica.store, it.voter)).collect(),
        };
        let votes = votes_by_host(&replicas, &self.peer.catalog_state().members);
        let member = |host: HostId| {
            let peer = peers.iter().find(|peer| peer.host == host);
            CatalogMember {
                host,
                votes: (!votes.is_empty()).then(|| votes.get(&host).copied().unwrap_or(false)),
                peer_addr: peer.and_then(|it| it.peer_addr.clone()),
                http_addr: peer.and_then(|it| it.http_addr.clone()),
            }
        };
        let down = self.peer.check_results.unreachable();
        let is_there = |host: &HostId| match *host == self.host() {
            true => self.peer.catalog.group().is_led(),
            false => !down.contains(host),
        };
        let committed = info.committed.max(reported.map_or(0, |(_, led)| led.committed));
        let state = self.peer.catalog_state();
        CatalogStatus {
            version: info.version,
            cell_version: state.is_bootstrapped().then_some(state.cell_version.active),
            finalizing: state.cell_version.finalizing(),
            schema_version: state.schema_version,
            term: reported.map_or(info.term, |(_, led)| led.term),
            commit_index: committed.checked_sub(1),
            leader: reported.map(|(host, _)| *host).or(info.leader.filter(is_there)),
            members: info.members.iter().copied().map(member).collect(),
            voters_changing: reported.map_or(own.changing, |(_, led)| led.changing),
        }
    }
}

/// Whether each host's current replica votes. A lost replica remains a voter until its successor on
/// the same host has been promoted. `stores` lists the hosts' current directories.
fn votes_by_host(
    replicas: &[(HostId, StoreId, bool)],
    stores: &BTreeMap<HostId, StoreId>,
) -> BTreeMap<HostId, bool> {
    let mut votes: BTreeMap<HostId, bool> = BTreeMap::new();
    for (host, store, is_voter) in replicas {
        *votes.entry(*host).or_insert(true) &= *is_voter && stores.get(host).is_none_or(|it| it == store);
    }
    votes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_does_not_inherit_the_vote_of_its_lost_replica() {
        let (host, old, new) = (HostId(1), StoreId(1), StoreId(2));
        let stores = BTreeMap::from([(host, new)]);
        assert!(!votes_by_host(&[(host, old, true)], &stores)[&host]);
        assert!(!votes_by_host(&[(host, new, false), (host, new, true)], &stores)[&host]);
        assert!(votes_by_host(&[(host, new, true)], &stores)[&host]);
    }
}
