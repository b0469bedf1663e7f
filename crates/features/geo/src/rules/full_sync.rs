//! Full sync by state-based merge: merges another cell's rows into this cell without using either
//! cell's history.
//!
//! A full sync makes the initial copy, catches up a cell that was restored or is beyond retention,
//! and replaces divergent writes. Watermarks distinguish a row that has not arrived from one that
//! was deleted: if a cell has applied a write and lacks its row, the row was deleted. Source:
//! Bieniusa et al., "An optimized conflict-free replicated set" (2012).

use super::coverage::Coverage;
use super::messages::SourceState;
use super::replicas::reached_writer;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::planted::{self, Bug};
use skein_model::{Origin, SiteId, TableId, Ttl, TxClock};

/// A full sync always needs an operator's approval to delete more than this many rows for which it
/// found no tombstones.
const DELETIONS_MAX: u64 = 1_000;
/// A full sync may delete up to this many rows without approval, however small the table is.
const DELETIONS_MIN: u64 = 10;
/// The maximum number of keys to list for pending deletions.
const LISTED_MAX: usize = 100;

/// The newest version of a row in one cell. The version that compares greater wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowHead {
    pub(crate) origin: Origin,
    pub(crate) is_deletion: bool,
}

impl RowHead {
    /// The origin timestamp of a deletion that only undoes a divergent write.
    pub(crate) const UNDONE: TxClock = TxClock(1);
}

/// The action to take on a local row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncAction {
    Keep,
    /// Apply the other cell's version, subject to conflict resolution.
    Take,
    /// The other cell has deleted the row and purged the tombstone.
    Delete,
}

/// An in-progress full sync of one range. The state is saved with each page, so that another peer
/// can resume the sync.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RangeSync {
    /// The name of the source cell.
    pub(crate) source: String,
    pub(crate) site: SiteId,
    /// The timestamp at which the source's rows are read, and its coverage at that timestamp.
    pub(crate) at: TxClock,
    pub(crate) coverage: Coverage,
    /// The [cleaning](skein_catalog::geo::group::GeoRange::cleaning) (removal of divergent writes)
    /// that this full sync performs.
    pub(crate) cleans: Option<u64>,
    /// Whether the sync only looks for deletions that this cell has missed. After a cell has been
    /// beyond retention, a deletion can be missed in two ways. First, an old write may reach a cell
    /// that has purged a later tombstone, while a third cell still has that tombstone. Second, the
    /// other cell may have superseded the write with a deletion that was no longer included in the
    /// full sync from that cell.
    pub(crate) is_anti_entropy: bool,
    /// Whether this anti-entropy pass also recovers rows that this cell lost in a rollback.
    pub(crate) recovers: bool,
    /// This cell's watermarks at the start of the sync. An anti-entropy pass may skip later
    /// versions.
    pub(crate) own_marks: Watermarks,
    /// The key at which the next page begins; `None` at the end of a pass.
    pub(crate) next: Option<Bytes>,
    /// Whether this is the second pass, which performs the deletions counted in the first pass.
    pub(crate) deletes: bool,
    /// The numbers of remote and local rows scanned in the first pass.
    pub(crate) their_rows: u64,
    pub(crate) own_rows: u64,
    /// The number of rows to delete, and the keys of the first few.
    pub(crate) deletions: u64,
    pub(crate) listed: Vec<Bytes>,
}

/// Whether a cell has completed a full sync of the range, given its site and watermarks.
pub(crate) fn has_first_copy(own: SiteId, marks: &Watermarks) -> bool {
    marks.0.iter().any(|(site, time)| *site != own && *time != TxClock::ZERO)
}

/// The rows of one cell that a second cell may have deleted without a trace, if it lacks them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StaleRows {
    until: TxClock,
    /// A site whose writes the second cell cannot have had.
    except: Option<SiteId>,
}

impl StaleRows {
    /// The first cell is `site`, and has the `watermark` for the second. The second has `discarded`
    /// only tombstones that all members had received, so no rows are stale unless the first has
    /// gone back in time, or has copied the rows of a cell that did.
    pub(crate) fn new(
        site: SiteId,
        watermark: TxClock,
        restored_at: Option<TxClock>,
        discarded: TxClock,
    ) -> StaleRows {
        let is_new = watermark == TxClock::ZERO;
        let reached = if is_new { restored_at.unwrap_or_default() } else { watermark };
        StaleRows {
            until: if reached < discarded { discarded } else { TxClock::ZERO },
            except: is_new.then_some(site),
        }
    }

    pub(crate) fn contain(self, head: Option<RowHead>) -> bool {
        head.is_some_and(|it| {
            !it.is_deletion && it.origin.time <= self.until && Some(it.origin.site) != self.except
        })
    }
}

/// The timestamps after which the local and remote cells still have every tombstone in a range.
/// Deleting a later version would leave a tombstone, so a later version that is missing must have
/// been lost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TombstonesAfter {
    pub(crate) own: TxClock,
    pub(crate) theirs: TxClock,
}

