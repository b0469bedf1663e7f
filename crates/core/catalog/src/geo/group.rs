//! The metadata of one replication group, as the catalog of one cell stores it.

use super::epochs::{DivergentSpan, Epochs};
use super::watermarks::Watermarks;
use serde::{Deserialize, Serialize};
use skein_api::geo::document::{GeoDocument, Layout, Share};
use skein_model::apps::RecordKey;
use skein_model::{KeyRange, Origin, SiteId, TableId, TxClock};
use std::collections::{BTreeMap, BTreeSet};

/// One cell's view of a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeoGroup {
    /// The group name.
    pub name: String,
    /// Distinguishes the group from earlier groups of the same name.
    pub id: u64,
    /// The configuration document.
    pub document: GeoDocument,
    /// The document version: the number of documents applied to the group in this cell.
    pub number: u64,
    /// This cell's name within the group.
    pub me: String,
    /// The replicated ranges, in ascending order. Their positions identify them in messages.
    pub ranges: Vec<GeoRange>,
    /// All known sites, with the names of their cells. A name is empty until the site has reported
    /// it.
    pub sites: BTreeMap<SiteId, String>,
    /// The final epochs of ranges whose boundaries were changed by later documents. They allow a
    /// writer that was unreachable at the time to discover that it was replaced.
    pub(super) reshaped: Vec<RangeEpochs>,
    /// The geo-replication configuration version of the last change that required a fence.
    pub fence: u64,
    /// The timestamp at which all cohorts set `fence`. Until then, the group is *unsettled* and its
    /// links are paused.
    pub fenced_at: Option<TxClock>,
    /// Other cells may need the history after this timestamp.
    pub pinned: TxClock,
    /// Like `pinned`, but also accounts for cells that are beyond retention. They may need the
    /// tombstones after this timestamp.
    pub replicated_until: TxClock,
    /// The recovery state, set while this cell fetches writes that it has lost. No range is marked
    /// as `filled` during the recovery.
    pub rollback: Option<Rollback>,
}

/// The recovery state of a cell that was rolled back, for example to a disk snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// Whether the fence is set, and the cell has recorded what it may have lost.
    pub has_begun: bool,
    /// Whether different cohorts may have lost different amounts of data, in which case no
    /// watermark can be trusted.
    pub is_partial: bool,
    /// The completed recoveries, as pairs of range ID and source cell.
    pub(super) done: BTreeSet<(u64, String)>,
}

/// A range of keys in a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeoRange {
    /// Identifies the range in this cell for as long as it is in the group.
    pub id: u64,
    /// The ID of the earlier range from which this range inherits its watermarks at the next fence.
    pub piece_of: Option<u64>,
    /// The table and key bounds.
    pub share: Share,
    /// The timestamp after which row versions are included in the origin index. `None` until the
    /// first fence is set.
    pub indexed_after: Option<TxClock>,
    /// Whether the initial copy is complete, or reads need not wait for it. A later full sync of a
    /// read-only range clears the flag while it changes the rows.
    pub filled: bool,
    /// The writer epochs; `None` if all cells accept writes to the range.
    pub epochs: Option<Epochs>,
    /// A writer change that takes effect at the next fence.
    pub pending: Option<WriterChange>,
    /// The version of the fence at which this cell detected possible divergent writes. Cleared once
    /// those writes have been replaced.
    pub cleaning: Option<u64>,
    /// The start of each divergent write span known at the last fence.
    pub(super) known_divergent_writes: BTreeSet<(String, TxClock)>,
    /// Whether an operator has allowed the running full sync to delete many rows.
    pub may_delete: bool,
    /// If the rows were restored, the timestamp up to which the backup may have lacked tombstones,
    /// because all cells had received them. Otherwise zero.
    pub discarded_until: TxClock,
}

/// A writer change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterChange {
    /// A switchover of the range from this cell to another.
    HandOver {
        /// The new writer.
        to: String,
    },
    /// A failover of the range to this cell.
    TakeOver {
        /// The cells declared lost, which include the current writer. Their later writes are no
        /// longer valid.
        lost: BTreeSet<String>,
    },
}

