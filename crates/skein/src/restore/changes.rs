//! Drives a rewind or a restore into a table, request by request, and reports its changes.

use crate::backup::Report;
use http::{Method, StatusCode};
use serde_json::json;
use skein_api::format::moment;
use skein_api::tables::RewindBody;
use skein_cli::admin::{connection, parse, unreachable};
use skein_cli::args::AdminArgs;
use skein_cli::args::backups::{OverwriteArgs, RestoredRange};
use skein_cli::client::{Call, Connection};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::progress::{self, ProgressBar};
use skein_cli::signals::Stops;
use skein_cli::table::about;
use skein_model::TxClock;
use skein_server::http::params::encode;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::Duration;

/// The maximum number of attempts at a request while the cell is unavailable.
const TRIES: u32 = 20;

/// The changes that a restore or rewind has made, or would make in a dry run.
pub(super) struct Changes<'a> {
    args: &'a AdminArgs,
    admin: Connection,
    range: Option<&'a RestoredRange>,
    pub(super) is_dry_run: bool,
    skips_triggers: bool,
    /// The `from` parameter of the next request, or `None` once the server has finished.
    next: Option<String>,
    progress: ProgressBar,
    pub(super) rows: u64,
    created: u64,
    deleted: u64,
    /// The number of rows in the backup that the cell has erased.
    pub(super) erased: u64,
    triggers: BTreeSet<String>,
    /// A timestamp before the first write.
    before: Option<u64>,
    /// The keys that a unique index has rejected, percent-encoded.
    pub(super) duplicates: Vec<String>,
}

