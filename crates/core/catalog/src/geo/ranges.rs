//! Maps [range operations](skein_model::ranges) onto the ranges of replication groups.

use super::group::{GeoGroup, GeoRange};
use super::state::GeoState;
use skein_model::erasure::Holder;
use skein_model::{KeyRange, Origin, RangeOp, RowOp, TableId};
use std::sync::Arc;

impl GeoState {
    /// The replicated ranges that contain any of an operation's rows.
    pub fn ranges_touched_by(&self, op: &RowOp) -> impl Iterator<Item = (&Arc<GeoGroup>, &GeoRange)> {
        let of_range = op.range().into_iter().flat_map(|range| {
            let RangeOp { table, keys, .. } = range;
            self.ranges_of(table).filter(move |(_, it)| it.share.keys.intersection(&keys).is_some())
        });
        self.range_of(op.table, &op.key).into_iter().chain(of_range)
    }

    /// The other cells that replicate any of these rows.
    pub fn holders_of(&self, rows: &[(TableId, KeyRange)]) -> Vec<Holder> {
        let has_rows = |range: &&GeoRange| {
            rows.iter().any(|(table, keys)| *table == range.share.table && keys.overlaps(&range.share.keys))
        };
        let mut holders = Vec::new();
        for group in self.groups.values() {
            let ranges = Vec::from_iter(group.ranges.iter().filter(has_rows).map(|range| range.id));
            let others = group.document.cells.iter().filter(|(name, _)| **name != group.me);
            holders.extend(others.filter(|_| !ranges.is_empty()).map(|(name, member)| Holder {
                name: format!("{name} in group {}", group.name),
                cell: member.cell,
                ranges: ranges.clone(),
            }));
        }
        holders
    }

    pub(super) fn ranges_of(&self, table: TableId) -> impl Iterator<Item = (&Arc<GeoGroup>, &GeoRange)> {
        let ranges = self.groups.values().flat_map(|group| group.ranges.iter().map(move |it| (group, it)));
        ranges.filter(move |(_, range)| range.share.table == table)
    }

    /// Splits an admitted range operation that changes both replicated and other rows. Only the
    /// replicated parts keep its origin, because a tombstone with an origin would delete the row in
    /// other cells if it joined a group later. Returns `None` for any other operation.
    #[inline]
    pub fn split(&self, op: &RowOp) -> Option<Vec<RowOp>> {
        let is_local = op.origin.is_some() && Origin::is_local(op.origin);
        let range = is_local.then(|| op.range()).flatten().filter(|it| it.action.changes_rows())?;
        let replicated = self.ranges_of(range.table).map(|(_, it)| it.share.keys.clone());
        let parts = partition(&range.keys, replicated);
        let part = |(keys, is_replicated): (KeyRange, bool)| RowOp {
            key: RangeOp { keys, ..range.clone() }.key(),
            origin: op.origin.filter(|_| is_replicated),
            ..op.clone()
        };
        parts.iter().any(|(_, is_replicated)| !is_replicated).then(|| parts.into_iter().map(part).collect())
    }
}

/// Divides `keys` at the bounds of the disjoint `ranges`, and says whether each part is in one.
fn partition(keys: &KeyRange, ranges: impl Iterator<Item = KeyRange>) -> Vec<(KeyRange, bool)> {
    let mut inside = Vec::from_iter(ranges.filter_map(|range| range.intersection(keys)));
    inside.sort();
    let (mut parts, mut rest) = (Vec::new(), Some(keys.start.clone()));
    for range in inside {
        let before = rest.map(|start| KeyRange { start, end: Some(range.start.clone()) });
        rest = range.end.clone();
        parts.extend(before.map(|it| (it, false)).into_iter().chain([(range, true)]));
    }
    parts.extend(rest.map(|start| (KeyRange { start, end: keys.end.clone() }, false)));
    parts.retain(|(part, _)| part.contains(&part.start));
    parts
}
