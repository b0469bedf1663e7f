//! Removes the copies of [erased](skein_model::erasure) rows: those in trigger events and dead
//! letters, and those that idempotency records keep. Until then, such an event is not delivered.

use super::events::StoredEvent;
use super::{Apps, WeakApps, step_deadline, with_prefix};
use crate::rules::error::AppError;
use crate::rules::idempotency::SeenRows;
use crate::rules::rows::{Input, decode, trigger_event};
use bytes::Bytes;
use skein_cell::{ErasureStage, ErasureStep, RequestError, ScanRequest, ScanRow};
use skein_model::apps::RecordKey;
use skein_model::erasure::{Erasure, ErasureId, erase_row};
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS, DEAD_LETTERS, IDEMPOTENCY_RECORDS};
use skein_model::{CellVersion, Pick, RowOp, Slice, TableId, TxClock, WriteOp, locked};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Each erased row stays in its table's state, so more rows than this are deleted instead, and
/// leave with the few seconds of history that these tables retain.
const ERASED_MAX: usize = 1000;
const ERASED_AT_ONCE: usize = 100;
const DELETED_AT_ONCE: usize = 1000;
/// How long the eraser waits for its task, and the task for history to be discarded.
const PATIENCE: Duration = Duration::from_secs(1);
const NOTE: &str = "what a handler has copied into a reply, an event or a step stays until that expires";

/// Rows with a copy in any version, and whether their newest version is a value.
type Copies = BTreeMap<(TableId, Bytes), bool>;
type Tasks = Mutex<BTreeMap<ErasureId, JoinHandle<Result<(), AppError>>>>;

impl Apps {
    /// Registers the eraser. Its work runs in a task, because a backlog can take long to scan.
    pub(super) fn add_eraser(&self, weak: WeakApps) {
        let (weak, tasks) = (Arc::new(weak), Arc::new(Tasks::default()));
        self.0.cell.add_eraser("apps", ErasureStage::Rows, move |_, erasure| {
            let (apps, tasks) = (weak.0.upgrade().map(Apps), tasks.clone());
            Box::pin(async move {
                let (apps, id) = (apps.ok_or(RequestError::Closing)?, erasure.id);
                apps.refresh(step_deadline()).await?;
                let state = apps.state();
                if state.apps.version == 0 && state.geo.version == 0 {
                    return Ok(ErasureStep::Done);
                }
                let running = locked(&tasks).remove(&id);
                let mut task = running.unwrap_or_else(|| tokio::spawn(apps.erase_copies(erasure)));
                let Ok(ended) = timeout(PATIENCE, &mut task).await else {
                    locked(&tasks).insert(id, task);
                    return Ok(ErasureStep::Waiting("apps: removing trigger events".to_owned()));
                };
                ended??;
                Ok(match state.apps.apps.is_empty() {
                    true => ErasureStep::Done,
                    false => ErasureStep::DoneWithNote(format!("apps: {NOTE}")),
                })
            })
        });
    }

    async fn erase_copies(self, erasure: Erasure) -> Result<(), AppError> {
        let is_erased = |table, row: &ScanRow| {
            trigger_event(table, row).is_some_and(|(change, time, _)| {
                time <= erasure.time && erasure.covers(change.table, &change.key)
            })
        };
        // An event may move to another key or table meanwhile, so this ends with an empty search.
        loop {
            let mut copies = Copies::new();
            for table in [APP_EVENTS, DEAD_LETTERS] {
                copies
                    .extend(self.find_copies(with_prefix(table, b""), |row, _| is_erased(table, row)).await?);
            }
            if self.remove_copies(copies, ERASED_MAX).await? {
                break;
            }
        }

        // Only its event tells which row a large value is from, so all unused ones go.
        self.delete_changed_values(Slice::ALL).await?;
        let request = ScanRequest::keys(APP_CHANGED_VALUES, Bytes::new(), None);
        let (_, swept) = self.scan(request.clone(), (0, 0), step_deadline()).await?;
        let is_unused = |row: &ScanRow, deleted: Option<TxClock>| {
            row.time <= erasure.time && deleted.is_some_and(|deleted| deleted <= swept)
        };
        while !self.remove_copies(self.find_copies(request.clone(), is_unused).await?, ERASED_MAX).await? {}

        let has_erased_row = |row: &ScanRow, _| {
            let seen = row.value.as_ref().and_then(|value| decode::<SeenRows>(&value.bytes).ok());
            row.time <= erasure.time
                && seen.is_some_and(|seen| seen.0.iter().any(|(table, key, _)| erasure.covers(*table, key)))
        };
        let request = with_prefix(IDEMPOTENCY_RECORDS, &RecordKey::SEEN_ROWS_PREFIX);
        self.remove_copies(self.find_copies(request, has_erased_row).await?, usize::MAX).await.map(drop)
    }

