//! App metadata in the catalog. See `crates/features/apps/README.md` for the execution model.

mod event;
mod idempotency;
mod secrets;

pub use event::{ChangedValue, EventKey, RowChange, lane_hash};
pub use idempotency::{Ancestry, Provenance, RecordKey};
pub use secrets::{Secret, Secrets};

use crate::system_tables::{
    APP_CHANGED_VALUES, APP_CODE, APP_EVENTS, APP_RUN_EXPIRY, APP_RUNS, DEAD_LETTERS, MARKERS,
};
use crate::{Marker, RowOp, Schema, Slice, TableId, TxClock, WriteOp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The system tables used by apps, in ascending order.
pub const APP_TABLES: [TableId; 6] =
    [APP_EVENTS, APP_RUNS, DEAD_LETTERS, APP_CODE, APP_RUN_EXPIRY, APP_CHANGED_VALUES];
/// The key under which [`APP_CODE`] stores a copy of the [`AppState`].
pub const STATE_KEY: &[u8] = b"apps";

/// The maximum number of apps in a cell.
const APPS_MAX: usize = 256;
/// The maximum number of distinct handler names over the lifetime of one app.
const QUEUES_MAX: usize = 1024;
/// The number of app versions retained for rollback. Versions in use by workflows are retained
/// separately.
const VERSIONS_KEPT: usize = 10;

/// Identifies the event queue of one handler. IDs are never reused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueueId(pub u32);

/// An app's declared handlers and settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The handler's table. The key passed to a call identifies a row in this table.
    pub table: Option<String>,
    /// The handlers by name.
    pub handlers: BTreeMap<String, Handler>,
    /// The hosts that the app's workflows may fetch from.
    pub fetch: Vec<String>,
    /// Whether callers may run the app's handlers at a past timestamp.
    pub history: bool,
    /// The app's resource limits.
    pub limits: AppLimits,
}

/// An app function and its triggers, other than direct calls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handler {
    /// Whether the handler is a workflow rather than a single transaction.
    pub is_workflow: bool,
    /// The events that the handler subscribes to, as `app@name`.
    pub events: BTreeSet<String>,
    /// The tables whose writes trigger the handler.
    pub tables: BTreeSet<String>,
    /// If set, the handler receives batches of up to this many changes.
    pub batch: Option<u16>,
    /// The schedule expression.
    pub schedule: Option<String>,
}

/// The limits that an app can set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct AppLimits {
    /// The CPU time limit of a transaction in a built-in worker.
    pub cpu_millis: u32,
    /// The memory limit of a built-in worker.
    pub memory_bytes: u64,
    /// The inactivity timeout for an external worker that is processing an event.
    pub worker_seconds: u32,
    /// The maximum number of events in one run.
    pub run_events: u32,
    /// The queue length limit per handler and cohort. Clients cannot add events to a queue that has
    /// reached it.
    pub waiting_events: u32,
}

impl Default for AppLimits {
    fn default() -> AppLimits {
        AppLimits {
            cpu_millis: 1000,
            memory_bytes: 64 << 20,
            worker_seconds: 60,
            run_events: 1_000_000,
            waiting_events: 1_000_000,
        }
    }
}

/// Deployed code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// Identifies the code's row in [`APP_CODE`]. Each deployment has a new ID, so deleting old
    /// code cannot affect another deployment.
    pub id: u64,
    /// The SHA-256 of the code.
    pub digest: [u8; 32],
}

/// One deployment of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppVersion {
    /// The version number. Starts at 1 and increases with each deployment or rollback.
    pub number: u64,
    /// `None` if external workers run the handlers.
    pub code: Option<Code>,
    /// The app's manifest.
    pub manifest: Manifest,
    /// The timestamp at which this version was activated.
    pub time: TxClock,
}

/// An app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    /// The app name, which is also the name of the user that the app runs as.
    pub name: String,
    /// The active version.
    pub version: Arc<AppVersion>,
    /// The retained earlier versions, oldest first.
    pub earlier: Vec<Arc<AppVersion>>,
    /// The table ID with which the keys of calls and events are hashed. Their order and their
    /// deduplication depend on the hash, so only a deployment with another `table` changes this ID.
    key_table: TableId,
    /// The queues of all current and former handlers.
    pub queues: BTreeMap<String, QueueId>,
    /// For each handler with a schedule, the [`AppState::version`] that introduced the schedule.
    pub schedules: BTreeMap<String, u32>,
    /// Whether the app is paused. Calls to a paused app are rejected, and its events stay queued.
    pub is_paused: bool,
    /// The app's secrets, which all of its versions share.
    pub secrets: Secrets,
}

impl App {
    /// The hash that places the calls with this key.
    pub fn key_hash(&self, key: &[u8]) -> u32 {
        lane_hash(self.key_table, key)
    }

    /// The table ID that [`App::key_hash`] uses.
    pub fn key_table(&self) -> TableId {
        self.key_table
    }

    /// All retained versions, oldest first.
    pub fn versions(&self) -> impl DoubleEndedIterator<Item = &Arc<AppVersion>> {
        self.earlier.iter().chain([&self.version])
    }
}