impl<'a> Changes<'a> {
    pub(super) fn new(
        args: &'a AdminArgs,
        overwrite: OverwriteArgs,
        range: Option<&'a RestoredRange>,
        is_dry_run: bool,
    ) -> Result<Changes<'a>, CliError> {
        let (rows, created, deleted, triggers, before, duplicates) = Default::default();
        Ok(Changes {
            args,
            admin: connection(args, "cannot connect to the cell")?,
            range,
            is_dry_run,
            skips_triggers: overwrite.skip_triggers,
            next: Some(String::new()),
            progress: progress::row_counter(),
            rows,
            created,
            deleted,
            erased: 0,
            triggers,
            before,
            duplicates,
        })
    }

    /// Prepares for the first request about another table.
    pub(super) fn restart(&mut self) {
        self.next = Some(String::new());
    }

    /// The parameters of the next request.
    pub(super) fn query(&self) -> String {
        let mut query = format!("from={}", self.next.as_deref().unwrap_or_default());
        for (name, value) in self.range.into_iter().flat_map(RestoredRange::flags) {
            query += &format!("&{name}={}", encode(value.as_bytes()));
        }
        query.extend(
            [self.is_dry_run.then_some("&dry-run"), self.skips_triggers.then_some("&skip-triggers")]
                .into_iter()
                .flatten(),
        );
        query
    }

    /// Sends rewind requests until the server has finished. `goal` starts their query.
    pub(super) async fn finish(&mut self, table: &str, what: &str, goal: &str) -> Result<(), CliError> {
        while self.next.is_some() {
            self.send(what, about(Method::POST, table, &format!("/rewind?{goal}{}", self.query()))).await?;
        }
        Ok(())
    }

    /// Runs `work`, and cancels the operation in the cell after an error or a signal.
    pub(super) async fn cancellably<T>(
        &mut self,
        table: &str,
        what: &str,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut stops = Stops::listen();
        let error = tokio::select! {
            done = work(self) => match done {
                Ok(done) => return Ok(done),
                Err(error) => error,
            },
            exit = stops.next() => CliError::new(exit, what).because("interrupted"),
        };
        let Some(id) = self.next.as_ref().filter(|id| !id.is_empty()) else { return Err(error) };
        let cancel = about(Method::DELETE, table, &format!("/rewind?from={id}"));
        let undo = self.undo(table);
        Err(match connection(self.args, what)?.call(cancel).await.map(|response| response.status) {
            Ok(StatusCode::OK) => error.because("the operation was cancelled, and nothing changed"),
            // The server has cancelled it.
            Ok(StatusCode::NOT_FOUND) => error,
            Ok(StatusCode::CONFLICT) => error
                .because("the operation had already committed, so the cell writes all of its rows")
                .next(format!("to undo it, run {undo}")),
            _ => error.because("the cell writes either all rows or none").next("run the command again"),
        })
    }

    /// Summarises the row counts and triggers.
    fn summary(&self) -> Report {
        let Changes { rows, created, deleted, triggers, .. } = self;
        let changed = rows - created - deleted;
        let mut text = format!("{created} created, {changed} changed, {deleted} deleted");
        text.extend(self.range.and_then(RestoredRange::bounds).map(|bounds| format!(", among {bounds}")));
        if !triggers.is_empty() {
            text += &format!(
                "; triggers that fire for each row: {}",
                Vec::from_iter(triggers.clone()).join(", ")
            );
        }
        Report(
            text,
            json!({"rows": rows, "created": created, "changed": changed, "deleted": deleted, "triggers": triggers}),
        )
    }

    /// Shows the result of a dry run, and asks for confirmation. Returns the final report if the
    /// command should stop, or `None` if it should continue.
    pub(super) fn confirm(
        &self,
        table: &str,
        at: Option<TxClock>,
        args: OverwriteArgs,
    ) -> Result<Option<Report>, CliError> {
        self.progress.finish_and_clear();
        let Report(summary, mut json) = self.summary();
        let mut rows = output::count(self.rows as usize, "row");
        if let Some(at) = at {
            rows += &format!(" to restore the state as of {}", moment(at));
            json["time"] = at.0.into();
        }
        let plan = format!("{table}: this would write {rows}: {summary}");
        let is_interactive = std::io::stdin().is_terminal();
        if args.dry_run {
            return Ok(Some(Report(plan, json)));
        } else if self.rows == 0 || !is_interactive && self.triggers.is_empty() {
            return Ok(None);
        } else if !is_interactive {
            return Err(CliError::new(Exit::Usage, "nothing changed, because triggers would fire")
                .because(plan)
                .next("add --yes to fire them, or --skip-triggers"));
        }
        output::err(plan);
        if !self.triggers.is_empty() {
            output::err("to write the rows without firing them, add --skip-triggers");
        }
        Ok((!output::confirmed()?).then(|| Report("nothing changed".to_owned(), json!({"rows": 0}))))
    }

    /// Sends a request, and adds up its changes.
    pub(super) async fn send(&mut self, what: &str, call: Call) -> Result<(), CliError> {
        let mut tries = 1;
        let body: RewindBody = loop {
            let sent = self.admin.call(call.clone().slow()).await;
            let response = sent.map_err(|error| unreachable(self.args, what, &error))?;
            match response.status {
                StatusCode::OK => break parse(&response, what)?,
                // A failure of the first request is reported at once.
                StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::GATEWAY_TIMEOUT
                | StatusCode::TOO_MANY_REQUESTS
                    if self.before.is_some() && tries < TRIES =>
                {
                    tries += 1
                }
                _ => return Err(CliError::new(Exit::Failed, what).because(response.explanation())),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        self.rows += body.rows;
        self.created += body.created;
        self.deleted += body.deleted;
        self.erased += body.erased;
        self.triggers.extend(body.triggers.into_iter().filter(|_| body.rows != 0));
        self.duplicates.extend(body.duplicates);
        self.before.get_or_insert(body.before);
        self.progress.set_position(self.rows + body.staged);
        self.next = body.next;
        Ok(())
    }

    /// The command that undoes the changes, and affects no other rows.
    fn undo(&self, table: &str) -> String {
        let mut command =
            format!("skein rewind {} --at {}", shell_word(table), self.before.unwrap_or_default());
        for (name, value) in self.range.into_iter().flat_map(RestoredRange::flags) {
            command += &format!(" --{name}={}", shell_word(value));
        }
        command + if self.skips_triggers { " --skip-triggers" } else { "" }
    }

    pub(super) fn report(&self, table: &str, to: TxClock) -> Report {
        let (rows, undo) = (output::count(self.rows as usize, "row"), self.undo(table));
        let Report(summary, mut json) = self.summary();
        (json["time"], json["before"]) = (to.0.into(), self.before.unwrap_or_default().into());
        Report(
            format!("{table}: changed {rows} back to {} ({summary})\nto undo this:  {undo}", moment(to)),
            json,
        )
    }
}

/// Quotes text for a POSIX shell, if necessary.
fn shell_word(text: &str) -> String {
    match text.chars().all(|it| it.is_ascii_alphanumeric() || "/_.:@-".contains(it)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
