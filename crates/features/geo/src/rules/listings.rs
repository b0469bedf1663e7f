//! Listings of conflicts and divergent writes. Each cell stores a subset of the entries.

use super::findings::row_name;
use super::full_sync::DivergentWriteRecord;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_api::geo::listings::{ListedConflict, ListedDivergentWrite, ListedWrite};
use skein_catalog::geo::group::GeoGroup;
use skein_model::{Conflict, Origin, TableId, Value};
use std::collections::BTreeMap;

/// Entries of a system table, by key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListPage<T> {
    pub(crate) entries: Vec<(Bytes, T)>,
    /// The key at which the next page begins.
    pub(crate) next: Option<Bytes>,
}

impl<T> ListPage<T> {
    /// Merges pages from several cells, up to the last key that every page covers.
    pub(crate) fn join(pages: Vec<ListPage<T>>) -> ListPage<T> {
        let next = pages.iter().filter_map(|page| page.next.clone()).min();
        let mut entries: Vec<_> = pages.into_iter().flat_map(|page| page.entries).collect();
        entries.retain(|(key, _)| next.as_ref().is_none_or(|next| key < next));
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        ListPage { entries, next }
    }
}

/// A divergent write, or the note that it was reapplied or dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DivergentWriteEntry {
    pub(crate) record: DivergentWriteRecord,
    pub(crate) value: Option<Value>,
    pub(crate) is_note: bool,
}

/// The unresolved divergent writes for each row, oldest first. A resolution note also covers
/// earlier divergent writes to the same row, so that a write that is discovered late cannot
/// overwrite a newer one.
pub(crate) fn open_divergent_writes(
    entries: Vec<(Bytes, DivergentWriteEntry)>,
) -> Vec<Vec<DivergentWriteEntry>> {
    let mut rows: BTreeMap<(TableId, Bytes), Vec<DivergentWriteEntry>> = BTreeMap::new();
    for (_, entry) in entries {
        rows.entry((entry.record.table, entry.record.key.clone())).or_default().push(entry);
    }
    let open = |mut entries: Vec<DivergentWriteEntry>| {
        let closed = entries.iter().filter(|it| it.is_note).map(|it| it.record.origin).max();
        entries.retain(|it| closed < Some(it.record.origin));
        entries.sort_by_key(|it| it.record.origin);
        entries.dedup_by_key(|it| it.record.origin);
        entries
    };
    rows.into_values().map(open).filter(|entries| !entries.is_empty()).collect()
}

fn listed_write(group: &GeoGroup, origin: Origin) -> ListedWrite {
    let cell = group.sites.get(&origin.site).cloned().unwrap_or_default();
    ListedWrite { cell, time: origin.time.0, origin: origin.to_string() }
}

/// Formats a conflict for display to an operator.
pub(crate) fn listed_conflict(group: &GeoGroup, conflict: &Conflict) -> ListedConflict {
    let [winner, loser] = [conflict.winner, conflict.loser].map(|origin| listed_write(group, origin));
    ListedConflict { row: row_name(group, conflict.table, &conflict.key), winner, loser }
}

/// Formats a divergent write for display to an operator.
pub(crate) fn listed_divergent_write(
    group: &GeoGroup,
    DivergentWriteEntry { record, value, .. }: &DivergentWriteEntry,
) -> ListedDivergentWrite {
    let whole = value.as_ref().filter(|it| it.large_size().is_none());
    let text = whole.and_then(|it| str::from_utf8(&it.bytes).ok());
    let binary = whole.filter(|_| text.is_none());
    ListedDivergentWrite {
        row: row_name(group, record.table, &record.key),
        written: listed_write(group, record.origin),
        content_type: value.as_ref().map(|it| it.content_type.name().to_owned()),
        value: text.map(str::to_owned),
        escaped_value: binary.map(|it| super::findings::escape(&it.bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{SiteId, TxClock};

    #[test]
    fn pages_are_joined_as_far_as_all_cells_have_come() {
        let page = |keys: &[&'static str], next: Option<&'static str>| ListPage {
            entries: keys.iter().map(|key| (Bytes::from(*key), ())).collect(),
            next: next.map(Bytes::from),
        };
        let pages = vec![page(&["b", "d", "e"], None), page(&["a", "c"], Some("d")), page(&[], Some("f"))];
        assert_eq!(ListPage::join(pages), page(&["a", "b", "c"], Some("d")));
    }

    #[test]
    fn a_note_closes_its_divergent_write_and_the_earlier_ones_of_its_row() {
        let entry = |(key, time, is_note): (&'static str, u64, bool)| {
            let origin = Origin { time: TxClock(time), site: SiteId(1) };
            let record = DivergentWriteRecord {
                table: TableId(1),
                key: key.into(),
                origin,
                is_deletion: true,
                ttl: None,
            };
            (Bytes::new(), DivergentWriteEntry { record, value: None, is_note })
        };
        let entries = [("a", 4, false), ("a", 1, false), ("a", 2, true), ("a", 3, false), ("a", 4, false)];
        let entries = entries.into_iter().chain([("b", 1, false), ("c", 5, false), ("c", 5, true)]);
        let times =
            |row: &Vec<DivergentWriteEntry>| row.iter().map(|it| it.record.origin.time.0).collect::<Vec<_>>();
        let open: Vec<_> = open_divergent_writes(entries.map(entry).collect()).iter().map(times).collect();
        assert_eq!(open, [vec![3, 4], vec![1]]);
    }
}
