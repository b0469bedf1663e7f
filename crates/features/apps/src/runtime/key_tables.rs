//! Carries transaction IDs and event order over a deployment that changes an app's `table`.
//!
//! The hash of a key depends on that table, and places both the run of a call and the lane of an
//! event. Before the table changes, or the app is removed, its ID is saved in a row that outlives
//! the app. For as long as runs are kept, calls also look under the former hashes. A queue keeps
//! its table for ever, because peers learn of a deployment at different times, and two lanes in
//! different cohorts have no common order.

use super::attempt::{Attempt, Stop};
use super::draft::Emitted;
use super::{Apps, step_deadline};
use crate::rules::error::AppError;
use crate::rules::rows::{RunId, RunPlace, decode, encode};
use bytes::Bytes;
use skein_model::apps::{App, QueueId, lane_hash};
use skein_model::system_tables::{APP_CODE, APP_RUNS};
use skein_model::{Expect, RowOp, TableId, TxClock, Value, WriteOp, locked};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// An upper bound on the time from saving a table's ID until all peers use the new table.
const CHANGE_WITHIN: Duration = Duration::from_secs(600);
/// How often a peer checks whether an app's former tables have expired.
const RECHECK_AFTER: Duration = Duration::from_secs(3600);

/// The tables that have hashed an app's keys within the lifetime of a run.
#[derive(Default)]
struct FormerTables {
    tables: BTreeSet<TableId>,
    /// The table of each queue that is older than the last change. These never expire.
    queues: BTreeMap<QueueId, TableId>,
    /// The version of the row, if there is one.
    written: Option<TxClock>,
}

/// The former tables of each app, with the number and the time of the deployment that they were
/// read for, and when they were read.
#[derive(Default)]
pub(super) struct KeyTables(Mutex<BTreeMap<String, Cached>>);

struct Cached {
    deployment: (u64, TxClock),
    read: Instant,
    former: Arc<FormerTables>,
}

fn row_key(app: &str) -> Bytes {
    format!("key-tables/{app}").into()
}

impl FormerTables {
    /// All hashes that a key has or had, except one.
    fn other_hashes(&self, app: &App, key: &[u8], except: u32) -> BTreeSet<u32> {
        let former = self.tables.iter().map(|table| lane_hash(*table, key));
        former.chain([app.key_hash(key)]).filter(|hash| *hash != except).collect()
    }
}

impl Apps {
    async fn read_former_tables(&self, app: &str) -> Result<FormerTables, AppError> {
        let read = self.read(APP_CODE, row_key(app), None, step_deadline()).await?;
        let Some(value) = &read.value else { return Ok(FormerTables::default()) };
        let has_expired = read.time <= self.stopwatch().await?.0.older_than(RunPlace::KEPT + CHANGE_WITHIN);
        let (tables, queues) = decode(&value.bytes)?;
        Ok(FormerTables {
            tables: if has_expired { BTreeSet::new() } else { tables },
            queues,
            written: Some(read.time),
        })
    }

    async fn former_tables(&self, app: &App) -> Result<Arc<FormerTables>, AppError> {
        let deployment = (app.version.number, app.version.time);
        let is_valid = |it: &&Cached| {
            it.deployment == deployment && (it.former.tables.is_empty() || it.read.elapsed() < RECHECK_AFTER)
        };
        if let Some(cached) = locked(&self.0.key_tables.0).get(&app.name).filter(is_valid) {
            return Ok(cached.former.clone());
        }
        let former = Arc::new(self.read_former_tables(&app.name).await?);
        let cached = Cached { deployment, read: Instant::now(), former: former.clone() };
        locked(&self.0.key_tables.0).insert(app.name.clone(), cached);
        Ok(former)
    }

    /// Saves the ID of an app's table. This must precede the catalog change that replaces it.
    pub(super) async fn save_key_table(&self, app: &App) -> Result<(), AppError> {
        let FormerTables { mut tables, queues, written } = self.read_former_tables(&app.name).await?;
        tables.insert(app.key_table());
        let mut pinned = BTreeMap::from_iter(app.queues.values().map(|queue| (*queue, app.key_table())));
        // Lower IDs are those of a removed app with this name.
        let first = pinned.keys().next().copied().unwrap_or_default();
        pinned.extend(queues.range(first..));
        let op = RowOp::new(APP_CODE, row_key(&app.name), WriteOp::Update(encode(&(tables, pinned))));
        let op = RowOp { expect: vec![Expect::unchanged(written)], ..op };
        let saved = self.commit(vec![op], None, step_deadline()).await?;
        saved
            .map(drop)
            .map_err(|_| AppError::TimedOut("the app was changed concurrently; try again".to_owned()))
    }

    /// The IDs that a call's run has under the app's other tables.
    pub(super) async fn other_runs(&self, app: &App, run: RunId, key: &[u8]) -> Result<Vec<RunId>, AppError> {
        let hashes = self.former_tables(app).await?.other_hashes(app, key, run.hash());
        Ok(hashes.into_iter().map(|hash| RunId::at(run.0, hash)).collect())
    }

    /// Sets the lane of each event that has a key.
    pub(super) async fn assign_lanes(&self, emits: &mut [Emitted]) -> Result<(), AppError> {
        for Emitted { to, key, lane, .. } in emits {
            let Some(key) = key else { continue };
            let pinned = match to.app.version.number {
                1 => None,
                _ => self.former_tables(&to.app).await?.queues.get(&to.queue).copied(),
            };
            *lane = Some(lane_hash(pinned.unwrap_or(to.app.key_table()), key));
        }
        Ok(())
    }
}

impl Attempt<'_> {
    /// Returns the first of these runs that exists, with its head row. The transaction commits only
    /// if the runs before it still do not exist.
    pub(super) async fn find_run(&mut self, runs: &[RunId]) -> Result<Option<(RunId, Value)>, Stop> {
        for run in runs {
            if let Some(head) = self.read(&(APP_RUNS, run.key(&[]))).await? {
                return Ok(Some((*run, head)));
            }
        }
        Ok(None)
    }
}
