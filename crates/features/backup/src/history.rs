//! The history of tables with an explicit retention: which versions a backup copies, and how far
//! back a chain of backups reaches. This module does no I/O.

use crate::{Coverage, Manifest};
use bytes::Bytes;
use skein_model::{Retain, Schema, TableId, TxClock, Window};
use skein_storage::rows::ScanRow;

/// The tables whose history belongs in backups.
pub(crate) fn retained_tables(schema: &Schema) -> impl Iterator<Item = (TableId, Retain)> {
    let tables = schema.tables().map(|(_, table)| (table.id, table.retain));
    tables.filter(|(_, retain)| *retain != Retain::default())
}

/// Whether `new` keeps a version for longer than `old`.
pub(crate) fn is_longer(new: Retain, old: Retain) -> bool {
    let reach = |retain: Retain| retain.readable_until(TxClock::ZERO).unwrap_or(TxClock::MAX);
    reach(old) < reach(new)
}

/// The timestamp from which a chain has every version of a table and of its large values.
/// `chain` starts with the newest backup. [`TxClock::MAX`] if that backup lacks the table.
pub(crate) fn complete_since<'a>(chain: impl IntoIterator<Item = &'a Manifest>, table: TableId) -> TxClock {
    let mut since = TxClock::MAX;
    for backup in chain {
        let Some(saved) = backup.table(table) else { break };
        let chunks = table.chunks().and_then(|chunks| backup.table(chunks));
        let is_snapshot =
            backup.id.coverage == Coverage::End && (saved.whole || chunks.is_some_and(|it| it.whole));
        let start = match backup.gaps.get(&table) {
            _ if is_snapshot => backup.id.until,
            Some(gap_end) => *gap_end,
            None => backup.id.since,
        };
        since = since.min(start).min(backup.history_of(table).map_or(start, |history| history.since));
        if is_snapshot || saved.whole {
            break;
        }
    }
    since
}

/// Selects a table's history from a scan of all its versions. It omits the live rows, which the
/// backup has already, and the versions that were superseded before the window.
pub(crate) struct HistoryFilter {
    window: Window,
    /// The key and timestamp of the preceding version.
    last: Option<(Bytes, TxClock)>,
}

impl HistoryFilter {
    /// A filter for a scan that starts at a position. Within a row, the successor of the first
    /// version is unknown, so that version is kept.
    pub(crate) fn new(window: Window, (key, time): (&Bytes, TxClock)) -> HistoryFilter {
        HistoryFilter { window, last: (time != TxClock::MAX).then(|| (key.clone(), TxClock::MAX)) }
    }

    pub(crate) fn keeps(&mut self, row: &ScanRow) -> bool {
        match self.last.replace((row.key.clone(), row.time)).filter(|(key, _)| *key == row.key) {
            Some((_, successor)) => self.window.since < successor,
            None => !row.is_live_at(self.window.until),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{Marker, Pick};

    #[test]
    fn history_has_deletions_and_the_superseded_versions_that_are_visible_in_the_window() {
        let window = Window { pick: Pick::Between, since: TxClock(5), until: TxClock(9) };
        let kept = |from: TxClock, versions: &[(&'static str, u64, bool)]| {
            let mut filter = HistoryFilter::new(window, (&"a".into(), from));
            let rows = versions.iter().map(|&(key, time, is_live)| ScanRow {
                key: key.into(),
                time: TxClock(time),
                value: is_live.then(Marker::value),
                info: Default::default(),
            });
            rows.filter(|row| filter.keeps(row)).map(|row| row.time.0).collect::<Vec<_>>()
        };
        let versions = [("a", 8, true), ("a", 5, true), ("a", 4, true), ("b", 3, false), ("c", 2, true)];
        assert_eq!(kept(TxClock::MAX, &versions), [5, 3]);
        assert_eq!(kept(TxClock(5), &versions[1..]), [5, 3]);
    }
}
