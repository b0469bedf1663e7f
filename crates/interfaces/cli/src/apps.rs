//! `skein app`: deploys apps, and manages their versions and events.

mod bundle;
mod follow;
mod runs;
mod secrets;
mod top;

use crate::admin::{connection, parse, request};
use crate::args::{AdminArgs, AppArgs, AppFileArgs, AppVerb, DeadArgs, ReplayArgs};
use crate::client::{Call, Connection, HttpResponse, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::{columns, confirmed};
use crate::rows::printable;
use crate::units::date_and_time;
use http::Method;
use serde::de::DeserializeOwned;
use skein_api::apps::{AppInfo, Cleared, DeadEvent, ReplayPage};
use std::path::Path;

const NO_APPS: &str = "there are no apps; deploy one with `skein app deploy FILE`";

/// Runs `skein app`.
pub async fn run(AppArgs { admin, verb }: AppArgs) -> Result<Exit, CliError> {
    let admin = &mut AppAdmin { connection: connection(&admin, "cannot use --url")?, args: admin };
    let outcome = match &verb {
        AppVerb::Put { file, json } => put(admin, file, *json).await,
        AppVerb::List { json } => list(admin, *json).await,
        AppVerb::Dev(file) => follow::dev(admin, file).await,
        AppVerb::Log { app, follow, json } => follow::log(admin, app, *follow, *json).await,
        AppVerb::Top { app, json } => top::top(admin, app.as_deref(), *json).await,
        AppVerb::Rollback { app, to, json } => roll_back(admin, app, *to, *json).await,
        AppVerb::Pause { app } => switch(admin, app, "pause").await,
        AppVerb::Resume { app } => switch(admin, app, "resume").await,
        AppVerb::Events(args) => runs::events(admin, args).await,
        AppVerb::Runs(args) => runs::runs(admin, args).await,
        AppVerb::Secret(verb) => secrets::run(admin, verb).await,
        AppVerb::Dead(args) => dead(admin, args).await,
        AppVerb::Replay(args) => replay(admin, args).await,
        AppVerb::Remove { app, yes } => remove(admin, app, *yes).await,
    };
    Ok(outcome.unwrap_or_else(|trouble| complain(&trouble)))
}

/// The admin port of a cell.
struct AppAdmin {
    args: AdminArgs,
    connection: Connection,
}

impl AppAdmin {
    async fn request(&mut self, what: &str, call: Call) -> Result<HttpResponse, CliError> {
        request(&mut self.connection, &self.args, what, call).await
    }

    async fn ask<T: DeserializeOwned>(&mut self, what: &str, call: Call) -> Result<T, CliError> {
        parse(&self.request(what, call).await?, what)
    }

    async fn apps(&mut self) -> Result<Vec<AppInfo>, CliError> {
        self.ask("cannot list the apps", Call::new(Method::GET, "/admin/apps")).await
    }
}

/// Builds a request for an app. `rest` is appended to the path after the app name.
fn call(method: Method, app: &str, rest: &str) -> Call {
    Call::new(method, format!("/admin/apps/{}{rest}", path_segment(app)))
}

/// Escapes terminal control characters in text from an app. Continuation lines are prefixed with
/// `indent`, so that stack traces stay readable and cannot be mistaken for the command's own
/// output.
fn harmless(text: &str, indent: &str) -> String {
    let lines: Vec<_> = text.trim_end().split('\n').map(|line| printable(line.as_bytes())).collect();
    lines.join(&format!("\n{indent}"))
}

/// Prints an error that may contain text from an app.
fn complain(trouble: &CliError) -> Exit {
    output::err(harmless(&trouble.render(), ""));
    trouble.exit()
}

fn app_name(AppFileArgs { file, name }: &AppFileArgs) -> String {
    name.clone().unwrap_or_else(|| file.file_stem().unwrap_or_default().to_string_lossy().into_owned())
}

fn read(file: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(file)
        .map_err(|e| CliError::new(Exit::Failed, format!("cannot read {}", file.display())).because_of(&e))
}

fn report(app: &AppInfo, json: bool) {
    let AppInfo { name, version, handlers, warnings, .. } = app;
    match json {
        true => output::out(serde_json::json!(app)),
        false => {
            output::out(harmless(&format!("deployed {name} version {version} (handlers: {handlers})"), "  "))
        }
    }
    warnings.iter().for_each(|warning| output::err(format_args!("warning: {warning}")));
}

async fn switch(admin: &mut AppAdmin, app: &str, verb: &str) -> Result<Exit, CliError> {
    let what = format!("cannot {verb} app {app}");
    secrets::warn_of_missing_values(&admin.ask(&what, call(Method::POST, app, &format!("/{verb}"))).await?);
    output::out(format_args!("{app}: {verb}d"));
    Ok(Exit::Done)
}

async fn upload(admin: &mut AppAdmin, args: &AppFileArgs, code: Vec<u8>, json: bool) -> Result<(), CliError> {
    let name = app_name(args);
    let what = format!("cannot deploy {} as app {name}", args.file.display());
    let uploaded = admin.ask(&what, call(Method::PUT, &name, "").body(code)).await;
    let app = uploaded.map_err(|trouble| match skein_model::is_table_name(&name) {
        true => trouble,
        false => trouble.next("choose another name with --name"),
    })?;
    report(&app, json);
    Ok(())
}

async fn put(admin: &mut AppAdmin, args: &AppFileArgs, json: bool) -> Result<Exit, CliError> {
    upload(admin, args, bundle::load(&args.file)?, json).await.map(|()| Exit::Done)
}

async fn list(admin: &mut AppAdmin, json: bool) -> Result<Exit, CliError> {
    let apps = admin.apps().await?;
    let line = |app: &AppInfo| {
        let earlier = app.versions.iter().filter(|it| it.version != app.version);
        let earlier: Vec<String> = earlier.map(|it| it.version.to_string()).collect();
        [
            format!("{}{}", app.name, if app.paused { " (paused)" } else { "" }),
            app.version.to_string(),
            app.versions.last().map_or_else(|| "-".to_owned(), |it| date_and_time(it.time)),
            if earlier.is_empty() { "-".to_owned() } else { earlier.join(",") },
            if app.built_in { "built-in" } else { "external" }.to_owned(),
            harmless(&app.handlers, "  "),
        ]
    };
    let head = ["NAME", "VERSION", "DEPLOYED", "PREVIOUS", "WORKERS", "HANDLERS"].map(str::to_owned);
    let lines: Vec<_> = [head].into_iter().chain(apps.iter().map(line)).collect();
    match json {
        true => output::out(serde_json::json!(apps)),
        false if apps.is_empty() => output::out(NO_APPS),
        false => output::out(columns(&lines).trim_end()),
    }
    Ok(Exit::Done)
}

async fn roll_back(admin: &mut AppAdmin, app: &str, to: Option<u64>, json: bool) -> Result<Exit, CliError> {
    let query = to.map(|to| format!("?to={to}")).unwrap_or_default();
    let call = call(Method::POST, app, &format!("/rollback{query}"));
    let app: AppInfo = admin.ask(&format!("cannot roll back app {app}"), call).await?;
    report(&app, json);
    if json {
        return Ok(Exit::Done);
    }
    output::out(format_args!(
        "the new version is a copy of version {}",
        to.unwrap_or(app.version.saturating_sub(2))
    ));
    Ok(Exit::Done)
}

async fn dead(
    admin: &mut AppAdmin,
    DeadArgs { app, retry, drop, json }: &DeadArgs,
) -> Result<Exit, CliError> {
    let (id, method, verb, done) = match (retry, drop) {
        (Some(id), _) => (id, Method::POST, "retry", "queued again"),
        (_, Some(id)) => (id, Method::DELETE, "drop", "dropped"),
        _ => return list_dead(admin, app, *json).await,
    };
    let query = if id == "all" { String::new() } else { format!("?id={}", path_segment(id)) };
    let what = format!("cannot {verb} dead letters of app {app}");
    let Cleared { events } = admin.ask(&what, call(method, app, &format!("/dead{query}"))).await?;
    output::out(format_args!("{app}: {} {done}", output::count(events, "event")));
    Ok(Exit::Done)
}

async fn list_dead(admin: &mut AppAdmin, app: &str, json: bool) -> Result<Exit, CliError> {
    let what = format!("cannot list the dead letters of app {app}");
    let mut events: Vec<DeadEvent> = admin.ask(&what, call(Method::GET, app, "/dead")).await?;
    events.sort_by_key(|event| event.time);
    if json {
        output::out(serde_json::json!(events));
    } else if events.is_empty() {
        output::out(format_args!("{app} has no dead letters"));
    } else {
        events.iter().map(dead_entry).for_each(output::out);
        output::out(format_args!("\nto retry them:  skein app dead-letters {app} --retry all"));
    }
    Ok(Exit::Done)
}

fn dead_entry(DeadEvent { id, handler, key, time, error, steps, .. }: &DeadEvent) -> String {
    let steps = runs::step_lines(steps);
    let key = key.as_ref().map(|key| format!("  key {key:?}")).unwrap_or_default();
    harmless(&format!("{}  {handler}{key}\nID {id}{steps}\n{error}", date_and_time(*time)), "    ")
}

async fn replay(admin: &mut AppAdmin, args: &ReplayArgs) -> Result<Exit, CliError> {
    let ReplayArgs { app, handler, since, table } = args;
    let mut path = format!("/replay?handler={}", path_segment(handler));
    path.extend(table.as_ref().map(|table| format!("&table={}", path_segment(table))));
    path.extend(since.map(|since| format!("&since={}", since.0)));
    let (mut rows, mut from) = (0, String::new());
    loop {
        let what = match rows {
            0 => format!("cannot send rows to {app}@{handler}"),
            _ => format!("failed after sending {} to {app}@{handler}", output::count(rows, "row")),
        };
        let page: ReplayPage = admin.ask(&what, call(Method::POST, app, &format!("{path}{from}"))).await?;
        rows += page.rows;
        let Some(next) = page.next else { break };
        from = format!("&from={next}");
    }
    output::out(format_args!("{app}: {} queued for {handler}", output::count(rows, "row")));
    Ok(Exit::Done)
}

async fn remove(admin: &mut AppAdmin, app: &str, yes: bool) -> Result<Exit, CliError> {
    let what = format!("cannot remove app {app}");
    if !yes {
        // Report an unknown name before asking for confirmation.
        admin.request(&what, call(Method::GET, app, "")).await?;
        output::err(format_args!(
            "This removes app {app} with all its versions, and discards its events. The rows in its tables \
             are kept."
        ));
        if !confirmed()? {
            output::err("nothing changed");
            return Ok(Exit::Done);
        }
    }
    admin.request(&what, call(Method::DELETE, app, "")).await?;
    output::out(format_args!("{app}: removed"));
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_event_cannot_control_the_terminal_or_forge_an_entry() {
        let event = DeadEvent {
            id: "0a".into(),
            handler: "ship".into(),
            key: Some("a\nb".into()),
            time: 0,
            run: None,
            steps: Vec::new(),
            error: "\x1b[2J\u{9b}no\r\nat ship\n".into(),
        };
        assert_eq!(
            dead_entry(&event),
            "1970-01-01T00:00:00Z  ship  key \"a\\nb\"\n    ID 0a\n    \\u{1b}[2J\\u{9b}no\\r\n    at ship"
        );
    }
}
