//! The health and status of this peer: its tables, whether it serves rows, and the metrics that are
//! computed on demand.

use crate::cell::{Admin, Monitor};
use crate::peer::routing::router::unexpected;
use crate::peer::routing::routes::Place;
use crate::rules::api::{Readiness, TableInfo};
use crate::rules::wire::{RowRequest, RowResponse};
use futures_util::future::{BoxFuture, try_join_all};
use skein_api::alerts::AlertKind;
use skein_api::status::CopyStatus;
use skein_cohort::{Cohort, RequestError};
use skein_model::{HostId, RaftGroupId, Slice, TableId, TxClock};
use skein_storage::blocking;
use skein_storage::log::LogError;
use skein_storage::rows::TableFacts;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Why this process must stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Displaced {
    /// Another process is running with this host's ID, so one of the two data directories is a
    /// copy. The string describes how this was detected.
    DuplicateHost(String),
    /// The data directory was removed, replaced or taken over by another process, and must no
    /// longer be written to. The string describes how this was detected.
    Directory(String),
}

impl Admin {
    /// Waits until another process has taken over this peer's host ID or data directory, at which
    /// point this process must stop.
    ///
    /// After a restart, the peer's stale connections look like a duplicate process until they are
    /// closed, so a duplicate is reported only if it is observed for some time.
    pub async fn displaced(&self) -> Displaced {
        const CERTAIN_AFTER: Duration = Duration::from_secs(30);
        // The maximum age of the latest report of a duplicate host, because a single old report is
        // inconclusive. Must exceed the interval between connection attempts.
        const STILL_SAID: Duration = Duration::from_secs(10);
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Err(why) = self.check_directory().await {
                return Displaced::Directory(why);
            }
            if let Some(duplicate) =
                self.peer.client.transport().and_then(|transport| transport.duplicate_host())
                && CERTAIN_AFTER <= duplicate.since.elapsed()
                && duplicate.last.elapsed() <= STILL_SAID
            {
                return Displaced::DuplicateHost(duplicate.why);
            }
            // Also check gossip, because there may be no peer that is connected to both processes.
            let duplicate = self.peer.gossip.look().duplicate.clone();
            if duplicate.is_some_and(|duplicate| duplicate.is_older && duplicate.is_certain(Instant::now())) {
                let host = self.peer.options.host;
                return Displaced::DuplicateHost(format!(
                    "another running process, which started earlier, uses host ID {host}"
                ));
            }
        }
    }

    /// Checks that the directory still belongs to this server. If not, stops the log and returns
    /// the reason.
    async fn check_directory(&self) -> Result<(), String> {
        // The delay before rechecking. A file can briefly appear corrupt while it is being
        // overwritten, even with identical contents.
        const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(100);
        let mut lost = None;
        for _ in 0..2 {
            let (log, owner) = (self.peer.log.clone(), self.peer.options.owner.clone());
            let drives = self.peer.drives.clone();
            let check = move || {
                owner.map_or(Ok(()), |owner| owner())?;
                drives.check_place()?;
                match log.check_place() {
                    Err(LogError::Displaced { why }) => Err(why),
                    _ => Ok(()),
                }
            };
            lost = blocking(check).await.unwrap_or(Ok(())).err();
            if lost.is_none() {
                return Ok(());
            }
            tokio::time::sleep(LOOK_AGAIN_AFTER).await;
        }
        let why = lost.unwrap_or_default();
        for drive in self.peer.drive_set.working() {
            drive.log.stop(LogError::Displaced { why: why.clone() });
        }
        Err(why)
    }

    /// Limits the memory of the caches and write buffers of all stores. The limits cannot exceed
    /// those in the options. A lower limit must be reapplied ten times a second to remain in
    /// effect.
    pub fn set_memory(&self, cache_bytes: u64, write_buffer_bytes: u64) {
        self.peer.drives.set_memory(cache_bytes, write_buffer_bytes);
    }
}