impl RangeSync {
    /// Compares the local and remote versions of a row. `have` is this cell's coverage.
    pub(crate) fn compare(
        &self,
        own: Option<RowHead>,
        theirs: Option<RowHead>,
        have: &Coverage,
        tombstones: TombstonesAfter,
    ) -> SyncAction {
        // If a cell applied a version but no longer has the row, the row must have been deleted. A
        // tombstone that is older than the version also counts as a missing row, because a full
        // sync writes such a tombstone in place of one that was purged.
        let is_gone = |version: RowHead, head: Option<RowHead>| {
            head.is_none_or(|it| it.is_deletion && it < version && !version.is_deletion)
        };
        // A sync that removes divergent writes cannot infer a local deletion from a missing
        // version, because the links may have skipped that version as divergent.
        let is_deleted_here = |it: RowHead| {
            is_gone(it, own)
                && have.covers(it.origin)
                && it.origin.time <= tombstones.own
                && self.cleans.is_none()
                // A recovery may have undone a divergent write while it read from a lagging cell.
                && !(self.recovers && own.is_some_and(|own| own.origin.time == RowHead::UNDONE))
        };
        // Infer a remote deletion only once the other cell has its initial copy. Until then, that
        // cell may be missing rows that it lost while outside the group.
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
            // Skip a version above the watermark, because normal replication will deliver it in
            // order.
            (_, Some(theirs)) if self.is_anti_entropy && !have.marks.cover(theirs.origin) => SyncAction::Keep,
            (_, Some(theirs)) if self.leaves_to_link(theirs.origin) => SyncAction::Keep,
            // This deletion only undoes a write that never left the other cell.
            (_, Some(theirs)) if theirs.origin.time == RowHead::UNDONE => SyncAction::Keep,
            (_, Some(theirs)) if is_deleted_here(theirs) => SyncAction::Keep,
            (_, Some(_)) if own < theirs => SyncAction::Take,
            // Submit a new version even if the local version takes precedence, so that the conflict
            // is recorded. Writes from the same site never conflict.
            (Some(own), Some(theirs))
                if own.origin.site != theirs.origin.site && !have.covers(theirs.origin) =>
            {
                SyncAction::Take
            }
            _ => SyncAction::Keep,
        }
    }

    /// Whether this is the first sync from its source, and does not advance the watermark of the
    /// write's site. See
    /// [`marks_without_newer_writes`](super::replicas::marks_without_newer_writes).
    fn leaves_to_link(&self, write: Origin) -> bool {
        let own = self.own_marks.of(write.site);
        self.own_marks.of(self.site) == TxClock::ZERO
            && own != TxClock::ZERO
            && own == self.coverage.marks.of(write.site)
            && own < write.time
    }

    /// Whether the sync brings newer rows of a range's only writer than the watermarks `own` cover,
    /// so that the rows are not a snapshot until it ends.
    pub(crate) fn is_ahead(&self, group: &GeoGroup, range: &GeoRange, own: &Watermarks) -> bool {
        !self.is_anti_entropy
            && reached_writer(group, range, own) < reached_writer(group, range, &self.coverage.marks)
    }

    /// Whether the source cell, given its current `state`, still has the history that this full
    /// sync reads. The source may have been restored or rolled back since the sync began.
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

    /// Whether the cleaning or the recovery for which this sync was started has ended.
    pub(crate) fn is_obsolete(&self, group: &GeoGroup, range: &GeoRange) -> bool {
        self.cleans.is_some() && self.cleans != range.cleaning
            || self.recovers && !group.recovers_from(range, &self.source)
    }

    /// Counts a row that the second pass must delete.
    pub(crate) fn count_deletion(&mut self, key: &[u8]) {
        self.deletions += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(Bytes::copy_from_slice(key));
        }
    }

    /// Whether the first pass has finished and found enough deletions to require operator approval.
    pub(crate) fn needs_consent(&self) -> bool {
        let allowed = (self.own_rows / 1_000).clamp(DELETIONS_MIN, DELETIONS_MAX);
        self.next.is_none() && !self.deletes && allowed < self.deletions
    }
}

/// A divergent write that was replaced by a full sync. The value is stored in a separate row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DivergentWriteRecord {
    pub(crate) table: TableId,
    pub(crate) key: Bytes,
    pub(crate) origin: Origin,
    pub(crate) is_deletion: bool,
    pub(crate) ttl: Option<Ttl>,
}

impl DivergentWriteRecord {
    /// The lengths of a [prefix](DivergentWriteRecord::row_prefix) and of a full key, excluding the
    /// group name.
    pub(crate) const PREFIX_BYTES: usize = 16;
    pub(crate) const KEY_BYTES: usize = 32;
    /// The key suffix byte for the write's value, and for the note that it was reapplied or
    /// dropped.
    pub(crate) const VALUE: u8 = 0;
    pub(crate) const NOTE: u8 = 1;

    /// The key prefix, after the group name, shared by all divergent writes to a row.
    pub(crate) fn row_prefix(table: TableId, key: &[u8]) -> Vec<u8> {
        [table.0, xxhash_rust::xxh3::xxh3_64(key)].map(u64::to_be_bytes).concat()
    }

    /// The record's key in the divergent writes table. The key is the same in all cells.
    ///
    /// `| group's name | 00 | table u64 be | key's hash u64 be | time u64 be | site u64 be |`
    pub(crate) fn row_key(&self, group: &str) -> Bytes {
        let origin = [self.origin.time.0, self.origin.site.0].map(u64::to_be_bytes).concat();
        [group.as_bytes(), &[0], &DivergentWriteRecord::row_prefix(self.table, &self.key), &origin]
            .concat()
            .into()
    }
}
