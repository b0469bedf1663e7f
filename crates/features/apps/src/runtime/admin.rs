//! Deployment, rollback and removal of apps.
//!
//! The catalog determines which version is active. One transaction then *settles* the change: it
//! installs the triggers on all cohorts, and creates the first ticks of new schedules.

use super::pools::code_key;
use super::{Apps, WeakApps, step_deadline, with_prefix};
use crate::rules::error::AppError;
use crate::rules::manifest::AppDocument;
use crate::rules::rows::digest;
use crate::workers::WorkerKind;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_api::format::count;
use skein_catalog::{CatalogError, Command, Refusal};
use skein_cell::{Cell, Job, JobReport, JobResult, Next, Placement, RequestError, ScanRequest};
use skein_model::apps::{App, AppChange, AppLimits, AppState, AppVersion, Code, Manifest, STATE_KEY, Secret};
use skein_model::system_tables::{APP_CODE, APP_EVENTS};
use skein_model::{CellVersion, ContentType, Expect, RowOp, Value, WriteOp, is_table_name, table_name_fault};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The delay before another attempt to settle a change, or before settling a change made by another
/// peer.
const SETTLE_AFTER: Duration = Duration::from_millis(200);

/// The content of a deployment.
#[derive(Debug, Clone)]
pub enum Upload {
    /// JavaScript or WebAssembly.
    Code(Bytes),
    /// The manifest of an app with external workers, as JSON.
    Manifest(Bytes),
}

/// The reason that an app could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The deployment is invalid, or rows could not be written.
    #[error(transparent)]
    App(#[from] AppError),
    /// The catalog change failed or was rejected.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
}

impl From<RequestError> for AdminError {
    fn from(error: RequestError) -> AdminError {
        AdminError::App(error.into())
    }
}

fn binary(bytes: Bytes) -> WriteOp {
    WriteOp::Update(Value { content_type: ContentType::binary(), bytes })
}

