//! Backup targets: a directory or S3-compatible storage.
//!
//! ```text
//! CELL/backups/ID       a manifest
//! CELL/runs/NUMBER-N    the blocks of the backup with this number
//! CELL/unfinished/NAME  a checkpoint of a backup that is running, or was interrupted
//! CELL/damaged/ID       what a check has found wrong with that backup
//! CELL/erasures/NAME    key ranges that no restore may return
//! CELL/ids/NUMBER       an empty file by which the cell recognises a manual target
//! CELL/trash/TIME       the files that a prune found unneeded at that time
//! ```
//!
//! Each file is written once, with one request. Nothing depends on locks, conditional requests or
//! the target's clock.

pub(crate) mod http;

use crate::frame::{Framing, Key};
use crate::manifest;
use crate::{BackupError, BackupId, Manifest, Timeline};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_model::{CellId, CellVersion};
use skein_storage::blocking;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The maximum number of concurrent small requests.
pub(crate) const AT_ONCE: usize = 16;

/// A storage location that can hold backups for any number of cells.
#[derive(Clone)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    address: String,
    key: Option<Key>,
    /// The device that holds the directory.
    device: Option<u64>,
}

impl Target {
    /// Opens the target at a path or at `s3://BUCKET/PREFIX`. If `create` is set, a missing
    /// directory is created.
    ///
    /// S3 takes its endpoint, region and credentials from the `AWS_*` variables or the machine's
    /// role.
    pub fn open(address: &str, key: Option<Key>, create: bool) -> Result<Target, BackupError> {
        let wrong = |why: &dyn std::fmt::Display| BackupError::WrongTarget {
            target: address.to_owned(),
            why: why.to_string(),
        };
        let (store, address): (Arc<dyn ObjectStore>, _) = match address.split_once("://") {
            Some((_, rest)) if rest.contains(['@', '?']) => {
                let why = "the address must not contain credentials or parameters".to_owned();
                return Err(BackupError::WrongTarget { target: "this address".to_owned(), why });
            }
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                check_s3(
                    bucket,
                    std::env::vars_os()
                        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into())),
                )
                .map_err(|why| wrong(&why))?;
                let s3 = AmazonS3Builder::from_env()
                    .with_bucket_name(bucket)
                    .with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() })
                    .with_http_connector(http::Http::new());
                (
                    Arc::new(PrefixStore::new(s3.build().map_err(|e| wrong(&e))?, prefix)),
                    address.trim_end_matches('/').to_owned(),
                )
            }
            Some(_) => {
                return Err(wrong(&"the address is neither a directory nor an s3:// URL"));
            }
            None => {
                if create {
                    use std::os::unix::fs::DirBuilderExt;
                    std::fs::DirBuilder::new()
                        .recursive(true)
                        .mode(0o700)
                        .create(address)
                        .map_err(|e| wrong(&e))?;
                }
                let path = std::fs::canonicalize(address).map_err(|e| wrong(&e))?;
                let files = LocalFileSystem::new_with_prefix(&path).map_err(|e| wrong(&e))?;
                (Arc::new(files.with_fsync(true)), path.display().to_string())
            }
        };
        Ok(Target { store, device: device(&address), address, key })
    }

    /// An empty target in memory, for simulations.
    pub fn in_memory() -> Target {
        Target {
            store: Arc::new(object_store::memory::InMemory::new()),
            address: "memory".into(),
            key: None,
            device: None,
        }
    }

    /// The target's absolute path or URL.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether the address refers to the same target on other machines.
    pub fn is_remote(&self) -> bool {
        self.address.contains("://")
    }

    /// The backups of the cell with this [name](crate::source::Cut::cell).
    pub fn of(&self, cell: &str) -> Repository {
        Repository { target: self.clone(), cell: cell.to_owned(), earlier: Vec::new() }
    }

    /// The names of the cells that have a folder in the target.
    async fn cells(&self) -> Result<Vec<String>, BackupError> {
        let folders =
            self.store.list_with_delimiter(None).await.map_err(|e| self.error("", e))?.common_prefixes;
        Ok(folders.iter().map(ToString::to_string).filter(|cell| cell.starts_with("0x")).collect())
    }

    /// Whether any cell has written rows to the target, even if their manifests are missing.
    pub async fn has_runs(&self) -> Result<bool, BackupError> {
        for cell in self.cells().await? {
            if !self.of(&cell).list("runs").await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the backups of a single cell. `wanted` is a cell ID, the name of a cell's folder
    /// (`CELL-BOOTSTRAP`), or empty for any cell. A restored cell supersedes the original cell,
    /// unless the original wrote backups after the restore.
    pub async fn find(&self, wanted: &str) -> Result<Repository, BackupError> {
        let mut cells = BTreeMap::new();
        for cell in self.cells().await?.into_iter().filter(|cell| is_folder_of(wanted, cell)) {
            if let Some(newest) = self.of(&cell).timeline().await?.all().last() {
                cells.insert(cell, *newest);
            }
        }
        let (all, mut other_releases) = (cells.clone(), BTreeMap::new());
        for (cell, newest) in all.clone() {
            if cells.len() == 1 {
                break;
            }
            let restored = match self.of(&cell).manifest(newest).await {
                Err(BackupError::OtherRelease(why)) => {
                    other_releases.insert(cell, why);
                    None
                }
                Err(BackupError::Damaged { .. }) => None,
                manifest => manifest?.cut.restored,
            };
            if let Some((from, at)) = restored {
                cells.retain(|cell, newest| *cell != from || at < newest.until);
            }
        }
        match &cells.into_keys().collect::<Vec<_>>()[..] {
            [cell] => Ok(Repository {
                earlier: all.into_keys().filter(|other| other != cell).collect(),
                ..self.of(cell)
            }),
            [] if wanted.is_empty() => {
                Err(BackupError::NoBackups(format!("{} has no backups", self.address)))
            }
            [] => Err(BackupError::NoBackups(format!("{} has no backups of cell {wanted}", self.address))),
            _ => {
                let mut text = format!(
                    "{} has backups of several cells; choose one with the --from-cell option of \
                     `skein restore` or `skein backup`:",
                    self.address
                );
                for (cell, newest) in all {
                    text +=
                        &format!("\n{cell}, last backed up at {}", skein_api::format::moment(newest.until));
                    text.extend(other_releases.get(&cell).map(|why| format!(": {why}")));
                }
                Err(BackupError::Config(text))
            }
        }
    }

    fn error(&self, file: &str, error: object_store::Error) -> BackupError {
        use object_store::Error::{Generic, NotFound};
        if matches!(error, NotFound { .. }) && !file.is_empty() {
            return BackupError::damaged(file, "the file is missing");
        }
        let mut why = error.to_string();
        let causes = std::iter::successors(std::error::Error::source(&error), |error| error.source());
        if let Some(cause) = causes.last().map(ToString::to_string).filter(|cause| !why.contains(cause)) {
            why = format!("{why}: {cause}");
        }
        BackupError::Target {
            target: self.address.clone(),
            why,
            passing: self.is_remote() && matches!(error, Generic { .. }),
        }
    }
}

fn device(path: &str) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| std::os::unix::fs::MetadataExt::dev(&found))
}