/// The sites and epochs known to a cell, which are propagated over replication links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    sites: BTreeMap<SiteId, String>,
    epochs: Vec<RangeEpochs>,
}

pub(super) type RangeEpochs = (TableId, KeyRange, Epochs);

impl Lineage {
    /// Replaces the table IDs, and omits the epochs of tables for which `id_of` returns `None`.
    pub fn translate(&mut self, id_of: impl Fn(TableId) -> Option<TableId>) {
        self.epochs.retain_mut(|(table, ..)| id_of(*table).map(|id| *table = id).is_some());
    }

    /// Whether the lineage is small enough for the catalog. No real group comes near these limits.
    pub fn is_bounded(&self) -> bool {
        self.sites.len() <= 256 && postcard::to_vec(self).is_ok_and(|bytes| bytes.len() <= 1 << 20)
    }
}

impl WriterChange {
    /// Whether this change, made by the cell `me`, changes the writer of a range.
    pub fn concerns(&self, range: &GeoRange, me: &str) -> bool {
        match self {
            WriterChange::HandOver { .. } => range.writer() == Some(me),
            WriterChange::TakeOver { lost } => {
                // The old writer may be lost in the middle of a switchover, so also consider the
                // cells whose writes this cell is still waiting for.
                let awaited = range.epochs.iter().filter(|_| range.is_opening(me)).flat_map(Epochs::needed);
                range
                    .writer()
                    .into_iter()
                    .chain(awaited.map(|(cell, _)| cell))
                    .any(|cell| lost.contains(cell))
            }
        }
    }
}

impl GeoRange {
    /// The cell that accepts writes, or soon will. `None` if all cells accept writes.
    pub fn writer(&self) -> Option<&str> {
        match &self.pending {
            Some(WriterChange::HandOver { to }) => Some(to),
            _ => self.epochs.as_ref().map(Epochs::writer),
        }
    }

    /// Whether this cell is the writer, and must still catch up before it accepts writes.
    pub fn is_opening(&self, me: &str) -> bool {
        self.epochs.as_ref().is_some_and(|epochs| epochs.writer() == me && !epochs.is_open())
    }

    /// Whether this cell may have divergent writes, and must replace them with the writer's rows.
    pub fn awaits_cleaning(&self, me: &str) -> bool {
        self.cleaning.is_some() && !self.adopts_divergent_writes(me)
    }

    /// Whether the full sync that replaces this cell's divergent writes must come from `source`.
    pub fn is_cleaned_from(&self, source: &str, me: &str) -> bool {
        self.awaits_cleaning(me) && self.epochs.as_ref().is_some_and(|it| it.last_open() == source)
    }

    /// Whether this cell may have divergent writes even though its own rows are authoritative. In
    /// that case no other cell can replace the writes, so this cell reapplies them.
    pub fn adopts_divergent_writes(&self, me: &str) -> bool {
        let is_valid = |it: &Epochs| it.writer() == me && (it.is_open() || it.present().forced);
        self.cleaning.is_some() && self.epochs.as_ref().is_some_and(is_valid)
    }

    /// Whether the rows come from the backup of a member of the group.
    pub fn is_restored(&self) -> bool {
        self.discarded_until != TxClock::ZERO
    }

    /// Whether another cell has written the range at any time, or may write it now.
    pub fn has_had_other_writer(&self, me: &str) -> bool {
        self.epochs.as_ref().is_none_or(|epochs| epochs.writers().any(|writer| writer != me))
    }

    /// Whether a cell has never been allowed to write the range.
    pub fn is_only_read_by(&self, cell: &str) -> bool {
        self.epochs.as_ref().is_some_and(|epochs| epochs.writers().all(|writer| writer != cell))
    }