/// A trigger, which enqueues an event for each write to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trigger {
    /// The table.
    pub table: TableId,
    /// The queue.
    pub queue: QueueId,
    /// `false` for a trigger that was removed.
    pub is_on: bool,
    /// The [`AppState::version`] of the last change.
    pub since: u32,
}

/// The apps deployed in a cell.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppState {
    /// Incremented on every change. Zero if the cell has never had an app.
    pub version: u32,
    /// The latest state version whose triggers and schedules have been installed by the cohorts.
    pub settled: u32,
    /// The apps by name.
    pub apps: BTreeMap<String, Arc<App>>,
    /// All triggers, including removed triggers that some cohort may still have.
    pub triggers: Vec<Trigger>,
    queues: u32,
}

/// A change to the [`AppState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppChange {
    /// Activates a new version of an app, provided that its number directly follows the active
    /// version's number.
    Put(String, AppVersion),
    /// Removes an app. Its events are dropped when they are due.
    Remove(String),
    /// Records that the cohorts have installed the triggers and schedules of this version.
    Settled(u32),
    /// Installs the apps in a restored cell, all paused.
    Restored(AppState),
    /// Pauses (`true`) or resumes (`false`) an app.
    Pause(String, bool),
    /// Sets or removes a secret, given the names of the app and of the secret.
    Secret(String, String, Option<Secret>),
    /// Makes the dispatchers reread their queues, after an operator has changed this app's events.
    EventsChanged(String),
}

impl AppState {
    /// The app and handler name that a queue belongs to.
    pub fn owner(&self, queue: QueueId) -> Option<(&Arc<App>, &str)> {
        self.apps.values().find_map(|app| Some((app, &app.queues.iter().find(|it| *it.1 == queue)?.0[..])))
    }

    /// Returns the operations that install pending trigger changes in the cohorts that own
    /// `slices`.
    pub fn markers(&self, slices: &[Slice]) -> Vec<RowOp> {
        let triggers = self.triggers.iter().filter(|it| self.settled < it.since);
        let markers = triggers.flat_map(|it| slices.iter().map(move |slice| Marker::of_trigger(it, *slice)));
        markers.map(|it| RowOp::new(MARKERS, it.key(), WriteOp::Update(Marker::value()))).collect()
    }

    /// Applies a change.
    ///
    /// # Errors
    ///
    /// Returns a user-facing message if the change is rejected. The state may have been partly
    /// modified, so the caller must discard it.
    pub fn change(&mut self, change: &AppChange, schema: &Schema) -> Result<(), String> {
        match change {
            AppChange::Put(name, version) => self.put(name, version, schema)?,
            AppChange::Remove(name) => {
                self.apps.remove(name).ok_or_else(|| format!("there is no app {name}"))?;
            }
            AppChange::Settled(version) => {
                self.settled = self.settled.max(*version);
                self.triggers.retain(|it| it.is_on || *version < it.since);
                return Ok(());
            }
            AppChange::Restored(state) => {
                *self = AppState { settled: 0, ..state.clone() };
                self.apps.values_mut().for_each(|app| Arc::make_mut(app).is_paused = true);
            }
            AppChange::Pause(name, is_paused) => {
                let app = self.apps.get_mut(name).ok_or_else(|| format!("there is no app {name}"))?;
                Arc::make_mut(app).is_paused = *is_paused;
                return Ok(());
            }
            AppChange::Secret(name, secret, value) => {
                let app = self.apps.get_mut(name).ok_or_else(|| format!("there is no app {name}"))?;
                Arc::make_mut(app).secrets.set(secret, value.clone())?;
            }
            AppChange::EventsChanged(_) => {}
        }
        self.version += 1;
        self.bind_triggers(schema, self.version);
        Ok(())
    }

    /// The copy that is stored under [`STATE_KEY`]. It has the names of secrets, but not their
    /// values.
    pub fn for_backups(&self) -> AppState {
        let mut copy = self.clone();
        copy.apps.values_mut().for_each(|app| Arc::make_mut(app).secrets.clear_values());
        copy
    }

    /// Rebinds the triggers, by table name, to the tables of a new schema.
    pub fn follow(&mut self, schema: &Schema) {
        self.version += u32::from(self.bind_triggers(schema, self.version + 1));
    }