/// Rejects settings that cannot produce a valid request, because `object_store` panics on them.
fn check_s3(bucket: &str, variables: impl Iterator<Item = (String, String)>) -> Result<(), String> {
    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    let is_url = |text: &str| {
        text.parse::<::http::Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
    };
    if !is_name(bucket) {
        return Err(format!("{bucket:?} is not a valid bucket name"));
    }
    for (name, value) in variables {
        let fault = match &*name {
            "AWS_REGION" | "AWS_DEFAULT_REGION" if !is_name(&value) => "is not a valid region name",
            "AWS_ENDPOINT" | "AWS_ENDPOINT_URL" | "AWS_ENDPOINT_URL_S3" if !is_url(&value) => {
                "is not a URL such as https://s3.example:3900"
            }
            name if name.starts_with("AWS_") && value.contains(char::is_control) => {
                "contains a line break or another control character"
            }
            _ => continue,
        };
        return Err(format!("{name} {fault}"));
    }
    Ok(())
}

/// The backups of one cell in a target.
#[derive(Clone)]
pub struct Repository {
    target: Target,
    cell: String,
    /// The cells in the same target that this cell has superseded.
    earlier: Vec<String>,
}

impl Repository {
    /// The name of the cell.
    pub fn cell(&self) -> &str {
        &self.cell
    }

