//! Resumable streaming uploads and downloads for values of any size. If a peer fails, the transfer
//! resumes on another peer.

use crate::client::{Client, draw_tx_id};
use crate::error::Error;
use crate::pool::Call;
use crate::response::HttpResponse;
use crate::routed_request::{RoutedRequest, error_of};
use crate::rows::{Table, Written, media_type, unusable, written};
use bytes::Bytes;
use http::Method;
use http::header::CONTENT_TYPE;
use skein_model::{TxClock, TxId};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The maximum number of bytes per request.
const CHUNK_BYTES: u64 = 4 << 20;

/// Preconditions for [`Client::upload`]. They are checked when the upload completes.
#[derive(Debug, Clone, Copy, Default)]
pub struct UploadOptions {
    /// The row must not already have a value.
    pub create: bool,
    /// The row must not have changed after this timestamp.
    pub unchanged_since: Option<TxClock>,
}

impl Client {
    /// Writes a value of up to 16 GiB from a reader. The row keeps its old value until the new one
    /// is complete. The client's deadline applies separately to each 4 MiB chunk.
    ///
    /// # Errors
    ///
    /// As for [`Client::put`], and [`Error::Invalid`] if the reader fails.
    pub async fn upload(
        &self,
        table: &Table,
        key: impl AsRef<[u8]>,
        content_type: &str,
        mut reader: impl AsyncRead + Unpin,
        options: UploadOptions,
    ) -> Result<Written, Error> {
        let key = key.as_ref();
        let (path, scope) = (table.row_path(key)?, self.inner.scope_of(table, key));
        let id = draw_tx_id(scope)?;
        let mut first = Call::new(if options.create { Method::POST } else { Method::PUT }, &path);
        first.headers.push((CONTENT_TYPE, media_type(content_type)?));
        first =
            options.unchanged_since.iter().fold(first, |call, time| call.header("condition-txclock", time));
        if let Some(ttl) = &self.ttl {
            first = first.header("expires-in", ttl);
        }
        let first = first.header("transaction-id", &id).header("upload-complete", "?0");
        let ask = async |call, write: Option<&TxId>| {
            let request = RoutedRequest {
                is_app_call: false,
                write: write.cloned(),
                ..RoutedRequest::question(call, scope, self.deadline())
            };
            self.inner.run(&request).await
        };
        let mut offset = stored(&ask(first, None).await?)?;
        loop {
            let mut chunk = Vec::new();
            let read = (&mut reader).take(CHUNK_BYTES).read_to_end(&mut chunk).await;
            read.map_err(|error| Error::Invalid { what: "value", why: format!("cannot be read: {error}") })?;
            let (chunk, start) = (Bytes::from(chunk), offset);
            // The request that writes the row has no body, so it is cheap to retry.
            let patch = |offset, complete| {
                Call::new(Method::PATCH, format!("{path}&upload={id}"))
                    .header("content-type", "application/partial-upload")
                    .header("upload-offset", offset)
                    .header("upload-complete", complete)
            };
            if chunk.is_empty() {
                return written(&ask(patch(offset, "?1"), Some(&id)).await?, id.clone());
            }
            let deadline = self.deadline();
            while let Some(sent) = offset.checked_sub(start).filter(|sent| *sent != chunk.len() as u64) {
                let body =
                    Some(sent as usize).filter(|sent| *sent < chunk.len()).map(|sent| chunk.slice(sent..));
                let body = body.ok_or_else(|| unusable("the upload has more bytes than were sent"))?;
                let response = ask(Call { body, ..patch(offset, "?0") }, None).await?;
                offset = match stored(&response) {
                    // An earlier attempt is still storing chunks. Wait briefly, then retry at the
                    // same offset.
                    Err(_)
                        if response.refused().kind == "upload-offset"
                            && tokio::time::Instant::now() < deadline =>
                    {
                        tokio::time::sleep(Duration::from_millis(50)).await;
                        offset
                    }
                    stored => stored?,
                };
            }
            if offset < start {
                return Err(unusable("some of the uploaded bytes were lost"));
            }
        }
    }

