//! Recognises erased versions in backups, and the rows of system tables that hold copies of them.

use super::ErasedRange;
use crate::{BackupError, Snapshot};
use bytes::Bytes;
use skein_model::apps::{ChangedValue, EventKey, RowChange};
use skein_model::large::{LargeManifest, UploadId};
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS, DEAD_LETTERS, IDEMPOTENCY_RECORDS};
use skein_model::{KeyRange, TableId, TxClock};
use skein_storage::rows::ScanRow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Decodes a trigger's event or dead letter into the write that fired it, the timestamp of that
/// write, and the event's first key.
pub type EventDecoder = fn(TableId, &ScanRow) -> Option<(RowChange, TxClock, EventKey)>;

/// For each table, a step function from a key to the timestamp of its last erasure.
#[derive(Debug, Clone, Default)]
pub(crate) struct ErasedRanges(BTreeMap<TableId, BTreeMap<Bytes, TxClock>>);

impl FromIterator<ErasedRange> for ErasedRanges {
    fn from_iter<I: IntoIterator<Item = ErasedRange>>(ranges: I) -> ErasedRanges {
        let (mut ranges, mut erased) = (Vec::from_iter(ranges), ErasedRanges::default());
        ranges.retain(|range| range.keys.contains(&range.keys.start));
        ranges.sort_by_key(|range| range.time);
        for ErasedRange { time, table, keys: KeyRange { start, end }, .. } in ranges {
            let after = end.clone().map(|end| (erased.until(table, &end), end));
            let steps = erased.0.entry(table).or_default();
            let inside = (Bound::Included(start.clone()), end.map_or(Bound::Unbounded, Bound::Excluded));
            steps.extract_if(inside, |_, _| true).for_each(drop);
            steps.insert(start, time);
            steps.extend(after.map(|(time, end)| (end, time)));
        }
        erased
    }
}

impl ErasedRanges {
    /// The timestamp up to which a row's versions are erased, or zero.
    pub(crate) fn until(&self, table: TableId, key: &[u8]) -> TxClock {
        let before = (Bound::Unbounded, Bound::Included(key));
        let step = self.0.get(&table).and_then(|steps| steps.range::<[u8], _>(before).next_back());
        step.map_or(TxClock::ZERO, |(_, time)| *time)
    }

    fn has(&self, table: TableId, key: &[u8], version: TxClock) -> bool {
        version <= self.until(table, key) && version != TxClock::ZERO
    }

    /// The timestamp of the last erasure, if there is one.
    pub(crate) fn last(&self) -> Option<TxClock> {
        self.0.values().flat_map(BTreeMap::values).max().copied()
    }

    pub(crate) fn touches(&self, table: TableId) -> bool {
        self.0.contains_key(&table)
    }
}

/// The versions that a snapshot omits.
#[derive(Clone, Default)]
pub(crate) struct Erased {
    pub(crate) ranges: ErasedRanges,
    /// The uploads of erased large values, with their chunk tables.
    uploads: BTreeSet<(TableId, UploadId)>,
    /// The decoder, and the keys of the copied values that the remaining events refer to.
    events: Option<(EventDecoder, BTreeSet<Bytes>)>,
}

impl Erased {
    pub(crate) fn new(ranges: impl IntoIterator<Item = ErasedRange>) -> Erased {
        Erased { ranges: ranges.into_iter().collect(), ..Erased::default() }
    }

    pub(crate) fn omits(&self, table: TableId, row: &ScanRow) -> bool {
        match (table, &self.events) {
            (APP_EVENTS | DEAD_LETTERS, Some((decode, _))) => decode(table, row)
                .is_some_and(|(change, time, _)| self.ranges.has(change.table, &change.key, time)),
            (APP_CHANGED_VALUES, Some((_, needed))) => !needed.contains(&row.key),
            // These records hold rows that a transaction has read. A restored cell needs none.
            (IDEMPOTENCY_RECORDS, Some(_)) => row.key.starts_with(&[0xff; 4]),
            _ if table.is_reserved() => skein_values::upload_of_row(&row.key, None)
                .is_some_and(|(upload, _)| self.uploads.contains(&(table, upload))),
            _ => self.ranges.has(table, &row.key, row.time),
        }
    }
}

impl Snapshot {
    /// Makes the snapshot omit the large values of erased rows, and their trigger events. A restore
    /// of the whole cell needs this.
    pub async fn omit_erased_copies(&mut self, decode: EventDecoder) -> Result<(), BackupError> {
        if self.erased.ranges.last().is_none() {
            return Ok(());
        }
        let (mut erased, mut needed) = (Erased::clone(&self.erased), BTreeSet::new());
        for &table in self.erased.ranges.0.keys() {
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
                    if change.value == ChangedValue::Large
                        && !erased.ranges.has(change.table, &change.key, time)
                    {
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
                    && self.erased.ranges.has(table, &key, TxClock((upload >> 64) as u64).min(record.time))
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_key_is_erased_up_to_the_last_erasure_that_covers_it(
            ranges in prop::collection::vec(("[abc]{0,2}", prop::option::of("[abc]{0,2}"), 1..9u64), 0..8),
            key in "[abc]{0,2}",
        ) {
            let range = |(start, end, time): (String, Option<String>, u64)| {
                let keys = KeyRange { start: start.into(), end: end.map(Bytes::from) };
                ErasedRange { time: TxClock(time), table: TableId(1), name: None, keys, is_purge: false }
            };
            let ranges = Vec::from_iter(ranges.into_iter().map(range));
            let last = ranges.iter().filter(|it| it.keys.contains(key.as_bytes())).map(|it| it.time).max();
            let erased = ErasedRanges::from_iter(ranges);
            prop_assert_eq!(erased.until(TableId(1), key.as_bytes()), last.unwrap_or_default());
            prop_assert_eq!(erased.until(TableId(2), key.as_bytes()), TxClock::ZERO);
        }
    }
}
