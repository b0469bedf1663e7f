//! Carries transaction IDs and event order over a deployment that changes an app's `table`.
//!
//! The hash of a key depends on that table, and places both the run of a call and the lane of an
//! event. Before the table changes, or the app is removed, its ID is saved in a row that outlives
//! the app. For as long as runs are kept, calls and events also look under the former hashes.

use super::attempt::{Attempt, Stop};
use super::events::StoredEvent;
use super::runs::slice_of;
use super::{Apps, step_deadline};
use crate::rules::error::AppError;
use crate::rules::rows::{Input, RunId, RunPlace, decode, encode, later};
use bytes::Bytes;
use skein_cell::ScanRequest;
use skein_model::apps::{App, EventKey, lane_hash};
use skein_model::system_tables::{APP_CODE, APP_EVENTS, APP_RUNS};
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
        let tables = if has_expired { BTreeSet::new() } else { decode(&value.bytes)? };
        Ok(FormerTables { tables, written: Some(read.time) })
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
        let FormerTables { mut tables, written } = self.read_former_tables(&app.name).await?;
        tables.insert(app.key_table());
        let op = RowOp::new(APP_CODE, row_key(&app.name), WriteOp::Update(encode(&tables)));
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

    /// Whether an earlier event with the same key is waiting under another of the app's tables.
    pub(super) async fn follows_other_lane(&self, app: &App, stored: &StoredEvent) -> Result<bool, AppError> {
        let StoredEvent { key: own, event, .. } = stored;
        let (Input::Data(_), Some(key), None) = (&event.input, &event.key, &event.flow.version) else {
            return Ok(false);
        };
        let former = self.former_tables(app).await?;
        let Some(written) = former.written.filter(|_| !former.tables.is_empty()) else { return Ok(false) };
        let first = EventKey::first_of(own.queue);
        let end = EventKey { due: own.due.min(later(written, CHANGE_WITHIN)), ..first };
        for hash in former.other_hashes(app, key, own.hash) {
            let request = ScanRequest::keys(APP_EVENTS, first.prefix().into(), Some(end.prefix().into()));
            let request = ScanRequest { slice: slice_of(hash), ..request };
            if !self.scan(request, (1, 0), step_deadline()).await?.0.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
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
