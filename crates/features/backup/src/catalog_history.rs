//! Rolls the schema and the keys under `/catalog` forward from a backup to a timestamp.
//!
//! The catalog has no timestamps, so the peer that makes a change also writes it to the table
//! [`CATALOG_HISTORY`] before it responds. Backups copy that table's changes like any others. If a
//! record is missing, its change takes effect with the next backup.

use crate::reader::{TableBackupReader, TableReader};
use crate::{BackupError, Snapshot};
use bytes::Bytes;
use skein_catalog::backups::CatalogChange;
use skein_cell::codec;
use skein_model::system_tables::{CATALOG_HISTORY, CATALOG_KEYS};
use skein_model::{KeyRange, TxClock, Value};
use skein_storage::rows::ScanRow;
use std::collections::{BTreeMap, BTreeSet};

/// A backup reads the keys before its cut, so it may lack the changes of these last microseconds.
const KEYS_LAG_MICROS: u64 = 10_000_000;

/// The timestamp after which a backup at this cut may lack changes to the keys.
pub(crate) fn keys_read_after(cut: TxClock) -> TxClock {
    TxClock(cut.0.saturating_sub(KEYS_LAG_MICROS))
}

/// The keys under `/catalog` at a snapshot's timestamp.
pub struct RestoredKeys {
    /// The keys and their values.
    pub values: BTreeMap<Bytes, Value>,
    /// Whether the time of every change around the timestamp is known.
    pub is_exact: bool,
}

impl Snapshot {
    /// Reads the records around the snapshot's timestamp, unless it is that of a backup.
    fn catalog_history(&self) -> TableReader {
        let until = self.chain[0].id.until;
        let around = self.chain.iter().take(2).filter(|_| self.at < until);
        let layer = |backup| {
            Some(TableBackupReader::new(
                &self.repository,
                backup,
                crate::Manifest::table(backup, CATALOG_HISTORY)?,
                &[],
            ))
        };
        TableReader::new(around.filter_map(layer).collect(), until, KeyRange::ALL)
    }

    fn decode_change(&self, row: &ScanRow) -> Result<Option<CatalogChange>, BackupError> {
        let change = row.value.as_ref().map(|value| codec::from_value("change to the catalog", value));
        change
            .transpose()
            .map_err(|why| BackupError::damaged(&self.repository.manifest_file(self.chain[0].id), why))
    }

    /// The text of the schema at the snapshot's timestamp, or `None` if a record is missing.
    pub(crate) async fn read_schema(&self) -> Result<Option<String>, BackupError> {
        let (after, Some(before)) = (self.cut(), self.chain.get(1).map(|parent| &parent.cut)) else {
            return Ok(Some(self.cut().schema.clone()));
        };
        if self.at == after.time || before.schema_version == after.schema_version {
            return Ok(Some(after.schema.clone()));
        }
        let (mut current, mut later) = ((before.schema_version, before.schema.clone()), BTreeSet::new());
        let mut reader = self.catalog_history();
        while let Some(rows) = reader.next_versions().await? {
            for (row, _) in rows {
                let Some(CatalogChange::Schema { version, text }) = self.decode_change(&row)? else {
                    continue;
                };
                if self.at < row.time {
                    later.insert(version);
                } else if current.0 < version {
                    current = (version, text);
                }
            }
        }
        let (version, text) = current;
        Ok((after.schema_version <= version || later.contains(&(version + 1))).then_some(text))
    }

    /// Reads the keys under `/catalog`.
    pub async fn catalog_keys(&self) -> Result<RestoredKeys, BackupError> {
        let (mut values, until) = (self.saved_keys(self.at).await?, self.chain[0].id.until);
        if self.at == until {
            return Ok(RestoredKeys { values, is_exact: true });
        }
        let (next, since) = (self.saved_keys(until).await?, keys_read_after(self.preceding_backup()));
        // The index of each key's last applied change, and the keys whose next value has a time.
        let (mut applied, mut explained) = (BTreeMap::new(), BTreeSet::new());
        let mut reader = self.catalog_history();
        while let Some(rows) = reader.next_versions().await? {
            for (row, _) in rows.iter().filter(|(row, _)| since < row.time) {
                let Some(CatalogChange::Key { index, key, value }) = self.decode_change(row)? else {
                    continue;
                };
                let key = Bytes::from(key);
                if next.get(&key) == value.as_ref() {
                    explained.insert(key.clone());
                }
                if row.time <= self.at && applied.get(&key).is_none_or(|last| *last < index) {
                    applied.insert(key.clone(), index);
                    match value {
                        Some(value) => values.insert(key, value),
                        None => values.remove(&key),
                    };
                }
            }
        }
        let is_known = |key: &Bytes| values.get(key) == next.get(key) || explained.contains(key);
        let is_exact = values.keys().chain(next.keys()).all(is_known);
        Ok(RestoredKeys { values, is_exact })
    }

    /// The keys as the last backup or archive part at or before a timestamp has seen them.
    async fn saved_keys(&self, at: TxClock) -> Result<BTreeMap<Bytes, Value>, BackupError> {
        let (mut reader, mut keys) = (self.reader(CATALOG_KEYS, KeyRange::ALL, at, false), BTreeMap::new());
        while let Some(rows) = reader.next().await? {
            keys.extend(rows.into_iter().filter_map(|row| Some((row.key, row.value?))));
        }
        Ok(keys)
    }
}
