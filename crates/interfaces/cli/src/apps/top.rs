//! `skein app top`: a live view of app and handler metrics.

use super::{AppAdmin, NO_APPS, call, harmless};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use http::Method;
use skein_api::apps::{AppInfo, AppStatus, HandlerStatus};
use std::io::{self, IsTerminal as _};
use std::time::Duration;

const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// Moves the cursor to the top left and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// The status of an app, whether the peers start its workers, and whether it is paused.
type AppFigures = (AppStatus, bool, bool);

pub(super) async fn top(admin: &mut AppAdmin, app: Option<&str>, json: bool) -> Result<Exit, CliError> {
    let apps = look(admin, app).await?;
    if json {
        let all: Vec<&AppStatus> = apps.iter().map(|(status, ..)| status).collect();
        output::out(if app.is_some() { serde_json::json!(all.first()) } else { serde_json::json!(all) });
        return Ok(Exit::Done);
    }
    let mut text = screen(&apps);
    if !io::stdout().is_terminal() {
        output::out(text);
        return Ok(Exit::Done);
    }
    loop {
        output::out(format_args!("{CLEAR_SCREEN}{text}"));
        tokio::time::sleep(REFRESH_EVERY).await;
        // Display the error instead of exiting, because the peer may be restarting.
        text = look(admin, app).await.map_or_else(|it| harmless(&it.render(), ""), |apps| screen(&apps));
    }
}

async fn look(admin: &mut AppAdmin, app: Option<&str>) -> Result<Vec<AppFigures>, CliError> {
    let what = |app: &str| format!("cannot show the state of app {app}");
    let apps: Vec<AppInfo> = match app {
        Some(app) => vec![admin.ask(&what(app), call(Method::GET, app, "")).await?],
        None => admin.apps().await?,
    };
    let mut found = Vec::new();
    for AppInfo { name, built_in, paused, .. } in apps {
        found.push((admin.ask(&what(&name), call(Method::GET, &name, "/status")).await?, built_in, paused));
    }
    Ok(found)
}

fn screen(apps: &[AppFigures]) -> String {
    match apps {
        [] => NO_APPS.to_owned(),
        _ => harmless(&apps.iter().map(render).collect::<Vec<_>>().join("\n"), ""),
    }
}

fn render((status, is_built_in, is_paused): &AppFigures) -> String {
    let AppStatus { app, version, workers, handlers, missing } = status;
    let workers = match (workers, is_built_in) {
        _ if *is_paused => format!("PAUSED until you run `skein app resume {app}`"),
        (0, true) => "no worker; the next call or event starts one".to_owned(),
        (0, false) => {
            format!("NO WORKER; events are queued until an external worker polls /admin/work/{app}")
        }
        _ => output::count(*workers as usize, "worker"),
    };
    let head = ["HANDLER", "WAITING", "RUNNING", "DONE/S", "FAILED/S", "DEAD", "OLDEST", "P50", "P99", "ON"];
    let lines: Vec<_> = [head.map(str::to_owned)].into_iter().chain(handlers.iter().map(cells)).collect();
    let mut text = format!("{app}: version {version}, {workers}\n{}", columns(&lines));
    for (name, handler) in handlers {
        for (to, rate) in &handler.emits_per_second {
            text += &format!("{name} -> {to}: {} events/s\n", figure(*rate));
        }
    }
    if handlers.values().any(|handler| handler.dead != 0) {
        text +=
            &format!("some events have failed permanently; list them with `skein app dead-letters {app}`\n");
    }
    if !missing.is_empty() {
        text += &format!("these figures exclude {}, which did not respond\n", missing.join(", "));
    }
    text
}

fn cells((name, handler): (&String, &HandlerStatus)) -> [String; 10] {
    [
        name.clone(),
        handler.waiting.to_string(),
        handler.running.to_string(),
        figure(handler.done_per_second),
        figure(handler.failed_per_second),
        handler.dead.to_string(),
        duration(handler.oldest_seconds),
        duration(handler.p50_millis / 1000.0),
        duration(handler.p99_millis / 1000.0),
        handler.on.join(", "),
    ]
}

/// Formats a number, with a decimal place only where it is significant.
fn figure(number: f64) -> String {
    format!("{number:.*}", usize::from(0.0 < number && number < 10.0))
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..=0.0 => "-".to_owned(),
        ..1.0 => format!("{}ms", figure(seconds * 1000.0)),
        ..120.0 => format!("{}s", figure(seconds)),
        ..7200.0 => format!("{}m", figure(seconds / 60.0)),
        _ => format!("{}h", figure(seconds / 3600.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_says_what_is_missing_and_what_has_failed() {
        let send = HandlerStatus {
            waiting: 7,
            dead: 1,
            oldest_seconds: 180.0,
            done_per_second: 1234.5678,
            p50_millis: 0.42,
            ..HandlerStatus::default()
        };
        let handlers = [("send".to_owned(), send)].into();
        let status =
            AppStatus { app: "mail".into(), version: 2, workers: 0, handlers, missing: vec!["0x3".into()] };
        let text = render(&(status.clone(), false, false)).split_whitespace().collect::<Vec<_>>().join(" ");
        for part in
            ["NO WORKER", "send 7 0 1235 0 1 3.0m 0.4ms -", "skein app dead-letters mail", "exclude 0x3"]
        {
            assert!(text.contains(part), "{text}");
        }
        assert!(render(&(status.clone(), true, true)).contains("PAUSED"));
        assert!(render(&(status, true, false)).contains("the next call or event starts one"));
    }
}
