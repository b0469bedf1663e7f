//! Change capture for the keys under `/catalog`, which have no timestamps of their own.
//!
//! An archive part stores the keys that differ from its parent's, as versions at its cut. An
//! incremental backup takes these versions over, so that the parts can be pruned.

use crate::block::size_of_row;
use crate::reader::TableBackupReader;
use crate::source::Page;
use crate::{BackupError, Kind, Manifest, Repository};
use bytes::Bytes;
use skein_model::system_tables::CATALOG_KEYS;
use skein_model::{TxClock, Value};
use skein_storage::rows::ScanRow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The most changes that an incremental backup takes over, in bytes, because it sorts them in
/// memory.
const CHANGES_BYTES_MAX: usize = 16 << 20;

/// The values of all keys at one time.
#[derive(Default)]
struct Keys(BTreeMap<Bytes, Value>);

impl Keys {
    /// Applies some versions, and returns those that change a key, with the timestamp `time`. If
    /// they are `whole`, all other keys are deleted.
    fn apply(&mut self, rows: Vec<ScanRow>, whole: bool, time: TxClock) -> Vec<ScanRow> {
        let deleted = self.0.keys().filter(|_| whole).map(|key| (key.clone(), None));
        let mut new: BTreeMap<Bytes, Option<Value>> = deleted.collect();
        new.extend(rows.into_iter().map(|row| (row.key, row.value)));
        new.retain(|key, value| self.0.get(key) != value.as_ref());
        let mut changes = Vec::with_capacity(new.len());
        for (key, value) in new {
            // Copy the bytes, so that a change does not keep its whole block allocated.
            let key = Bytes::copy_from_slice(&key);
            let value = value.map(|it| Value { bytes: Bytes::copy_from_slice(&it.bytes), ..it });
            match &value {
                Some(value) => self.0.insert(key.clone(), value.clone()),
                None => self.0.remove(&key),
            };
            changes.push(ScanRow { key, time, value, info: Default::default() });
        }
        changes
    }
}

/// The versions that turn the keys `before` into the keys `after` at a timestamp.
pub(crate) fn changes(before: &Page, after: &Page, time: TxClock) -> Result<Page, BackupError> {
    let mut keys = Keys::default();
    keys.apply(before.rows()?, true, time);
    Ok(Page::of(&keys.apply(after.rows()?, true, time))?)
}

impl Repository {
    /// The changes in the archive parts after a backup, up to a timestamp. `None` if they are too
    /// large.
    pub(crate) async fn archived_key_changes(
        &self,
        parent: &Manifest,
        until: TxClock,
    ) -> Result<Option<Page>, BackupError> {
        let mut parts = Vec::from_iter(self.ending_after(parent.id.until).await?);
        parts.retain(|id| id.kind == Kind::Archive && parent.id.until < id.until && id.until <= until);
        let (mut keys, mut changes, mut bytes) = (Keys::default(), Vec::new(), 0);
        if !parts.is_empty() {
            unless_unreadable(self.apply_keys(parent, &mut keys).await)?;
        }
        for parts in parts.chunks(crate::target::AT_ONCE) {
            for part in self.manifests(parts.to_vec()).await {
                let found = unless_unreadable(async { self.apply_keys(&part?, &mut keys).await }.await)?;
                bytes += found.iter().map(size_of_row).sum::<usize>();
                if CHANGES_BYTES_MAX < bytes {
                    return Ok(None);
                }
                changes.extend(found);
            }
        }
        changes.sort_by(|a, b| (&a.key, Reverse(a.time)).cmp(&(&b.key, Reverse(b.time))));
        Ok(Some(Page::of(&changes)?))
    }

    async fn apply_keys(&self, backup: &Manifest, keys: &mut Keys) -> Result<Vec<ScanRow>, BackupError> {
        let Some(saved) = backup.table(CATALOG_KEYS) else { return Ok(Vec::new()) };
        let (mut reader, mut rows) = (TableBackupReader::new(self, backup, saved, &[]), Vec::new());
        while let Some(block) = reader.next(2 << 20).await? {
            rows.extend(block);
        }
        Ok(keys.apply(rows, saved.whole, backup.id.until))
    }
}

/// Skips a file that cannot be read, because the backup that replaces it must still be written.
fn unless_unreadable(read: Result<Vec<ScanRow>, BackupError>) -> Result<Vec<ScanRow>, BackupError> {
    match read {
        Err(error @ BackupError::Target { .. }) => Err(error),
        read => Ok(read.unwrap_or_default()),
    }
}
