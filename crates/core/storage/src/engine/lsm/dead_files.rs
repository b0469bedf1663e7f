//! Deletes table files that contain only dead entries. This frees space on a full drive, where a
//! compaction would have no room for its output.

use super::{LsmShared, lock, stored_value};
use crate::engine::{DropFilter, Keyspace};
use lsm_tree::{AbstractTree, Table};
use skein_model::write_locked;
use std::collections::HashSet;

impl LsmShared {
    /// See [`Engine::delete_dead_files`](crate::engine::Engine::delete_dead_files).
    pub(super) fn delete_dead_files(
        &self,
        keyspace: Keyspace,
        prefix: &[u8],
        dead: &DropFilter,
    ) -> lsm_tree::Result<()> {
        let (mut examined, mut dead_files) = (HashSet::new(), HashSet::new());
        while !self.is_closing() {
            // Fetch the table list again for each file, because holding on to the list would keep
            // deleted files on disk.
            let is_next = |file: &&Table| {
                let keys = &file.metadata.key_range;
                keys.min().starts_with(prefix)
                    && keys.max().starts_with(prefix)
                    && !examined.contains(&file.id())
            };
            let next = self.tree(keyspace).current_version().iter_tables().find(is_next).cloned();
            let Some(file) = next else { break };
            examined.insert(file.id());
            if is_dead(&file, dead)? {
                dead_files.insert(file.id());
                self.delete_files(keyspace, &dead_files)?;
            }
        }
        Ok(())
    }

    /// Deletes as many of these files as possible. The tree deletes by key range, so a file is
    /// skipped if its range covers another file that must be kept.
    fn delete_files(&self, keyspace: Keyspace, ids: &HashSet<u64>) -> lsm_tree::Result<()> {
        // Block compactions, so that no new file can appear in a range between checking the range
        // and deleting it.
        let _no_compaction = write_locked(&self.compacting);
        let _no_checkpoint = lock(&self.checkpoint);
        let tree = self.tree(keyspace);
        let version = tree.current_version();
        let (going, staying): (Vec<_>, Vec<_>) =
            version.iter_tables().partition(|file| ids.contains(&file.id()));
        let done = going
            .iter()
            .map(|file| &file.metadata.key_range)
            .filter(|keys| !staying.iter().any(|file| keys.contains_range(&file.metadata.key_range)))
            .try_for_each(|keys| tree.drop_range(keys.min().clone()..=keys.max().clone()));
        self.follow_compaction(keyspace);
        done
    }
}

fn is_dead(file: &Table, dead: &DropFilter) -> lsm_tree::Result<bool> {
    // Keep any file that contains tombstones, because deleting a tombstone could resurrect an older
    // value that is not dead.
    if file.tombstone_count() != 0 {
        return Ok(false);
    }
    for entry in file.scan()? {
        let entry = entry?;
        if !stored_value::matches(dead, &entry.key.user_key, entry.value.into())? {
            return Ok(false);
        }
    }
    Ok(true)
}
