//! Online resharding with epochs as fencing tokens: which rows a cohort owns, and how rows move
//! between cohorts when the number of cohorts changes.
//!
//! By default a cohort owns every row that is routed to it. During resharding, new cohorts
//! **import** rows from the old cohorts, one slice at a time. The number of slices is the old or
//! the new cohort count, whichever is larger.
//!
//! 1. The importer records the slice and its exporter, under an *epoch* that increases with each
//!    attempt ([`OwnershipStep::StartImport`]). The exporter records the export
//!    ([`OwnershipStep::StartExport`]) and stops advancing its horizons.
//! 2. The importer copies the stored rows ([`OwnershipStep::ImportRows`]). Then it applies the
//!    writes made meanwhile, in the exporter's order ([`OwnershipStep::ImportChanges`]).
//! 3. The exporter **freezes** the slice ([`OwnershipStep::Freeze`]), after which no entry in its
//!    log affects the slice. The freeze records the exporter's ceiling, an upper bound on every
//!    timestamp that the exporter has promised.
//! 4. The importer applies all changes up to the freeze and **opens** the slice
//!    ([`OwnershipStep::Open`]), with a clock that continues above that ceiling.
//!
//! **Two cohorts never own the same row.** The importer opens a slice only in the epoch that it has
//! recorded, and only once it knows that the exporter has durably frozen the slice in that same
//! epoch. The exporter undoes a freeze only for a later epoch ([`OwnershipStep::StartExport`]) or
//! for a cancellation ([`OwnershipStep::CancelExport`]). Before the importer asks for either, it
//! durably records the later epoch or the cancellation ([`OwnershipStep::CancelImport`]). From then
//! on it cannot open the slice in the earlier epoch. A delayed message from an earlier epoch has no
//! effect.
//!
//! A cohort never both imports and exports, because only cohorts that are about to be removed
//! export rows.
//!
//! **Multi-cohort transactions** do not move while they are undecided. A freeze waits for those
//! that involve the slice, and opening a slice waits for all those that the importer has prepared.
//! Neither cohort starts new ones in the meantime, so all of a transaction's intents are based on
//! the same row-to-cohort assignment. Some of the importer's transactions may need a response from
//! the owner of the frozen slice before they can finish. If the importer cannot open the slice
//! promptly, it therefore moves to a later epoch, which undoes the freeze.
//!
//! A freeze also waits for the slice's [pending range operations](skein_model::ranges).
//!
//! All logic in this module is pure and gives the same result on every replica.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use skein_model::{Marker, RaftGroupId, RangeOp, RowOp, Slice, TableId, TxClock, row_hash};

/// The number of epochs per target atlas. Dividing an epoch by this value gives its target number.
pub(crate) const EPOCHS_PER_TARGET: u64 = 1 << 20;

/// The format version of a stored [`Ownership`].
const OWNERSHIP_VERSION: u8 = 1;

/// The slices that a cohort owns, as reported to its callers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OwnedSlices {
    /// A counter that increases whenever the owned slices change.
    pub version: u64,
    /// Whether the cohort owns only the slices in `imported`, not all rows.
    pub limited: bool,
    /// The imported slices.
    pub imported: Vec<Slice>,
    /// The frozen slices, which the cohort no longer owns.
    pub frozen: Vec<Slice>,
}

impl OwnedSlices {
    /// Whether the cohort owns the rows and transactions with this hash.
    pub fn has(&self, hash: u32) -> bool {
        (!self.limited || self.imported.iter().any(|slice| slice.has(hash)))
            && !self.frozen.iter().any(|slice| slice.has(hash))
    }

    /// Whether the cohort owns every row of a slice.
    pub fn covers(&self, slice: Slice) -> bool {
        (!self.limited || is_covered(slice, &self.imported))
            && self.frozen.iter().all(|frozen| frozen.both(slice).is_none())
    }

