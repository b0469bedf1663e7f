//! `skein export`: writes one consistent snapshot of a table as JSON Lines. The output is complete
//! or the command fails.

use crate::args::ExportArgs;
use crate::client::{Answer, Call, Connection, Target, path_segment};
use crate::output;
use crate::trouble::{Exit, Trouble};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::value::RawValue;
use skein_files::Draft;
use skein_model::TxClock;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// Longer than a server works on one chunk of a scan before it gives up.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Why an export is incomplete.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    /// The response stream broke off.
    #[error("the response ended early, after {rows} rows")]
    Broken { rows: u64, source: hyper::Error },
    /// The server sent nothing for too long: the server or the network is down.
    #[error("the server sent nothing for {} s after {rows} rows", SILENCE_MAX.as_secs())]
    Silent { rows: u64 },
    /// The stream ended inside a row, or contains something that is not a row.
    #[error("the response is invalid at row {row}: {detail}")]
    Malformed { row: u64, detail: String },
    /// A row has a large value.
    #[error("row {row} has a large value, which does not fit into a line")]
    Large { row: u64 },
    /// The output could not be written.
    #[error("cannot write {to}")]
    Write { to: String, source: io::Error },
}

/// Runs `skein export`.
pub async fn run(args: ExportArgs) -> Result<Exit, Trouble> {
    let failed = || Trouble::new(Exit::Failed, format!("cannot export {}", args.table));
    let target: Target =
        args.url.parse().map_err(|e| Trouble::new(Exit::Config, "cannot export").because(e))?;
    let mut path = format!("/table/{}?pick=latest", path_segment(&args.table));
    if let Some(until) = args.until {
        path.push_str(&format!("&until={until}"));
    }
    let call = Call::new(Method::GET, path).header("accept", "application/json");
    let response = Connection::new(target).start(call).await.map_err(|e| {
        failed().because_of(&e).next("check that the server is running and that --url is its address")
    })?;
    if response.status() != StatusCode::OK {
        return Err(refused(response, failed()).await);
    }
    let outcome = match &args.out {
        Some(out) => to_file(response.into_body(), out, args.values_only).await,
        None => {
            // `Stdout` locks for each write. A `StdoutLock` held across an await would not be
            // `Send`.
            copy(response.into_body(), &mut BufWriter::new(io::stdout()), "standard output", args.values_only)
                .await
        }
    };
    match outcome {
        Ok(rows) => {
            output::err(format_args!("exported {rows} rows of {}", args.table));
            Ok(Exit::Done)
        }
        // The reader of the output closed the pipe, as `head` does. That is not an error, but the
        // export is incomplete.
        Err(ExportError::Write { source, .. }) if source.kind() == io::ErrorKind::BrokenPipe => {
            Ok(Exit::Interrupted)
        }
        Err(error) => Err(failed().because_of(&error).next(match error {
            ExportError::Write { .. } => "free some space there, then run the command again",
            ExportError::Large { .. } => "copy this table with skein backup, or single values with skein get",
            _ => "the output is incomplete; run the command again",
        })),
    }
}

async fn refused(response: http::Response<Incoming>, trouble: Trouble) -> Trouble {
    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), 1 << 20).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let answer = Answer { status, etag: None, read_time: TxClock::ZERO, body };
    let trouble = trouble.because(format!("the server responded {}", answer.explanation()));
    match answer.problem_type() {
        Some(kind) if kind.ends_with("table-not-found") => {
            trouble.next("list the table names with GET /admin/schema, or use the table's ID: --table 0x1")
        }
        _ => trouble,
    }
}

/// Writes the table to `out`. A regular file is replaced only when the table is complete.
async fn to_file(body: Incoming, out: &Path, values_only: bool) -> Result<u64, ExportError> {
    let to = out.display().to_string();
    let failed = |source| ExportError::Write { to: to.clone(), source };
    let special = fs::metadata(out).is_ok_and(|old| !old.is_file());
    if special {
        // A rename would replace a pipe or `/dev/null` with a regular file.
        let file = OpenOptions::new().write(true).open(out).map_err(failed)?;
        return copy(body, &mut BufWriter::with_capacity(1 << 16, file), &to, values_only).await;
    }
    // Replace the target of a symbolic link, not the link.
    let out = fs::canonicalize(out).unwrap_or_else(|_| out.to_owned());
    let mut file = BufWriter::with_capacity(1 << 16, Draft::begin(&out).map_err(failed)?);
    let rows = copy(body, &mut file, &to, values_only).await?;
    let draft = file.into_inner().map_err(|e| failed(e.into_error()))?;
    draft.finish().map_err(failed)?;
    Ok(rows)
}

async fn copy(
    mut body: Incoming,
    out: &mut impl Write,
    to: &str,
    values_only: bool,
) -> Result<u64, ExportError> {
    let mut rows = Rows::default();
    let failed = |source| ExportError::Write { to: to.to_owned(), source };
    loop {
        let silent = |_| ExportError::Silent { rows: rows.count };
        let Some(frame) = timeout(SILENCE_MAX, body.frame()).await.map_err(silent)? else { break };
        let frame = frame.map_err(|source| ExportError::Broken { rows: rows.count, source })?;
        if let Ok(data) = frame.into_data() {
            rows.take(&data, |row| {
                if values_only { row.write_value(out) } else { row.write(out) }.map_err(failed)
            })?;
        }
    }
    let rows = rows.finish()?;
    out.flush().map_err(failed)?;
    Ok(rows)
}

