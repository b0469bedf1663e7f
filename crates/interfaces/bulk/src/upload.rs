//! Uploads a large value while its parts are being read from the file, a few MiB at a time.

use crate::source::Row;
use bytes::Bytes;
use skein_client::{Client, Error, Table, UploadOptions, Written};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

/// The reader's end of an upload.
pub struct PartSender {
    key: Bytes,
    /// The number of bytes passed on so far.
    offset: u64,
    parts: mpsc::Sender<Bytes>,
}

/// The bytes of a large value. Reading fails unless they have the declared size, so that an
/// incomplete value is never written.
pub struct PartReader {
    part: Bytes,
    missing_bytes: u64,
    parts: mpsc::Receiver<Bytes>,
}

/// Begins a value of `size` bytes with its first part.
pub fn channel(first: &Row, size: u64) -> (PartSender, PartReader) {
    let (sender, receiver) = mpsc::channel(1);
    let part = first.value.bytes.clone();
    (
        PartSender { key: first.key.clone(), offset: part.len() as u64, parts: sender },
        PartReader { part, missing_bytes: size, parts: receiver },
    )
}

impl PartSender {
    /// Passes a row on if it is the value's next part, and returns whether it is. Blocks while the
    /// upload is behind.
    pub fn offer(&mut self, row: &Row) -> bool {
        let is_next = row.key == self.key && row.part.is_some_and(|part| part.offset == self.offset);
        if is_next {
            self.offset += row.value.bytes.len() as u64;
            // There is no receiver if the upload failed, or if an earlier run completed it.
            _ = self.parts.blocking_send(row.value.bytes.clone());
        }
        is_next
    }
}

impl AsyncRead for PartReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.part.is_empty() && self.missing_bytes != 0 {
            let missing = self.missing_bytes;
            self.part = ready!(self.parts.poll_recv(context))
                .ok_or_else(|| io::Error::other(format!("the file lacks its last {missing} bytes")))?;
        }
        if self.missing_bytes < self.part.len() as u64 {
            return Poll::Ready(Err(io::Error::other("it is longer than \"clipped\" says")));
        }
        let bytes = self.part.len().min(out.remaining());
        out.put_slice(&self.part.split_to(bytes));
        self.missing_bytes -= bytes as u64;
        Poll::Ready(Ok(()))
    }
}

/// Writes the value that begins with the row `first`.
pub async fn write(client: &Client, table: &Table, first: &Row, value: PartReader) -> Result<Written, Error> {
    let ttl = first.ttl.flatten().map_or_else(|| "never".to_owned(), |ttl| ttl.to_string());
    let content_type = first.value.content_type.name();
    client.with_ttl(&ttl)?.upload(table, &first.key, content_type, value, UploadOptions::default()).await
}
