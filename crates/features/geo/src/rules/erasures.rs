//! The rules by which [erasures](skein_model::erasure) reach every cell of a group.
//!
//! An erased row leaves no tombstone, so the cells compare their lists of erasures instead. Two
//! rules hold for every response that carries rows. The receiver first commits the sender's
//! erasures, so none of them can remove a later row. It then waits while the response has a row
//! that the sender has yet to erase, so no erased row comes back.

use super::messages::{Copied, LinkResponse};
use serde::{Deserialize, Serialize};
use skein_catalog::geo::group::{GeoGroup, digest};
use skein_catalog::geo::watermarks::Home;
use skein_model::erasure::{Erasure, ErasureId};
use skein_model::{KeyRange, Origin, TableId};
use std::collections::BTreeSet;

/// The part of an erasure that all cells of a group must commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedErasure {
    /// The ID of the record in the other cells.
    pub(crate) id: u128,
    pub(crate) origin: Origin,
    /// Each is inside one of the group's ranges.
    pub(crate) ranges: Vec<(TableId, KeyRange)>,
}

/// One cell's erasures, as far as they concern a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ErasureList {
    /// Those that the cell has committed as a member, oldest first.
    pub(crate) shared: Vec<SharedErasure>,
    /// The IDs of all, including those from a backup or from an earlier membership.
    pub(crate) committed: BTreeSet<u128>,
}

/// An erasure can span several groups with the same cells, so its copies have one ID per group.
fn shared_id(group: &GeoGroup, Erasure { id: ErasureId(id), origin, .. }: &Erasure) -> u128 {
    if origin.is_some() { *id } else { id ^ u128::from(group.hash()) }
}

impl SharedErasure {
    /// Returns `None` if none of the erased rows were in the group at the time.
    pub(crate) fn of(group: &GeoGroup, home: Home, erasure: &Erasure) -> Option<SharedErasure> {
        let mut ranges = Vec::new();
        for range in group.ranges.iter().filter(|it| it.indexed_after.is_some_and(|it| it < erasure.time)) {
            let of_table = erasure.ranges.iter().filter(|(table, _)| *table == range.share.table);
            ranges.extend(
                of_table.filter_map(|(table, keys)| Some((*table, keys.intersection(&range.share.keys)?))),
            );
        }
        let origin = home.origin(erasure.origin, erasure.time);
        (!ranges.is_empty()).then(|| SharedErasure { id: shared_id(group, erasure), origin, ranges })
    }

    /// Whether a response has a version of one of the erased rows.
    pub(crate) fn concerns(&self, response: &LinkResponse) -> bool {
        let covers = |row: &Copied| {
            self.ranges.iter().any(|(table, keys)| *table == row.table && keys.contains(&row.key))
        };
        match response {
            LinkResponse::Changes(changes) => changes.intervals.iter().flat_map(|it| &it.rows).any(covers),
            LinkResponse::Rows { rows, .. } => rows.iter().any(covers),
            LinkResponse::Keys(rows) => rows.iter().flatten().any(covers),
            _ => false,
        }
    }
}

impl ErasureList {
    /// `erasures` are all of a cell's records.
    pub(crate) fn of(group: &GeoGroup, home: Home, erasures: &[Erasure]) -> ErasureList {
        let of_rows = || erasures.iter().filter(|it| !it.ranges.is_empty() || it.origin.is_some());
        ErasureList {
            shared: of_rows().filter_map(|erasure| SharedErasure::of(group, home, erasure)).collect(),
            committed: of_rows().map(|erasure| shared_id(group, erasure)).collect(),
        }
    }

    /// Identifies the list. It is zero for an empty one, as in the previous protocol version.
    pub(crate) fn digest(&self) -> u64 {
        if self.committed.is_empty() { 0 } else { digest(self) }
    }

    /// The shared erasures that another cell has not committed.
    pub(crate) fn lacking_in(&self, other: &ErasureList) -> Vec<SharedErasure> {
        self.shared.iter().filter(|it| !other.committed.contains(&it.id)).cloned().collect()
    }
}