    /// Whether the cohort owns all rows that an operation affects.
    pub fn has_rows_of(&self, op: &RowOp) -> bool {
        match slice_of(op.table, &op.key) {
            Some(slice) => self.covers(slice),
            None => self.has(row_hash(op.table, &op.key)),
        }
    }

    /// Whether the cohort owns all rows.
    pub fn is_whole(&self) -> bool {
        !self.limited && self.frozen.is_empty()
    }
}

/// The slice that a table event or a range operation affects. `None` for an ordinary row.
pub(crate) fn slice_of(table: TableId, key: &[u8]) -> Option<Slice> {
    Marker::of(table, key)
        .map(|marker| marker.slice)
        .or_else(|| RangeOp::of(table, key).map(|range| range.slice))
}

/// Whether these slices together contain all rows of `slice`.
fn is_covered(slice: Slice, by: &[Slice]) -> bool {
    if by.iter().any(|it| it.covers(slice)) {
        return true;
    }
    // Subdivide `slice` to match the smallest element of `by` that lies within it.
    let finest = by.iter().filter(|it| slice.covers(**it)).map(|it| it.nslices()).max();
    let Some(nslices) = finest else { return false };
    (slice.slice()..nslices)
        .step_by(slice.nslices() as usize)
        .all(|hash| by.iter().any(|it| it.nslices() <= nslices && it.has(hash)))
}

/// The slice that a cohort is importing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceImport {
    /// The slice.
    pub slice: Slice,
    /// The exporter.
    pub from: RaftGroupId,
    /// The current epoch.
    pub epoch: u64,
    /// All writes at or before this timestamp have been copied.
    pub since: TxClock,
    /// The value that `since` will take when the current pass over the exporter's rows completes.
    pub floor: TxClock,
    /// The position at which the current pass resumes; empty at the start of a pass.
    pub at: Bytes,
    /// The number of rows copied so far, for progress reports.
    pub rows: u64,
    /// The number of bytes copied so far.
    pub bytes: u64,
}

/// The state of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportState {
    /// The exporter still owns the rows.
    Copying,
    /// The exporter no longer owns the rows. Holds its ceiling at the time of the freeze.
    Frozen(TxClock),
    /// The export was cancelled, and the cohort keeps the rows.
    Kept,
}

/// A slice that a cohort exports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceExport {
    /// The slice.
    pub slice: Slice,
    /// The importer.
    pub to: RaftGroupId,
    /// The current epoch. Messages about earlier epochs have no effect.
    pub epoch: u64,
    /// The state of the export.
    pub state: ExportState,
}

/// The rows that a cohort owns, and its imports and exports. By default a cohort owns all rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ownership {
    /// The owned slices.
    pub owned: OwnedSlices,
    /// The current import, if there is one.
    pub import: Option<SliceImport>,
    /// The last epoch in which the cohort imported or cancelled an import.
    pub epoch: u64,
    /// All exports: active, completed and cancelled.
    pub exports: Vec<SliceExport>,
}

