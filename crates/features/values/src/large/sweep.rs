//! Garbage collection of unreferenced chunks in the slices that this peer leads.
//!
//! Chunks are deleted by an ordinary write after the row has changed. A read of an older row
//! version therefore finds its chunks in the history, and retention removes the version and its
//! chunks at about the same time.

use super::{Upload, UploadError};
use crate::handle::Values;
use crate::large::records::{LargeRow, UploadRecord, record_keys, upload_of};
use skein_cell::{Cell, Job, JobReport, JobResult, Next, ScanRequest, codec, step_deadline};
use skein_cohort::RequestError;
use skein_model::large::{CHUNK_BYTES, LargeManifest, UploadId};
use skein_model::planted::{self, Bug};
use skein_model::{Expect, KeyRange, RowOp, Slice, TableId, Ttl, WriteOp};
use std::collections::BTreeSet;
use std::time::Duration;

/// The minimum pause between rounds.
const PERIOD: Duration = Duration::from_secs(2);
/// The additional pause for each record that a round finds.
const PAUSE_PER_RECORD: Duration = Duration::from_millis(2);
/// The maximum number of chunks deleted per transaction. The limit is low because the store copies
/// each deleted chunk into the history.
const CHUNKS_AT_ONCE: usize = 2;

/// The `delete-chunks` job.
pub(crate) struct DeleteChunks;

impl Job for DeleteChunks {
    const NAME: &str = "delete-chunks";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let (cell, mut records) = (Values::new(cell.clone()), 0);
        let tables: BTreeSet<_> =
            cell.monitor().replicas().iter().flat_map(|(_, cohort)| cohort.rows().chunks_tables()).collect();
        for chunks in tables {
            for led in cell.led_slices() {
                match cell.sweep(chunks, led.slice, &mut records).await {
                    // A dropped table's chunks are left untouched.
                    Ok(()) | Err(RequestError::TableDropped { .. }) => {}
                    Err(error) => report.error(error),
                }
            }
        }
        report.progress(format_args!("checked {records} uploads"));
        Ok(Next::After(PERIOD.max(PAUSE_PER_RECORD * records)))
    }
}

impl Values {
    /// Sweeps one slice, and adds the number of upload records found to `records`.
    async fn sweep(&self, chunks: TableId, slice: Slice, records: &mut u32) -> Result<(), RequestError> {
        let (Some(table), KeyRange { start, end }) = (chunks.owner_of_chunks(), record_keys()) else {
            return Ok(());
        };
        let request = ScanRequest { slice, keys_only: false, ..ScanRequest::keys(chunks, start, end) };
        // Scan the local replica, which avoids writing a log entry. Stale results are safe, because
        // each deletion checks its own preconditions.
        let mut scan = self.scan_recent(request, PERIOD, step_deadline()).await?;
        while let rows @ [_, ..] = &scan.next(256, 64 << 10).await?[..] {
            *records += rows.len() as u32;
            for stored in rows {
                let (Some(id), Some(value)) = (upload_of(&stored.key), &stored.value) else { continue };
                let record: UploadRecord = codec::from_value("upload", value)?;
                let ends = Ttl::fixed(record.open_seconds).end(stored.time);
                if record.kept_until <= self.wall() && (record.open_seconds == 0 || ends <= self.wall()) {
                    let row = LargeRow::new(table, record.key.clone())?;
                    let upload = Upload {
                        cell: self.clone(),
                        row,
                        id,
                        record,
                        version: Some(stored.time),
                        is_resumable: true,
                    };
                    match self.delete_unused(upload).await {
                        Ok(()) | Err(UploadError::Overtaken) => {}
                        Err(UploadError::Rows(error)) => return Err(error),
                    }
                }
            }
        }
        Ok(())
    }

    async fn delete_unused(&self, mut upload: Upload) -> Result<(), UploadError> {
        let row = upload.row.clone();
        let read = self.read_boxed(row.table, row.key.clone(), None, step_deadline()).await?;
        let used = used_chunks(read.value.as_ref().and_then(LargeManifest::of), upload.id);
        let unused: Vec<u32> = upload.record.chunks().filter(|number| !used.contains(number)).collect();
        if unused.is_empty() && !used.is_empty() {
            return Ok(());
        }
        let unchanged =
            RowOp { expect: vec![Expect::unchanged(read.value.map(|_| read.time))], ..row.hold() };
        // Run at least once, because the record of an expired upload must be cleaned up even if it
        // has no chunks.
        for numbers in unused.chunks(CHUNKS_AT_ONCE).chain(unused.is_empty().then_some(&[][..])) {
            let mut record = upload.record.clone();
            record.open_seconds = 0;
            numbers.iter().for_each(|number| record.set(*number, false));
            let delete =
                |number: &u32| RowOp::new(row.chunks, row.chunk_key(upload.id, *number), WriteOp::Delete);
            upload.commit(record, numbers.iter().map(delete).chain([unchanged.clone()]).collect()).await?;
            metrics::counter!("skein_parts_deleted_total").increment(numbers.len() as u64);
            self.throttle(numbers.len() * CHUNK_BYTES, 0).await;
        }
        Ok(())
    }
}

fn used_chunks(manifest: Option<LargeManifest>, upload: UploadId) -> BTreeSet<u32> {
    let mut manifest = manifest.unwrap_or_default();
    if planted::is(Bug::LostPart) {
        manifest.0.truncate(1);
    }
    manifest.chunks().remove(&upload).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_cell::CellOptions;
    use skein_model::large::Extent;
    use skein_model::{CellId, HostId};

    /// Found by the model test with seed 118.
    #[tokio::test(flavor = "multi_thread")]
    async fn garbage_collection_does_not_overtake_a_rewind() {
        let (dir, table) = (tempfile::tempdir().unwrap(), TableId(1));
        let options = CellOptions::new(dir.path().to_owned(), HostId(1), CellId(1));
        let options = CellOptions { solo: true, disk_reserve_bytes: 0, ..options };
        let cell = Values::new(Cell::open(options).await.unwrap());
        let commits = async |ops| cell.write_ops(ops, step_deadline()).await.unwrap().committed().is_some();
        let mut upload = cell.begin_upload(table, "k".into(), true).unwrap();
        upload.put(Some((0, "chunk".into())), None).await.unwrap();
        // No row refers to the chunk, just as if the row had been deleted.
        assert!(commits(vec![upload.closing()]).await);
        let garbage = cell.find_upload(upload.row.clone(), upload.id).await.unwrap();

        let value = LargeManifest(vec![Extent { upload: upload.id, bytes: 0..5 }]).into_value("a/b".into());
        let mut rewind = vec![RowOp::new(table, "k".into(), WriteOp::Update(value))];
        cell.recover_chunks(&mut rewind).await.unwrap();
        assert!(matches!(cell.delete_unused(garbage).await, Err(UploadError::Overtaken)));
        assert!(commits(rewind).await);
        cell.shutdown(Duration::from_secs(5)).await;
    }
}