    /// The repositories of all cells in the same target, including this one.
    pub async fn all_in_target(&self) -> Result<Vec<Repository>, BackupError> {
        Ok(self.target.cells().await?.iter().map(|cell| self.target.of(cell)).collect())
    }

    /// Lists the backups.
    pub async fn timeline(&self) -> Result<Timeline, BackupError> {
        Ok(Timeline::with_damage(self.ids_in("backups").await?, self.ids_in("damaged").await?))
    }

    /// Removes the backups that need another release, and returns the error of one of them. They
    /// are the newest ones, because a cell version never decreases.
    pub async fn readable(
        &self,
        timeline: &Timeline,
    ) -> Result<(Timeline, Option<BackupError>), BackupError> {
        let (mut kept, mut why) = (timeline.all().clone(), None);
        let mut ids = Vec::from_iter(kept.iter().copied());
        // A binary search that starts with the newest backup, which is usually readable.
        let (mut readable, mut probe) = (0, ids.len().saturating_sub(1));
        while readable < ids.len() {
            match self.manifest(ids[probe]).await {
                Err(error @ BackupError::OtherRelease(_)) => {
                    kept.retain(|id| *id < ids[probe]);
                    ids.truncate(probe);
                    why = Some(error);
                }
                Ok(_) => readable = probe + 1,
                // A damaged manifest does not tell which release wrote it.
                Err(BackupError::Damaged { .. }) => _ = ids.remove(probe),
                Err(error) => return Err(error),
            }
            probe = readable.midpoint(ids.len());
        }
        Ok((Timeline::with_damage(kept, timeline.damaged().clone()), why))
    }

    /// Parses backup IDs from the file names in a folder.
    pub(crate) async fn ids_in(&self, folder: &str) -> Result<BTreeSet<BackupId>, BackupError> {
        Ok(self
            .list(folder)
            .await?
            .keys()
            .filter_map(|file| BackupId::parse(file.rsplit('/').next()?))
            .collect())
    }

    /// The name of the file that marks a backup as damaged.
    pub(crate) fn damage_file(&self, id: BackupId) -> String {
        format!("{}/damaged/{id}", self.cell)
    }

    /// The error for a backup that is marked as damaged.
    pub(crate) fn known_damage(&self, id: BackupId) -> BackupError {
        let why = format!("an earlier verification recorded the details in {}", self.damage_file(id));
        BackupError::damaged(&self.manifest_file(id), why)
    }

    /// Checks that the target accepts writes.
    pub(crate) async fn probe(&self) -> Result<(), BackupError> {
        self.put(&format!("{}/probe", self.cell), Bytes::new()).await
    }

    /// Lists the backups that end after the given timestamp. On S3, the listing is filtered by the
    /// server.
    pub(crate) async fn ending_after(
        &self,
        time: skein_model::TxClock,
    ) -> Result<Vec<BackupId>, BackupError> {
        let folder = format!("{}/backups", self.cell);
        let offset = format!("{folder}/{}", skein_api::format::moment(time.next()).replace(':', "-"));
        let files: Vec<_> = self
            .target
            .store
            .list_with_offset(Some(&folder.into()), &offset.into())
            .try_collect()
            .await
            .map_err(|e| self.target.error("", e))?;
        Ok(files
            .iter()
            .filter_map(|file| BackupId::parse(file.location.filename()?))
            .filter(|id| time < id.until)
            .collect())
    }

    /// Returns one line for each cell that this cell was restored from, if the target also holds
    /// that cell's backups.
    pub fn about_earlier_cells(&self) -> String {
        self.earlier
            .iter()
            .map(|cell| {
                format!("\nto use backups taken before the cell was restored, add --from-cell {cell}")
            })
            .collect()
    }