/// An ownership change in a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnershipStep {
    /// Starts to import a slice, or continues the import under another epoch. From now on the
    /// cohort owns only imported slices.
    StartImport {
        /// The slice.
        slice: Slice,
        /// The exporter.
        from: RaftGroupId,
        /// The new epoch, which must be greater than all earlier epochs.
        epoch: u64,
    },
    /// Copies rows, in the order of an [`Extract`](skein_storage::rows::Extract).
    ImportRows {
        /// The current epoch.
        epoch: u64,
        /// All writes at or before this timestamp were in the exporter's store before the chunk was
        /// read.
        settled: TxClock,
        /// The position at which the pass resumes; `None` at the end.
        next: Option<Bytes>,
        /// The number of rows in the chunk.
        rows: u64,
        /// The chunk, for [`raw_entries`](skein_storage::rows::raw_entries).
        chunk: Bytes,
    },
    /// Replays changes made on the exporter since the copy began; see
    /// [`crate::replica::change_log`].
    ImportChanges {
        /// The current epoch.
        epoch: u64,
        /// The changes.
        items: Bytes,
    },
    /// The cohort owns the slice from now on.
    Open {
        /// The current epoch.
        epoch: u64,
    },
    /// Cancels the import.
    CancelImport {
        /// The epoch of the cancellation, which must be greater than all earlier epochs.
        epoch: u64,
    },
    /// Starts exporting a slice, or resumes under a later epoch, which undoes any freeze from an
    /// earlier epoch.
    StartExport {
        /// The slice.
        slice: Slice,
        /// The importer.
        to: RaftGroupId,
        /// The importer's epoch.
        epoch: u64,
    },
    /// The cohort no longer owns the slice.
    Freeze {
        /// The slice.
        slice: Slice,
        /// The importer.
        to: RaftGroupId,
        /// The importer's epoch.
        epoch: u64,
    },
    /// Cancels the export. The cohort keeps the slice.
    CancelExport {
        /// The slice.
        slice: Slice,
        /// The former importer.
        to: RaftGroupId,
        /// The epoch in which the importer cancelled.
        epoch: u64,
    },
}

impl Ownership {
    /// Applies a step if it is valid in the current state, and returns whether it was applied.
    /// `ceiling` is the ceiling of the entry that contains the step.
    pub fn apply(&mut self, step: &OwnershipStep, ceiling: TxClock) -> bool {
        let done = self.execute(step, ceiling);
        if done {
            let frozen = self.exports.iter().filter(|it| matches!(it.state, ExportState::Frozen(_)));
            self.owned.frozen = frozen.map(|it| it.slice).collect();
        }
        done
    }

    fn execute(&mut self, step: &OwnershipStep, ceiling: TxClock) -> bool {
        match step {
            OwnershipStep::StartImport { slice, from, epoch } => self.start_import(*slice, *from, *epoch),
            OwnershipStep::ImportRows { epoch, settled, next, rows, chunk } => {
                let Some(import) = self.import.as_mut().filter(|it| it.epoch == *epoch) else { return false };
                let begins = import.at.is_empty();
                import.floor = if begins { *settled } else { import.floor.min(*settled) };
                import.rows += rows;
                import.bytes += chunk.len() as u64;
                match next {
                    Some(next) => import.at = Bytes::copy_from_slice(next),
                    None => {
                        import.since = import.since.max(import.floor);
                        import.at = Bytes::new();
                    }
                }
                true
            }
            OwnershipStep::ImportChanges { epoch, .. } => {
                self.import.as_ref().is_some_and(|it| it.epoch == *epoch)
            }
            OwnershipStep::Open { epoch } => {
                let Some(import) = self.import.take_if(|it| it.epoch == *epoch) else { return false };
                self.owned.imported.push(import.slice);
                self.owned.version += 1;
                true
            }
            OwnershipStep::CancelImport { epoch } => {
                if *epoch <= self.epoch {
                    return false;
                }
                self.import = None;
                self.epoch = *epoch;
                true
            }
            OwnershipStep::StartExport { slice, to, epoch } => self.start_export(*slice, *to, *epoch),
            OwnershipStep::Freeze { slice, to, epoch } => {
                let Some(exports) = self.export_mut(*slice, *to) else { return false };
                if exports.epoch != *epoch || exports.state != ExportState::Copying {
                    return false;
                }
                exports.state = ExportState::Frozen(ceiling);
                self.owned.version += 1;
                true
            }
            OwnershipStep::CancelExport { slice, to, epoch } => {
                let (state, epoch) = (ExportState::Kept, *epoch);
                match self.export_mut(*slice, *to) {
                    Some(exports) if epoch <= exports.epoch => return false,
                    Some(exports) => (exports.epoch, exports.state) = (epoch, state),
                    // Record the cancellation even though there is no export, because an export
                    // request from an earlier epoch may still be in flight.
                    None => self.exports.push(SliceExport { slice: *slice, to: *to, epoch, state }),
                }
                self.owned.version += 1;
                true
            }
        }
    }

