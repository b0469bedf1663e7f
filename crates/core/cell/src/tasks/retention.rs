//! MVCC retention: advances the oldest readable timestamps (horizons) of the cohorts that this peer
//! leads, according to the retention of their tables. Purges dropped tables that have expired.
//!
//! Each replica then frees the space independently; see `tasks/reclaim.rs`.

mod pressure;

use crate::peer::drives::Drive;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::table_events::DroppedTable;
use crate::tasks::runner::{Job, JobResult, Next};
use crate::tasks::transactions;
use pressure::DiskPressure;
use skein_catalog::policy::HoldAlert;
use skein_cohort::{Cohort, RequestError};
use skein_model::ages::Ages;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::DROPPED_TABLES;
use skein_model::{RaftGroupId, Retain, TableEvent, TableId, TxClock, TxId, TxOutcome, row_hash};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for one attempt. A failed attempt is retried at the next interval.
const RAISE_WITHIN: Duration = Duration::from_secs(10);
/// The interval between warnings about the same problem.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// The `apply-retention` job.
#[derive(Default)]
pub(crate) struct ApplyRetention {
    warned: Option<Instant>,
    /// The reference instant from which `ages` is measured.
    began: Option<Instant>,
    ages: BTreeMap<RaftGroupId, Ages>,
    pressure: DiskPressure,
}

impl Job for ApplyRetention {
    const NAME: &str = "apply-retention";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let cohorts = peer.groups.all();
        let state = peer.catalog_state();
        let mut tables = state.retention();
        for chunks in cohorts.iter().flat_map(|(_, cohort)| cohort.rows().chunks_tables()) {
            let owner = chunks.owner_of_chunks().filter(|owner| state.schema.has(*owner));
            // Chunk tables inherit the retention of their owning table.
            tables.extend(owner.map(|owner| (chunks, state.schema.retain(owner))));
        }
        // Reshardings are identified by the catalog version at which they began. If none is in
        // progress, all reshardings up to the current version have finished.
        let over = if state.resharding.is_none() { state.version } else { 0 };
        let (clock, now) = (peer.clocks.settled(), self.began.get_or_insert_with(Instant::now).elapsed());
        let (cell_time, is_short_of_space) = (peer.now(), peer.is_short_of_space());
        for HoldAlert { kind, subject, detail } in
            state.hold_alerts(peer.options.cell, cell_time, is_short_of_space)
        {
            match detail {
                Some(detail) => peer.alerts.raise(kind, subject, detail),
                None => peer.alerts.clear(kind, subject),
            }
        }
        self.pressure.measure(peer, &state.schema, &cohorts);
        self.ages.retain(|group, _| cohorts.iter().any(|(it, _)| it == group));
        for (group, cohort) in &cohorts {
            self.ages.entry(*group).or_default().pass(cohort.close_at_once().unwrap_or_default(), now);
        }
        for (group, cohort) in cohorts {
            if *peer.stopping.borrow() {
                return Ok(Next::Done);
            }
            let ages = &self.ages[&group];
            if cohort.ownership().is_changing() || state.new_cohort(group).is_some() {
                // Do not advance the horizons during an import, because this cohort does not know
                // which history clients are still reading in the old cohort.
                continue;
            }
            if cohort.leader().borrow().leading {
                let oldest = |retain: Retain| match clock {
                    Some(clock) if planted::is(Bug::TrustedClock) => retain.oldest_readable(clock),
                    _ => ages.oldest_readable(retain, clock, now),
                };
                let deadline = Instant::now() + RAISE_WITHIN;
                let latest = ages.before(pressure::KEPT_MIN, now);
                let shortened = self.pressure.horizons(peer, &state.schema, (group, &cohort), latest);
                let unless_held = |table: Option<TableId>, retain| {
                    let early = table.and_then(|it| shortened.get(&it)).copied().unwrap_or_default();
                    let holds = state.history_holds(table, cell_time).into_iter();
                    holds
                        .filter(|hold| !(hold.yields && is_short_of_space))
                        .map(|hold| hold.from.max(hold.longest.map_or(TxClock::ZERO, &oldest)))
                        .fold(oldest(retain).max(early), TxClock::min)
                };
                // A table without a name gets its own horizon when it is shortened, and that
                // horizon must advance with the default one from then on.
                let (rows, mut tables) = (cohort.rows(), Cow::Borrowed(&tables));
                for table in rows.tables_with_own_horizon().into_iter().chain(shortened.keys().copied()) {
                    if pressure::is_unnamed_with_default(&rows, &state.schema, table) {
                        tables.to_mut().insert(table, Retain::default());
                    }
                }
                drop(rows);
                let raised = cohort.raise_horizons(&tables, &unless_held, over, deadline).await;
                match raised.and(purge_old_tables(peer, &cohort, &oldest, deadline).await) {
                    // If leadership has moved, the new leader raises the horizons.
                    Ok(_) | Err(RequestError::NotLeader { .. }) => {}
                    Err(error) => {
                        report.error(format!("group {group}: {error}"));
                        if self.warned.is_none_or(|at| WARNING_PERIOD < at.elapsed()) {
                            self.warned = Some(Instant::now());
                            tracing::warn!(%group, %error, "cannot apply retention; retrying");
                        }
                    }
                }
            }
        }
        Ok(Next::Every(peer.options.horizon_interval))
    }
}

impl PeerState {
    fn is_short_of_space(&self) -> bool {
        // Ask for at least one byte: a new store has no files yet, and even a full drive has room
        // for zero bytes.
        let wanted = |drive: &Drive| 1 + drive.stores.stats().total_disk_bytes() / 4;
        let has_room = |drive: &Drive| drive.space.has_room_for(wanted(drive));
        !self.drive_set.in_use().iter().all(|drive| has_room(drive))
    }
}

/// Purges the dropped tables recorded in this cohort once their retention period has passed.
async fn purge_old_tables(
    peer: &Arc<PeerState>,
    cohort: &Cohort,
    oldest: &(dyn Fn(Retain) -> TxClock + Sync),
    deadline: Instant,
) -> Result<(), RequestError> {
    let rows = cohort.rows();
    for (id, _) in rows.table_states().into_iter().filter(|(_, state)| state.dropped().is_some()) {
        let key = DroppedTable::key(id);
        let record =
            rows.newest(DROPPED_TABLES, &key)?.and_then(|version| Some((version.time, version.value?)));
        let Some((time, value)) = record else { continue };
        let table = DroppedTable::decode(time, &value)?;
        // Do not purge a dropped table that is still named in the schema. It is either about to be
        // restored or awaiting an administrator's decision.
        if oldest(table.kept) < time || peer.catalog_state().schema.name_of(id).is_some() {
            continue;
        }
        let routes = peer.router.routes(deadline).await?;
        let tx = TxId::draw_at(peer.wall(), peer.random.random_bytes(), row_hash(DROPPED_TABLES, &key));
        let tx = table.transaction(tx, TableEvent::Purged, routes.len());
        if let TxOutcome::Committed(_) = transactions::run(peer.clone(), routes, tx, None, deadline).await? {
            tracing::info!(table = %id, name = table.name, "purged a dropped table at the end of its \
                 retention period");
        }
    }
    Ok(())
}