    /// The timestamp ranges that contain divergent writes.
    pub fn divergent_spans(&self) -> Vec<DivergentSpan> {
        self.epochs.as_ref().map(Epochs::divergent_spans).unwrap_or_default()
    }
}

impl GeoGroup {
    /// The position of the range that contains a row. An idempotency record belongs to the range
    /// that its key names.
    pub fn position(&self, table: TableId, key: &[u8]) -> Option<usize> {
        let (table, key) =
            RecordKey::of(table, key).map_or((table, key), |record| (record.table, record.key));
        let is_before = |it: &GeoRange| (it.share.table, &it.share.keys.start[..]) <= (table, key);
        let position = self.ranges.partition_point(is_before).checked_sub(1)?;
        let share = &self.ranges[position].share;
        (share.table == table && share.keys.contains(key)).then_some(position)
    }

    /// The tables that have ranges in the group.
    pub fn tables(&self) -> BTreeSet<TableId> {
        self.ranges.iter().map(|range| range.share.table).collect()
    }

    /// The names of the other cells.
    pub fn others(&self) -> impl Iterator<Item = &String> {
        self.document.cells.keys().filter(|name| **name != self.me)
    }

    /// A hash of the group name, which selects a cohort. That cohort stores the group's replication
    /// progress, and its leader runs the replication links.
    pub fn hash(&self) -> u32 {
        crc32c::crc32c(self.name.as_bytes())
    }

    /// The timestamp up to which these watermarks cover a cell's writes.
    pub fn reached(&self, marks: &Watermarks, cell: &str) -> TxClock {
        // A cell that was restored from a backup has several site IDs. Take the highest watermark,
        // because the newest site has the latest timestamps.
        let sites = self.sites.iter().filter(|(_, name)| *name == cell);
        sites.map(|(site, _)| marks.of(*site)).max().unwrap_or_default()
    }

    /// Whether a write falls within one of the divergent `spans`.
    pub fn is_divergent(&self, spans: &[DivergentSpan], origin: Origin) -> bool {
        spans.iter().any(|span| {
            span.after < origin.time
                && origin.time <= span.until
                && self.sites.get(&origin.site) == Some(&span.cell)
        })
    }

    /// Whether this cell, as the writer of `range`, has caught up with all previous writers and may
    /// therefore accept writes.
    pub fn may_open(&self, range: &GeoRange, marks: &Watermarks) -> bool {
        let needed = range.epochs.iter().flat_map(Epochs::needed);
        // If this cell has already started accepting writes once, do not wait for cells that have
        // since left the group.
        let counts = |cell: &str| {
            cell != self.me && (range.is_opening(&self.me) || self.document.cells.contains_key(cell))
        };
        let has_all =
            needed.filter(|(cell, _)| counts(cell)).all(|(cell, end)| end <= self.reached(marks, cell));
        has_all && !range.awaits_cleaning(&self.me)
    }

    /// The timestamp after which a cell's writes to a range must wait, because this cell lacks
    /// writes of an earlier writer.
    pub fn held_after(&self, range: &GeoRange, marks: &Watermarks, cell: &str) -> Option<TxClock> {
        let has_arrived = |writer: &str, end| {
            writer == self.me
                || !self.document.cells.contains_key(writer)
                || end <= self.reached(marks, writer)
        };
        range.epochs.as_ref()?.start_after_missing_writes(cell, has_arrived)
    }

    /// Whether this cell was rolled back, and has yet to recover a range from another cell.
    pub fn recovers_from(&self, range: &GeoRange, cell: &str) -> bool {
        self.rollback.as_ref().is_some_and(|it| !it.done.contains(&(range.id, cell.to_owned())))
    }

    /// The cells from which this cell must still recover at least one range.
    pub fn awaited_for_recovery(&self) -> impl Iterator<Item = &String> {
        self.others().filter(|cell| self.ranges.iter().any(|range| self.recovers_from(range, cell)))
    }

