//! Full sync by state-based merge: merges the rows of another cell into this one, without the
//! history of either.
//!
//! A full sync makes the initial copy, catches up a cell that was restored or is beyond retention,
//! and replaces divergent writes. Watermarks distinguish a row that has not arrived from one that
//! was deleted: if a cell has applied a write and lacks its row, the row was deleted. Source:
//! Bieniusa et al., "An optimized conflict-free replicated set" (2012).

use super::coverage::Coverage;
use super::messages::SourceState;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_catalog::geo::group::GeoGroup;
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::planted::{self, Bug};
use skein_model::{Origin, SiteId, TableId, Ttl, TxClock};

/// Above this number, deletions without a tombstone always need an operator's approval.
const DELETIONS_MAX: u64 = 1_000;
/// Up to this number, deletions never need approval, however small the table is.
const DELETIONS_MIN: u64 = 10;
/// The maximum number of these deletions whose keys are listed.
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
    /// The other cell has deleted the row and purged the tombstone.
    Delete,
}

/// A running full sync of one range. It is stored with each page, so another peer can continue it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RangeSync {
    /// The other cell.
    pub(crate) source: String,
    pub(crate) site: SiteId,
    /// The timestamp at which the source's rows are read, and its coverage at that timestamp.
    pub(crate) at: TxClock,
    pub(crate) coverage: Coverage,
    /// The [cleaning](skein_catalog::geo::group::GeoRange::cleaning) that this full sync does.
    pub(crate) cleans: Option<u64>,
    /// Whether the sync only looks for deletions that this cell has missed. After a cell was beyond
    /// retention, an old write may have reached a cell that had purged a later tombstone, while a
    /// third cell still had it. Alternatively, the write loses in the other cell to a deletion that
    /// the full sync from that cell no longer included.
    pub(crate) is_anti_entropy: bool,
    /// Whether it is an anti-entropy pass that also takes the rows which this cell has lost in a
    /// rollback.
    pub(crate) recovers: bool,
    /// This cell's watermarks when it began. An anti-entropy pass may skip later versions.
    pub(crate) own_marks: Watermarks,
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

/// The timestamps after which this cell and the other one have all tombstones of a range. The
/// deletion of a later version would be visible, so a cell that lacks such a version has lost it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TombstonesAfter {
    pub(crate) own: TxClock,
    pub(crate) theirs: TxClock,
}

impl RangeSync {
    /// Compares the versions of a row. `have` is the coverage of this cell.
    pub(crate) fn compare(
        &self,
        own: Option<RowHead>,
        theirs: Option<RowHead>,
        have: &Coverage,
        tombstones: TombstonesAfter,
    ) -> SyncAction {
        // A cell has deleted a version if it has applied it, and nothing of it remains. A full sync
        // stands in for a forgotten tombstone with an older one, which counts as nothing here.
        let is_gone = |version: RowHead, head: Option<RowHead>| {
            head.is_none_or(|it| it.is_deletion && it < version && !version.is_deletion)
        };
        // Before a cleaning, links may have skipped the version as a divergent write.
        let is_deleted_here = |it: RowHead| {
            is_gone(it, own)
                && have.covers(it.origin)
                && it.origin.time <= tombstones.own
                && self.cleans.is_none()
        };
        // Before its initial copy, the other cell may have lost rows outside of the group.
        let is_deleted_there = |it: RowHead| {
            is_gone(it, theirs)
                && self.coverage.covers(it.origin)
                && it.origin.time <= tombstones.theirs
                && has_first_copy(self.site, &self.coverage.marks)
        };
        match (own, theirs) {
            (Some(own), _)
                if !own.is_deletion && is_deleted_there(own) && !planted::is(Bug::EarlyTombstone) =>
            {
                SyncAction::Delete
            }
            // The link will deliver this version in order.
            (_, Some(theirs)) if self.is_anti_entropy && !have.marks.cover(theirs.origin) => SyncAction::Keep,
            (_, Some(theirs)) if is_deleted_here(theirs) => SyncAction::Keep,
            (_, Some(_)) if own < theirs => SyncAction::Take,
            // A new version that loses is offered, too, because that lists the conflict. The
            // writes of one site have no conflicts with each other.
            (Some(own), Some(theirs))
                if own.origin.site != theirs.origin.site && !have.covers(theirs.origin) =>
            {
                SyncAction::Take
            }
            _ => SyncAction::Keep,
        }
    }

    /// Whether the other cell, which is in this state now, still has the history that this full
    /// sync reads. It may have been restored or rolled back since.
    pub(crate) fn can_continue(&self, state: &SourceState, position: usize) -> bool {
        let read = Origin { time: self.at, site: self.site };
        state.site == self.site
            && state.indexed_after[position] <= self.at
            && (!self.coverage.covers(read) || state.coverage(position).covers(read))
    }

    /// Whether the other cell has left the group.
    pub(crate) fn is_orphaned(&self, group: &GeoGroup) -> bool {
        !group.document.cells.contains_key(&self.source)
    }

    /// Counts a row that the second pass must delete.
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
    /// The key suffix byte for the write's value, and for the note that it was reapplied or
    /// dropped.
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
