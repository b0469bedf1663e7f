//! Recognises erased versions in backups, and the rows of system tables that hold copies of them.

use super::ErasedRange;
use crate::{BackupError, Snapshot};
use bytes::Bytes;
use skein_model::apps::{ChangedValue, EventKey, RecordKey, RowChange};
use skein_model::erasure::ErasedHistory;
use skein_model::large::{LargeManifest, UploadId, upload_began};
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS, DEAD_LETTERS, IDEMPOTENCY_RECORDS};
use skein_model::{KeyRange, TableId, TxClock};
use skein_storage::rows::ScanRow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Decodes a trigger's event or dead letter into the write that fired it, the timestamp of that
/// write, and the event's first key.
pub type EventDecoder = fn(TableId, &ScanRow) -> Option<(RowChange, TxClock, EventKey)>;

/// The versions that a snapshot omits.
#[derive(Clone, Default)]
pub(crate) struct Erased {
    tables: BTreeMap<TableId, ErasedHistory>,
    /// The uploads of erased large values, with their chunk tables.
    uploads: BTreeSet<(TableId, UploadId)>,
    /// The decoder, and the keys of the copied values that the remaining events refer to.
    events: Option<(EventDecoder, BTreeSet<Bytes>)>,
}

impl Erased {
    pub(crate) fn new(ranges: impl IntoIterator<Item = ErasedRange>) -> Erased {
        let mut erased = Erased::default();
        for ErasedRange { time, table, keys, .. } in ranges {
            erased.tables.entry(table).or_default().add(&keys, time);
        }
        erased
    }

    /// The timestamp up to which a row's versions are erased, or zero.
    pub(crate) fn until(&self, table: TableId, key: &[u8]) -> TxClock {
        self.tables.get(&table).map_or(TxClock::ZERO, |erased| erased.until(table, key))
    }

    fn has(&self, table: TableId, key: &[u8], version: TxClock) -> bool {
        version <= self.until(table, key) && version != TxClock::ZERO
    }

    /// The timestamp of the last erasure, if there is one.
    pub(crate) fn last(&self) -> Option<TxClock> {
        self.tables.values().map(|erased| erased.latest_in(&KeyRange::ALL)).max()
    }

    pub(crate) fn touches(&self, table: TableId) -> bool {
        self.tables.contains_key(&table)
    }

    pub(crate) fn omits(&self, table: TableId, row: &ScanRow) -> bool {
        match (table, &self.events) {
            (APP_EVENTS | DEAD_LETTERS, Some((decode, _))) => {
                decode(table, row).is_some_and(|(change, time, _)| self.has(change.table, &change.key, time))
            }
            (APP_CHANGED_VALUES, Some((_, needed))) => !needed.contains(&row.key),
            // These records hold rows that a transaction has read. A restored cell needs none.
            (IDEMPOTENCY_RECORDS, Some(_)) => row.key.starts_with(&RecordKey::SEEN_ROWS_PREFIX),
            _ if table.is_reserved() => skein_values::upload_of_row(&row.key, None)
                .is_some_and(|(upload, _)| self.uploads.contains(&(table, upload))),
            _ => self.has(table, &row.key, row.time),
        }
    }
}

impl Snapshot {
    /// Makes the snapshot omit the large values of erased rows, and their trigger events. A restore
    /// of the whole cell needs this.
    pub async fn omit_erased_copies(&mut self, decode: EventDecoder) -> Result<(), BackupError> {
        if self.erased.last().is_none() {
            return Ok(());
        }
        let (mut erased, mut needed) = (Erased::clone(&self.erased), BTreeSet::new());
        for &table in self.erased.tables.keys() {
            if let Some(chunks) = table.chunks() {
                erased
                    .uploads
                    .extend(self.erased_uploads(table, chunks).await?.into_iter().map(|id| (chunks, id)));
            }
        }
        for table in [APP_EVENTS, DEAD_LETTERS] {
            let mut reader = self.read(table, KeyRange::ALL);
            while let Some(rows) = reader.next().await? {
                for (change, time, first) in rows.iter().filter_map(|row| decode(table, row)) {
                    if change.value == ChangedValue::Large && !erased.has(change.table, &change.key, time) {
                        needed.insert(first.of_changed_value());
                    }
                }
            }
        }
        self.erased = Arc::new(Erased { events: Some((decode, needed)), ..erased });
        Ok(())
    }

    /// The uploads that began before an erasure of their row, and that no remaining version uses.
    async fn erased_uploads(
        &self,
        table: TableId,
        chunks: TableId,
    ) -> Result<BTreeSet<UploadId>, BackupError> {
        let (mut reader, mut uploads) =
            (self.read_history(chunks, skein_values::record_keys()), BTreeSet::new());
        let mut rows = BTreeSet::new();
        while let Some(records) = reader.next_versions().await? {
            for (record, _) in records {
                if let Some((upload, Some(key))) =
                    skein_values::upload_of_row(&record.key, record.value.as_ref())
                    && self.erased.has(table, &key, upload_began(upload, record.time))
                {
                    uploads.insert(upload);
                    rows.insert(Bytes::copy_from_slice(&key));
                }
            }
        }
        for key in rows {
            let mut reader = self.read_history(table, KeyRange::of_key(&key));
            while let Some(versions) = reader.next_versions().await? {
                let manifests = versions.iter().filter_map(|(row, _)| LargeManifest::of(row.value.as_ref()?));
                manifests.flat_map(|it| it.0).for_each(|extent| _ = uploads.remove(&extent.upload));
            }
        }
        Ok(uploads)
    }
}
