//! `skein erase`: removes rows together with their history.

use crate::admin::{connection, parse, request};
use crate::args::AdminArgs;
use crate::client::{Call, Connection, path_segment};
use crate::error::{CliError, Exit};
use crate::rows::{percent_encoded, printable};
use crate::signals::Stops;
use crate::units::date_and_time;
use crate::{output, progress};
use clap::{ArgGroup, Args};
use http::Method;
use skein_api::tables::ErasureBody;
use skein_model::TxClock;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

/// The polling interval of `--wait`.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long `--wait` tolerates a peer that does not respond.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The examples and notes in `skein erase --help`.
pub const HELP: &str = "\
Examples:
  skein erase tickets users --prefix acme/ --wait
  skein erase users --key ann
  skein erase --list --wait

The rows and all their past versions become unreadable at once, and then leave the disks and the
other cells of a replication group. This cannot be undone. Each backup target records the erasure,
so that no restore returns the rows; this command writes to the targets of `skein backup create`.";

/// Arguments of `skein erase`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rows").required(true))]
pub struct EraseArgs {
    /// The tables
    #[arg(value_name = "TABLE", required_unless_present = "list", conflicts_with = "list")]
    tables: Vec<String>,
    /// Erase the rows whose keys begin with this prefix
    #[arg(long, group = "rows")]
    prefix: Option<OsString>,
    /// Erase the row with this key
    #[arg(long, group = "rows")]
    key: Option<OsString>,
    /// Erase all rows
    #[arg(long, group = "rows")]
    all: bool,
    /// Erase nothing, and list the earlier erasures
    #[arg(long, group = "rows")]
    list: bool,
    /// Wait until the data has left all disks, and all backup targets have recorded the erasure
    #[arg(long)]
    wait: bool,
    /// Do not ask for confirmation. A script needs this flag only with --all
    #[arg(long, short)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl EraseArgs {
    /// The query parameters that select the rows, and a description of them.
    fn rows(&self) -> Result<(String, String), CliError> {
        let tables = self.tables.join(", ");
        let both = |text: &OsString| (percent_encoded(text), printable(text.as_encoded_bytes()));
        Ok(match (self.prefix.as_ref().map(both), self.key.as_ref().map(both)) {
            (Some((prefix, _)), _) if prefix.is_empty() => {
                return Err(CliError::new(Exit::Usage, format!("cannot erase rows of {tables}"))
                    .because("the prefix is empty")
                    .next("to erase all rows, use --all"));
            }
            (Some((prefix, shown)), _) => {
                (format!("prefix={prefix}"), format!("the rows of {tables} that begin with \"{shown}\""))
            }
            (_, Some((key, shown))) => {
                (format!("key={key}&end={key}%00"), format!("the row \"{shown}\" of {tables}"))
            }
            (None, None) => ("all".to_owned(), format!("all rows of {tables}")),
        })
    }
}

/// A backup target in which this command could not record an erasure.
pub struct Unrecorded {
    /// The start of the text with which an erasure's status names such targets.
    pub awaited: &'static str,
    /// The target, or `None` if the targets could not be listed.
    pub address: Option<String>,
    /// The cause.
    pub why: String,
}

impl Unrecorded {
    /// Whether an erasure waits for nothing but this target and similar ones.
    fn blocks(&self, erasure: &ErasureBody) -> bool {
        matches!(&erasure.waiting_for[..], [only]
            if only.starts_with(self.awaited) && self.address.as_ref().is_none_or(|it| only.contains(it)))
    }
}

