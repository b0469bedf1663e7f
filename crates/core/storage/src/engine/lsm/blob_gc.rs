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
use crate::disk::shown;
use crate::engine::{EngineError, Keyspace, VerifyReport};
use skein_model::Order;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The number of rewritten files whose old generations views may keep on disk. Without a limit, a
/// collection during a snapshot transfer could double the size of the store.
const DUPLICATED_FILES_MAX: usize = 2;

/// The live records of one file.
struct Marks {
    file: Arc<BlobFile>,
    bits: Vec<u64>,
    value_bytes: u64,
    /// Whether a writer that holds an earlier generation of a remnant may still copy a pointer.
    may_be_incomplete: bool,
}

impl Marks {
    fn new(file: Arc<BlobFile>) -> Marks {
        let may_be_incomplete = super::blobs::is_remnant(&file) && file.has_predecessor();
        Marks { may_be_incomplete, bits: vec![0; file.records.div_ceil(64) as usize], value_bytes: 0, file }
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
    pub(super) fn collect_blobs(&self, selects: &dyn Fn(u64) -> bool) -> Result<u64, EngineError> {
        let _one_at_a_time = lock(&self.collecting);
        let mut files: Vec<_> = self.blob_files().values().cloned().collect();
        let mut duplicated: Vec<_> =
            files.iter().filter(|file| file.has_predecessor()).map(Arc::downgrade).collect();
        files.retain(|file| file.prefixes.iter().any(|run| run.bytes != 0 && selects(run.prefix)));
        if files.is_empty() && self.dead_pointers.load(Ordering::Relaxed) == 0 {
            return Ok(0);
        }
        let marks = files.into_iter().map(|file| (file.id, Marks::new(file))).collect();
        // Completes any flush that has published one of these files, even if it failed earlier.
        self.run_checkpoint()?;
        let mut marks = self.mark(marks)?;
        // Starting with the least live data frees the space that later copies need.
        marks.sort_unstable_by_key(|marks| marks.value_bytes);
        let (mut deferred_bytes, mut may_copy) = (0, true);
        for marks in marks {
            let Marks { file, value_bytes, .. } = &marks;
            let garbage = file.value_bytes.saturating_sub(*value_bytes);
            if garbage == 0 || marks.may_be_incomplete || self.is_closing() {
                deferred_bytes += garbage;
            } else if *value_bytes == 0 {
                self.set_blob_file(file.id, None);
            } else if may_copy && may_duplicate_another(&mut duplicated) {
                check_free_space(file, file.file_bytes.min(*value_bytes))?;
                self.set_blob_file(file.id, Some(file.rewrite(&|number| marks.has(number), *value_bytes)?));
                duplicated.extend(self.blob_file(file.id).as_ref().map(Arc::downgrade));
            } else {
                (deferred_bytes, may_copy) = (deferred_bytes + garbage, false);
            }
        }
        Ok(deferred_bytes)
    }

    /// Marks the live records of these files. Fails if any live pointer has no file. The caller
    /// holds the `collecting` lock.
    fn mark(&self, mut marks: BTreeMap<u64, Marks>) -> Result<Vec<Marks>, EngineError> {
        let (mut pauses, mut dead_pointers) = (Pauses::default(), 0);
        for keyspace in [Keyspace::Head, Keyspace::Past] {
            let (is_dead, (_, tables)) = (self.drop_filter(keyspace), self.images[keyspace.slot()].all());
            let files = self.blob_files();
            for entry in tables.range(Order::Ascending, Bound::Unbounded, Bound::Unbounded) {
                pauses.step();
                let entry = entry.map_err(|e| self.read_error(keyspace, e))?;
                let Some(pointer) = entry.value.as_deref().and_then(BlobPointer::decode) else { continue };
                if is_dead(&entry.key, pointer.value_prefix()) {
                    dead_pointers += 1;
                } else if files.get(&pointer.file).is_none_or(|file| file.records <= pointer.number) {
                    return Err(self.missing_blob(&pointer));
                } else if let Some(marks) = marks.get_mut(&pointer.file) {
                    marks.add(&pointer);
                }
            }
        }
        self.dead_pointers.store(dead_pointers, Ordering::Relaxed);
        Ok(marks.into_values().collect())
    }

    /// Verifies all blob files, and checks that no live value is missing.
    pub(super) fn verify_blobs(&self, report: &mut VerifyReport) -> Result<(), EngineError> {
        let _no_collection = lock(&self.collecting);
        let files = self.blob_files();
        for file in files.values() {
            report.files += 1;
            report.bytes += file.file_bytes;
            file.verify().or_else(|e| check::note_damage(e, report))?;
        }
        // Damaged tables cannot be scanned, and without the rule, garbage looks like lost data.
        if !report.damaged.is_empty() || !self.rule.is_set() {
            return Ok(());
        }
        self.mark(files.values().map(|file| (file.id, Marks::new(file.clone()))).collect())
            .and_then(|marks| marks.iter().try_for_each(|it| it.file.check_has(&|number| it.has(number))))
            .or_else(|e| check::note_damage(e, report))
    }
}

/// Whether another file may be rewritten. `duplicated` lists the files whose earlier generations
/// may still be on disk, because a view holds them. Waits briefly for such views to end.
fn may_duplicate_another(duplicated: &mut Vec<Weak<BlobFile>>) -> bool {
    for _ in 0..50 {
        duplicated.retain(|file| file.upgrade().is_some_and(|file| file.has_predecessor()));
        if duplicated.len() < DUPLICATED_FILES_MAX {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    false
}

/// Fails if a copy of `bytes` bytes would take more than half of the free space, which the log
/// needs as well.
fn check_free_space(file: &BlobFile, bytes: u64) -> Result<(), EngineError> {
    let free = rustix::fs::statvfs(&file.path).map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
    if free < 2 * bytes {
        return Err(EngineError::Full { what: format!("a copy of {}", shown(&file.path)) });
    }
    Ok(())
}
