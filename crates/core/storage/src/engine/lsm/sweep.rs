//! Removes the orphaned SSTable files that failed flushes and compactions leave behind.
//!
//! When a drive fills up, a partly written table is not added to the manifest, and the tree leaves
//! it on disk until the store is reopened. Each retry of the flush or compaction would leave
//! another such file and consume any space that was freed, so the retries would never succeed.

use super::{LsmShared, lock, version_file};
use crate::disk::shown;
use crate::engine::{EngineError, Keyspace};
use lsm_tree::{AbstractTree, Table};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Mutex;

/// The IDs of all tables that have appeared in a manifest since the engine was opened, indexed by
/// [`Keyspace::slot`].
///
/// Views and in-progress reads may still need a table after it leaves the manifest. The tree
/// deletes the table when they finish.
#[derive(Default)]
pub(super) struct SeenTables([Mutex<HashSet<u64>>; 4]);

fn table_id(file: &Path) -> Option<u64> {
    file.file_name()?.to_str()?.parse().ok()
}

impl LsmShared {
    /// Records a tree's current tables. Call this whenever they may have changed.
    pub(super) fn see_tables(&self, keyspace: Keyspace) {
        let version = self.tree(keyspace).current_version();
        lock(&self.seen.0[keyspace.slot()]).extend(version.iter_tables().map(Table::id));
    }

    /// Removes unfinished table files after a failed checkpoint or compaction. Does nothing while
    /// another checkpoint or compaction is writing tables.
    pub(super) fn sweep(&self) {
        let (Ok(_no_checkpoint), Ok(_no_compaction)) =
            (self.checkpoint.try_lock(), self.compacting.try_write())
        else {
            return;
        };
        for keyspace in Keyspace::ALL {
            if let Err(e) = self.sweep_one(keyspace) {
                tracing::warn!(keyspace = keyspace.name(), error = %e, "cannot remove incomplete table \
                     files");
            }
        }
    }

    /// Whether any table is still on disk after it has left the manifest.
    pub(super) fn has_obsolete_tables(&self) -> Result<bool, EngineError> {
        self.release_tables();
        for keyspace in Keyspace::ALL {
            let mut obsolete = lock(&self.seen.0[keyspace.slot()]).clone();
            for table in self.tree(keyspace).current_version().iter_tables() {
                obsolete.remove(&table.id());
            }
            let files = version_file::table_files(&self.path(keyspace))?;
            if files.iter().filter_map(|file| table_id(file)).any(|id| obsolete.contains(&id)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn sweep_one(&self, keyspace: Keyspace) -> Result<(), EngineError> {
        self.see_tables(keyspace);
        let mut seen = lock(&self.seen.0[keyspace.slot()]).clone();
        // Also keep the tables in the on-disk manifest. It may be newer than the in-memory manifest
        // if an update failed in its final step.
        seen.extend(version_file::read_current(&self.path(keyspace))?.ids);
        for file in version_file::table_files(&self.path(keyspace))? {
            if table_id(&file).is_none_or(|id| seen.contains(&id)) || !file.is_file() {
                continue;
            }
            std::fs::remove_file(&file)
                .map_err(|e| EngineError::io(format!("remove {}", shown(&file)), e))?;
            tracing::info!(table = shown(&file), "removed an incomplete table file");
        }
        Ok(())
    }
}