impl Apps {
    /// Deploys a new version, unless it equals the current version. With `if_number`, the app must
    /// be at that version. Returns once all cohorts have the new triggers.
    ///
    /// `cell` identifies the user for the audit log.
    pub fn put<'a>(
        &'a self,
        cell: &'a Cell,
        name: &'a str,
        upload: Upload,
        if_number: Option<u64>,
    ) -> BoxFuture<'a, Result<Arc<App>, AdminError>> {
        Box::pin(async move {
            if !is_table_name(name) || 64 < name.len() {
                let why = if 64 < name.len() {
                    "a name can have at most 64 characters".to_owned()
                } else {
                    table_name_fault(name)
                };
                return Err(AppError::Invalid(format!("invalid app name {name:?}: {why}")).into());
            }
            self.refresh(step_deadline()).await?;
            let before = self.known_app(name).ok();
            let number = if_number.unwrap_or(before.as_ref().map_or(0, |it| it.version.number));
            let (code, worker, manifest) = match &upload {
                Upload::Manifest(json) => (None, None, json.clone()),
                Upload::Code(bytes) => {
                    let loaded = self.0.platform.launch(name, bytes.clone(), AppLimits::default()).await;
                    let (worker, manifest) = loaded?;
                    (
                        Some(Code { id: self.0.cell.random_u64(), digest: digest(&[bytes]) }),
                        Some(worker),
                        manifest,
                    )
                }
            };
            let manifest = AppDocument::parse(&manifest).map_err(AppError::Invalid)?;
            let is_same = |it: &AppVersion| {
                (it.number, it.code.map(|it| it.digest)) == (number, code.map(|it| it.digest))
            };
            if let Some(app) =
                before.as_ref().filter(|app| is_same(&app.version) && app.version.manifest == manifest)
            {
                return self.settled(cell).await.map(|()| app.clone());
            }
            if let (Some(code), Upload::Code(bytes)) = (&code, upload) {
                let stored = self
                    .commit(vec![RowOp::new(APP_CODE, code_key(code), binary(bytes))], None, step_deadline())
                    .await?;
                stored
                    .map_err(|_| AppError::TimedOut("the code could not be stored; try again".to_owned()))?;
            }
            let app = self.put_version(cell, name, number + 1, code, manifest).await;
            if let Err(AdminError::Catalog(CatalogError::Refused(_))) = &app {
                self.delete_code(code.iter()).await;
            }
            let app = app?;
            // Keep the worker that validated the code, so that the first call can reuse it.
            if let Some(worker) = worker
                .filter(|_| app.version.code == code && app.version.manifest.limits == AppLimits::default())
            {
                self.pool(name, Some(&app.version)).add(worker, WorkerKind::BuiltIn);
            }
            Ok(app)
        })
    }

    /// Redeploys an earlier version under a new version number. `None` selects the previous
    /// version.
    pub fn roll_back<'a>(
        &'a self,
        cell: &'a Cell,
        name: &'a str,
        to: Option<u64>,
    ) -> BoxFuture<'a, Result<Arc<App>, AdminError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let app = self.known_app(name)?;
            let Some(old) = app.earlier.iter().rfind(|it| to.is_none_or(|to| it.number == to)).cloned()
            else {
                let kept: Vec<String> = app.versions().map(|it| it.number.to_string()).collect();
                let why = format!(
                    "app {name} has no such earlier version; available versions: {}",
                    kept.join(", ")
                );
                return Err(AppError::NotFound(why).into());
            };
            let number = app.version.number + 1;
            self.put_version(cell, name, number, old.code, old.manifest.clone()).await
        })
    }

    /// Makes a change that does not affect triggers or schedules, and returns the changed app.
    pub(crate) async fn change(
        &self,
        cell: &Cell,
        name: &str,
        change: AppChange,
    ) -> Result<Arc<App>, AdminError> {
        cell.change_catalog(Command::Apps(change), step_deadline()).await?;
        self.refresh(step_deadline()).await.map_err(|error| AppError::Unknown(error.to_string()))?;
        Ok(self.known_app(name)?)
    }

    /// Sets or removes a secret, and erases its former value.
    pub(crate) async fn set_secret(
        &self,
        cell: &Cell,
        (app, name): (&str, String),
        value: Option<Secret>,
    ) -> Result<Arc<App>, AdminError> {
        self.refresh(step_deadline()).await?;
        let had_value = self.known_app(app)?.secrets.get(&name).is_some();
        let changed = self.change(cell, app, AppChange::Secret(app.to_owned(), name, value)).await?;
        if had_value {
            self.erase_secrets().await?;
        }
        Ok(changed)
    }

    /// A warning for each former handler of an app that still has events.
    pub(crate) async fn orphaned_events(&self, app: &App) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, queue) in app.queues.iter().filter(|it| !app.version.manifest.handlers.contains_key(it.0))
        {
            let events = ScanRequest { keys_only: true, ..with_prefix(APP_EVENTS, &queue.0.to_be_bytes()) };
            let events = match self.count(events, step_deadline()).await {
                Ok(0) => continue,
                Ok(events) => format!("has {}", count(events as usize, "waiting event")),
                Err(error) => format!("may have waiting events ({error})"),
            };
            warnings.push(format!(
                "the removed handler {name} {events}; workflows in progress will finish, scheduled \
                 events will be dropped, and other events will become dead letters unless the handler is deployed \
                 again"
            ));
        }
        warnings
    }

    /// Removes an app and drops its pending events.
    pub fn remove<'a>(&'a self, cell: &'a Cell, name: &'a str) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let app = self.known_app(name)?;
            if self.state().has(CellVersion::V0_10) {
                self.save_key_table(&app).await?;
            }
            cell.change_catalog(Command::Apps(AppChange::Remove(name.to_owned())), step_deadline()).await?;
            self.refresh(step_deadline()).await.map_err(unconfirmed)?;
            self.settled(cell).await?;
            self.delete_code(app.versions().filter_map(|it| it.code.as_ref())).await;
            if app.secrets.iter().next().is_some() {
                self.erase_secrets().await?;
            }
            Ok(())
        })
    }

    /// The code of the active version, or `None` if the app has external workers.
    pub fn code<'a>(&'a self, app: &'a App) -> BoxFuture<'a, Result<Option<Bytes>, AppError>> {
        Box::pin(async move {
            let Some(code) = &app.version.code else { return Ok(None) };
            Ok(self
                .read(APP_CODE, code_key(code), None, step_deadline())
                .await?
                .value
                .map(|value| value.bytes))
        })
    }

    async fn put_version(
        &self,
        cell: &Cell,
        name: &str,
        number: u64,
        code: Option<Code>,
        manifest: Manifest,
    ) -> Result<Arc<App>, AdminError> {
        if let Ok(before) = self.known_app(name)
            && before.version.manifest.table != manifest.table
        {
            if !self.state().has(CellVersion::V0_10) {
                let why =
                    "an app's `table` can be changed only in cell version 0.10; run `skein upgrade finalize`";
                return Err(AppError::Invalid(why.to_owned()).into());
            }
            self.save_key_table(&before).await?;
        }
        let version = AppVersion { number, code, manifest, time: self.now() };
        let put = cell
            .change_catalog(Command::Apps(AppChange::Put(name.to_owned(), version.clone())), step_deadline())
            .await;
        let refreshed = self.refresh(step_deadline()).await;
        // Several external workers may upload the same manifest when they start, so a version
        // conflict is not an error if this manifest is already deployed.
        let is_there = |app: Arc<App>| {
            code.is_none() && app.version.code.is_none() && app.version.manifest == version.manifest
        };
        if !(matches!(put, Err(CatalogError::Refused(Refusal::Stale { .. })))
            && self.known_app(name).is_ok_and(is_there))
        {
            put?;
        }
        refreshed.map_err(unconfirmed)?;
        self.settled(cell).await?;
        Ok(self.known_app(name)?)
    }

    fn delete_code<'a>(&self, code: impl Iterator<Item = &'a Code>) -> BoxFuture<'_, ()> {
        let keys: std::collections::BTreeSet<Bytes> = code.map(code_key).collect();
        let ops: Vec<RowOp> =
            keys.into_iter().map(|key| RowOp::new(APP_CODE, key, WriteOp::Delete)).collect();
        Box::pin(async move {
            if !ops.is_empty()
                && let Err(error) = self.commit(ops, None, step_deadline()).await
            {
                tracing::warn!(%error, "cannot delete unused app code from disk");
            }
        })
    }

    /// Installs the triggers and first schedule ticks for the current app state, retrying for a
    /// limited time.
    async fn settled(&self, cell: &Cell) -> Result<(), AdminError> {
        let (wanted, until) = (self.state().apps.version, step_deadline());
        loop {
            let why = match self.settle(cell).await {
                _ if wanted <= self.state().apps.settled => return Ok(()),
                Ok(()) => "the request conflicted with concurrent changes".to_owned(),
                Err(error) => error.to_string(),
            };
            if until <= Instant::now() {
                let why =
                    format!("the app has changed, but not all cohorts have received its triggers yet: {why}");
                return Err(AppError::Unknown(why).into());
            }
            self.back_off(4).await;
        }
    }

    pub(super) fn leads_first_slice(&self) -> bool {
        self.0.cell.led_slices().iter().any(|led| led.slice.has(0))
    }

    async fn settle(&self, cell: &Cell) -> Result<(), AdminError> {
        let state = self.state().apps.clone();
        if state.version <= state.settled {
            return Ok(());
        }
        // Read the stored copy of the app state, which records the schedules that already have
        // ticks. The copy is updated with a conditional write, so only one peer creates the missing
        // ticks.
        let read = self.read(APP_CODE, STATE_KEY.into(), None, step_deadline()).await?;
        let copy: Option<AppState> =
            read.value.as_ref().and_then(|value| postcard::from_bytes(&value.bytes).ok());
        let copied = copy.map_or(0, |copy| copy.version);
        if copied < state.version {
            let expect =
                vec![if read.value.is_some() { Expect::VersionIn(vec![read.time]) } else { Expect::Absent }];
            let copy = binary(postcard::to_vec(&state.for_backups()).unwrap_or_default().into());
            let mut ops = vec![RowOp { expect, ..RowOp::new(APP_CODE, STATE_KEY.into(), copy) }];
            for app in state.apps.values() {
                let new = app.schedules.iter().filter(|(_, since)| copied < **since);
                ops.extend(
                    new.filter_map(|(handler, since)| self.next_tick(app, handler, *since, self.now())),
                );
            }
            ops.extend(state.markers(&self.0.cell.slices(step_deadline()).await?));
            if self.commit(ops, None, step_deadline()).await?.is_err() {
                return Ok(());
            }
        }
        cell.change_catalog(Command::Apps(AppChange::Settled(state.version)), step_deadline()).await?;
        Ok(self.refresh(step_deadline()).await?)
    }
}

/// Builds the error returned when a change has been made but this peer cannot confirm that it has
/// taken effect everywhere.
fn unconfirmed(error: impl std::fmt::Display) -> AppError {
    AppError::Unknown(format!("the app has changed, but its triggers may not be active yet: {error}"))
}

/// The `settle-deployments` job, which completes changes that the originating peer left unfinished.
pub(super) struct SettleDeployments(pub(super) WeakApps);

impl Job for SettleDeployments {
    const NAME: &str = "settle-deployments";
    const PLACEMENT: Placement = Placement::LeaderOf(0);

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let apps = match self.0.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        if apps.state().apps.version <= apps.state().apps.settled {
            return Ok(Next::Idle(Duration::MAX));
        }
        sleep(SETTLE_AFTER).await;
        apps.settle(cell).await.unwrap_or_else(|error| report.error(error));
        Ok(Next::Again)
    }
}