    /// Reads a manifest.
    pub async fn manifest(&self, id: BackupId) -> Result<Manifest, BackupError> {
        self.document(&self.manifest_file(id)).await
    }

    /// Reads a manifest or a checkpoint.
    pub(crate) async fn document<T: DeserializeOwned>(&self, file: &str) -> Result<T, BackupError> {
        manifest::decode(file, self.get(file).await?, self.target.key.as_ref())
    }

    /// Reads several manifests, and returns them in the order of `ids`.
    pub async fn manifests(&self, ids: Vec<BackupId>) -> Vec<Result<Manifest, BackupError>> {
        stream::iter(ids).map(|id| self.manifest(id)).buffered(AT_ONCE).collect().await
    }

    pub(crate) async fn put_manifest(&self, manifest: &Manifest) -> Result<(), BackupError> {
        self.put_document(&self.manifest_file(manifest.id), manifest.cut.cell_version, manifest).await
    }

    pub(crate) async fn put_document(
        &self,
        file: &str,
        required: CellVersion,
        document: &impl Serialize,
    ) -> Result<(), BackupError> {
        let bytes = manifest::encode(document, required, file, self.target.key.as_ref());
        self.put(file, bytes.map_err(|error| BackupError::damaged(file, error))?.into()).await
    }

    /// The name of a manifest within the target.
    pub fn manifest_file(&self, id: BackupId) -> String {
        format!("{}/backups/{id}", self.cell)
    }

    /// Returns the frame encoder and decoder for one run file of the backup with the given number.
    pub(crate) fn run(&self, number: u64, run: usize) -> Framing {
        Framing::new(format!("{}/runs/{number:016x}-{run}", self.cell), self.target.key.as_ref())
    }

    /// Extracts the backup number from the name of a run file.
    pub(crate) fn number_of_run(file: &str) -> Option<u64> {
        u64::from_str_radix(file.rsplit('/').next()?.split_once('-')?.0, 16).ok()
    }

    /// Lists the files in a folder, with their sizes.
    pub(crate) async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>, BackupError> {
        let files = self.target.store.list(Some(&format!("{}/{folder}", self.cell).into()));
        files
            .map_ok(|file| (file.location.to_string(), file.size))
            .try_collect()
            .await
            .map_err(|e| self.target.error("", e))
    }

    /// Lists the temporary files of incomplete writes, with their sizes. In a directory,
    /// `object_store` writes a file as `NAME#N` and then renames it. It neither lists nor deletes
    /// such files, so an interrupted write would otherwise leave one there forever.
    pub(crate) async fn partial_files(&self) -> Result<Vec<(String, u64)>, BackupError> {
        let mut files = Vec::new();
        if self.target.device.is_none() {
            return Ok(files);
        }
        for folder in ["", "backups/", "runs/", "unfinished/", "damaged/", "erasures/", "trash/"] {
            let folder = format!("{}/{folder}", self.cell);
            let listing = self.in_directory(folder.clone(), move |path| {
                let mut files = Vec::new();
                for entry in std::fs::read_dir(path)? {
                    let entry = entry?;
                    let name = entry.file_name().to_string_lossy().into_owned();
                    // A write that has completed in the meantime has no metadata under this name.
                    if name.split_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
                        && let Ok(metadata) = entry.metadata()
                    {
                        files.push((format!("{folder}{name}"), metadata.len()));
                    }
                }
                Ok(files)
            });
            files.append(&mut listing.await?);
        }
        Ok(files)
    }

    /// Deletes one of the [`Repository::partial_files`].
    pub(crate) async fn delete_partial(&self, file: String) -> Result<(), BackupError> {
        self.in_directory(file, std::fs::remove_file).await
    }

