//! `skein serve --import`: uses a lease to load a file once for the whole cell, even if several
//! peers are started with that flag.
//!
//! A catalog key records which peer is loading the file and how far it has got. The peer that
//! creates the key loads the file and updates the key periodically. If the updates stop for a
//! while, another peer takes over.

use super::{Import, Notes, report};
use crate::client::{Call, Connection, Target};
use crate::error::{CliError, Exit};
use crate::output;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use skein_bulk::options::ReadOptions;
use skein_bulk::progress::{Progress, ProgressError};
use skein_model::HostId;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A file to load at startup, specified as `TABLE:KEY=FILE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Load {
    /// Table name or ID.
    pub table: String,
    /// The JSON field or CSV column that contains the row's key.
    pub key: String,
    /// The file.
    pub file: PathBuf,
}

impl Load {
    /// Checks that the file exists, without opening it, because it may be a pipe.
    ///
    /// # Errors
    ///
    /// [`Exit::Config`] if the file cannot be found, or is a directory.
    pub fn check(&self) -> Result<(), CliError> {
        let is_file = |it: std::fs::Metadata| match it.is_dir() {
            true => Err(std::io::ErrorKind::IsADirectory.into()),
            false => Ok(()),
        };
        std::fs::metadata(&self.file).and_then(is_file).map_err(|error| {
            CliError::new(Exit::Config, format!("cannot import {}", self.file.display()))
                .because_of(&error)
                .next("correct the path in --import, or omit the flag; nothing was changed")
        })
    }
}

/// The lease duration: a peer that has not updated the key for this long is presumed dead. If it is
/// in fact still running, its batches have the same transaction IDs and are applied only once.
const RESTS_FOR: Duration = Duration::from_secs(15);
const ASK_EVERY: Duration = Duration::from_millis(200);
/// The delay before reporting what the import is waiting for.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The value of the catalog key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    /// The value of the `--import` flag.
    import: String,
    /// The peer that is loading or has loaded the file.
    host: String,
    /// The progress. `None` when the import is complete.
    progress: Option<Progress>,
}

/// This peer's view of the catalog key.
pub struct ImportLock {
    catalog: Connection,
    path: String,
    import: String,
    host: String,
    /// Value and version of the key, if it exists.
    found: Option<(Note, String)>,
    taken_over: bool,
}

impl ImportLock {
    fn new(load: &Load, host: HostId, target: Target) -> ImportLock {
        let import = format!("{}:{}={}", load.table, load.key, load.file.display());
        let path = format!("/catalog/imported%2F{:08x}", crc32c::crc32c(import.as_bytes()));
        let catalog = Connection::new(target);
        ImportLock { catalog, path, import, host: host.to_string(), found: None, taken_over: false }
    }

    /// The progress saved by an earlier run.
    pub(super) fn progress(&self) -> Option<Progress> {
        self.found.as_ref().and_then(|(note, _)| note.progress.clone())
    }

    /// Reads the key. On failure, returns the reason why the key cannot currently be read.
    async fn look(&mut self) -> Result<(), String> {
        let response = self.catalog.call(Call::new(Method::GET, self.path.clone())).await;
        let response = response.map_err(|error| error.to_string())?;
        self.found = match (response.status, response.etag.clone()) {
            (StatusCode::NOT_FOUND, _) => None,
            (StatusCode::OK, Some(version)) => {
                let note = serde_json::from_slice(&response.body).map_err(|error| {
                    format!(
                        "the catalog key {} does not contain the progress of an import: {error}",
                        self.path
                    )
                })?;
                Some((note, version))
            }
            _ => return Err(response.explanation()),
        };
        Ok(())
    }

    /// Saves this peer's progress.
    ///
    /// # Errors
    ///
    /// [`ProgressError::TakenOver`] if another peer has taken over the import.
    pub(super) async fn renew(&mut self, progress: &Progress) -> Result<(), ProgressError> {
        self.put(Some(progress.clone())).await
    }

    async fn put(&mut self, progress: Option<Progress>) -> Result<(), ProgressError> {
        let failed = |why: String| ProgressError::Catalog { why };
        let note = Note { import: self.import.clone(), host: self.host.clone(), progress };
        let text = serde_json::to_vec(&note).map_err(|error| failed(error.to_string()))?;
        loop {
            let call = Call::new(Method::PUT, self.path.clone()).body(text.clone());
            let call = match &self.found {
                Some((_, version)) => call.header("if-match", version.clone()),
                None => call.header("if-none-match", "*"),
            };
            let response = self.catalog.call(call).await.map_err(|error| failed(error.to_string()))?;
            match (response.status, response.etag.clone()) {
                (StatusCode::OK, Some(version)) => {
                    self.found = Some((note, version));
                    return Ok(());
                }
                (StatusCode::PRECONDITION_FAILED, _) => {
                    self.look().await.map_err(failed)?;
                    // The newer version may be this peer's own, if the response to an earlier
                    // update was lost.
                    if self.found.as_ref().is_some_and(|(found, _)| found.host != self.host) {
                        self.taken_over = true;
                        return Err(ProgressError::TakenOver);
                    }
                }
                _ => return Err(failed(response.explanation())),
            }
        }
    }
}

/// Loads a file for `skein serve --import`. Returns the message to print, or `None` if the file has
/// already been loaded.
///
/// `is_restored` tells whether the cell was restored from a backup, or why that is not known yet.
/// Such a cell imports nothing. Its catalog keys can be older than its rows, so the import may have
/// finished, and the rows may have changed since, even if no key says so.
pub async fn load<F: Future<Output = Result<bool, String>>>(
    load: &Load,
    host: HostId,
    target: Target,
    admin: Target,
    is_restored: impl Fn() -> F,
    stop: watch::Receiver<bool>,
) -> Result<Option<String>, CliError> {
    let mut lock = ImportLock::new(load, host, target.clone());
    let import = Import {
        target,
        admin,
        has_admin_url: false,
        table: load.table.clone(),
        create: Some(None),
        read: ReadOptions { key: vec![load.key.clone()], numbers: true, ..ReadOptions::default() },
        batch: 500,
        lanes: 4,
        retry_for: Duration::from_secs(60),
        file: load.file.clone(),
        // Resume without confirmation, because there is no user to ask. The last batches are not
        // reapplied as long as the cell retains their outcomes.
        late: true,
    };
    let started = Instant::now();
    let (mut seen, mut since, mut reported) = (None, Instant::now(), false);
    loop {
        let looked = async {
            lock.look().await?;
            is_restored().await
        };
        let waits_for = match looked.await {
            Ok(is_restored) => match &lock.found {
                Some((Note { progress: None, .. }, _)) => return Ok(None),
                _ if is_restored => {
                    return Err(CliError::new(
                        Exit::Failed,
                        format!("cannot import {}", load.file.display()),
                    )
                    .because("this cell was restored from a backup, and the file could overwrite newer rows")
                    .next("omit --import, and use `skein import` if rows are missing; nothing was changed"));
                }
                Some((note, version)) if note.host != lock.host => {
                    if seen.as_ref() != Some(version) {
                        (seen, since) = (Some(version.clone()), Instant::now());
                    }
                    (since.elapsed() < RESTS_FOR).then(|| format!("host {} is importing the file", note.host))
                }
                _ => None,
            },
            Err(why) => Some(why),
        };
        if *stop.borrow() {
            return Err(CliError::new(
                Exit::Failed,
                format!("{} was not imported completely", load.file.display()),
            ));
        }
        if let Some(why) = waits_for {
            if !reported && REPORT_AFTER <= started.elapsed() {
                output::err(format_args!("{} has not been imported yet: {why}", load.file.display()));
                reported = true;
            }
            tokio::time::sleep(ASK_EVERY).await;
            continue;
        }
        let began = Instant::now();
        let outcome = import.run(&mut Notes::Cell(&mut lock), stop.clone()).await;
        if lock.taken_over {
            lock.taken_over = false;
            continue;
        }
        let (summary, unit) = outcome?;
        lock.put(None).await.map_err(|error| {
            CliError::new(Exit::Failed, format!("cannot record that {} was imported", load.file.display()))
                .because_of(&error)
                .next(
                    "all rows were written; at its next startup, the server will verify them instead of \
                    writing them again",
                )
        })?;
        return Ok(Some(report(&summary, &load.table, unit, began.elapsed())));
    }
}