/// Runs `skein erase`. `record` writes the erasures up to a timestamp to the backup targets that no
/// server writes to.
pub async fn run(
    args: EraseArgs,
    record: impl AsyncFnOnce(&AdminArgs, TxClock) -> Result<Vec<Unrecorded>, CliError>,
) -> Result<Exit, CliError> {
    let (range, rows) = args.rows()?;
    let what =
        &if args.list { "cannot list the erasures".to_owned() } else { format!("cannot erase {rows}") };
    let mut admin = connection(&args.admin, what)?;
    let mut erasures: Vec<ErasureBody> = if args.list {
        parse(
            &request(&mut admin, &args.admin, what, Call::new(Method::GET, "/admin/erasures")).await?,
            what,
        )?
    } else {
        if !args.yes && (args.all || io::stdin().is_terminal()) {
            output::err(format_args!("This erases {rows} for ever, also from the history and the backups."));
            if !output::confirmed()? {
                output::err("nothing changed");
                return Ok(Exit::Done);
            }
        }
        let tables = path_segment(&args.tables.join(","));
        let call = Call::new(Method::POST, format!("/admin/erasures?tables={tables}&{range}"));
        vec![parse(&request(&mut admin, &args.admin, what, call).await?, what)?]
    };
    let awaited = Vec::from_iter(erasures.iter().map(|erasure| args.wait && erasure.is_running()));
    let needs_record = |erasure: &&ErasureBody| erasure.is_running() && (args.wait || !args.list);
    let unrecorded = match erasures.iter().filter(needs_record).map(|erasure| erasure.time).max() {
        Some(time) => record(&args.admin, TxClock(time)).await?,
        None => Vec::new(),
    };
    for Unrecorded { address, why, .. } in &unrecorded {
        if let Some(address) = address {
            output::err(format_args!("warning: cannot record the erasure in {address}: {why}"));
        }
    }
    if args.wait {
        let mut stops = Stops::listen();
        tokio::select! {
            biased;
            exit = stops.next() => {
                output::err("the erasure continues; `skein erase --list` shows its progress");
                return Ok(exit);
            }
            waited = wait(&mut admin, &args, &mut erasures, &unrecorded) => waited?,
        }
    }
    for erasure in &erasures {
        output::out(if args.json {
            serde_json::to_string(erasure).unwrap_or_default()
        } else {
            describe(erasure)
        });
    }
    let blocked =
        |erasure| unrecorded.iter().find(|it| args.wait && it.blocks(erasure)).map(|it| (erasure, it));
    if let Some((erasure, target)) = erasures.iter().find_map(blocked) {
        return Err(CliError::new(Exit::Failed, "a restore can still return the rows")
            .because(&target.why)
            .next(format!("the erasure waits for {}", erasure.waiting_for.concat())));
    }
    if erasures.iter().zip(awaited).any(|(erasure, is_awaited)| is_awaited && !erasure.done) {
        return Err(CliError::new(Exit::Failed, "the rows may remain in other cells")
            .because("the group changed before those cells confirmed the erasure")
            .next("run `skein erase` in each of them that still exists, or in its writer"));
    }
    Ok(Exit::Done)
}

/// Updates the erasures until each has ended, or waits only for an `unrecorded` target.
async fn wait(
    admin: &mut Connection,
    args: &EraseArgs,
    erasures: &mut [ErasureBody],
    unrecorded: &[Unrecorded],
) -> Result<(), CliError> {
    let what = "cannot tell whether the erasure is complete";
    let (spinner, mut responded) = (progress::spinner(""), Instant::now());
    let can_advance =
        |erasure: &ErasureBody| erasure.is_running() && !unrecorded.iter().any(|it| it.blocks(erasure));
    while let Some(erasure) = erasures.iter_mut().find(|erasure| can_advance(erasure)) {
        tokio::time::sleep(LOOK_EVERY).await;
        let call = Call::new(Method::GET, format!("/admin/erasures/{}", erasure.id));
        let now: ErasureBody = match request(admin, &args.admin, what, call).await {
            Ok(response) => parse(&response, what)?,
            Err(_) if responded.elapsed() < SILENCE_MAX => continue,
            Err(error) => {
                return Err(
                    error.next("run `skein erase --list --wait`, and erase again if it is not listed")
                );
            }
        };
        if now.waiting_for != erasure.waiting_for && !now.waiting_for.is_empty() {
            let text = format!("waiting for {}", now.waiting_for.join("; "));
            if progress::update(&spinner, &text) {
                output::err(&text);
            }
        }
        (*erasure, responded) = (now, Instant::now());
    }
    Ok(())
}

fn describe(erasure: &ErasureBody) -> String {
    let state = match (erasure.done, &erasure.waiting_for[..]) {
        (true, _) => "the data has left the disks".to_owned(),
        _ if !erasure.is_running() => {
            format!("the data has left this cell, but may remain in {}", erasure.unconfirmed.join(", "))
        }
        (false, []) => "the data is leaving the disks; see `skein erase --list`".to_owned(),
        (false, obstacles) => format!("waiting for {}", obstacles.join("; ")),
    };
    let notes: String = erasure.notes.iter().map(|note| format!("\n  note: {note}")).collect();
    format!("erased {} at {}\n  {state}{notes}", erasure.subject(), date_and_time(erasure.time))
}