    fn start_import(&mut self, slice: Slice, from: RaftGroupId, epoch: u64) -> bool {
        let other = self.import.as_ref().is_some_and(|it| it.slice != slice || it.from != from);
        let exports = self.exports.iter().any(SliceExport::is_on);
        if epoch <= self.epoch
            || other
            || exports
            || self.owned.imported.iter().any(|it| it.both(slice).is_some())
        {
            return false;
        }
        self.epoch = epoch;
        if !self.owned.limited {
            self.owned.limited = true;
            self.owned.version += 1;
        }
        match &mut self.import {
            Some(import) => import.epoch = epoch,
            none => {
                let (since, at) = (TxClock::ZERO, Bytes::new());
                *none = Some(SliceImport { slice, from, epoch, since, floor: since, at, rows: 0, bytes: 0 });
            }
        }
        true
    }

    fn start_export(&mut self, slice: Slice, to: RaftGroupId, epoch: u64) -> bool {
        if let Some(exports) = self.export_mut(slice, to) {
            if epoch <= exports.epoch {
                return false;
            }
            let was_frozen = exports.state != ExportState::Copying;
            exports.epoch = epoch;
            exports.state = ExportState::Copying;
            self.owned.version += u64::from(was_frozen);
            return true;
        }
        if self.import.is_some()
            || !self.owned.covers(slice)
            || self.exports.iter().any(|it| it.is_on() && it.slice.both(slice).is_some())
        {
            return false;
        }
        self.exports.push(SliceExport { slice, to, epoch, state: ExportState::Copying });
        true
    }

    /// Looks up the export of `slice` to the cohort `to`.
    pub fn exports(&self, slice: Slice, to: RaftGroupId) -> Option<&SliceExport> {
        self.exports.iter().find(|it| it.slice == slice && it.to == to)
    }

    fn export_mut(&mut self, slice: Slice, to: RaftGroupId) -> Option<&mut SliceExport> {
        self.exports.iter_mut().find(|it| it.slice == slice && it.to == to)
    }

    /// Whether rows are being imported or exported.
    pub fn is_changing(&self) -> bool {
        self.import.is_some() || self.exports.iter().any(SliceExport::is_on)
    }

    /// Whether horizons must be held back, which is the case from the start of a row migration
    /// until its target atlas is complete. `over` is the latest completed target.
    pub fn keeps_horizons(&self, over: u64) -> bool {
        self.is_changing() || self.has_moved_after(over)
    }

    /// Whether this cohort has imported or exported rows, or was about to, for a target later than
    /// `command`.
    ///
    /// Cancelled moves count too, because the importer may later import the rows again on top of
    /// its existing copy. It would then miss any deletion that the exporter had removed from its
    /// history in the meantime.
    fn has_moved_after(&self, command: u64) -> bool {
        let epochs = self.exports.iter().map(|it| it.epoch).chain([self.epoch]);
        epochs.max().is_some_and(|epoch| command < epoch / EPOCHS_PER_TARGET)
    }

