//! The JSON bodies of the `/admin/apps` endpoints. Timestamps are microseconds since 1970.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The present state of an app in the whole cell.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppStatus {
    /// Its name.
    pub app: String,
    /// The version in force.
    pub version: u64,
    /// The number of its workers that run or wait for work.
    pub workers: u64,
    /// Its handlers by name.
    pub handlers: BTreeMap<String, HandlerStatus>,
    /// The peers that did not answer. The figures lack their part.
    pub missing: Vec<String>,
}

/// The present state of a handler. Rates and durations are those of the last 5 to 10 seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HandlerStatus {
    /// What starts it besides calls.
    pub on: Vec<String>,
    /// The approximate number of its events, also of those that run or are due later.
    pub waiting: u64,
    /// The number of its calls and events that are in a worker.
    pub running: u64,
    /// The number of its events that have failed for good.
    pub dead: u64,
    /// For how long its oldest event has been due.
    pub oldest_seconds: f64,
    /// Calls and events that have ended, also with a refusal.
    pub done_per_second: f64,
    /// Attempts that have failed.
    pub failed_per_second: f64,
    /// The median duration of a call or event, with its commit.
    pub p50_millis: f64,
    /// The 99th percentile of that duration.
    pub p99_millis: f64,
    /// The events that it emits each second, by `app@handler`.
    pub emits_per_second: BTreeMap<String, f64>,
}

/// A line that a handler has logged, or one of its failures.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogLine {
    /// When.
    pub time: u64,
    /// On which peer.
    pub host: String,
    /// The handler's name.
    pub handler: String,
    /// The line.
    pub text: String,
}

/// An event that has failed for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadEvent {
    /// Names it in requests to retry or drop it.
    pub id: String,
    /// The handler's name.
    pub handler: String,
    /// Its key, with escapes for bytes that are not text.
    pub key: Option<String>,
    /// When it was given up.
    pub time: u64,
    /// Why its last attempt has failed.
    pub error: String,
}

/// An app, as its administrator sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppInfo<Manifest = serde_json::Value> {
    /// Its name.
    pub name: String,
    /// The version in force.
    pub version: u64,
    /// Its handlers in one line.
    pub handlers: String,
    /// Whether it has code that the peers run themselves.
    pub built_in: bool,
    /// What it says about itself.
    pub manifest: Manifest,
    /// The versions that are kept, the oldest first.
    pub versions: Vec<VersionInfo>,
    /// Whether its calls are rejected, and its events wait.
    pub paused: bool,
    /// In the response to a deployment or a rollback: what its author should know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A version of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// Its number.
    pub version: u64,
    /// When it was put in force, in microseconds since 1970.
    pub time: u64,
}

/// The answer to a request to retry or drop dead events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleared {
    /// Their number.
    pub events: usize,
}

/// One step of a replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayPage {
    /// The number of rows that have become events.
    pub rows: usize,
    /// The next value of the parameter `from`, with its escapes. `None` at the end.
    pub next: Option<String>,
}
