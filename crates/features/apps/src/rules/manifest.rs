//! App manifests, and the routing of events to handlers.

use super::error::AppError;
use super::schedule::Schedule;
use serde::{Deserialize, Serialize};
use skein_model::apps::{App, AppLimits, AppState, AppVersion, Handler, Manifest, QueueId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The maximum size of a manifest, in bytes. It is small because every peer keeps several versions
/// of each app in its catalog.
const DOCUMENT_BYTES_MAX: usize = 16 << 10;
const NAME_BYTES_MAX: usize = 64;
const BATCH_MAX: u16 = 1000;

/// The JSON representation of a manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AppDocument {
    /// The handler's table. The key passed to a call identifies a row in this table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    on: BTreeMap<String, Sources>,
    workflows: BTreeSet<String>,
    allow: Allowed,
    limits: AppLimits,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "each field of \"on\" must be a string or a list of strings")]
enum Sources {
    One(String),
    Many(Vec<String>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Allowed {
    fetch: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    history: bool,
}

impl AppDocument {
    /// Parses and validates a document. The error message is meant for the app's author.
    pub fn parse(json: &[u8]) -> Result<Manifest, String> {
        if DOCUMENT_BYTES_MAX < json.len() {
            return Err(format!("the manifest is {} bytes; the limit is {DOCUMENT_BYTES_MAX}", json.len()));
        }
        let AppDocument { table, on, workflows, allow, limits } =
            serde_json::from_slice(json).map_err(|why| format!("invalid manifest: {why}"))?;
        if on.is_empty() {
            return Err(
                "the app has no handlers; export a function, or declare a handler in \"on\"".to_owned()
            );
        }
        if let Some(name) = workflows.iter().find(|name| !on.contains_key(*name)) {
            return Err(format!("the workflow {name:?} is not among the handlers in \"on\""));
        }
        if let Some(host) = allow.fetch.iter().find(|it| it.is_empty() || it.contains(['/', '*', '@', ' '])) {
            return Err(format!(
                "each allow.fetch entry must be a host with an optional port, but got {host:?}"
            ));
        }
        check_limits(&limits)?;
        let mut handlers = BTreeMap::new();
        for (name, sources) in on {
            let sources = match sources {
                Sources::One(source) => vec![source],
                Sources::Many(sources) => sources,
            };
            let mut handler = Handler { is_workflow: workflows.contains(&name), ..Handler::default() };
            check_name(&name)?;
            for source in sources {
                add_source(&mut handler, &source)
                    .map_err(|why| format!("{name} subscribes to {source:?}, but {why}"))?;
            }
            handlers.insert(name, handler);
        }
        Ok(Manifest { table, handlers, fetch: allow.fetch, history: allow.history, limits })
    }

    /// Converts a manifest to its JSON representation.
    pub fn of(manifest: &Manifest) -> AppDocument {
        let handlers = manifest.handlers.iter();
        AppDocument {
            table: manifest.table.clone(),
            on: handlers.clone().map(|(name, it)| (name.clone(), Sources::Many(sources(it)))).collect(),
            workflows: handlers.filter(|(_, it)| it.is_workflow).map(|(name, _)| name.clone()).collect(),
            allow: Allowed { fetch: manifest.fetch.clone(), history: manifest.history },
            limits: manifest.limits,
        }
    }
}

fn check_limits(limits: &AppLimits) -> Result<(), String> {
    let ranges = [
        ("cpuMillis", limits.cpu_millis.into(), 1..=60_000),
        ("memoryBytes", limits.memory_bytes, 4 << 20..=2 << 30),
        ("workerSeconds", limits.worker_seconds.into(), 1..=86_400),
        ("runEvents", limits.run_events.into(), 1..=100_000_000),
        ("waitingEvents", limits.waiting_events.into(), 1..=1_000_000_000),
    ];
    match ranges.iter().find(|(_, value, range)| !range.contains(value)) {
        Some((name, _, range)) => {
            Err(format!("limits.{name} must be from {} to {}", range.start(), range.end()))
        }
        None => Ok(()),
    }
}

fn check_name(name: &str) -> Result<(), String> {
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"_$-".contains(&byte);
    if name.is_empty() || NAME_BYTES_MAX < name.len() || !name.bytes().all(is_fit) {
        return Err(format!(
            "{name:?} is not a valid name: use up to {NAME_BYTES_MAX} letters, digits, _ and -"
        ));
    }
    Ok(())
}

fn add_source(handler: &mut Handler, source: &str) -> Result<(), String> {
    match source.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        ["table", table] => _ = handler.tables.insert(table.to_owned()),
        ["table", _, "batch", _] if handler.is_workflow => {
            return Err("a workflow can process only one change at a time".into());
        }
        ["table", table, "batch", size] => {
            let size = size.parse().ok().filter(|size| (1..=BATCH_MAX).contains(size));
            handler.batch =
                Some(size.ok_or_else(|| format!("the batch size must be 1 to {BATCH_MAX} changes"))?);
            handler.tables.insert(table.to_owned());
        }
        [event] if let Some((app, name)) = event.split_once('@') => {
            check_name(app).and(check_name(name))?;
            handler.events.insert(event.to_owned());
        }
        ["every" | "daily", _, ..] | [_, _, _, _, _, ..] => {
            Schedule::parse(source)?;
            if handler.schedule.replace(source.to_owned()).is_some() {
                return Err("a handler can have at most one schedule".to_owned());
            }
        }
        _ => {
            let forms = r#""table T", "table T batch 500", "APP@EVENT", "every 1h", "daily 03:00""#;
            return Err(format!("a handler can subscribe only to {forms} or a five-field cron expression"));
        }
    }
    Ok(())
}

/// The handler's triggers in manifest syntax, excluding direct calls.
pub(crate) fn sources(handler: &Handler) -> Vec<String> {
    let batch = handler.batch.map(|size| format!(" batch {size}")).unwrap_or_default();
    let tables = handler.tables.iter().map(|table| format!("table {table}{batch}"));
    tables.chain(handler.events.iter().chain(&handler.schedule).cloned()).collect()
}

/// Lists the handlers of a version: `order, ship (table orders)`.
pub fn describe(version: &AppVersion) -> String {
    let line = |(name, handler): (&String, &Handler)| match sources(handler) {
        sources if sources.is_empty() => name.clone(),
        sources => format!("{name} ({})", sources.join(", ")),
    };
    version.manifest.handlers.iter().map(line).collect::<Vec<_>>().join(", ")
}

/// A handler that receives an event.
#[derive(Debug, Clone)]
pub(crate) struct Listener {
    pub(crate) app: Arc<App>,
    pub(crate) queue: QueueId,
}

impl Listener {
    /// The handler's name.
    pub(crate) fn handler(&self) -> Option<&str> {
        self.app.queues.iter().find(|(_, queue)| **queue == self.queue).map(|(name, _)| &name[..])
    }