    /// Encodes the ownership for the store. Little-endian:
    ///
    /// ```text
    /// | version u8 = 1 | changes u64 | limited u8 | epoch u64 | taken u32 | slice …
    /// | exports u32 | export … | importing u8 | [import] |
    /// slice:  | number u32 | number of slices u32 |
    /// export: | slice | to u64 | epoch u64 | state u8 (0 copying, 1 frozen, 2 kept)
    ///         | ceiling u64 |
    /// import: | slice | from u64 | epoch u64 | since u64 | floor u64 | rows u64 | bytes u64
    ///         | at: length u32, bytes |
    /// ```
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        out.put_u8(OWNERSHIP_VERSION);
        out.put_u64_le(self.owned.version);
        out.put_u8(u8::from(self.owned.limited));
        out.put_u64_le(self.epoch);
        out.put_u32_le(self.owned.imported.len() as u32);
        self.owned.imported.iter().for_each(|slice| put_slice(&mut out, *slice));
        out.put_u32_le(self.exports.len() as u32);
        for SliceExport { slice, to, epoch, state } in &self.exports {
            put_slice(&mut out, *slice);
            out.put_u64_le(to.0);
            out.put_u64_le(*epoch);
            let (kind, ceiling) = match state {
                ExportState::Copying => (0, TxClock::ZERO),
                ExportState::Frozen(ceiling) => (1, *ceiling),
                ExportState::Kept => (2, TxClock::ZERO),
            };
            out.put_u8(kind);
            out.put_u64_le(ceiling.0);
        }
        out.put_u8(u8::from(self.import.is_some()));
        if let Some(import) = &self.import {
            put_slice(&mut out, import.slice);
            out.put_u64_le(import.from.0);
            out.put_u64_le(import.epoch);
            out.put_u64_le(import.since.0);
            out.put_u64_le(import.floor.0);
            out.put_u64_le(import.rows);
            out.put_u64_le(import.bytes);
            out.put_u32_le(import.at.len() as u32);
            out.put_slice(&import.at);
        }
        out.freeze()
    }

    /// Decodes the output of [`Ownership::encode`]. Returns `None` for invalid input.
    pub fn decode(mut bytes: &[u8]) -> Option<Ownership> {
        let r = &mut bytes;
        if r.try_get_u8().ok()? != OWNERSHIP_VERSION {
            return None;
        }
        let mut ownership = Ownership::default();
        ownership.owned.version = r.try_get_u64_le().ok()?;
        ownership.owned.limited = flag(r)?;
        ownership.epoch = r.try_get_u64_le().ok()?;
        for _ in 0..r.try_get_u32_le().ok()? {
            ownership.owned.imported.push(slice(r)?);
        }
        for _ in 0..r.try_get_u32_le().ok()? {
            let slice = slice(r)?;
            let to = RaftGroupId(r.try_get_u64_le().ok()?);
            let epoch = r.try_get_u64_le().ok()?;
            let state = match (r.try_get_u8().ok()?, TxClock(r.try_get_u64_le().ok()?)) {
                (0, TxClock::ZERO) => ExportState::Copying,
                (1, ceiling) => ExportState::Frozen(ceiling),
                (2, TxClock::ZERO) => ExportState::Kept,
                _ => return None,
            };
            if let ExportState::Frozen(_) = state {
                ownership.owned.frozen.push(slice);
            }
            ownership.exports.push(SliceExport { slice, to, epoch, state });
        }
        if flag(r)? {
            let slice = slice(r)?;
            let mut next = || r.try_get_u64_le().ok();
            let (from, epoch) = (RaftGroupId(next()?), next()?);
            let (since, floor) = (TxClock(next()?), TxClock(next()?));
            let (rows, bytes) = (next()?, next()?);
            let length = r.try_get_u32_le().ok()? as usize;
            let at = Bytes::copy_from_slice(r.get(..length)?);
            r.advance(length);
            ownership.import = Some(SliceImport { slice, from, epoch, since, floor, at, rows, bytes });
        }
        r.is_empty().then_some(ownership)
    }
}

impl SliceExport {
    /// Whether the export is active or completed.
    pub fn is_on(&self) -> bool {
        self.state != ExportState::Kept
    }
}

pub(crate) fn put_slice(out: &mut BytesMut, slice: Slice) {
    out.put_u32_le(slice.slice());
    out.put_u32_le(slice.nslices());
}

fn slice(r: &mut &[u8]) -> Option<Slice> {
    let number = r.try_get_u32_le().ok()?;
    Slice::try_from((number, r.try_get_u32_le().ok()?)).ok()
}

fn flag(r: &mut &[u8]) -> Option<bool> {
    match r.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