    fn put(&mut self, name: &str, version: &AppVersion, schema: &Schema) -> Result<(), String> {
        let handlers = &version.manifest.handlers;
        for table in handlers.values().flat_map(|it| &it.tables).chain(&version.manifest.table) {
            let found = schema.table(table);
            let found = found
                .ok_or_else(|| format!("there is no table {table}; create it with `skein table create`"))?;
            if found.memory.is_some() {
                return Err(format!("table {table} is kept in memory, so it cannot be used in transactions"));
            }
        }
        let before = self.apps.remove(name);
        if APPS_MAX <= self.apps.len() {
            return Err(format!("a cell can have at most {APPS_MAX} apps; remove one first"));
        }
        let before = before.as_deref();
        let earlier: Vec<_> = before.into_iter().flat_map(App::versions).cloned().collect();
        let earlier = earlier[earlier.len().saturating_sub(VERSIONS_KEPT - 1)..].to_vec();
        let (mut queues, mut schedules) =
            (before.map(|it| it.queues.clone()).unwrap_or_default(), BTreeMap::new());
        for (name, handler) in handlers {
            queues.entry(name.clone()).or_insert_with(|| {
                self.queues += 1;
                QueueId(self.queues)
            });
            let schedule =
                |app: &App| app.version.manifest.handlers.get(name).and_then(|it| it.schedule.clone());
            let kept =
                before.filter(|it| schedule(it) == handler.schedule).and_then(|it| it.schedules.get(name));
            let since = kept.copied().unwrap_or(self.version + 1);
            schedules.extend(handler.schedule.as_ref().map(|_| (name.clone(), since)));
        }
        if QUEUES_MAX < queues.len() {
            return Err(format!(
                "app {name} has used more than {QUEUES_MAX} different handler names; remove the app first"
            ));
        }
        let table = &version.manifest.table;
        let key_table = match before {
            Some(app) if app.version.manifest.table == *table => app.key_table,
            _ => table.as_ref().and_then(|name| schema.table(name)).map_or(TableId(0), |it| it.id),
        };
        let app = App {
            name: name.to_owned(),
            version: Arc::new(version.clone()),
            earlier,
            key_table,
            queues,
            schedules,
            is_paused: before.is_some_and(|it| it.is_paused),
            secrets: before.map(|it| it.secrets.clone()).unwrap_or_default(),
        };
        self.apps.insert(name.to_owned(), Arc::new(app));
        Ok(())
    }

    /// Binds the triggers to the tables in `schema`, and returns whether any trigger has changed.
    fn bind_triggers(&mut self, schema: &Schema, since: u32) -> bool {
        let mut wanted = BTreeSet::new();
        for app in self.apps.values() {
            for (name, handler) in &app.version.manifest.handlers {
                let tables = handler.tables.iter().filter_map(|table| schema.table(table));
                wanted.extend(tables.filter_map(|table| Some((table.id, *app.queues.get(name)?))));
            }
        }
        let before = self.triggers.clone();
        for trigger in &mut self.triggers {
            let is_on = wanted.remove(&(trigger.table, trigger.queue));
            if is_on != trigger.is_on {
                (trigger.is_on, trigger.since) = (is_on, since);
            }
        }
        self.triggers.extend(wanted.into_iter().map(|(table, queue)| Trigger {
            table,
            queue,
            is_on: true,
            since,
        }));
        self.triggers != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(number: u64, tables: &[&str], schedule: Option<&str>) -> AppChange {
        let tables = tables.iter().map(|it| it.to_string()).collect();
        let handler = Handler { tables, schedule: schedule.map(Into::into), ..Handler::default() };
        let (handlers, limits) = ([("ship".into(), handler)].into(), AppLimits::default());
        let manifest = Manifest { table: None, handlers, fetch: Vec::new(), history: false, limits };
        AppChange::Put("shop".into(), AppVersion { number, code: None, manifest, time: TxClock::ZERO })
    }

    fn triggers(state: &AppState) -> Vec<(u64, bool, u32)> {
        state.triggers.iter().map(|it| (it.table.0, it.is_on, it.since)).collect()
    }

    #[test]
    fn a_trigger_follows_the_name_of_its_table_and_stays_listed_until_the_cohorts_have_dropped_it() {
        let schema = |id| Schema::parse(&format!("table orders {{ id: {id}; }};")).unwrap();
        let mut state = AppState::default();
        assert!(state.clone().change(&put(1, &["other"], None), &schema(1)).is_err());
        state.change(&put(1, &["orders"], None), &schema(1)).unwrap();
        state.follow(&schema(1));
        assert_eq!((state.version, triggers(&state)), (1, vec![(1, true, 1)]));
        state.follow(&schema(2));
        state.change(&AppChange::Settled(1), &schema(2)).unwrap();
        assert_eq!((state.version, triggers(&state)), (2, vec![(1, false, 2), (2, true, 2)]));
        state.change(&AppChange::Settled(2), &schema(2)).unwrap();
        assert_eq!(triggers(&state), [(2, true, 2)]);
    }

    #[test]
    fn an_upload_keeps_the_queue_of_a_handler_and_its_unchanged_schedule() {
        let mut state = AppState::default();
        let mut upload = |number, schedule| {
            state.change(&put(number, &[], Some(schedule)), &Schema::default()).unwrap();
            let app = &state.apps["shop"];
            (app.queues["ship"].0, app.schedules["ship"], app.versions().count())
        };
        assert_eq!([upload(1, "every 1h"), upload(2, "every 1h")], [(1, 1, 1), (1, 1, 2)]);
        assert_eq!((3..20).map(|number| upload(number, "every 2h")).last(), Some((1, 3, VERSIONS_KEPT)));
    }
}