    /// Whether the handler is a workflow in the app's active version.
    pub(crate) fn is_workflow(&self) -> bool {
        let handlers = &self.app.version.manifest.handlers;
        self.handler().and_then(|name| handlers.get(name)).is_some_and(|it| it.is_workflow)
    }
}

/// Rejects a direct call to a handler that is triggered by a table or a schedule, because the
/// handler could mistake the call's data for a real row change or tick.
pub(crate) fn check_callable(app: &App, name: &str) -> Result<(), AppError> {
    let handler = app.version.manifest.handlers.get(name);
    if handler.is_some_and(|it| !it.tables.is_empty() || it.schedule.is_some()) {
        let detail = format!(
            "{}@{name} is triggered by a table or a schedule, so calling it directly requires the \
             `access` permission",
            app.name
        );
        return Err(AppError::refused(403, detail));
    }
    Ok(())
}

/// The recipients of an event sent to `app@name`: the handler with that name if it exists, and
/// otherwise all handlers subscribed to the event.
pub(crate) fn addressed(state: &AppState, app: &Arc<App>, name: &str) -> Vec<Listener> {
    match app.queues.get(name).filter(|_| app.version.manifest.handlers.contains_key(name)) {
        Some(queue) => vec![Listener { app: app.clone(), queue: *queue }],
        None => listeners(state, app, name),
    }
}

/// The recipients of an event that an app emits: all subscribed handlers, plus the app's own
/// handler with the same name as the event, unless that handler subscribes to something else.
pub(crate) fn listeners(state: &AppState, emitter: &App, name: &str) -> Vec<Listener> {
    let (event, mut found) = (format!("{}@{name}", emitter.name), Vec::new());
    for app in state.apps.values() {
        for (own, handler) in &app.version.manifest.handlers {
            let is_named = app.name == emitter.name && own == name && sources(handler).is_empty();
            let queue = app.queues.get(own).filter(|_| is_named || handler.events.contains(&event));
            found.extend(queue.map(|queue| Listener { app: app.clone(), queue: *queue }));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::apps::AppChange;

    #[test]
    fn a_document_reads_back_and_its_faults_are_named() {
        let json = r#"{"on":{"a":["table t batch 5","x@y"],"b":"0 3 * * 1","c":[]},"workflows":["c"]}"#;
        let manifest = AppDocument::parse(json.as_bytes()).unwrap();
        assert_eq!(
            AppDocument::parse(&serde_json::to_vec(&AppDocument::of(&manifest)).unwrap()),
            Ok(manifest)
        );
        for (json, says) in [
            (r#"{}"#, "no handler"),
            (r#"{"on":{"a":"tables t"}}"#, "a handler can subscribe only to"),
            (r#"{"on":{"a":5}}"#, "list of strings"),
            (r#"{"on":{"a/b":[]}}"#, "is not a valid name"),
            (r#"{"on":{"a":["every 1h","every 2h"]}}"#, "one schedule"),
            (r#"{"on":{"a":"table t batch 5"},"workflows":["a"]}"#, "one change at a time"),
            (r#"{"on":{"a":[]},"allow":{"fetch":["https://x"]}}"#, "must be a host"),
            (r#"{"on":{"a":[]},"limits":{"cpuMillis":0}}"#, "cpuMillis"),
            (r#"{"on":{"a":[]},"tabel":"t"}"#, "unknown field"),
        ] {
            let why = AppDocument::parse(json.as_bytes()).unwrap_err();
            assert!(why.contains(says), "{json}: {why}");
        }
    }

    #[test]
    fn a_handler_that_emits_its_own_name_into_a_pipeline_does_not_hear_it() {
        let json = br#"{"on":{"index":"s@text","plain":[],"text":"s@up","thumb":"s@up"}}"#;
        let manifest = AppDocument::parse(json).unwrap();
        let (mut state, time) = (AppState::default(), Default::default());
        let put = AppChange::Put("s".into(), AppVersion { number: 1, code: None, manifest, time });
        state.change(&put, &Default::default()).unwrap();
        let names = |found: Vec<Listener>| {
            found.iter().map(|it| state.owner(it.queue).unwrap().1).collect::<Vec<_>>()
        };
        let app = &state.apps["s"];
        assert_eq!(names(listeners(&state, app, "text")), ["index"]);
        assert_eq!(names(listeners(&state, app, "plain")), ["plain"]);
        assert_eq!(names(addressed(&state, app, "text")), ["text"]);
        assert_eq!(names(addressed(&state, app, "up")), ["text", "thumb"]);
    }
}
