//! Full sync by state-based merge: merges the rows of another cell into this one, without the
//! history of either.
//!
//! A full sync makes the first copy, brings back a cell that was restored or is beyond retention,
//! and replaces divergent writes. Watermarks tell a row that has not arrived from one that was
//! deleted: if a cell has applied a write and lacks its row, the row was deleted. Source: Bieniusa
//! et al., "An optimized conflict-free replicated set" (2012).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::planted::{self, Bug};
use skein_model::{Origin, SiteId, TableId, Ttl, TxClock};

/// More deletions without a tombstone than this always wait for an operator.
const DELETIONS_MAX: u64 = 1_000;
/// This many never wait, however small the table is.
const DELETIONS_MIN: u64 = 10;
/// For how many of these deletions the key is listed.
const LISTED_MAX: usize = 100;

/// The newest version of a row in one cell. The greater one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowHead {
    pub(crate) origin: Origin,
    pub(crate) is_deletion: bool,
}

/// What to do with a row of this cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncAction {
    Keep,
    /// Offer it the other cell's version.
    Take,
    /// The other cell has deleted the row, and forgotten the deletion.
    Delete,
}

/// A running full sync of one range. It is stored with each page, so another peer can continue it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RangeSync {
    /// The other cell.
    pub(crate) source: String,
    pub(crate) site: SiteId,
    /// The time at which its rows are read, and its watermarks at that time.
    pub(crate) at: TxClock,
    pub(crate) marks: Watermarks,
    /// The [cleaning](skein_catalog::geo::group::GeoRange::cleaning) that this full sync does.
    pub(crate) cleans: Option<u64>,
    /// Whether it only looks for deletions that this cell has missed. After a cell was beyond
    /// retention, an old write may have met a cell that had forgotten a later deletion, while a
    /// third cell still knew it. Or it loses in the other cell to a deletion that the full sync
    /// from there no longer showed.
    pub(crate) is_anti_entropy: bool,
    /// Whether it is an anti-entropy pass that also takes the rows which this cell has lost in a
    /// rollback.
    pub(crate) recovers: bool,
    /// The sites whose writes this cell's watermarks may have skipped, because of their rollback.
    pub(crate) own_gaps: Vec<SiteId>,
    /// The key at which the next page begins; `None` at the end of a pass.
    pub(crate) next: Option<Bytes>,
    /// Whether this is the second pass, which deletes what the first one has counted.
    pub(crate) deletes: bool,
    /// How many rows of the other cell, and of this one, the first pass has seen.
    pub(crate) their_rows: u64,
    pub(crate) own_rows: u64,
    /// How many rows are to be deleted, and the first of them.
    pub(crate) deletions: u64,
    pub(crate) listed: Vec<Bytes>,
}

/// Whether the cell with this site and these watermarks has completed a full sync of the range.
pub(crate) fn has_first_copy(own: SiteId, marks: &Watermarks) -> bool {
    marks.0.iter().any(|(site, time)| *site != own && *time != TxClock::ZERO)
}

impl RangeSync {
    /// Compares the versions of a row. `have` are the watermarks of this cell.
    pub(crate) fn compare(
        &self,
        own: Option<RowHead>,
        theirs: Option<RowHead>,
        have: &Watermarks,
    ) -> SyncAction {
        match (own, theirs) {
            // The link brings it in its order.
            (_, Some(theirs)) if self.is_anti_entropy && !have.cover(theirs.origin) => SyncAction::Keep,
            // A new version that loses is offered, too, because that lists the conflict. The
            // writes of one site have no conflicts with each other.
            (Some(own), Some(theirs))
                if own < theirs || (own.origin.site != theirs.origin.site && !have.cover(theirs.origin)) =>
            {
                SyncAction::Take
            }
            // Links may have skipped the version as a divergent write.
            (None, Some(theirs)) if !have.cover(theirs.origin) || self.cleans.is_some() => SyncAction::Take,
            (None, Some(theirs)) if self.recovers || self.own_gaps.contains(&theirs.origin.site) => {
                SyncAction::Take
            }
            (Some(own), None)
                if !own.is_deletion && self.has_deleted(own.origin) && !planted::is(Bug::EarlyTombstone) =>
            {
                SyncAction::Delete
            }
            _ => SyncAction::Keep,
        }
    }

    /// Whether the other cell has deleted the row of a version that it lacks. Before its own first
    /// merge it may have lost rows outside of the group, which it is about to get back.
    fn has_deleted(&self, origin: Origin) -> bool {
        self.marks.cover(origin) && has_first_copy(self.site, &self.marks)
    }

    /// Counts a row that the second pass has to delete.
    pub(crate) fn count_deletion(&mut self, key: &[u8]) {
        self.deletions += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(Bytes::copy_from_slice(key));
        }
    }

    /// Whether the first pass is over, and has found so many deletions that they may be a mistake.
    pub(crate) fn needs_consent(&self) -> bool {
        let allowed = (self.own_rows / 1_000).clamp(DELETIONS_MIN, DELETIONS_MAX);
        self.next.is_none() && !self.deletes && allowed < self.deletions
    }
}

/// A divergent write that a full sync has replaced. Its value is in a row of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DivergentWriteRecord {
    pub(crate) table: TableId,
    pub(crate) key: Bytes,
    pub(crate) origin: Origin,
    pub(crate) is_deletion: bool,
    pub(crate) ttl: Option<Ttl>,
}

impl DivergentWriteRecord {
    /// The length of a [prefix](DivergentWriteRecord::row_prefix), and of a key after the group's
    /// name.
    pub(crate) const PREFIX_BYTES: usize = 16;
    pub(crate) const KEY_BYTES: usize = 32;
    /// The further byte in the key of its value, and of the note that it was taken or dropped.
    pub(crate) const VALUE: u8 = 0;
    pub(crate) const NOTE: u8 = 1;

    /// What follows the group's name in the keys of all divergent writes of a row.
    pub(crate) fn row_prefix(table: TableId, key: &[u8]) -> Vec<u8> {
        [table.0, xxhash_rust::xxh3::xxh3_64(key)].map(u64::to_be_bytes).concat()
    }

    /// Its key in the table of divergent writes, which is the same in all cells.
    ///
    /// `| group's name | 00 | table u64 be | key's hash u64 be | time u64 be | site u64 be |`
    pub(crate) fn row_key(&self, group: &str) -> Bytes {
        let origin = [self.origin.time.0, self.origin.site.0].map(u64::to_be_bytes).concat();
        [group.as_bytes(), &[0], &DivergentWriteRecord::row_prefix(self.table, &self.key), &origin]
            .concat()
            .into()
    }
}
