//! The JSON bodies of the `/admin/apps` endpoints. Timestamps are microseconds since 1970.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The current state of an app across the cell.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppStatus {
    /// The app name.
    pub app: String,
    /// The active version.
    pub version: u64,
    /// The number of the app's workers, busy or idle.
    pub workers: u64,
    /// The app's handlers, by name.
    pub handlers: BTreeMap<String, HandlerStatus>,
    /// The peers that did not respond, and are therefore not included in the figures.
    pub missing: Vec<String>,
}

/// The current state of a handler. Rates and durations cover the last 5 to 10 seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HandlerStatus {
    /// The triggers that invoke the handler, apart from direct calls.
    pub on: Vec<String>,
    /// The approximate number of queued events, including those that are running or due later.
    pub waiting: u64,
    /// The number of calls and events that workers are processing.
    pub running: u64,
    /// The number of dead letters (events that failed permanently).
    pub dead: u64,
    /// The time since the oldest queued event became due.
    pub oldest_seconds: f64,
    /// The rate of completed calls and events, including rejected ones.
    pub done_per_second: f64,
    /// The rate of failed attempts.
    pub failed_per_second: f64,
    /// The median duration of a call or event, including the commit.
    pub p50_millis: f64,
    /// The 99th percentile duration of a call or event, including the commit.
    pub p99_millis: f64,
    /// Events emitted per second, keyed by `app@handler`.
    pub emits_per_second: BTreeMap<String, f64>,
}

/// A log message or failure from a handler.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogLine {
    /// When the line was logged, in microseconds since 1970.
    pub time: u64,
    /// The peer that logged the line.
    pub host: String,
    /// The handler's name.
    pub handler: String,
    /// The message text.
    pub text: String,
}

/// A dead letter: an event that failed permanently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadEvent {
    /// Identifies the event in requests to retry or drop it.
    pub id: String,
    /// The handler's name.
    pub handler: String,
    /// The event key, with non-text bytes escaped.
    pub key: Option<String>,
    /// When the event became a dead letter, in microseconds since 1970.
    pub time: u64,
    /// The error from the last attempt.
    pub error: String,
    /// The ID of the run that the event belonged to.
    pub run: Option<String>,
    /// The steps that a workflow has finished.
    pub steps: Vec<StepInfo>,
}

/// A finished step of a workflow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepInfo {
    /// A description such as `step "pay"` or `a sleep`.
    pub name: String,
    /// When the step finished, or the sleep began.
    pub time: u64,
    /// The beginning of the result's JSON text, if there is a result.
    pub result: Option<String>,
    /// The beginning of the error, if the step failed.
    pub error: Option<String>,
}

/// An event that is queued, running, sleeping or waiting for a retry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WaitingEvent {
    /// Identifies the event until it has finished.
    pub id: String,
    /// The handler's name.
    pub handler: String,
    /// The event key, with non-text bytes escaped.
    pub key: Option<String>,
    /// The ID of the event's run.
    pub run: Option<String>,
    /// The user or app that sent the event.
    pub caller: Option<String>,
    /// The earliest time of the next attempt.
    pub due: u64,
    /// The number of failed attempts since the event last made progress.
    pub attempts: u8,
    /// The error from the last of those attempts.
    pub error: Option<String>,
    /// The steps that a workflow has finished.
    pub steps: Vec<StepInfo>,
    /// The ID of the run that the workflow has called and is waiting for.
    pub waits_for: Option<String>,
}

/// A call or event together with the events that it has emitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunInfo {
    /// The run's ID.
    pub id: String,
    /// The name of the first handler or event.
    pub handler: String,
    /// When the run was created.
    pub time: u64,
    /// `running`, `succeeded`, `rejected`, `failed` or `cancelled`.
    pub state: String,
    /// The number of events so far, including those that have finished.
    pub events: u64,
    /// Why the run did not succeed. For a run in progress, the latest failed attempt.
    pub error: Option<String>,
    /// The first 100 workflows that have finished. Empty unless the run was requested by ID.
    pub workflows: Vec<WorkflowInfo>,
}

/// A workflow that has finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowInfo {
    /// The handler, as `app@name`.
    pub handler: String,
    /// The workflow's steps.
    pub steps: Vec<StepInfo>,
}

/// One page of events or runs. A page may be empty even if more pages follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The events or runs.
    pub items: Vec<T>,
    /// The escaped `from` parameter for the next request, or `None` on the last page.
    pub next: Option<String>,
}

/// Administrative information about an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppInfo<Manifest = serde_json::Value> {
    /// The app name.
    pub name: String,
    /// The active version.
    pub version: u64,
    /// A one-line summary of the handlers.
    pub handlers: String,
    /// Whether the app has code that runs directly on the peers.
    pub built_in: bool,
    /// The app's manifest.
    pub manifest: Manifest,
    /// The versions that are kept, oldest first.
    pub versions: Vec<VersionInfo>,
    /// Whether the app is paused: calls are rejected, and events stay queued.
    pub paused: bool,
    /// The names of the app's secrets, and whether each has a value. A restore omits the values.
    pub secrets: BTreeMap<String, bool>,
    /// Warnings for the app's author, returned after a deployment or a rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A version of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// The version number.
    pub version: u64,
    /// When the version was activated, in microseconds since 1970.
    pub time: u64,
}

/// The response to a request to retry or drop dead letters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleared {
    /// The number of events affected.
    pub events: usize,
}

/// The response to one request in a paginated replay of a table's rows as events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayPage {
    /// The number of rows replayed as events.
    pub rows: usize,
    /// The escaped `from` parameter for the next request. `None` when the replay is complete.
    pub next: Option<String>,
}