    /// The timestamp after which the origin index has this cell's writes for at least one range.
    pub fn indexed_after(&self) -> TxClock {
        self.ranges.iter().filter_map(|range| range.indexed_after).min().unwrap_or(TxClock::MAX)
    }

    /// Starts recovery from a rollback. The caller must then raise the group's fence.
    pub(super) fn roll_back(&mut self, is_partial: bool) {
        self.rollback = Some(Rollback { is_partial, ..Rollback::default() });
        self.ranges.iter_mut().for_each(|range| range.filled = false);
    }

    /// The part of the document on which all cells must agree.
    pub fn layout(&self) -> Layout {
        Layout {
            cells: self.document.cells.iter().map(|(name, member)| (name.clone(), member.cell)).collect(),
            shares: self.ranges.iter().map(|range| range.share.clone()).collect(),
        }
    }

    /// The sites and the epochs that this cell knows.
    pub fn lineage(&self) -> Lineage {
        Lineage { sites: self.sites.clone(), epochs: self.all_epochs().collect() }
    }

    pub(super) fn all_epochs(&self) -> impl Iterator<Item = RangeEpochs> {
        let epochs = |it: &GeoRange| Some((it.share.table, it.share.keys.clone(), it.epochs.clone()?));
        self.ranges.iter().filter_map(epochs).chain(self.reshaped.iter().cloned())
    }

    /// Merges in another cell's lineage. Returns whether the set of divergent writes changed, in
    /// which case the group needs a new fence.
    pub fn learn(&mut self, lineage: &Lineage) -> bool {
        for (site, name) in &lineage.sites {
            let known = self.sites.entry(*site).or_default();
            if known.is_empty() {
                known.clone_from(name);
            }
        }
        let mut needs_fence = false;
        for (table, keys, theirs) in &lineage.epochs {
            let range = self.ranges.iter_mut().find(|it| it.share.table == *table && it.share.keys == *keys);
            if let Some(GeoRange { epochs: Some(epochs), filled, .. }) = range {
                let own_epoch = |it: &Epochs| (it.writer() == self.me && it.is_open()).then(|| it.present());
                let (before, opened) =
                    ((epochs.divergent_spans(), epochs.writer() == self.me), own_epoch(epochs));
                epochs.merge(theirs);
                needs_fence |= before != (epochs.divergent_spans(), epochs.writer() == self.me);
                // The other cell reports that this cell has already started accepting writes, but
                // this cell has no record of doing so. This cell may also have lost the previous
                // writer's writes, so mark the range as incomplete.
                if own_epoch(epochs).is_some() && own_epoch(epochs) != opened {
                    (*filled, needs_fence) = (false, true);
                }
            }
        }
        needs_fence
    }

    /// The timestamp after which other cells may still need this cell's history.
    ///
    /// `own` holds this cell's watermarks by range. `theirs` holds the latest report from each cell
    /// that counts, or `None` if the cell has not reported yet, in which case the result does not
    /// exceed the `previous` result.
    pub fn low_watermark(
        &self,
        own: &[Watermarks],
        theirs: &BTreeMap<&str, Option<&[Watermarks]>>,
        previous: TxClock,
    ) -> TxClock {
        let mut low = TxClock::MAX;
        for (cell, reported) in theirs {
            let Some(reported) = reported else {
                low = low.min(previous);
                continue;
            };
            for (own, reported) in own.iter().zip(*reported) {
                // Keep tombstones while an older write may still arrive from that cell, so that the
                // write cannot resurrect a deleted row.
                low = low.min(self.reached(own, cell));
                let lacking = own.0.iter().filter(|(site, time)| reported.of(**site) < **time);
                low = lacking.map(|(site, _)| reported.of(*site)).fold(low, TxClock::min);
            }
        }
        low
    }
}

/// A hash for checking whether two cells have the same layout or the same lineage.
pub fn digest(value: &impl Serialize) -> u64 {
    // Encoding these types cannot fail.
    xxhash_rust::xxh3::xxh3_64(&postcard::to_vec(value).unwrap_or_default())
}
