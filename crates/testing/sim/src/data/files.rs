//! Clients of a table with large values. Each extent uses only the first bytes of a chunk, so the
//! simulated disks stay small.

use super::{DataSite, FILES, soon};
use crate::rng::Rng;
use bytes::Bytes;
use skein_cell::RequestError;
use skein_model::large::{CHUNK_BYTES, Extent, LargeManifest, UploadId};
use skein_model::{Expect, RowOp, WriteOp};
use skein_values::{UploadError, Values};
use std::collections::BTreeSet;

/// The number of rows.
pub(super) const COUNT: u64 = 3;
/// If chunks remain after this many polls, all clocks jump beyond the expiry time of an upload
/// whose peer has crashed.
const IDLE_LOOKS: u32 = 25;
const SKIPPED_MICROS: i64 = 601_000_000;

fn key(file: u64) -> Bytes {
    format!("file-{file}").into()
}

/// Generates a chunk that is long enough to be compressed.
fn chunk(upload: UploadId, number: u32) -> Bytes {
    format!("{upload:x}/{number};").repeat(40).into()
}

impl DataSite {
    /// Replaces, extends, shortens or deletes a value. Some uploads are abandoned.
    pub(super) async fn write_file(&self, rng: &mut Rng) -> Result<(), RequestError> {
        let key = key(rng.below(COUNT));
        if rng.one_in(8) {
            return self.write(vec![RowOp::new(FILES, key, WriteOp::Delete)], false).await.map(drop);
        }
        let (mut upload, mut extents) =
            (Values::new(self.cell.clone()).begin_upload(FILES, key.clone(), false)?, Vec::new());
        for number in 0..rng.between(1, 3) as u32 {
            let (bytes, start) = (chunk(upload.id(), number), u64::from(number) * CHUNK_BYTES as u64);
            extents.push(Extent { upload: upload.id(), bytes: start..start + bytes.len() as u64 });
            match upload.put(Some((number, bytes)), None).await {
                Ok(()) => {}
                Err(UploadError::Overtaken) => return Ok(()),
                Err(UploadError::Rows(error)) => return Err(error),
            }
        }
        let mut expect = Vec::new();
        match rng.below(8) {
            0 => return Ok(()),
            1..3 => {}
            _ => {
                let old = Box::pin(self.cell.read(FILES, key.clone(), None, soon())).await?;
                let kept = old.value.as_ref().and_then(LargeManifest::of).unwrap_or_default().0;
                extents.splice(..0, kept.into_iter().filter(|_| !rng.one_in(3)));
                expect.push(Expect::unchanged(old.value.map(|_| old.time)));
            }
        }
        let op = RowOp::new(FILES, key, WriteOp::Update(LargeManifest(extents).into_value("a/b".into())));
        self.write(vec![RowOp { expect, ..op }, upload.closing()], rng.one_in(3)).await.map(drop)
    }

    /// Checks all bytes of the current value, and returns its manifest.
    pub(super) async fn read_file(&self, file: u64) -> Result<LargeManifest, RequestError> {
        let read = Box::pin(self.cell.read(FILES, key(file), None, soon())).await?;
        let manifest = read.value.as_ref().and_then(LargeManifest::of).unwrap_or_default();
        let mut download =
            Values::new(self.cell.clone()).download(FILES, key(file), manifest.clone(), read.read_time)?;
        for extent in &manifest.0 {
            match Box::pin(download.next()).await {
                Ok(Some(bytes)) if bytes == chunk(extent.upload, extent.chunks().start) => {
                    self.shared.count("parts read")
                }
                Err(error) if !error.to_string().contains("is missing at") => return Err(error),
                wrong => self
                    .shared
                    .break_with(format!("file {file} of {} has {wrong:?} for {extent:?}", read.time)),
            }
        }
        Ok(manifest)
    }

    /// Waits until only referenced chunks and their upload records remain.
    pub(super) async fn await_sweep(&self) {
        let Some(chunks) = FILES.chunks() else { return };
        for look in 1.. {
            let mut needed = BTreeSet::new();
            for file in 0..COUNT {
                for Extent { upload, bytes } in
                    self.progress.insist(&self.shared, "a file", async || self.read_file(file).await).await.0
                {
                    needed.extend([(upload, None), (upload, Some(bytes.start))]);
                }
            }
            let (stored, _) =
                self.progress.insist(&self.shared, "the parts", async || self.scan(chunks).await).await;
            if stored.len() == needed.len() {
                return;
            }
            self.progress
                .wait_for(
                    &self.shared,
                    format!("{} hidden rows, and there are {}", needed.len(), stored.len()),
                )
                .await;
            if look % IDLE_LOOKS == 0 {
                self.shared.count("lives of uploads skipped");
                self.shared
                    .machines
                    .borrow()
                    .iter()
                    .for_each(|machine| machine.clock.suspend(SKIPPED_MICROS));
            }
        }
    }
}
