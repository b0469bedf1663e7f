//! An incremental parser that converts a scan response (a JSON array) into JSON Lines. The other
//! formats are converted from those lines.

mod large;
mod parquet;
mod table;

pub use large::{LargeError, LargeRow};
pub use table::write_table;

use crate::json_text::Brackets;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::path::Path;

/// The format of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ExportFormat {
    /// JSON Lines, with each value byte for byte
    Jsonl,
    /// CSV with a column for each field, for spreadsheets
    Csv,
    /// Apache Parquet with a column for each field
    Parquet,
}

impl ExportFormat {
    /// The format to write, given `--format` and `--out`.
    ///
    /// # Errors
    ///
    /// The cause and the remedy, if the file's name promises something that an export cannot write.
    pub fn choose(
        named: Option<ExportFormat>,
        out: Option<&Path>,
    ) -> Result<ExportFormat, (String, &'static str)> {
        let extension = out.and_then(Path::extension).unwrap_or_default().to_string_lossy().to_lowercase();
        match (extension.as_str(), named) {
            ("gz" | "tgz" | "zst" | "zstd" | "bz2" | "xz" | "lz4" | "br" | "zip" | "7z", _) => Err((
                format!("--out ends in .{extension}, but an export is not compressed"),
                "omit --out and pipe the output through a compressor, as in `| gzip > FILE`",
            )),
            (_, Some(format)) => Ok(format),
            ("csv", None) => Ok(ExportFormat::Csv),
            ("parquet", None) => Ok(ExportFormat::Parquet),
            (
                "tsv" | "tab" | "xlsx" | "xls" | "ods" | "xml" | "sql" | "avro" | "orc" | "arrow" | "feather",
                None,
            ) => Err((
                format!("--out ends in .{extension}, but an export is JSON Lines, CSV or Parquet"),
                "end the name in .jsonl, .csv or .parquet, or add --format; spreadsheets open CSV",
            )),
            _ => Ok(ExportFormat::Jsonl),
        }
    }
}

/// Why a response cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum LinesError {
    /// The stream ended inside a row, or contains something that is not a row.
    #[error("the response is invalid at row {row}: {detail}")]
    Malformed {
        /// The 1-based row number.
        row: u64,
        /// A description of the error.
        detail: String,
    },
}

/// The parser's position within a scan response, which is a JSON array of rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Start,
    Between,
    Row,
    End,
}

/// Converts a scan response, which may be split at arbitrary points, and checks that it is
/// complete.
#[derive(Default)]
pub struct JsonLines {
    values_only: bool,
    place: Place,
    /// The beginning of an incomplete row.
    rest: Vec<u8>,
    brackets: Brackets,
    count: u64,
    large: Vec<LargeRow>,
}

impl JsonLines {
    /// Creates a converter. If `values_only` is set, each line contains only the row's value.
    pub fn new(values_only: bool) -> JsonLines {
        JsonLines { values_only, ..JsonLines::default() }
    }

    /// The number of rows received so far.
    pub fn rows(&self) -> u64 {
        self.count
    }

    /// Appends one line for each row that ends in `data`, except for rows with large values.
    pub fn write(&mut self, mut data: &[u8], out: &mut Vec<u8>) -> Result<(), LinesError> {
        while let Some(byte) = data.first() {
            let mut used = 1;
            self.place = match (self.place, byte) {
                (Place::Row, _) | (Place::Between, b'{') => {
                    let end = self.brackets.end(data);
                    used = end.unwrap_or(data.len());
                    self.rest.extend_from_slice(&data[..used]);
                    if end.is_some() {
                        self.write_row(out)?;
                    }
                    if end.is_some() { Place::Between } else { Place::Row }
                }
                (Place::Start, b'[') | (Place::Between, b',' | b'\n') => Place::Between,
                (Place::Between, b']') | (Place::End, b'\n') => Place::End,
                _ => return Err(self.malformed(format!("unexpected byte {byte}"))),
            };
            data = &data[used..];
        }
        Ok(())
    }

    fn write_row(&mut self, out: &mut Vec<u8>) -> Result<(), LinesError> {
        let text = std::str::from_utf8(&self.rest).map_err(|e| self.malformed(e.to_string()))?;
        let row: ScanRow<'_> = serde_json::from_str(text).map_err(|e| self.malformed(e.to_string()))?;
        let value = row.value.get();
        if row.large {
            self.large.push(LargeRow::parse(text).map_err(|why| self.malformed(why))?);
        } else if self.values_only {
            write_on_one_line(value, out);
            out.push(b'\n');
        } else {
            // The JSON parser drops the whitespace around the value, so recover the exact text by
            // taking everything between the colon and the closing brace.
            let before = &text[..value.as_ptr().addr() - text.as_ptr().addr()];
            let exact =
                if row.encoded { value } else { &text[before.trim_ascii_end().len()..text.len() - 1] };
            ExportedRow { text, value, exact }.write(out);
        }
        self.rest.clear();
        self.count += 1;
        Ok(())
    }

