//! A k-way merge of a table's copies in several backups, each of which is read block by block.

use crate::block::{self, Digest};
use crate::erasures::Erased;
use crate::frame::Framing;
use crate::manifest::{Attempts, Segment};
use crate::pending_ranges::{PendingRows, with_late_events};
use crate::target::patiently;
use crate::{BackupError, BackupId, Manifest, Repository, TableBackup};
use bytes::Bytes;
use skein_model::apps::RowChange;
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS, CATALOG_KEYS};
use skein_model::{KeyRange, TableId, TxClock};
use skein_storage::rows::ScanRow;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The total read-ahead budget for all backups in a chain, in bytes.
const FETCHED_BYTES: usize = 8 << 20;
/// How long a reader waits for a target that does not respond.
const PATIENCE: Duration = Duration::from_secs(120);

/// The rows of a table at one timestamp, in key order.
pub struct TableReader {
    /// For each backup with data remaining: its reader, and its next versions up to the snapshot's
    /// timestamp.
    layers: Vec<(TableBackupReader, VecDeque<ScanRow>)>,
    at: TxClock,
    range: KeyRange,
    /// The key and timestamp of the last merged version.
    last: Option<(Bytes, TxClock)>,
    erased: Option<(TableId, Arc<Erased>)>,
    /// Whether a version that was written after a timestamp is part of the state at that timestamp.
    is_late: fn(&ScanRow, TxClock) -> bool,
    pending: Option<Box<PendingRows>>,
}

impl TableReader {
    pub(crate) fn new(layers: Vec<TableBackupReader>, at: TxClock, range: KeyRange) -> TableReader {
        let layers = layers.into_iter().map(|reader| (reader, VecDeque::new())).collect();
        TableReader { layers, at, range, last: None, erased: None, is_late: |_, _| false, pending: None }
    }

    /// Reads a table from a chain of backups, newest first, and omits its erased versions.
    /// `with_history` adds the versions that precede the full backup.
    pub(crate) fn of_chain(
        (repository, chain): (&Repository, &[Manifest]),
        (table, range): (TableId, KeyRange),
        (at, with_history): (TxClock, bool),
        erased: &Arc<Erased>,
    ) -> TableReader {
        let mut layers = Vec::new();
        let mut add = |backup: &Manifest, saved: &TableBackup| {
            layers.push(TableBackupReader::new(repository, backup, saved, &range.start));
        };
        for backup in with_late_events(chain) {
            backup.late_events.iter().filter(|saved| saved.id == table).for_each(|saved| add(backup, saved));
        }
        for backup in chain {
            // A copy of the history may lack versions that were visible before it starts.
            if let Some(history) = backup.history_of(table).filter(|it| with_history && it.since <= at) {
                add(backup, &history.saved);
            }
            // A copy of the catalog's keys describes only the timestamp of its backup, and an
            // archive part has none if they are unchanged.
            if table == CATALOG_KEYS && (backup.table(table).is_none() || at < backup.id.until) {
                continue;
            }
            let Some(saved) = backup.table(table) else { break };
            add(backup, saved);
            if saved.whole {
                break;
            }
        }
        let pending = PendingRows::of((repository, chain), (table, &range), at, erased).map(Box::new);
        let reader = TableReader::new(layers, at, range).with_late_events(table);
        TableReader { erased: Some((table, erased.clone())), pending, ..reader }
    }

    /// Includes the trigger events that earlier range operations have written late, and the copied
    /// values that those may need. An app deletes the copies that no event refers to.
    fn with_late_events(self, table: TableId) -> TableReader {
        let is_late: fn(&ScanRow, TxClock) -> bool = match table {
            APP_EVENTS => |row, at| {
                row.value
                    .as_ref()
                    .and_then(|it| RowChange::backdated_time(&it.bytes))
                    .is_some_and(|time| time <= at)
            },
            APP_CHANGED_VALUES => |row, _| row.value.is_some(),
            _ => return self,
        };
        TableReader { is_late, ..self }
    }

