//! Mark-and-sweep garbage collection of blob files.
//!
//! The mark phase scans the tables of `Head` and then those of `Past`. A blob is live if the newest
//! entry of some key points to it, and the drop rule does not match that entry. The sweep deletes
//! or rewrites one file at a time, so it needs little free space. No reference counts are stored,
//! and the files that a crash leaves behind are ordinary garbage.
//!
//! Writes continue meanwhile, and may copy a pointer from `Head` to `Past`. Such a blob is still
//! marked, because `Past` is flushed first and scanned last: by the time that the pointer is
//! replaced in the tables of `Head`, it is in the tables of `Past`. A pointer into a
//! [remnant](super::blobs::is_remnant) may also be replaced by a compaction, so it is never copied.

use super::blob_file::BlobFile;
use super::stored_value::BlobPointer;
use super::{LsmShared, check, lock};
use crate::blocking::Pauses;
use crate::engine::{EngineError, Keyspace, VerifyReport};
use skein_model::Order;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The live records of one file.
struct Marks {
    file: Arc<BlobFile>,
    bits: Vec<u64>,
    value_bytes: u64,
}

impl Marks {
    fn new(file: Arc<BlobFile>) -> Marks {
        Marks { bits: vec![0; file.records.div_ceil(64) as usize], value_bytes: 0, file }
    }

    fn has(&self, number: u32) -> bool {
        self.bits[number as usize / 64] >> (number % 64) & 1 == 1
    }

    fn add(&mut self, pointer: &BlobPointer) {
        if !self.has(pointer.number) {
            self.bits[pointer.number as usize / 64] |= 1 << (pointer.number % 64);
            self.value_bytes += u64::from(pointer.len);
        }
    }
}

impl LsmShared {
    /// See [`Engine::collect_blobs`](crate::engine::Engine::collect_blobs).
    pub(super) fn collect_blobs(&self) -> Result<u64, EngineError> {
        let _one_at_a_time = lock(&self.collecting);
        let mut marks: BTreeMap<u64, (Marks, bool)> = BTreeMap::new();
        for file in self.blob_files().values() {
            // A writer that holds an earlier generation may be about to copy a pointer.
            let is_deferred = super::blobs::is_remnant(file) && file.has_predecessor();
            marks.insert(file.id, (Marks::new(file.clone()), is_deferred));
        }
        if marks.is_empty() {
            return Ok(0);
        }
        // Completes any flush that has published one of these files, even if it failed earlier.
        self.run_checkpoint()?;
        self.visit_live_blobs(&mut |pointer| {
            marks.entry(pointer.file).and_modify(|(marks, _)| marks.add(pointer));
        })?;
        // Starting with the least live data frees the space that later copies need.
        let mut marks: Vec<_> = marks.into_values().collect();
        marks.sort_unstable_by_key(|(marks, _)| marks.value_bytes);
        let mut deferred_bytes = 0;
        for (marks, is_deferred) in marks {
            let Marks { file, value_bytes, .. } = &marks;
            let garbage = file.value_bytes.saturating_sub(*value_bytes);
            if garbage == 0 || is_deferred || self.is_closing() {
                deferred_bytes += garbage;
                continue;
            }
            let next = (*value_bytes != 0).then(|| file.rewrite(&|number| marks.has(number), *value_bytes));
            self.set_blob_file(file.id, next.transpose()?);
        }
        Ok(deferred_bytes)
    }

    /// Calls `visit` for each live pointer in the tables. Fails if a pointer has no file. The
    /// caller holds the `collecting` lock.
    fn visit_live_blobs(&self, visit: &mut dyn FnMut(&BlobPointer)) -> Result<(), EngineError> {
        let mut pauses = Pauses::default();
        for keyspace in [Keyspace::Head, Keyspace::Past] {
            let (is_dead, (_, tables)) = (self.drop_filter(keyspace), self.images[keyspace.slot()].all());
            let files = self.blob_files();
            for entry in tables.range(Order::Ascending, Bound::Unbounded, Bound::Unbounded) {
                pauses.step();
                let entry = entry.map_err(|e| self.read_error(keyspace, e))?;
                let pointer = entry.value.as_deref().and_then(BlobPointer::decode);
                if let Some(pointer) = pointer.filter(|it| !is_dead(&entry.key, it.value_prefix())) {
                    if files.get(&pointer.file).is_none_or(|file| file.records <= pointer.number) {
                        return Err(self.missing_blob(&pointer));
                    }
                    visit(&pointer);
                }
            }
        }
        Ok(())
    }

    /// Verifies all blob files, and checks that none is missing.
    pub(super) fn verify_blobs(&self, report: &mut VerifyReport) -> Result<(), EngineError> {
        let _no_collection = lock(&self.collecting);
        // Damaged tables cannot be scanned, and without the rule, garbage looks like lost data.
        if report.damaged.is_empty() && self.rule.is_set() {
            self.visit_live_blobs(&mut |_| {}).or_else(|e| check::note_damage(e, report))?;
        }
        for file in self.blob_files().values() {
            report.files += 1;
            report.bytes += file.file_bytes;
            file.verify().or_else(|e| check::note_damage(e, report))?;
        }
        Ok(())
    }
}