    /// Runs a file system operation on a name in a directory target. A missing file or folder is
    /// not an error.
    async fn in_directory<T: Default + Send + 'static>(
        &self,
        name: String,
        operation: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BackupError> {
        let path = Path::new(&self.target.address).join(&name);
        let result = blocking(move || operation(path)).await;
        match result.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
            result => result.map_err(|error| BackupError::Target {
                target: self.target.address.clone(),
                why: format!("{name}: {error}"),
                passing: false,
            }),
        }
    }

    pub(crate) async fn size(&self, file: &str) -> Result<u64, BackupError> {
        Ok(self.target.store.head(&file.into()).await.map_err(|e| self.target.error(file, e))?.size)
    }

    pub(crate) async fn get(&self, file: &str) -> Result<Bytes, BackupError> {
        let read = async { self.target.store.get(&file.into()).await?.bytes().await };
        read.await.map_err(|e| self.target.error(file, e))
    }

    pub(crate) async fn get_range(&self, file: &str, range: Range<u64>) -> Result<Bytes, BackupError> {
        self.target.store.get_range(&file.into(), range).await.map_err(|e| self.target.error(file, e))
    }

    pub(crate) async fn put(&self, file: &str, bytes: Bytes) -> Result<(), BackupError> {
        let Target { address, device: opened_on, .. } = &self.target;
        // Accept a different device if it holds this cell's backups, because the disk may have been
        // mounted after the target was opened.
        let has_backups = || device(&format!("{address}/{}/backups", self.cell)).is_some();
        if opened_on.is_some() && *opened_on != device(address) && !has_backups() {
            // Fail here, because writing would recreate the directory on whichever disk is under
            // the mount point.
            let why =
                "the directory is missing, or is now on a different disk; mount the original disk again"
                    .to_owned();
            return Err(BackupError::Target { target: self.target.address.clone(), why, passing: false });
        }
        self.target
            .store
            .put(&file.into(), bytes.into())
            .await
            .map(drop)
            .map_err(|e| self.target.error("", e))
    }

    pub(crate) async fn delete(&self, file: &str) -> Result<(), BackupError> {
        match self.target.store.delete(&file.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.target.error("", error)),
        }
    }
}

/// Retries a request for up to `patience` while its error is transient.
pub(crate) async fn patiently<T, F>(
    patience: std::time::Duration,
    request: impl Fn() -> F,
) -> Result<T, BackupError>
where
    F: Future<Output = Result<T, BackupError>>,
{
    use crate::source::SourceError::Unavailable;
    let began = tokio::time::Instant::now();
    loop {
        match request().await {
            Err(BackupError::Target { passing: true, .. } | BackupError::Source(Unavailable(_)))
                if began.elapsed() < patience =>
            {
                tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            }
            done => return done,
        }
    }
}

/// Whether `wanted` selects a cell's folder, as described for [`Target::find`].
fn is_folder_of(wanted: &str, folder: &str) -> bool {
    let cell = folder.split_once('-').map_or(folder, |it| it.0).parse::<CellId>();
    wanted.is_empty() || wanted.eq_ignore_ascii_case(folder) || cell.is_ok_and(|it| wanted.parse() == Ok(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_selected_by_any_spelling_of_its_id_but_not_by_a_prefix() {
        let folder = "0x000000000000CE11-0x00000000000000AB";
        for wanted in ["", "0xCE11", "0x000000000000ce11", "52753", folder] {
            assert!(is_folder_of(wanted, folder), "{wanted}");
        }
        for wanted in ["0x0", "0x000000000000CE1", "0x000000000000CE11-0x00000000000000AC"] {
            assert!(!is_folder_of(wanted, folder), "{wanted}");
        }
    }

    #[test]
    fn settings_that_make_no_request_are_named_without_their_value() {
        let check =
            |name: &str, value: &str| check_s3("b", [(name.to_owned(), value.to_owned())].into_iter());
        assert_eq!(check("AWS_ENDPOINT_URL", "http://localhost:3900"), Ok(()));
        for (name, value) in
            [("AWS_ACCESS_KEY_ID", "xyz\n"), ("AWS_ENDPOINT_URL", "xyz:1"), ("AWS_REGION", "xyz ")]
        {
            assert!(check(name, value).is_err_and(|why| why.contains(name) && !why.contains("xyz")));
        }
        assert!(check_s3("b b", std::iter::empty()).is_err());
    }
}