    /// Returns the next batch of live rows, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<ScanRow>>, BackupError> {
        while let Some(versions) = self.next_versions().await? {
            let newest = versions
                .into_iter()
                .filter(|(row, successor)| successor.is_none() && row.is_live_at(self.at));
            let rows: Vec<ScanRow> = newest.map(|(row, _)| row).collect();
            if !rows.is_empty() {
                return Ok(Some(rows));
            }
        }
        Ok(None)
    }

    /// The next versions up to the snapshot's timestamp, including deletions, newest first within
    /// each row. Each is paired with the timestamp of its successor, if any. `None` at the end.
    pub async fn next_versions(&mut self) -> Result<Option<Vec<(ScanRow, Option<TxClock>)>>, BackupError> {
        let Some(mut pending) = self.pending.take() else { return self.next_stored().await };
        let versions = Box::pin(pending.next(self)).await;
        self.pending = Some(pending);
        versions
    }

    /// Like [`TableReader::next_versions`], but without the rows of pending range operations.
    pub(crate) async fn next_stored(
        &mut self,
    ) -> Result<Option<Vec<(ScanRow, Option<TxClock>)>>, BackupError> {
        fn place(version: &ScanRow) -> (&Bytes, Reverse<TxClock>) {
            (&version.key, Reverse(version.time))
        }
        loop {
            if self.range.end.as_ref().zip(self.last.as_ref()).is_some_and(|(end, (last, _))| end <= last) {
                return Ok(None);
            }
            let (layers, ahead) = (self.layers.len(), FETCHED_BYTES / self.layers.len().max(1));
            for (reader, versions) in &mut self.layers {
                while versions.is_empty()
                    && let Some(mut block) = reader.next(ahead).await?
                {
                    if 1 < layers {
                        reader.release_large_value(&mut block, ahead);
                    }
                    block.retain(|version| version.time <= self.at || (self.is_late)(version, self.at));
                    *versions = block.into();
                }
            }
            self.layers.retain(|(_, versions)| !versions.is_empty());
            // Find the last version that all layers have reached. Versions can only be merged up to
            // that point.
            let known = self.layers.iter().filter_map(|(_, versions)| versions.back()).map(place).min();
            let Some((key, time)) = known.map(|(key, time)| (key.clone(), time)) else { return Ok(None) };
            let mut rows = Vec::new();
            for (_, versions) in &mut self.layers {
                rows.extend(versions.drain(..versions.partition_point(|it| place(it) <= (&key, time))));
            }
            // If there are several copies of a version, the one with the latest TTL extension wins.
            let end = |row: &ScanRow| Reverse(row.info.ends(row.time));
            rows.sort_by(|a, b| place(a).cmp(&place(b)).then_with(|| end(a).cmp(&end(b))));
            let mut found = Vec::with_capacity(rows.len());
            for mut row in rows {
                let before = self.last.replace((row.key.clone(), row.time));
                let successor = before.filter(|(key, _)| *key == row.key).map(|(_, time)| time);
                let is_erased =
                    || self.erased.as_ref().is_some_and(|(table, erased)| erased.omits(*table, &row));
                if successor != Some(row.time) && self.range.contains(&row.key) && !is_erased() {
                    // Only the last version of a block can have been released. All its copies have
                    // the same value.
                    if place(&row) == (&key, time)
                        && let Some((reader, _)) = self.layers.iter().find(|(it, _)| it.has_released(&row))
                    {
                        reader.reload(&mut row).await?;
                    }
                    found.push((row, successor));
                }
            }
            if !found.is_empty() {
                return Ok(Some(found));
            }
        }
    }
}

/// Reads one table's data from one backup, block by block.
pub(crate) struct TableBackupReader {
    repository: Repository,
    id: BackupId,
    attempts: Attempts,
    /// The frames that are not decoded yet.
    segments: VecDeque<Segment>,
    /// The prefetched start of the first segment.
    fetched: Bytes,
    /// The run file and byte range of the last block.
    last_frame: (usize, std::ops::Range<u64>),
    /// The key and timestamp of the version in that block whose value was released.
    released: Option<(Bytes, TxClock)>,
    digest: Digest,
    /// The expected final digest, or `None` if segments were skipped.
    expected: Option<Digest>,
}