impl Monitor {
    /// The tables that hold rows on this host.
    pub fn tables(&self) -> BoxFuture<'_, Result<Vec<TableInfo>, RequestError>> {
        Box::pin(async move {
            let schema = self.schema();
            let mut found = BTreeMap::new();
            for (_, cohort) in self.peer.groups.all() {
                let rows = cohort.rows();
                let tables = blocking(move || rows.tables())
                    .await
                    .map_err(|e| RequestError::DiskFailed { detail: e.to_string() })?
                    .map_err(RequestError::from)?;
                for TableFacts { id, horizon, disk_bytes } in tables {
                    let name = schema.name_of(id).map(str::to_owned);
                    let was_purged =
                        cohort.rows().table_state(id).is_some_and(|state| state.purged() != TxClock::ZERO);
                    let info = found.entry(id).or_insert(TableInfo {
                        id,
                        name,
                        oldest: horizon,
                        disk_bytes: 0,
                        history_bytes: Some(0),
                        was_purged,
                    });
                    info.oldest = info.oldest.max(horizon);
                    info.disk_bytes += disk_bytes;
                    info.history_bytes =
                        [info.history_bytes, cohort.rows().history(id).kept].into_iter().sum();
                }
            }
            Ok(found.into_values().collect())
        })
    }

    /// The tables that have rows in any cohort at a timestamp. The list may contain duplicates.
    pub async fn stored_tables(
        &self,
        time: TxClock,
        deadline: Instant,
    ) -> Result<Vec<TableId>, RequestError> {
        let router = &self.peer.router;
        let list = |place: Place| async move {
            match router.ask(&place, RowRequest::Tables(time, place.slice), None, deadline, None).await? {
                RowResponse::Tables(tables) => Ok(tables),
                other => Err(unexpected(&other)),
            }
        };
        Ok(try_join_all(router.places_of(Slice::ALL)?.into_iter().map(list)).await?.concat())
    }

    /// The oldest timestamp at which all cohorts can read a table, and the time of its last purge
    /// (zero if there was none). Requires cell version 0.10.
    pub async fn horizon(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> Result<(TxClock, TxClock), RequestError> {
        let router = &self.peer.router;
        let ask = |place: Place| async move {
            match router.ask(&place, RowRequest::Horizon(table, place.slice), None, deadline, None).await? {
                RowResponse::Horizon(oldest, purged) => Ok((oldest, purged)),
                other => Err(unexpected(&other)),
            }
        };
        let (mut oldest, mut purged) = (TxClock::ZERO, TxClock::ZERO);
        for found in try_join_all(router.places_of(Slice::ALL)?.into_iter().map(ask)).await? {
            (oldest, purged) = (oldest.max(found.0), purged.max(found.1));
        }
        Ok((oldest, purged))
    }

    /// Waits until a local replica can serve reads at a timestamp. Returns false if the deadline
    /// passes.
    pub async fn await_closed(
        &self,
        (group, replica): &(RaftGroupId, Cohort),
        at: TxClock,
        deadline: Instant,
    ) -> bool {
        while replica.closed() < at && Instant::now() < deadline {
            // A follower receives closed timestamps from its leader only while there is demand for
            // them.
            if replica.close_time(deadline).await.is_err() {
                self.peer.read_demand.note(*group);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        at <= replica.closed()
    }

    /// Whether this peer can serve rows, either locally or by forwarding to other peers.
    pub fn readiness(&self) -> Readiness {
        let peer = &self.peer;
        // Check for failures directly, because alerts are raised only after a short delay.
        let failed =
            || peer.catalog_state().known_groups().find_map(|known| peer.groups.failure(known.group));
        let log = || peer.log.health().err().map(|error| error.to_string());
        let alert = || {
            let mut alerts = peer.alerts.list().into_iter();
            let alert = alerts.find(|it| it.kind.stops_rows() && it.kind != AlertKind::NotServing);
            alert.map(|alert| alert.detail)
        };
        let hangs = || peer.disk_health.not_ready();
        let why = peer.not_serving().or_else(failed).or_else(log).or_else(hangs).or_else(alert);
        why.map_or(Readiness::Ready, Readiness::NotReady)
    }

    /// Updates the metrics that are sampled rather than counted. Called before metrics are
    /// rendered.
    pub fn refresh_metrics(&self) {
        let peer = &self.peer;
        let alerts = peer.alerts.list();
        for kind in AlertKind::ALL {
            let present = alerts.iter().filter(|alert| alert.kind == kind).count();
            metrics::gauge!("skein_alerts", "name" => kind.name()).set(present as f64);
        }
        let drives = peer.drive_set.working();
        let logs = || drives.iter().map(|drive| drive.log.stats());
        metrics::gauge!("skein_log_bytes").set(logs().map(|log| log.bytes_on_disk).sum::<u64>() as f64);
        metrics::gauge!("skein_log_live_bytes").set(logs().map(|log| log.live_bytes).sum::<u64>() as f64);
        let waiting = drives.iter().map(|drive| drive.log.pace().waiting).max().unwrap_or_default();
        metrics::gauge!("skein_log_waiting_seconds").set(waiting.as_secs_f64());
        if let Some(free) = drives.iter().filter_map(|drive| drive.space.free_bytes()).min() {
            metrics::gauge!("skein_disk_free_bytes").set(free as f64);
        }
        metrics::gauge!("skein_drives").set(peer.drive_set.table().drives.len() as f64);
        let failed = peer.drive_set.failed().len() + usize::from(peer.log.health().is_err());
        metrics::gauge!("skein_drives_failed").set(failed as f64);
        peer.drives.stats();
        let replicas = peer.groups.all();
        let replay: u64 = replicas.iter().map(|(_, cohort)| cohort.log_bytes_since_checkpoint()).sum();
        metrics::gauge!("skein_log_replay_bytes").set(replay as f64);
        let leading = |cohort: &Cohort| cohort.leader().borrow().leading && cohort.is_led();
        metrics::gauge!("skein_replicas").set(replicas.len() as f64);
        let led = replicas.iter().filter(|(_, cohort)| leading(cohort)).count();
        metrics::gauge!("skein_replicas_led").set(led as f64);
        let leaderless = replicas.iter().filter(|(_, cohort)| !cohort.is_led()).count();
        metrics::gauge!("skein_replicas_leaderless").set(leaderless as f64);
        let view = peer.gossip.look();
        let state = peer.catalog_state();
        let known: BTreeSet<HostId> = view.peers.keys().chain(state.members.keys()).copied().collect();
        let down = alerts.iter().filter(|alert| alert.kind == AlertKind::PeerDown);
        let mut unhealthy: BTreeSet<String> = down.map(|alert| alert.subject.clone()).collect();
        // Exclude hosts that are no longer members.
        let avoided = view.unwell.keys().filter(|host| state.members.contains_key(host));
        unhealthy.extend(avoided.map(HostId::to_string));
        metrics::gauge!("skein_peers_known")
            .set((known.len() - usize::from(known.contains(&peer.me().host))) as f64);
        metrics::gauge!("skein_peers_unhealthy").set(unhealthy.len() as f64);
        metrics::gauge!("skein_peers_connected").set(peer.client.connected().len() as f64);
        let cohorts = &state.shown_atlas().cohorts;
        metrics::gauge!("skein_cohorts").set(cohorts.len() as f64);
        let moving = cohorts.iter().filter(|cohort| !cohort.is_settled()).count();
        metrics::gauge!("skein_cohorts_moving").set(moving as f64);
        let led = peer.led();
        let copies: Vec<_> =
            led.iter().flat_map(|it| &it.replicas).filter_map(|replica| replica.copy).collect();
        let sum = |of: fn(&CopyStatus) -> u64| copies.iter().map(of).sum::<u64>() as f64;
        metrics::gauge!("skein_copies").set(copies.len() as f64);
        metrics::gauge!("skein_copy_bytes_arrived").set(sum(|copy| copy.bytes));
        metrics::gauge!("skein_copy_bytes_expected").set(sum(|copy| copy.bytes_total.max(copy.bytes)));
        metrics::gauge!("skein_copy_rows_arrived").set(sum(|copy| copy.rows));
        metrics::gauge!("skein_copy_rows_expected").set(sum(|copy| copy.rows_total.max(copy.rows)));
        metrics::gauge!("skein_copy_bytes_per_second").set(sum(|copy| copy.bytes_per_second.unwrap_or(0)));
        let rows: u64 = led.iter().map(|it| it.rows).sum();
        metrics::gauge!("skein_rows_led").set(rows as f64);
        // Unlike the reports, this includes the last known lag of unresponsive voters.
        let groups =
            replicas.iter().map(|(_, cohort)| cohort.status()).chain([peer.catalog.group().status()]);
        let lag = groups
            .filter(|it| it.leading && it.led)
            .filter_map(|it| it.members.iter().filter_map(|member| it.lag(member)).max())
            .fold(0, u64::max);
        metrics::gauge!("skein_replica_lag_entries").set(lag as f64);
    }
}
