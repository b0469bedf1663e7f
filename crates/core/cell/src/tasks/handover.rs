//! Raft leadership transfer: to the preferred leader of each cohort, or away from a peer that is
//! draining, is stopping, or has a faulty disk or clock.

use crate::peer::state::PeerState;
use crate::rules::wire::{self, Service};
use skein_api::leaders::preferred_leaders;
use skein_cohort::Cohort;
use skein_model::{HostId, RaftGroupId, StoreId};
use skein_raft::{MemberStatus, RaftGroupStatus, ReplicaAddr};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// A voter that has been silent for longer than this is not eligible to take over.
const WITHIN: Duration = Duration::from_secs(5);
/// A voter that lags by more than this many entries is not eligible to take over, because writes
/// would stall while it caught up.
const LAG_MAX: u64 = 1000;
/// The timeout for asking a voter whether it is ready.
const ASK_WITHIN: Duration = Duration::from_secs(2);

impl PeerState {
    /// The hosts that are draining, are about to stop, or have a skewed clock.
    fn draining(&self) -> BTreeSet<HostId> {
        let view = self.gossip.look();
        let mut draining: BTreeSet<HostId> =
            view.peers.iter().filter(|(_, it)| it.draining || it.clock_off).map(|(host, _)| *host).collect();
        if self.leads_nothing() {
            draining.insert(self.me().host);
        }
        draining
    }

    /// The preferred leader of each cohort, in atlas order.
    pub(crate) fn preferred(&self) -> Vec<Option<HostId>> {
        let me = self.options.lead_last.then(|| self.me().host);
        let last = self
            .gossip
            .look()
            .peers
            .iter()
            .filter(|(_, it)| it.leads_last)
            .map(|(host, _)| *host)
            .chain(me)
            .collect();
        preferred_leaders(&self.catalog_state().atlas, &(&self.draining() | &self.avoided()), &last)
    }

    /// The hosts that should not lead, because they are unhealthy, are offline, or have a faulty
    /// disk.
    pub(crate) fn avoided(&self) -> BTreeSet<HostId> {
        let view = self.gossip.look();
        let bad_disk = view.peers.iter().filter(|(_, it)| it.bad_disk).map(|(host, _)| *host);
        let state = self.catalog_state();
        // Avoid peers that have no published catalog version, because their drain state is unknown.
        // A stopped peer's attributes disappear from gossip, and a peer that has just started may
        // not have published its drain state yet.
        let runs = |host: &HostId| view.peers.get(host).is_some_and(|it| it.seen.is_some());
        let away = state.atlas.cohorts.iter().flat_map(skein_model::Cohort::hosts);
        let away = away.filter(|host| *host != self.me().host && !runs(host));
        let me = self.disk_health.steps_aside().then(|| self.me().host);
        view.unwell.keys().copied().chain(bad_disk).chain(me).chain(away).collect()
    }

    /// Transfers leadership to the preferred leader once that replica has applied nearly all
    /// entries. A peer that should not lead transfers to any suitable voter.
    pub(crate) async fn hand_over(&self, group: RaftGroupId, cohort: &Cohort, preferred: Option<HostId>) {
        let me = self.me();
        // Do not transfer leadership if this peer's disk is hung and the successor would need its
        // vote, because the vote could not be persisted.
        let stuck = self.disk_health.hangs() && !cohort.others_suffice();
        if preferred == Some(me.host) || stuck {
            return;
        }
        let status = cohort.status();
        let ready = status.members.iter().find(|member| {
            Some(member.replica.host) == preferred
                && member.voter
                && status.lag(member).is_some_and(|lag| lag <= LAG_MAX)
                && member.silent.is_some_and(|silent| silent < WITHIN)
        });
        let transferees = match ready.map(|member| member.replica) {
            Some(ready) if self.agrees_to_lead(ready.host, group, &status).await => vec![ready],
            _ if self.leads_nothing() => self.transferees(&status, false),
            _ => Vec::new(),
        };
        if transfer_to_first(transferees, |store| cohort.transfer(store)).await {
            metrics::counter!("skein_handovers_total").increment(1);
        }
    }

    /// Asks a host whether it is ready to lead. The leader cannot determine this itself: it does
    /// not know how much a follower has applied, and may not yet have learned by gossip that the
    /// host is draining.
    async fn agrees_to_lead(&self, host: HostId, group: RaftGroupId, status: &RaftGroupStatus) -> bool {
        let Ok(body) = wire::encode(&(group, status.committed_end)) else { return false };
        let response = self.client.request(host, Service::ReadyToLead, body, Instant::now() + ASK_WITHIN);
        response.await.is_ok_and(|body| wire::decode("leadership readiness response", &body) == Ok(true))
    }

    /// Transfers the leadership of all groups that this peer leads, before shutdown.
    pub(crate) async fn hand_over_all(&self, within: Duration) {
        // Without a majority no other peer can take over.
        let led = self.groups.all().into_iter().filter(|(_, cohort)| cohort.has_quorum());
        let handovers = led.map(|(_, cohort)| async move {
            transfer_to_first(self.transferees(&cohort.status(), true), |store| cohort.transfer(store)).await
        });
        let catalog = self.hand_over_catalog(true);
        let all = async { tokio::join!(futures_util::future::join_all(handovers), catalog) };
        let _ = tokio::time::timeout(within, all).await;
    }

    /// Transfers the leadership of a cohort, if this peer leads it.
    pub(crate) async fn hand_over_now(&self, cohort: &Cohort) {
        let status = cohort.status();
        if status.leading {
            transfer_to_first(self.transferees(&status, true), |store| cohort.transfer(store)).await;
        }
    }

    /// Transfers the leadership of the catalog, if this peer leads it; see
    /// [`PeerState::transferees`].
    pub(crate) async fn hand_over_catalog(&self, to_any: bool) {
        let group = self.catalog.group();
        let status = group.status();
        if status.leading && group.has_quorum() {
            transfer_to_first(self.transferees(&status, to_any), |store| group.transfer(store)).await;
        }
    }

    /// The voters that have responded recently, sorted by lag. Draining hosts come last if `to_any`
    /// is set, and are otherwise omitted.
    pub(crate) fn transferees(&self, status: &RaftGroupStatus, to_any: bool) -> Vec<ReplicaAddr> {
        let draining = self.draining();
        let drains = |member: &MemberStatus| draining.contains(&member.replica.host);
        let can_lead = |member: &&MemberStatus| {
            member.voter
                && member.replica != self.me()
                && member.silent.is_some_and(|silent| silent < WITHIN)
                && (to_any || !drains(member))
        };
        let mut transferees: Vec<&MemberStatus> = status.members.iter().filter(can_lead).collect();
        transferees.sort_by_key(|member| (drains(member), status.lag(member).unwrap_or(u64::MAX)));
        transferees.into_iter().map(|member| member.replica).collect()
    }
}

/// Hands leadership to the first of these replicas that accepts it. Returns whether one did.
pub(crate) async fn transfer_to_first<F, E>(
    transferees: Vec<ReplicaAddr>,
    transfer: impl Fn(StoreId) -> F,
) -> bool
where
    F: Future<Output = Result<(), E>>,
    E: std::fmt::Display,
{
    for transferee in transferees {
        match transfer(transferee.store).await {
            Ok(()) => return true,
            Err(error) => tracing::debug!(%error, to = %transferee.host, "cannot transfer leadership"),
        }
    }
    false
}
