//! Status reports collected from several peers.

use crate::rules::wire::LedStatus;
use skein_api::alerts::AlertKind;
use skein_api::status::ReplicaStatus;
use skein_model::{HostId, RaftGroupId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Reports, and when and from which hosts they were requested.
pub(crate) type LeaderReports = (Instant, ReportScope, Arc<Reports>);

/// Which cohort hosts are asked for reports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReportScope {
    /// Only the connected hosts. For polls by every peer, which would otherwise connect all pairs.
    Connected,
    /// Also the other hosts. Idle connections are closed, so the absence of a connection says
    /// nothing about a host.
    All,
}

/// The reports of all peers that responded, including this one.
#[derive(Default)]
pub(crate) struct Reports {
    /// The leader of each group, and the group's state.
    pub(crate) led: BTreeMap<RaftGroupId, (HostId, LedStatus)>,
    /// All alerts, each with a reporting peer and the alert message.
    pub(crate) alerts: BTreeMap<(AlertKind, String), (HostId, String)>,
    /// The hosts in the scope that did not respond in time, or are known to be down.
    pub(crate) unresponsive: BTreeSet<HostId>,
    /// Pairs of hosts, of which the first has reported that it cannot reach the second directly.
    pub(crate) broken_links: Vec<[HostId; 2]>,
    /// The broken links that a third peer is relaying.
    pub(crate) relayed_links: Vec<[HostId; 2]>,
}

impl Reports {
    /// Whether either host has reported that it cannot reach the other directly.
    pub(crate) fn is_cut(&self, a: HostId, b: HostId) -> bool {
        self.broken_links.iter().any(|it| *it == [a, b] || *it == [b, a])
    }
}

impl LedStatus {
    /// Whether a replica votes and still has its data. A lost replica remains a voter until its
    /// successor on the same host has been promoted. `stores` lists the hosts' current directories.
    pub(crate) fn is_intact_voter(
        &self,
        replica: &ReplicaStatus,
        stores: &BTreeMap<HostId, StoreId>,
    ) -> bool {
        stores.get(&replica.host) == Some(&replica.store)
            && self.replicas.iter().all(|it| it.host != replica.host || it.votes)
    }
}
