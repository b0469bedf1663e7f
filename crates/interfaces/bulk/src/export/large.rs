//! Exports a large value as several lines. Each has a part of the value, with its position in
//! `offset` and the size of the whole value in `clipped`.

use crate::json_text::{self, for_each_member};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use serde::Deserialize;
use skein_client::{Client, Download, Table};
use skein_model::TxClock;
use std::io::{self, Write};

/// A row with a large value, of which a scan returns only the size.
#[derive(Debug)]
pub struct LargeRow {
    key: Vec<u8>,
    /// The beginning of each line, up to the members that describe the part.
    start: Vec<u8>,
}

/// Why a large value was not exported.
#[derive(Debug, thiserror::Error)]
pub enum LargeError {
    /// The server did not return the value.
    #[error("cannot read the large value of row {0:?}: {1}")]
    Read(String, String),
    /// The output could not be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl LargeRow {
    /// Parses a row of a scan.
    pub(super) fn parse(row: &str) -> Result<LargeRow, String> {
        #[derive(Deserialize)]
        struct Key {
            #[serde(default)]
            key: String,
            #[serde(rename = "keyBase64")]
            base64: Option<String>,
        }
        let Key { key, base64 } = serde_json::from_str(row).map_err(|error| error.to_string())?;
        let key =
            base64.map_or(Ok(key.into()), |it| STANDARD.decode(it)).map_err(|error| error.to_string())?;
        let mut start = b"{".to_vec();
        let copied = for_each_member(row, |name, json| {
            if !["large", "encoded", "value"].contains(&&*name) {
                start.extend_from_slice(format!("\"{name}\":{json},").as_bytes());
            }
        });
        copied.map_err(|error| error.to_string())?;
        Ok(LargeRow { key, start })
    }

    /// Downloads the value as of the scan's timestamp, and writes its lines. With `values_only`,
    /// writes one line with the whole value.
    pub async fn write(
        &self,
        client: &Client,
        table: &Table,
        at: TxClock,
        values_only: bool,
        out: &mut (dyn Write + Send),
    ) -> Result<(), LargeError> {
        let found = client.download(table, &self.key, Some(at)).await.map_err(|error| self.failed(&error))?;
        let mut download = found.ok_or_else(|| self.failed(&"the row is missing"))?;
        let mut opening = b"{\"contentType\":".to_vec();
        json_text::push(&mut opening, &download.content_type);
        opening.extend_from_slice(b",\"base64\":\"");
        if values_only {
            out.write_all(&opening)?;
            self.write_whole(&mut download, out).await?;
            return Ok(out.write_all(b"\"}\n")?);
        }
        let mut offset = 0;
        while let Some(part) = download.next().await.map_err(|error| self.failed(&error))? {
            let members = format!("\"offset\":{offset},\"encoded\":true,\"value\":");
            for bytes in
                [&self.start[..], members.as_bytes(), &opening, STANDARD.encode(&part).as_bytes(), b"\"}}\n"]
            {
                out.write_all(bytes)?;
            }
            offset += part.len();
        }
        Ok(())
    }

    async fn write_whole(
        &self,
        download: &mut Download,
        out: &mut (dyn Write + Send),
    ) -> Result<(), LargeError> {
        let mut encoder = EncoderWriter::new(out, &STANDARD);
        while let Some(part) = download.next().await.map_err(|error| self.failed(&error))? {
            encoder.write_all(&part)?;
        }
        encoder.finish()?;
        Ok(())
    }

    fn failed(&self, why: &dyn std::fmt::Display) -> LargeError {
        LargeError::Read(String::from_utf8_lossy(&self.key).into_owned(), why.to_string())
    }
}