    fn malformed(&self, detail: String) -> LinesError {
        LinesError::Malformed { row: self.count + 1, detail }
    }

    /// Returns the rows with large values, which have yet to be written, or an error if the
    /// response is incomplete.
    pub fn finish(self) -> Result<Vec<LargeRow>, LinesError> {
        match self.place {
            Place::End => Ok(self.large),
            _ => Err(self.malformed("the response ends before the end of the table".to_owned())),
        }
    }
}

/// A row in a scan response.
#[derive(Deserialize)]
struct ScanRow<'a> {
    #[serde(borrow)]
    value: &'a RawValue,
    #[serde(default)]
    encoded: bool,
    #[serde(default)]
    large: bool,
}

struct ExportedRow<'a> {
    text: &'a str,
    value: &'a str,
    /// The value as stored, including the white space around it.
    exact: &'a str,
}

impl ExportedRow<'_> {
    /// Writes one line. If the value cannot be reproduced byte for byte on one line, `valueBase64`
    /// holds the exact bytes.
    fn write(&self, out: &mut Vec<u8>) {
        if self.exact.len() == self.value.len() && !self.value.contains(['\n', '\r']) {
            out.extend_from_slice(self.text.as_bytes());
        } else {
            write_on_one_line(&self.text[..self.text.len() - 1], out);
            out.extend_from_slice(
                format!(",\"valueBase64\":\"{}\"}}", STANDARD.encode(self.exact)).as_bytes(),
            );
        }
        out.push(b'\n');
    }
}

/// Writes JSON with each line break replaced by a space. In valid JSON, line breaks occur only
/// between tokens.
fn write_on_one_line(json: &str, out: &mut Vec<u8>) {
    out.extend(json.bytes().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { byte }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(chunks: &[&[u8]], values_only: bool) -> Result<(String, u64), LinesError> {
        let mut rows = JsonLines::new(values_only);
        let mut out = Vec::new();
        for chunk in chunks {
            rows.write(chunk, &mut out)?;
        }
        let count = rows.rows();
        rows.finish()?;
        Ok((String::from_utf8(out).unwrap(), count))
    }

    #[test]
    fn rows_come_out_as_they_came_in_wherever_the_stream_is_cut() {
        let rows = [
            "{\"key\":\"a]\\\"\",\"time\":1,\"value\":{\"x\": [1]}}",
            "{\"key\":\"b\",\"time\":2,\"value\":\"é}\"}",
        ];
        let text = format!("[{}]", rows.join(",\n"));
        let lines = format!("{}\n{}\n", rows[0], rows[1]);
        for at in 0..=text.len() {
            let (head, tail) = text.as_bytes().split_at(at);
            assert_eq!(cut(&[head, tail], false).unwrap(), (lines.clone(), 2));
            assert_eq!(cut(&[head, tail], true).unwrap().0, "{\"x\": [1]}\n\"é}\"\n");
        }
    }

    #[test]
    fn white_space_that_a_line_cannot_hold_is_kept_beside_the_value() {
        let text = b"[{\"key\":\"a\",\"time\":1,\"value\": {\n\"x\":1}\n}]";
        let (line, _) = cut(&[text], false).unwrap();
        let exact = STANDARD.encode(" {\n\"x\":1}\n");
        assert_eq!(
            line,
            format!("{{\"key\":\"a\",\"time\":1,\"value\": {{ \"x\":1}} ,\"valueBase64\":\"{exact}\"}}\n")
        );
        assert_eq!(cut(&[text], true).unwrap().0, "{ \"x\":1}\n");
    }

    #[test]
    fn a_stream_that_ends_within_a_row_is_not_a_table() {
        let refused = cut(&[b"[{\"key\":\"a\",\"time\":1,\"value\":1},\n{\"key\":"], false).unwrap_err();
        assert!(refused.to_string().contains("row 2"), "{refused}");
        assert!(cut(&[b"[{\"key\":\"a\",\"time\":1,\"value\":1}"], false).is_err());
        assert!(cut(&[], false).is_err());
    }

    #[test]
    fn a_name_that_promises_another_format_is_rejected() {
        let choose = |named, out: &str| ExportFormat::choose(named, Some(Path::new(out)));
        for out in ["o.csv.gz", "o.tsv", "o.XLSX"] {
            assert!(choose(None, out).is_err(), "{out}");
        }
        assert!(choose(Some(ExportFormat::Csv), "o.csv.gz").unwrap_err().0.contains("not compressed"));
        assert_eq!(choose(Some(ExportFormat::Csv), "o.xls"), Ok(ExportFormat::Csv));
        assert_eq!(choose(None, "o.Parquet"), Ok(ExportFormat::Parquet));
        assert_eq!(choose(None, "dump"), Ok(ExportFormat::Jsonl));
    }

    #[test]
    fn something_else_than_rows_is_noticed() {
        assert!(cut(&[b"<html>\n"], false).is_err());
    }

    #[test]
    fn an_empty_table_is_an_empty_file() {
        assert_eq!(cut(&[b"[]"], false).unwrap(), (String::new(), 0));
    }
}
