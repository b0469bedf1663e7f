//! The rules by which [erasures](skein_model::erasure) reach every cell of a group.
//!
//! An erased row leaves no tombstone, so the cells compare their lists of erasures instead. Two
//! rules hold for every response that carries rows. The receiver first commits the sender's
//! erasures, so none of them can remove a later row. It then waits while the response has a row
//! that the sender has yet to erase, so no erased row comes back.
//!
//! A cell that joins later *spares* the rows that it brings along: it records an older erasure, and
//! offers it to the others, but erases nothing. That is right only if no row has passed between it
//! and another cell yet. Such a cell therefore serves no rows, and starts to copy only once it must
//! have heard of every completed erasure.

use super::messages::{Copied, LinkResponse};
use serde::{Deserialize, Serialize};
use skein_catalog::geo::group::{GeoGroup, GeoRange, digest};
use skein_catalog::geo::watermarks::Home;
use skein_model::erasure::{Erasure, ErasureId};
use skein_model::{KeyRange, Origin, TableId};
use std::collections::{BTreeMap, BTreeSet};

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
    /// Those that all members must commit, oldest first.
    pub(crate) shared: Vec<SharedErasure>,
    /// The IDs of all, including those from a backup or from an earlier membership.
    pub(crate) committed: BTreeSet<u128>,
}

/// An erasure can span several groups with the same cells, so its copies have one ID per group.
pub(crate) fn shared_id(group: &GeoGroup, Erasure { id: ErasureId(id), origin, .. }: &Erasure) -> u128 {
    if origin.is_some() { *id } else { id ^ u128::from(group.hash()) }
}

/// The parts of `erased` that lie in the group's ranges for which `is_included` holds.
fn parts_in(
    group: &GeoGroup,
    erased: &[(TableId, KeyRange)],
    is_included: impl Fn(&GeoRange) -> bool,
) -> Vec<(TableId, KeyRange)> {
    let mut parts = Vec::new();
    for share in group.ranges.iter().filter(|range| is_included(range)).map(|range| &range.share) {
        let of_table = erased.iter().filter(|(table, _)| *table == share.table);
        parts.extend(of_table.filter_map(|(table, keys)| Some((*table, keys.intersection(&share.keys)?))));
    }
    parts
}

impl SharedErasure {
    /// The erased rows that were in the group at the time. An erasure from a backup counts unless
    /// all cells had passed it.
    fn of(group: &GeoGroup, home: Home, erasure: &Erasure) -> SharedErasure {
        let is_of_a_member = erasure.origin.is_some() || !erasure.holders.is_empty();
        let is_from_backup = home.at(erasure.time) != home.site;
        let was_replicated = |range: &GeoRange| match is_from_backup {
            true => is_of_a_member && range.is_restored() && range.discarded_until < erasure.time,
            false => range.indexed_after.is_some_and(|it| it < erasure.time),
        };
        SharedErasure {
            id: shared_id(group, erasure),
            origin: home.origin(erasure.origin, erasure.time),
            ranges: parts_in(group, &erasure.ranges, was_replicated),
        }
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
    /// `erasures` are all of a cell's records. `kept` replaces what they say about the same IDs.
    pub(crate) fn of(
        group: &GeoGroup,
        home: Home,
        erasures: &[Erasure],
        kept: &[SharedErasure],
    ) -> ErasureList {
        let of_rows = || erasures.iter().filter(|it| !it.ranges.is_empty() || it.origin.is_some());
        let kept = BTreeMap::from_iter(kept.iter().map(|it| (it.id, it)));
        let share = |erasure| match kept.get(&shared_id(group, erasure)) {
            Some(it) => SharedErasure { ranges: parts_in(group, &it.ranges, |_| true), ..**it },
            None => SharedErasure::of(group, home, erasure),
        };
        ErasureList {
            shared: of_rows().map(share).filter(|it| !it.ranges.is_empty()).collect(),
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