    /// Reads a value of any size, either at the current time or as of a given timestamp. Returns
    /// `None` if the row has no value. The table's retention period must be long enough for the
    /// download to finish.
    pub async fn download(
        &self,
        table: &Table,
        key: impl AsRef<[u8]>,
        at: Option<TxClock>,
    ) -> Result<Option<Download>, Error> {
        if at.is_none() {
            self.check_outside("download")?;
        }
        let (table, key) = (table.clone(), Bytes::copy_from_slice(key.as_ref()));
        let response = self.ask_row(Method::HEAD, &table, &key, at, None).await?;
        if response.status != 200 {
            // A HEAD response has no body, so repeat the request as a GET to obtain the error
            // details.
            let response = self
                .ask_row(Method::GET, &table, &key, response.clock("read-txclock").or(at), Some(0))
                .await?;
            let is_missing = response.refused().kind == "row-not-found";
            return if is_missing { Ok(None) } else { Err(error_of(&response, None)) };
        }
        let size = response.header("content-length").and_then(|size| size.parse().ok());
        let (Some(size), Some(time), Some(read_time)) =
            (size, response.clock("value-txclock"), response.clock("read-txclock"))
        else {
            return Err(unusable("the size or timestamp of the value is missing"));
        };
        let content_type = response.header("content-type").unwrap_or_default().to_owned();
        Ok(Some(Download {
            content_type,
            size,
            time,
            client: self.clone(),
            table,
            key,
            read_time,
            is_past: false,
            offset: 0,
        }))
    }

    /// Reads a row. If `from` is given, reads only the chunk that starts at that offset.
    async fn ask_row(
        &self,
        method: Method,
        table: &Table,
        key: &[u8],
        at: Option<TxClock>,
        from: Option<u64>,
    ) -> Result<HttpResponse, Error> {
        let mut call = at
            .iter()
            .fold(Call::new(method, table.row_path(key)?), |call, at| call.header("read-txclock", at));
        call = from.iter().fold(call, |call, from| {
            call.header("range", format_args!("bytes={from}-{}", from + CHUNK_BYTES - 1))
        });
        self.inner.run(&RoutedRequest::question(call, self.inner.scope_of(table, key), self.deadline())).await
    }
}

/// The number of bytes uploaded so far, according to a response.
fn stored(response: &HttpResponse) -> Result<u64, Error> {
    response
        .header("upload-offset")
        .and_then(|offset| offset.parse().ok())
        .ok_or_else(|| error_of(response, None))
}

/// A streaming download of one version of a value.
#[derive(Debug)]
pub struct Download {
    /// The value's media type.
    pub content_type: String,
    /// The value's size in bytes.
    pub size: u64,
    /// The timestamp of the version.
    pub time: TxClock,
    client: Client,
    table: Table,
    key: Bytes,
    read_time: TxClock,
    /// Whether this version has since been superseded.
    is_past: bool,
    offset: u64,
}

impl Download {
    /// Returns the next bytes, or `None` at the end of the value. Can be retried after an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.offset == self.size {
            return Ok(None);
        }
        let ask = |at| self.client.ask_row(Method::GET, &self.table, &self.key, at, Some(self.offset));
        // Read at the current timestamp until the version is superseded, because such a read does
        // not depend on retained history.
        let mut response = ask(self.is_past.then_some(self.read_time)).await?;
        if response.clock("value-txclock") == Some(self.time) {
            self.read_time = response.clock("read-txclock").unwrap_or(self.read_time);
        } else if !std::mem::replace(&mut self.is_past, true) {
            response = ask(Some(self.read_time)).await?;
        }
        match response.status {
            206 if response.body.len() as u64 == CHUNK_BYTES.min(self.size - self.offset) => {
                self.offset += response.body.len() as u64;
                Ok(Some(response.body))
            }
            200 | 206 => Err(unusable("the returned bytes do not match the requested range")),
            _ => Err(error_of(&response, None)),
        }
    }
}