impl TableBackupReader {
    pub(crate) fn new(
        repository: &Repository,
        backup: &Manifest,
        saved: &TableBackup,
        start: &[u8],
    ) -> TableBackupReader {
        let segments: VecDeque<Segment> =
            saved.segments.iter().filter(|it| start <= &it.last_key[..]).cloned().collect();
        let expected = (segments.len() == saved.segments.len()).then_some(saved.digest);
        TableBackupReader {
            repository: repository.clone(),
            id: backup.id,
            attempts: backup.attempts.clone(),
            segments,
            fetched: Bytes::new(),
            last_frame: (0, 0..0),
            released: None,
            digest: Digest::default(),
            expected,
        }
    }

    /// Frees the last value of the block that was just read, if it is large and exceeds
    /// `bytes_max`. Otherwise, a merge could hold one such value for each backup in a chain.
    fn release_large_value(&mut self, block: &mut [ScanRow], bytes_max: usize) {
        let Some(ScanRow { key, time, value: Some(value), .. }) = block.last_mut() else { return };
        if value.bytes.len() <= bytes_max.max(256 << 10) {
            return;
        }
        (self.released, value.bytes) = (Some((Bytes::copy_from_slice(key), *time)), Bytes::new());
        // The versions of a block share one allocation.
        for row in block {
            row.key = Bytes::copy_from_slice(&row.key);
            row.value.iter_mut().for_each(|value| value.bytes = Bytes::copy_from_slice(&value.bytes));
        }
    }

    fn has_released(&self, row: &ScanRow) -> bool {
        self.released.as_ref().is_some_and(|(key, time)| *key == row.key && *time == row.time)
    }

    /// Reads the value that was released.
    async fn reload(&self, row: &mut ScanRow) -> Result<(), BackupError> {
        let (run, range) = &self.last_frame;
        let framing = self.repository.run(self.attempts.number_of(*run, self.id.number), *run);
        let frame = patiently(PATIENCE, || self.repository.get_range(&framing.file, range.clone())).await?;
        let last = decode_frame(&framing, range.start, frame)?.pop().filter(|it| it.key == row.key);
        row.value =
            last.ok_or_else(|| BackupError::damaged(&framing.file, "it changed while it was read"))?.value;
        Ok(())
    }

    /// Returns the versions in the next block, reading ahead by up to `ahead` bytes.
    pub(crate) async fn next(&mut self, ahead: usize) -> Result<Option<Vec<ScanRow>>, BackupError> {
        let Some(Segment { run, bytes: left, .. }) = self.segments.front_mut() else {
            return match self.expected.is_none_or(|expected| expected == self.digest) {
                true => Ok(None),
                false => Err(BackupError::damaged(
                    &self.repository.manifest_file(self.id),
                    "its rows do not match the recorded digest",
                )),
            };
        };
        let framing = self.repository.run(self.attempts.number_of(*run, self.id.number), *run);
        while self.fetched.len() < Framing::length(&self.fetched) {
            let wanted = left.start
                ..left.end.min(left.start.saturating_add((Framing::length(&self.fetched) + ahead) as u64));
            let more =
                patiently(PATIENCE, || self.repository.get_range(&framing.file, wanted.clone())).await?;
            if more.len() <= self.fetched.len() {
                return Err(BackupError::damaged(
                    &framing.file,
                    format!("the frame at byte {} is truncated", left.start),
                ));
            }
            self.fetched = more;
        }
        let (offset, frame) = (left.start, self.fetched.split_to(Framing::length(&self.fetched)));
        left.start += frame.len() as u64;
        (self.last_frame, self.released) = ((*run, offset..left.start), None);
        if ahead < frame.len() {
            // The bytes that were read ahead must not keep the frame in memory.
            self.fetched = Bytes::copy_from_slice(&self.fetched);
        }
        if left.is_empty() {
            self.segments.pop_front();
        }
        let rows = decode_frame(&framing, offset, frame)?;
        self.digest += Digest::of(&rows);
        // Yield, so that backup verification does not starve the server's other tasks.
        tokio::task::yield_now().await;
        Ok(Some(rows))
    }
}

fn decode_frame(framing: &Framing, offset: u64, frame: Bytes) -> Result<Vec<ScanRow>, BackupError> {
    let malformed =
        || BackupError::damaged(&framing.file, format!("the block at byte {offset} is malformed"));
    block::decode(&framing.open(offset, frame)?).ok_or_else(malformed)
}
