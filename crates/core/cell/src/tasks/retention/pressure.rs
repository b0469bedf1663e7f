//! Shortens the default retention while history is filling a disk. An explicit retention period is
//! never shortened.
//!
//! Compaction needs as much free space as the history that it keeps, so a drive is *tight* once it
//! has less. Only leaders advance horizons, so a peer announces a tight drive by gossip. The
//! leaders of its cohorts then repeatedly halve the history of the tables that have the most.

use crate::peer::gossip::fact;
use crate::peer::state::PeerState;
use skein_api::alerts::AlertKind;
use skein_api::format::size;
use skein_cohort::Cohort;
use skein_model::{RaftGroupId, Retain, Schema, TableId, TxClock};
use skein_storage::rows::Rows;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// History that is younger than this is always kept, because running transactions read it.
pub(super) const KEPT_MIN: Duration = Duration::from_secs(10);
/// The interval between steps, in which the tight peer measures and reports the effect.
const STEP_EVERY: Duration = Duration::from_secs(3);

/// The history on one drive, and the space that is left for it.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    /// The free bytes beyond the reserve, plus those that the next reclaim frees. Negative if the
    /// drive is full.
    room: i128,
    /// The bytes of history in tables with the default retention.
    history: u64,
}

impl Usage {
    /// History is not erased if the drive would stay full without it.
    fn is_tight(self, history_min: u64) -> bool {
        history_min <= self.history && self.room.abs() < i128::from(self.history)
    }
}

/// What the retention job remembers about tight drives.
#[derive(Default)]
pub(super) struct DiskPressure {
    is_tight: bool,
    /// While the alert is raised, the largest history that a tight drive has had.
    alerted_bytes: Option<u64>,
    stepped: BTreeMap<RaftGroupId, Instant>,
}

impl DiskPressure {
    /// Measures this peer's drives, and announces the result.
    pub(super) fn measure(&mut self, peer: &PeerState, schema: &Schema, cohorts: &[(RaftGroupId, Cohort)]) {
        let drives = usages(peer, schema, cohorts);
        let tight = drives.values().find(|it| it.is_tight(peer.options.shortened_history_bytes_min));
        if std::mem::replace(&mut self.is_tight, tight.is_some()) != tight.is_some() {
            peer.gossip.publish(fact::DISK_TIGHT, tight.map(|_| "1".to_owned()));
        }
        let host = peer.me().host;
        if let Some(usage) = tight {
            let history = *self.alerted_bytes.insert(self.alerted_bytes.unwrap_or(0).max(usage.history));
            let detail = format!(
                "{} of history was filling the disk, so the tables with the most history no longer keep \
                 it for the default period; next: free or add disk space, or set `retain` on those tables",
                size(history)
            );
            peer.alerts.raise(AlertKind::RetentionShortened, host, detail);
        }
        // The alert lasts until the retention is complete again, or there is plenty of room.
        let is_shortened = |(_, cohort): &(RaftGroupId, Cohort)| {
            let (rows, due) = (cohort.rows(), Retain::default().oldest_readable(cohort.now()));
            default_tables(&rows, schema).into_iter().any(|table| due < rows.horizon(table))
        };
        let is_over = |history: &mut u64| {
            drives.values().all(|it| 4 * i128::from(*history) < it.room) || !cohorts.iter().any(is_shortened)
        };
        if !self.is_tight && self.alerted_bytes.take_if(is_over).is_some() {
            peer.alerts.clear(AlertKind::RetentionShortened, host);
        }
        self.stepped.retain(|_, at| at.elapsed() < STEP_EVERY);
    }

    /// The early horizons for a cohort that this peer leads, at most `latest`. Empty unless a
    /// replica is on a tight drive.
    pub(super) fn horizons(
        &mut self,
        peer: &PeerState,
        schema: &Schema,
        (group, cohort): (RaftGroupId, &Cohort),
        latest: TxClock,
    ) -> BTreeMap<TableId, TxClock> {
        let others = peer
            .gossip
            .look()
            .peers
            .iter()
            .filter(|(_, it)| it.disk_tight)
            .map(|(host, _)| *host)
            .collect::<Vec<_>>();
        let has_tight_replica = self.is_tight
            || !others.is_empty()
                && cohort.status().members.iter().any(|it| others.contains(&it.replica.host));
        if !has_tight_replica || self.stepped.contains_key(&group) {
            return BTreeMap::new();
        }
        self.stepped.insert(group, Instant::now());
        let rows = cohort.rows();
        let sizes = Vec::from_iter(histories(&rows, schema));
        let largest = sizes.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let mut horizons = BTreeMap::new();
        for (table, _) in sizes.into_iter().filter(|(_, bytes)| largest / 4 < *bytes) {
            let tables = rows.with_hidden_tables(table);
            let frees = |horizon| tables.iter().any(|it| rows.would_free(*it, horizon));
            let horizon = halved(rows.horizon(table), latest, frees);
            horizons.extend(tables.iter().map(|it| (*it, horizon)));
        }
        horizons
    }
}

