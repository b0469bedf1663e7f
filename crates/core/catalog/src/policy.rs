//! Combines the schema and the features' state into the rules that the cell applies to each table,
//! so that the cell need not know the features.

use crate::state::CatalogState;
use skein_api::alerts::AlertKind;
use skein_model::apps::APP_TABLES;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{BULK_DELETIONS, GEO_PROGRESS, INDEX_STATES, REPLICATED_TOMBSTONES};
use skein_model::{CellId, Retain, TableId, TxClock};
use std::collections::BTreeMap;

/// The retention for replication link progress. It is short because progress is updated many times
/// a second, and only recent versions are read.
const PROGRESS_RETAIN: Retain = Retain::Micros(600_000_000);
/// The minimum retention for replicated tombstones, which sets the step of their horizon.
const TOMBSTONES_RETAIN: Retain = Retain::Micros(1_000_000);
/// The retention for app tables. It is short because only backups read the event history.
const APPS_RETAIN: Retain = Retain::Micros(10_000_000);

/// A feature's need for history beyond a table's retention, like a replication slot in PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryHold {
    /// The oldest timestamp that the feature still has to read.
    pub from: TxClock,
    /// The age beyond which history is given up anyway.
    pub longest: Option<Retain>,
    /// Whether the hold is ignored while disk space is low.
    pub yields: bool,
}

/// An alert about a [`HistoryHold`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldAlert {
    /// The kind.
    pub kind: AlertKind,
    /// The subject.
    pub subject: &'static str,
    /// The message, or `None` if the alert is to be cleared.
    pub detail: Option<String>,
}

impl CatalogState {
    /// The retention of every table that has its own horizon, except for chunks of large values.
    pub fn retention(&self) -> BTreeMap<TableId, Retain> {
        let mut tables: BTreeMap<TableId, Retain> =
            self.schema.tables().map(|(_, table)| (table.id, table.retain)).collect();
        // Keep bulk deletion records for the longest retention period of any table, because TTL
        // repair needs them for as long as it can read the rows.
        let reach = |retain: &Retain| retain.readable_until(TxClock::ZERO).unwrap_or(TxClock::MAX);
        let longest =
            tables.values().copied().filter(|it| reach(&Retain::default()) < reach(it)).max_by_key(reach);
        tables.extend(longest.map(|retain| (BULK_DELETIONS, retain)));
        if self.geo.version != 0 {
            let tombstones = if self.geo.groups.is_empty() { PROGRESS_RETAIN } else { TOMBSTONES_RETAIN };
            tables.extend([(GEO_PROGRESS, PROGRESS_RETAIN), (REPLICATED_TOMBSTONES, tombstones)]);
        }
        tables
            .extend(APP_TABLES.iter().filter(|_| self.apps.version != 0).map(|table| (*table, APPS_RETAIN)));
        for (table, config) in self.schema.configs() {
            tables.extend(config.indexes.iter().map(|index| (index.rows, self.schema.retain(*table))));
            // Keep the history of index states forever, because a time-travel query checks that its
            // index was ready at the read timestamp.
            tables.insert(INDEX_STATES, Retain::Forever);
        }
        tables
    }

    /// The holds on a table's horizon or, for `None`, on the default horizon.
    pub fn history_holds(&self, table: Option<TableId>, now: TxClock) -> Vec<HistoryHold> {
        let holds_for_groups = !planted::is(Bug::EarlyTombstone);
        // These tombstones are the only record of acknowledged deletions.
        if table == Some(REPLICATED_TOMBSTONES) && holds_for_groups {
            return vec![HistoryHold { from: self.geo.replicated_until(), longest: None, yields: false }];
        }
        let table = table.map(|table| table.owner_of_chunks().unwrap_or(table));
        let is_backed_up = table.is_none_or(|it| it != GEO_PROGRESS && self.schema.is_backed_up(it));
        let of_backups = self.backups.pinned(now).filter(|_| is_backed_up).map(|from| (from, None));
        // Replication groups also hold the default horizon, because the origin index uses it.
        let of_groups =
            self.geo.of_table(table).filter(|_| holds_for_groups).map(|group| {
                (group.pinned, Some(Retain::Micros(group.document.kept_for().as_micros() as u64)))
            });
        of_groups
            .chain(of_backups)
            .map(|(from, longest)| HistoryHold { from, longest, yields: true })
            .collect()
    }

    /// The state of the alerts about holds. `is_short_of_space` says whether holds have to yield.
    pub fn hold_alerts(&self, cell: CellId, now: TxClock, is_short_of_space: bool) -> [HoldAlert; 3] {
        let of_backups = (is_short_of_space && self.backups.pinned(now).is_some())
            .then_some("disk space is low, so history is no longer kept for backups; backups may have gaps");
        let of_groups = (is_short_of_space && !self.geo.groups.is_empty()).then_some(
            "disk space is low, so history is no longer kept for other cells; a disconnected cell will need \
             a full sync when it reconnects, and tombstones accumulate until then",
        );
        // A group that was never rejoined also holds back the tombstones of all other groups.
        let of_former_group = self.geo.former.keys().next().map(|name| {
            format!(
                "the tables in group {name} are read-only; apply the group's document with this cell's new \
                 ID {cell}, or run `skein group remove {name}`"
            )
        });
        [
            (AlertKind::BackupLate, "history", of_backups.map(str::to_owned)),
            (AlertKind::CellBeyondRetention, "history", of_groups.map(str::to_owned)),
            (AlertKind::GroupStuck, "restore", of_former_group),
        ]
        .map(|(kind, subject, detail)| HoldAlert { kind, subject, detail })
    }

    /// Whether a read extends the sliding TTL of a row. In a replication group it does not, because
    /// the extension would not reach the other cells.
    pub fn extends_ttl(&self, table: TableId, key: &[u8]) -> bool {
        self.schema.memory(table).is_none() && self.geo.range_of(table, key).is_none()
    }

    /// The timestamp to which the cell was restored, if it was.
    pub fn restored_to(&self) -> Option<TxClock> {
        self.backups.restored.as_ref().map(|restored| restored.at)
    }

    /// The timestamp from which the outcomes of transactions with generated IDs were recorded.
    pub fn outcomes_from(&self) -> TxClock {
        self.backups.outcomes_from()
    }
}