/// Parser state within the response to a scan, which is a JSON array of rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Start,
    Between,
    /// Within a row, at this depth of braces and brackets.
    Row(usize),
    Text(usize),
    /// After a backslash.
    Escape(usize),
    End,
}

/// Splits the stream into rows, and checks that the array is complete.
#[derive(Default)]
struct Rows {
    place: Place,
    /// The beginning of an incomplete row.
    rest: Vec<u8>,
    count: u64,
}

impl Rows {
    fn take(
        &mut self,
        data: &[u8],
        mut write: impl FnMut(&ExportedRow<'_>) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        let mut begin = 0;
        for (at, byte) in data.iter().enumerate() {
            self.place = match (self.place, byte) {
                (Place::Escape(depth), _) => Place::Text(depth),
                (Place::Text(depth), b'\\') => Place::Escape(depth),
                (Place::Text(depth), b'"') => Place::Row(depth),
                (Place::Row(depth), b'"') => Place::Text(depth),
                (Place::Row(depth), b'{' | b'[') => Place::Row(depth + 1),
                (Place::Row(1), b'}' | b']') => {
                    self.rest.extend_from_slice(&data[begin..=at]);
                    write(&self.parse()?)?;
                    self.rest.clear();
                    self.count += 1;
                    Place::Between
                }
                (Place::Row(depth), b'}' | b']') => Place::Row(depth - 1),
                (Place::Row(_) | Place::Text(_), _) => continue,
                (Place::Start, b'[') => Place::Between,
                (Place::Between, b'{') => {
                    begin = at;
                    Place::Row(1)
                }
                (Place::Between, b']') => Place::End,
                (Place::Between, b',' | b'\n') | (Place::End, b'\n') => continue,
                _ => return Err(self.malformed(format!("unexpected byte {byte}"))),
            };
        }
        if matches!(self.place, Place::Row(_) | Place::Text(_) | Place::Escape(_)) {
            self.rest.extend_from_slice(&data[begin..]);
        }
        Ok(())
    }

    fn malformed(&self, detail: String) -> ExportError {
        ExportError::Malformed { row: self.count + 1, detail }
    }

    fn parse(&self) -> Result<ExportedRow<'_>, ExportError> {
        let text = std::str::from_utf8(&self.rest).map_err(|e| self.malformed(e.to_string()))?;
        let row: ScanRow<'_> = serde_json::from_str(text).map_err(|e| self.malformed(e.to_string()))?;
        let value = row.value.get();
        if row.large {
            return Err(ExportError::Large { row: self.count + 1 });
        } else if row.encoded {
            return Ok(ExportedRow { text, value, exact: value });
        }
        // Everything between the colon and the closing brace. The JSON parser drops the white space
        // around the value.
        let before = &text[..value.as_ptr().addr() - text.as_ptr().addr()];
        let from = before.trim_ascii_end().len();
        Ok(ExportedRow { text, value, exact: &text[from..text.len() - 1] })
    }

    fn finish(self) -> Result<u64, ExportError> {
        match self.place {
            Place::End => Ok(self.count),
            _ => Err(self.malformed("the response ends before the end of the table".to_owned())),
        }
    }
}

/// A row in the response to a scan.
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
    /// Writes one line. If the line cannot contain the value byte for byte, `valueBase64` has the
    /// exact bytes.
    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        if self.exact.len() == self.value.len() && !self.value.contains(['\n', '\r']) {
            out.write_all(self.text.as_bytes())?;
            return out.write_all(b"\n");
        }
        write_on_one_line(&self.text[..self.text.len() - 1], out)?;
        writeln!(out, ",\"valueBase64\":\"{}\"}}", STANDARD.encode(self.exact))
    }

    fn write_value(&self, out: &mut impl Write) -> io::Result<()> {
        write_on_one_line(self.value, out)?;
        out.write_all(b"\n")
    }
}

/// Writes JSON with a blank for each line break. In valid JSON, line breaks only occur between
/// tokens.
fn write_on_one_line(json: &str, out: &mut impl Write) -> io::Result<()> {
    for (number, piece) in json.split(['\n', '\r']).enumerate() {
        if number != 0 {
            out.write_all(b" ")?;
        }
        out.write_all(piece.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(chunks: &[&[u8]], values_only: bool) -> Result<(String, u64), ExportError> {
        let mut rows = Rows::default();
        let mut out = Vec::new();
        for chunk in chunks {
            rows.take(chunk, |row| {
                if values_only { row.write_value(&mut out) } else { row.write(&mut out) }.unwrap();
                Ok(())
            })?;
        }
        let count = rows.finish()?;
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
    fn something_else_than_rows_is_noticed() {
        assert!(cut(&[b"<html>\n"], false).is_err());
    }

    #[test]
    fn an_empty_table_is_an_empty_file() {
        assert_eq!(cut(&[b"[]"], false).unwrap(), (String::new(), 0));
    }
}