/// The usage of each drive that has replicas.
fn usages(peer: &PeerState, schema: &Schema, cohorts: &[(RaftGroupId, Cohort)]) -> BTreeMap<u64, Usage> {
    let can_reclaim = peer.alerts.list().iter().all(|it| it.kind != AlertKind::NoRoomToReclaim);
    let mut drives = BTreeMap::<u64, (Usage, u64, Vec<&Cohort>)>::new();
    for (group, cohort) in cohorts {
        let Ok(drive) = peer.drive_set.of(*group) else { continue };
        let usage = Usage { room: drive.space.room(), history: 0 };
        let (_, superseded, on_drive) = drives.entry(drive.id).or_insert((usage, 0, Vec::new()));
        *superseded += Rows::RECLAIMED.map(|it| cohort.rows().reclaimable(it).kept).iter().sum::<u64>();
        on_drive.push(cohort);
    }
    let measure = |(mut usage, superseded, cohorts): (Usage, u64, Vec<&Cohort>)| {
        // Visit the tables only if the history of all of them exceeds the room.
        for rows in cohorts.iter().map(|it| it.rows()).filter(move |_| usage.room < i128::from(superseded)) {
            usage.history += histories(&rows, schema).map(|(_, bytes)| bytes).sum::<u64>();
            let freed: u64 = Rows::RECLAIMED.map(|it| rows.reclaimable(it).freed).iter().sum();
            usage.room += if can_reclaim { i128::from(freed) } else { 0 };
        }
        usage
    };
    drives.into_iter().map(|(id, drive)| (id, measure(drive))).collect()
}

/// The size of the history of each table that has the default retention.
fn histories(rows: &Rows, schema: &Schema) -> impl Iterator<Item = (TableId, u64)> {
    default_tables(rows, schema).into_iter().map(|table| (table, rows.history(table).kept_at_least))
}

/// The tables with the default retention, without their hidden tables.
fn default_tables(rows: &Rows, schema: &Schema) -> BTreeSet<TableId> {
    let named = schema.tables().filter(|(_, it)| it.retain == Retain::SinceYesterday).map(|(_, it)| it.id);
    let stored = rows.tables_with_history().into_iter().chain(rows.tables_with_own_horizon());
    let unnamed = stored.filter(|table| is_unnamed_with_default(rows, schema, *table));
    named.chain(unnamed.map(|table| table.owner_of_chunks().unwrap_or(table))).collect()
}

/// Whether a table, or the owner of a table of chunks, is not in the schema and has the default
/// retention. A dropped table keeps its history, and so does one that has lost its name while it
/// had more history than the default.
pub(super) fn is_unnamed_with_default(rows: &Rows, schema: &Schema, table: TableId) -> bool {
    let owner = table.owner_of_chunks().unwrap_or(table);
    !owner.is_reserved()
        && !schema.has(owner)
        && rows.table_state(owner).is_none_or(|state| state.dropped().is_none())
        && rows.default_horizon() <= rows.horizon(owner)
}

/// Halves the distance from `horizon` to `latest` until that frees space.
fn halved(mut horizon: TxClock, latest: TxClock, frees: impl Fn(TxClock) -> bool) -> TxClock {
    const STEP_MICROS_MIN: u64 = 1_000_000;
    while horizon < latest {
        horizon = latest.min(TxClock(horizon.0 + ((latest.0 - horizon.0) / 2).max(STEP_MICROS_MIN)));
        if frees(horizon) {
            break;
        }
    }
    horizon
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_yields_when_it_outgrows_the_room_and_erasing_it_helps() {
        let is_tight = |room, history| Usage { room, history }.is_tight(16);
        assert!(is_tight(90, 100) && is_tight(0, 100) && is_tight(-90, 100));
        assert!(!is_tight(110, 100) && !is_tight(-110, 100) && !is_tight(0, 15));
    }

    #[test]
    fn a_step_skips_the_time_without_history_and_keeps_the_newest() {
        let second = |it: u64| TxClock(it * 1_000_000);
        assert_eq!(halved(second(0), second(800), |it| second(650) <= it), second(700));
        assert_eq!(halved(second(0), second(800), |_| false), second(800));
        assert_eq!(halved(second(900), second(800), |_| true), second(900));
    }
}
