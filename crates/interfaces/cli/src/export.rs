//! `skein export`: writes a consistent snapshot of a table as JSON Lines. The command fails if the
//! output is incomplete.

use crate::args::ExportArgs;
use crate::client::{Call, Connection, HttpResponse, Target, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use crate::progress;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use indicatif::ProgressBar;
use skein_bulk::export::{JsonLines, LinesError};
use skein_files::Draft;
use skein_model::TxClock;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait for more data. This exceeds the server's timeout for one chunk of a scan.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Why an export is incomplete.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    /// The response stream ended unexpectedly.
    #[error("the response ended early, after {rows} rows")]
    Broken { rows: u64, source: hyper::Error },
    /// The server sent nothing for too long: the server or the network is down.
    #[error("the server sent nothing for {} s after {rows} rows", SILENCE_MAX.as_secs())]
    Silent { rows: u64 },
    /// The response cannot be converted to lines.
    #[error(transparent)]
    Lines(#[from] LinesError),
    /// The output could not be written.
    #[error("cannot write {to}")]
    Write { to: String, source: io::Error },
}

/// Runs `skein export`.
pub async fn run(args: ExportArgs) -> Result<Exit, CliError> {
    let failed = || CliError::new(Exit::Failed, format!("cannot export {}", args.table));
    let target: Target =
        args.url.parse().map_err(|e| CliError::new(Exit::Config, "cannot export").because(e))?;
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
    // A progress bar would garble rows that reach the terminal, either directly or through a pipe.
    let writes_file = args.out.is_some() || Path::new("/dev/stdout").is_file();
    let bar = if writes_file { progress::row_counter() } else { ProgressBar::hidden() };
    let outcome = match &args.out {
        Some(out) => to_file(response.into_body(), out, args.values_only, &bar).await,
        None => {
            // `Stdout` locks for each write. A `StdoutLock` held across an await would not be
            // `Send`.
            copy(
                response.into_body(),
                &mut BufWriter::new(io::stdout()),
                "standard output",
                args.values_only,
                &bar,
            )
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
            ExportError::Write { .. } => "free some space at the destination, then run the command again",
            ExportError::Lines(LinesError::Large { .. }) => {
                "copy this table with `skein backup`, or individual values with `skein get`"
            }
            _ => "the output is incomplete; run the command again",
        })),
    }
}

async fn refused(response: http::Response<Incoming>, trouble: CliError) -> CliError {
    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), 1 << 20).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let answer = HttpResponse { status, etag: None, read_time: TxClock::ZERO, body };
    let trouble = trouble.because(format!("the server returned {}", answer.explanation()));
    match answer.problem_type() {
        Some(kind) if kind.ends_with("table-not-found") => {
            trouble.next("list the table names with `skein table list`, or use the table's ID, such as 0x1")
        }
        _ => trouble,
    }
}

/// Writes the table to `out`. A regular file is replaced only once the export is complete.
async fn to_file(
    body: Incoming,
    out: &Path,
    values_only: bool,
    bar: &ProgressBar,
) -> Result<u64, ExportError> {
    let to = out.display().to_string();
    let failed = |source| ExportError::Write { to: to.clone(), source };
    let special = fs::metadata(out).is_ok_and(|old| !old.is_file());
    if special {
        // Write directly to the target, because renaming a temporary file over a pipe or
        // `/dev/null` would replace it with a regular file.
        let file = OpenOptions::new().write(true).open(out).map_err(failed)?;
        return copy(body, &mut BufWriter::with_capacity(1 << 16, file), &to, values_only, bar).await;
    }
    // Replace the target of a symbolic link, not the link.
    let out = fs::canonicalize(out).unwrap_or_else(|_| out.to_owned());
    let mut file = BufWriter::with_capacity(1 << 16, Draft::begin(&out).map_err(failed)?);
    let rows = copy(body, &mut file, &to, values_only, bar).await?;
    let draft = file.into_inner().map_err(|e| failed(e.into_error()))?;
    draft.finish().map_err(failed)?;
    Ok(rows)
}

async fn copy(
    mut body: Incoming,
    out: &mut impl Write,
    to: &str,
    values_only: bool,
    bar: &ProgressBar,
) -> Result<u64, ExportError> {
    let mut rows = JsonLines::new(values_only);
    let mut lines = Vec::new();
    let failed = |source| ExportError::Write { to: to.to_owned(), source };
    loop {
        let silent = |_| ExportError::Silent { rows: rows.rows() };
        let Some(frame) = timeout(SILENCE_MAX, body.frame()).await.map_err(silent)? else { break };
        let frame = frame.map_err(|source| ExportError::Broken { rows: rows.rows(), source })?;
        if let Ok(data) = frame.into_data() {
            lines.clear();
            let converted = rows.write(&data, &mut lines);
            out.write_all(&lines).map_err(failed)?;
            converted?;
            bar.set_position(rows.rows());
        }
    }
    let rows = rows.finish()?;
    out.flush().map_err(failed)?;
    Ok(rows)
}
