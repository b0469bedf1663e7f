//! `skein app log` and `skein app dev`: tails an app's log, and redeploys the app when its sources
//! change.

use super::bundle::SourceWatcher;
use super::{AppAdmin, app_name, call, complain, harmless, read, upload};
use crate::args::AppFileArgs;
use crate::error::{CliError, Exit};
use crate::output;
use crate::units::date_and_time;
use http::Method;
use skein_api::apps::{AppStatus, LogLine};
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::Duration;
use tokio::time::sleep;

/// The polling interval for the log and the source files.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Peers respond at different times, so a line may arrive after a newer line from another peer. The
/// requested time range therefore starts this many microseconds before the newest line's timestamp.
const OVERLAP: u64 = 3_000_000;

/// The timestamp of the last line shown for each peer.
#[derive(Default)]
struct LogCursor(BTreeMap<String, u64>);

impl LogCursor {
    /// Returns the log lines that are new since the previous call.
    async fn next(&mut self, admin: &mut AppAdmin, app: &str) -> Result<Vec<LogLine>, CliError> {
        let after = self.0.values().max().map_or(0, |newest| newest.saturating_sub(OVERLAP));
        let call = call(Method::GET, app, &format!("/log?after={after}"));
        Ok(self.advance(admin.ask(&format!("cannot read the log of app {app}"), call).await?))
    }

    fn advance(&mut self, mut lines: Vec<LogLine>) -> Vec<LogLine> {
        lines.retain(|line| self.0.get(&line.host).is_none_or(|shown| *shown < line.time));
        self.0.extend(lines.iter().map(|line| (line.host.clone(), line.time)));
        lines
    }
}

/// Prints log lines. Fails if standard output is closed.
fn print(lines: &[LogLine]) -> io::Result<()> {
    lines.iter().try_for_each(|LogLine { time, handler, text, .. }| {
        writeln!(
            io::stdout(),
            "{}  {}",
            date_and_time(*time),
            harmless(&format!("{handler}  {text}"), "    ")
        )
    })
}

fn print_json(lines: &[LogLine]) -> io::Result<()> {
    lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", serde_json::to_string(line)?))
}

/// The last error from a polling step, kept so that a persistent error is printed only once.
#[derive(Default)]
struct LastTrouble(Option<CliError>);

impl LastTrouble {
    fn report<T>(&mut self, outcome: Result<T, CliError>) -> Option<T> {
        let trouble = outcome.as_ref().err();
        if self.0.as_ref() != trouble {
            self.0 = trouble.cloned();
            trouble.map(complain);
        }
        outcome.ok()
    }
}

pub(super) async fn log(admin: &mut AppAdmin, app: &str, follow: bool, json: bool) -> Result<Exit, CliError> {
    let (mut cursor, mut last) = (LogCursor::default(), LastTrouble::default());
    let mut lines = cursor.next(admin, app).await?;
    let status = admin.ask::<AppStatus>("cannot read the status", call(Method::GET, app, "/status")).await;
    for host in status.map(|status| status.missing).unwrap_or_default() {
        output::err(format_args!("peer {host} is not responding, so its log lines are missing"));
    }
    if lines.is_empty() {
        output::err(format_args!("the log of {app} is empty"));
    }
    let print = if json { print_json } else { print };
    while print(&lines).is_ok() {
        if !follow {
            return Ok(Exit::Done);
        }
        sleep(LOOK_EVERY).await;
        // Keep polling after an error, because the peer may be restarting.
        lines = last.report(cursor.next(admin, app).await).unwrap_or_default();
    }
    Ok(Exit::Interrupted)
}

pub(super) async fn dev(admin: &mut AppAdmin, args: &AppFileArgs) -> Result<Exit, CliError> {
    let (app, file) = (app_name(args), &args.file);
    let (mut cursor, mut last) = (LogCursor::default(), LastTrouble::default());
    // An invalid path, address or token is fatal, but an error in the app's code is not.
    read(file)?;
    let mut exists = admin.apps().await?.iter().any(|it| it.name == app);
    if exists {
        // Skip the existing log lines, which came from earlier versions of the app.
        cursor.next(admin, &app).await?;
    }
    output::err(format_args!("deploying {} whenever it is saved; press Ctrl-C to stop", file.display()));
    let mut watcher = SourceWatcher::default();
    loop {
        if let Some(code) = watcher.poll(file) {
            match async { upload(admin, args, code?, false).await }.await {
                Ok(()) => exists = true,
                Err(trouble) => {
                    complain(&trouble);
                    output::err("waiting for the next save");
                }
            }
        }
        if exists && print(&last.report(cursor.next(admin, &app).await).unwrap_or_default()).is_err() {
            return Ok(Exit::Interrupted);
        }
        sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_line_of_another_peer_is_shown_and_none_is_shown_twice() {
        let line =
            |host: &str, time| LogLine { time, host: host.into(), handler: "h".into(), text: "t".into() };
        let mut cursor = LogCursor::default();
        assert_eq!(cursor.advance(vec![line("a", 1), line("a", 5)]).len(), 2);
        let all = vec![line("a", 1), line("b", 3), line("a", 5), line("a", 6)];
        assert_eq!(cursor.advance(all.clone()), [line("b", 3), line("a", 6)]);
        assert_eq!(cursor.advance(all), []);
    }
}
