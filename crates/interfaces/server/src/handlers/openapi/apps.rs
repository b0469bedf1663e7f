//! The descriptions of the routes of apps.

use super::Facts;
use crate::http::route::{AppRoute, Verb};

pub(super) fn describe(route: AppRoute, verb: Verb) -> Facts {
    const ANY: Option<(&str, &str)> = Some(("*/*", "Value"));
    let (summary, parameters, body) = match (route, verb) {
        (AppRoute::Call, Verb::Post) => {
            ("Run a handler, or send an event.", vec!["Transaction-ID", "Prefer", "delay", "due"], ANY)
        }
        (AppRoute::Call, _) => {
            ("Run a handler that only reads. The parameters are its data.", vec!["Read-TxClock"], None)
        }
        (AppRoute::Run, Verb::Delete) => ("Drop the remaining events of a run.", vec!["run"], None),
        (AppRoute::Run, _) => {
            ("The replies of a run, or the status of the app.", vec!["run", "runWait"], None)
        }
        (AppRoute::Work, _) => {
            ("For external workers: report on a call, and take the next one.", vec!["Call"], ANY)
        }
        (AppRoute::List, _) => ("The apps.", vec![], None),
        (AppRoute::Document, Verb::Put) => {
            ("Upload JavaScript, WebAssembly or a manifest.", vec!["If-Match", "onlyAbsent"], ANY)
        }
        (AppRoute::Document, Verb::Delete) => ("Remove an app, and drop its events.", vec![], None),
        (AppRoute::Document, _) => ("The manifest and the versions of an app.", vec![], None),
        (AppRoute::Code, _) => ("The code of an app.", vec![], None),
        (AppRoute::Status, _) => ("The queues, rates and durations of an app's handlers.", vec![], None),
        (AppRoute::Log, _) => ("The latest lines of an app's log.", vec!["logAfter"], None),
        (AppRoute::Rollback, _) => ("Put an earlier version in force again.", vec!["toVersion"], None),
        (AppRoute::Dead, Verb::Post) => ("Retry dead events.", vec!["deadId"], None),
        (AppRoute::Dead, Verb::Delete) => ("Drop dead events.", vec!["deadId"], None),
        (AppRoute::Dead, _) => ("The events that have failed for good.", vec![], None),
        (AppRoute::Replay, _) => (
            "Send the next old rows to a trigger.",
            vec!["trigger", "triggerTable", "since", "fromPage"],
            None,
        ),
    };
    let (media, more): (_, &[_]) = match route {
        AppRoute::Call | AppRoute::Run => {
            ("*/*", &[(202, "Durable, and not over yet."), (204, "Done, without a reply.")])
        }
        AppRoute::Work => ("*/*", &[(204, "No call has come.")]),
        AppRoute::Code => ("application/octet-stream", &[]),
        _ => ("application/json", &[]),
    };
    Facts {
        summary,
        parameters,
        body,
        answers: [&[(200, "Done.")], more].concat(),
        media: Some(media),
        schema: None,
    }
}

/// As [`super::groups::PARAMETERS`].
pub(super) const PARAMETERS: &[(&str, &str, &str, bool, &str)] = &[
    ("app", "app", "path", true, "The app's name."),
    ("handler", "handler", "path", true, "The name of a handler, or of an event that handlers are on."),
    ("delay", "in", "query", false, "Run it after this time, such as 10m."),
    ("due", "at", "query", false, "Run it at this time."),
    ("run", "run", "query", false, "The ID of the run, from the header Location."),
    ("runWait", "wait", "query", false, "How many seconds to wait for the end of the run."),
    ("Call", "Call", "header", false, "The attempt that the body reports on."),
    ("logAfter", "after", "query", false, "Only lines after this time."),
    ("toVersion", "to", "query", false, "The version. Without it, the previous one."),
    ("deadId", "id", "query", false, "Only this event."),
    ("trigger", "handler", "query", true, "The handler."),
    ("triggerTable", "table", "query", false, "The table, if the handler is on several."),
];