    /// Searches all retained values. `is_copy` also gets the time at which the row was deleted.
    async fn find_copies(
        &self,
        mut request: ScanRequest,
        is_copy: impl Fn(&ScanRow, Option<TxClock>) -> bool,
    ) -> Result<Copies, AppError> {
        request.window.pick = Pick::Between;
        let (table, mut copies, mut newest) = (request.table, Copies::new(), (Bytes::new(), None));
        let mut scan = self.0.cell.scan(request, step_deadline()).await?;
        while let rows @ [_, ..] = &Box::pin(scan.next(1000, 1 << 20)).await?[..] {
            for row in rows {
                if newest.0 != row.key {
                    newest = (Bytes::copy_from_slice(&row.key), row.value.is_none().then_some(row.time));
                }
                if row.value.is_some() && is_copy(row, newest.1) {
                    copies.insert((table, newest.0.clone()), newest.1.is_none());
                }
            }
        }
        Ok(copies)
    }

    /// Erases or deletes rows. Returns true if there were none.
    async fn remove_copies(&self, copies: Copies, erased_max: usize) -> Result<bool, AppError> {
        let erases = copies.len() <= erased_max;
        let remove = |((table, key), is_live): (&(TableId, Bytes), &bool)| match erases {
            true => Some(erase_row(*table, key)),
            false => is_live.then(|| RowOp::new(*table, key.clone(), WriteOp::Delete)),
        };
        let ops = Vec::from_iter(copies.iter().filter_map(remove));
        for ops in ops.chunks(if erases { ERASED_AT_ONCE } else { DELETED_AT_ONCE }) {
            let committed = self.commit(ops.to_vec(), None, step_deadline()).await?;
            committed.map_err(|_| AppError::TimedOut("not all cohorts responded in time".to_owned()))?;
        }
        if !erases {
            sleep(PATIENCE).await;
        }
        Ok(copies.is_empty())
    }

    /// Whether any of these events is about a version that has been erased.
    pub(super) async fn has_erased(&self, events: &[StoredEvent]) -> Result<bool, AppError> {
        let changes =
            Vec::from_iter(events.iter().filter_map(|StoredEvent { event, .. }| match &event.input {
                Input::Change(change) => Some((change, event.time)),
                _ => None,
            }));
        let Some(oldest) = changes.iter().map(|(_, time)| *time).min() else { return Ok(false) };
        if !self.state().has(CellVersion::V0_10) {
            return Ok(false);
        }
        // The row is in the event's cohort, unlike the list of erasures.
        if let [(change, time)] = changes[..]
            && let Ok(read) = self.read(change.table, change.key.clone(), Some(time), step_deadline()).await
            && read.time == time
        {
            return Ok(false);
        }
        let erasures = self.0.cell.erasures_since(oldest.prev(), step_deadline()).await?;
        Ok(erasures.iter().any(|erasure| {
            changes
                .iter()
                .any(|(change, time)| *time <= erasure.time && erasure.covers(change.table, &change.key))
        }))
    }

    /// Has all peers remove the former values of secrets from their disks.
    pub(super) async fn erase_secrets(&self) -> Result<(), AppError> {
        if self.state().has(CellVersion::V0_10) {
            self.0.cell.erase(Vec::new(), step_deadline()).await.map_err(|error| {
                AppError::Unknown(format!(
                    "the change was made, but a former secret may remain on disk: {error}"
                ))
            })?;
        }
        Ok(())
    }
}
