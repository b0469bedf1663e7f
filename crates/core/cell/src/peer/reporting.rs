//! Creates this peer's status report, and collects the reports of the other peers.

use crate::peer::reports::{ReportScope, Reports};
use crate::peer::state::PeerState;
use crate::rules::wire::{self, HostReport, ImportStatus, LedStatus, Service};
use bytes::Bytes;
use skein_api::alerts::AlertKind;
use skein_api::status::{CopyStatus, ReplicaStatus, UNRESPONSIVE_AFTER};
use skein_cohort::ownership::SliceImport;
use skein_model::{HostId, RaftGroupId};
use skein_raft::{MemberStatus, RaftGroupStatus, SnapshotProgress};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

impl PeerState {
    /// This peer's report.
    pub(crate) fn own_report(&self) -> HostReport {
        // Report relayed connections without the usual delay. Otherwise the cell would briefly look
        // healthy, and a waiting drain would approve stopping the relay.
        let mut alerts = self.alerts.list();
        alerts.retain(|alert| {
            alert.kind != AlertKind::PeerRelayed && self.client.versions.has(alert.kind.since())
        });
        alerts.extend(self.client.relay_alerts());
        HostReport { led: self.led(), alerts }
    }

    /// The state of the groups that this peer leads with a majority.
    pub(crate) fn led(&self) -> Vec<LedStatus> {
        let mut led = Vec::new();
        for (group, cohort) in self.groups.all() {
            let status = cohort.status();
            if !(status.leading && status.led) {
                continue;
            }
            let stats = cohort.rows().stats();
            led.push(LedStatus {
                bytes: stats.total_disk_bytes() + stats.memtable_bytes,
                rows: cohort.rows().row_estimate(),
                import: cohort.ownership().import.as_ref().map(|it| self.import_status(group, it)),
                waits_for: self.waits_for(group),
                ..led_status(group, &status)
            });
        }
        let catalog = self.catalog.group().status();
        if catalog.leading && catalog.led {
            led.push(led_status(RaftGroupId::CATALOG, &catalog));
        }
        led
    }

    fn import_status(&self, group: RaftGroupId, import: &SliceImport) -> ImportStatus {
        let bytes_per_second = self.speeds().get(&group).and_then(|speed| speed.per_second(Instant::now()));
        ImportStatus { slice: import.slice, rows: import.rows, bytes: import.bytes, bytes_per_second }
    }
}

/// The status fields common to all Raft groups.
fn led_status(group: RaftGroupId, status: &RaftGroupStatus) -> LedStatus {
    let responds = |member: &MemberStatus| member.silent.is_some_and(|it| it <= UNRESPONSIVE_AFTER);
    let replica = |member: &MemberStatus| ReplicaStatus {
        host: member.replica.host,
        store: member.replica.store,
        votes: member.voter,
        lag: status.lag(member).filter(|_| !member.voter || responds(member)),
        copy: member.snapshot.as_ref().map(copy_status),
    };
    LedStatus {
        group,
        term: status.term,
        committed: status.committed_end,
        bytes: 0,
        rows: 0,
        replicas: status.members.iter().map(replica).collect(),
        import: None,
        changing: status.changing,
        waits_for: None,
    }
}

fn copy_status(progress: &SnapshotProgress) -> CopyStatus {
    CopyStatus {
        bytes: progress.bytes,
        bytes_total: progress.bytes_total,
        rows: progress.rows,
        rows_total: progress.rows_total,
        bytes_per_second: progress.bytes_per_second,
    }
}

impl PeerState {
    /// Like [`PeerState::reports`], but may return reports that were requested up to `age` ago. A
    /// caller waits for a request that is already in progress, so many concurrent callers cause two
    /// requests at most.
    pub(crate) async fn reports_lately(
        &self,
        scope: ReportScope,
        deadline: Instant,
        age: Duration,
    ) -> Arc<Reports> {
        let now = Instant::now();
        let Ok(mut collected) = tokio::time::timeout_at(deadline, self.latest_reports.lock()).await else {
            return Arc::new(self.reports(scope, deadline).await);
        };
        if let Some((began, covered, reports)) = &*collected
            && scope <= *covered
            && now <= *began + age
        {
            return reports.clone();
        }
        let began = Instant::now();
        let reports = Arc::new(self.reports(scope, deadline).await);
        *collected = Some((began, scope, reports.clone()));
        reports
    }

    /// Collects reports from the hosts of the cohorts. If two peers claim to lead a group, the
    /// later term wins. Late reports are omitted. Also looks for the catalog leader.
    pub(crate) async fn reports(&self, scope: ReportScope, deadline: Instant) -> Reports {
        let deadline = deadline.min(Instant::now() + UNRESPONSIVE_AFTER);
        let state = self.catalog_state();
        let connected: BTreeSet<HostId> =
            self.client.connected().into_iter().map(|peer| peer.identity.host).collect();
        let (mut hosts, down) = (state.hosts_that_may_lead(), self.check_results.unreachable());
        hosts.retain(|host| connected.contains(host) || scope == ReportScope::All);
        let may_respond = |host: &&HostId| connected.contains(host) || !down.contains(host);
        let asked =
            hosts.iter().filter(may_respond).filter(|host| **host != self.me().host).map(|host| async {
                let response = self.client.request(*host, Service::Status, Bytes::new(), deadline);
                let response = tokio::time::timeout_at(deadline, response).await.ok()?.ok()?;
                Some((*host, wire::decode::<HostReport>("status", &response).ok()?))
            });
        let collected = futures_util::future::join_all(asked);
        let (collected, ()) =
            futures_util::future::join(collected, self.catalog.look_for_leader(deadline)).await;
        let mut all = Reports { unresponsive: hosts, ..Reports::default() };
        for (host, report) in collected.into_iter().flatten().chain([(self.me().host, self.own_report())]) {
            all.unresponsive.remove(&host);
            for led in report.led {
                if all.led.get(&led.group).is_none_or(|(_, known)| known.term < led.term) {
                    self.router.leaders().learn(led.group, host);
                    all.led.insert(led.group, (host, led));
                }
            }
            for alert in report.alerts {
                if matches!(alert.kind, AlertKind::PeerDown | AlertKind::PeerRelayed)
                    && let Ok(down) = alert.subject.parse()
                {
                    all.broken_links.push([host, down]);
                    all.relayed_links.extend((alert.kind == AlertKind::PeerRelayed).then_some([host, down]));
                }
                all.alerts.insert((alert.kind, alert.subject), (host, alert.detail));
            }
        }
        all
    }
}
