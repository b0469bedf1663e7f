//! Change capture for the keys under `/catalog`, which have no timestamps of their own.
//!
//! An archive part stores the keys that differ from its parent's, as versions at its cut.

use crate::source::Page;
use crate::{BackupError, Kind, Repository};
use skein_model::TxClock;
use skein_model::system_tables::CATALOG_KEYS;
use skein_storage::rows::ScanRow;
use std::collections::BTreeMap;

/// The versions that turn the keys `before` into the keys `after` at a timestamp.
pub(crate) fn changes(before: &Page, after: &Page, time: TxClock) -> Result<Page, BackupError> {
    let before = BTreeMap::from_iter(before.rows()?.into_iter().map(|row| (row.key, row.value)));
    let mut changes = BTreeMap::from_iter(before.keys().map(|key| (key.clone(), None)));
    changes.extend(after.rows()?.into_iter().map(|row| (row.key, row.value)));
    changes.retain(|key, value| before.get(key) != Some(&*value));
    let rows = changes.into_iter().map(|(key, value)| ScanRow { key, time, value, info: Default::default() });
    Ok(Page::of(&Vec::from_iter(rows))?)
}

impl Repository {
    /// Whether any archive part that ends in a period has keys.
    pub(crate) async fn has_archived_keys(
        &self,
        since: TxClock,
        until: TxClock,
    ) -> Result<bool, BackupError> {
        let mut parts = self.ending_after(since).await?;
        parts.retain(|id| id.kind == Kind::Archive && id.until <= until);
        for part in self.manifests(parts).await {
            match part {
                Ok(part) if part.table(CATALOG_KEYS).is_some() => return Ok(true),
                Err(error @ BackupError::Target { .. }) => return Err(error),
                // The backup that replaces an unreadable part must still be written.
                _ => {}
            }
        }
        Ok(false)
    }
}
