//! Mark-and-sweep garbage collection of code that is not referenced by any version in the catalog
//! or by any waiting workflow.

use super::pools::{CODE_PREFIX, code_key};
use super::{Apps, WeakApps, step_deadline, value_bytes, with_prefix};
use crate::rules::error::AppError;
use crate::rules::rows::Event;
use bytes::Bytes;
use skein_cell::{Cell, Job, JobReport, JobResult, Next, Placement, ScanRequest};
use skein_model::apps::EventKey;
use skein_model::system_tables::{APP_CODE, APP_EVENTS};
use skein_model::{RowOp, WriteOp};
use std::collections::BTreeSet;
use std::time::Duration;

/// The interval between passes. It is far longer than the time needed to record a deployment in the
/// catalog or to commit a workflow's first step.
const PERIOD: Duration = Duration::from_secs(30 * 60);

/// The `delete-old-code` job.
pub(super) struct DeleteOldCode {
    apps: WeakApps,
    /// The keys of code that the catalog did not reference in the last pass.
    unlisted: BTreeSet<Bytes>,
}

impl DeleteOldCode {
    pub(super) fn new(apps: WeakApps) -> DeleteOldCode {
        DeleteOldCode { apps, unlisted: BTreeSet::new() }
    }
}

impl Job for DeleteOldCode {
    const NAME: &str = "delete-old-code";
    const PLACEMENT: Placement = Placement::LeaderOf(0);

    async fn step(&mut self, _: &Cell, _: &JobReport) -> JobResult {
        let apps = match self.apps.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        self.unlisted = apps.delete_old_code(&self.unlisted).await?;
        Ok(Next::After(PERIOD))
    }

    async fn stand_down(&mut self, _: &Cell) {
        self.unlisted.clear();
    }
}

impl Apps {
    /// Deletes the unused code among the candidates. Returns the candidates for the next pass.
    pub(super) async fn delete_old_code(
        &self,
        candidates: &BTreeSet<Bytes>,
    ) -> Result<BTreeSet<Bytes>, AppError> {
        let all = ScanRequest { keys_only: true, ..with_prefix(APP_CODE, CODE_PREFIX.as_bytes()) };
        let (stored, _) = self.scan(all, (usize::MAX, usize::MAX), step_deadline()).await?;
        let mut unlisted: BTreeSet<Bytes> =
            stored.iter().map(|row| Bytes::copy_from_slice(&row.key)).collect();
        self.refresh(step_deadline()).await?;
        for code in self.state().apps.apps.values().flat_map(|app| app.versions()).filter_map(|it| it.code) {
            unlisted.remove(&code_key(&code));
        }
        let mut unused = &unlisted & candidates;
        // Scan a single snapshot. A workflow moves to a new key whenever it sleeps, so separate
        // reads could miss it.
        let mut events = self.0.cell.scan(with_prefix(APP_EVENTS, b""), step_deadline()).await?;
        while !unused.is_empty()
            && let rows @ [_, ..] = &events.next(1000, 1 << 20).await?[..]
        {
            for value in rows.iter().filter_map(|row| row.value.as_ref()) {
                let version = Event::decode(EventKey::default(), Default::default(), value)?.flow.version;
                if let Some(code) = version.and_then(|it| it.code) {
                    unused.remove(&code_key(&code));
                }
            }
            self.0.cell.throttle(value_bytes(rows), 0).await;
        }
        for key in unused {
            // After a conflict, the next pass tries again.
            let _ =
                self.commit(vec![RowOp::new(APP_CODE, key, WriteOp::Delete)], None, step_deadline()).await?;
        }
        Ok(unlisted)
    }
}
