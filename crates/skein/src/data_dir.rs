//! A server's data directory: its identity (`skein.id`) and the process that uses it (`LOCK`).
//!
//! ```text
//! DIR/skein.id    host ID, cell ID and store ID; written once, by init
//! DIR/LOCK        names the process that uses the directory
//! DIR/skein.toml  optional configuration, owned by the user
//! DIR/tls         certificates and addresses from the ticket with which the host joined
//! DIR/https       the certificate that a server made for itself
//! DIR/log, DIR/cohorts  the durable log and the rows: see the cell and storage crates
//! ```
//!
//! The process locks `LOCK`, `skein.id` and the directory itself, so removing any one of them does
//! not allow another process to take over. It also [checks](Lock::check) every second that none of
//! them has been replaced.

use crate::drive;
use skein_cell::DriveLabel;
use skein_files::{FileError, Kind};
use skein_model::number::parse_u64;
use skein_model::{CellId, HostId, StoreId};
use skein_storage::disk::HeldDir;
use skein_storage::drives::{IDENTITY_FILE, LABEL_FILE, RealDrives};
use skein_storage::engine::{EngineError, LsmEngine};
use skein_storage::log::{Log, LogError};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

mod holder;

pub use holder::Holder;
use holder::HolderNote;

/// The temporary file that an interrupted init may leave behind.
const IDENTITY_DRAFT: &str = "skein.id.new";
/// This file's format version applies to the whole directory.
const IDENTITY_KIND: Kind = Kind { name: "skein-directory", format: 1, bytes_max: 4096 };
/// The name that the identity file has while a restore is in progress.
const RESTORING_FILE: &str = "skein.restoring";
/// How long the format check waits for the additional drives.
const DRIVE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The lock file, held by the process that is using the directory.
pub const LOCK_FILE: &str = "LOCK";

/// The contents of `skein.id`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The server's own ID.
    pub host: HostId,
    /// The cell (database) that the server belongs to.
    pub cell: CellId,
    /// The directory's ID, generated randomly for each new directory. A host that loses its disk
    /// rejoins with a different store ID.
    pub store: StoreId,
    /// When the directory was initialised, in seconds since the Unix epoch.
    pub created_seconds: u64,
}

/// Why a directory cannot be used. The directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A restore into the directory is running, or was interrupted.
    #[error("{dir} contains an unfinished restore")]
    Restoring {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory does not exist, or is not a directory.
    #[error("{dir} is not a directory")]
    NotADirectory {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory has no `skein.id`.
    #[error("{dir} is not initialised: it contains no {IDENTITY_FILE}")]
    NotInitialised {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory contains files that do not belong to Skein.
    #[error("{dir} is not empty (it contains {example:?}) and is not a Skein directory")]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// The name of one unexpected file.
        example: String,
    },
    /// The directory is inside another data directory or a drive.
    #[error("{dir} is inside {owner}, which belongs to another server")]
    Nested {
        /// The directory.
        dir: PathBuf,
        /// The data directory or drive that contains it.
        owner: PathBuf,
    },
    /// The directory was initialised with different IDs.
    #[error("{dir} already belongs to host {} of cell {}", found.host, found.cell)]
    OtherIds {
        /// The directory.
        dir: PathBuf,
        /// The directory's actual IDs.
        found: Identity,
    },
    /// Another process has locked the directory.
    #[error("{dir} is in use by {holder}")]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The process that holds the lock.
        holder: Holder,
    },
    /// `skein.id` cannot be read or written, or is damaged; or a file has an unsupported format.
    #[error(transparent)]
    File(#[from] FileError),
    /// An I/O error.
    #[error("cannot {action} {path}")]
    Io {
        /// The action that failed, as a verb for the error message, such as "read".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Builds the I/O error for a file or directory. `action` is a verb for the error message, such as
/// "read".
pub fn io_error(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.into();
    move |source| DataDirError::Io { action, path, source }
}

/// An exclusive lock on a directory, released when dropped or when the process exits.
#[derive(Debug)]
pub struct Lock {
    dir: Arc<HeldDir>,
    /// What this process wrote into `LOCK`.
    note: String,
    /// The contents of `skein.id`. Empty before the directory is initialised.
    identity: Vec<u8>,
    /// The locked files. Closing a file releases its lock.
    files: Vec<File>,
}

impl Lock {
    /// Locks the directory for this process. If another process holds the lock, the error
    /// identifies that process. The `LOCK` file is never removed.
    pub fn take(dir: &Path) -> Result<Lock, DataDirError> {
        if !dir.is_dir() {
            return Err(DataDirError::NotADirectory { dir: dir.to_owned() });
        }
        let held = HeldDir::open(dir).map_err(io_error("open", dir))?;
        if let Err(TryLockError::WouldBlock) = held.try_lock() {
            return Err(in_use(&held));
        }
        let mut lock =
            Lock { dir: Arc::new(held), note: String::new(), identity: Vec::new(), files: Vec::new() };
        lock.take_file(LOCK_FILE, OpenOptions::new().create(true).truncate(false).mode(0o600))?;
        if lock.dir.path().join(IDENTITY_FILE).exists() {
            lock.take_identity()?;
        }
        // The note is used only to improve another process's error message, so a full disk must not
        // cause a failure. Write the note in place, because a replacement file would not be locked.
        let path = lock.dir.path().join(LOCK_FILE);
        let _ = fs::write(&path, HolderNote::of_this_process().to_string());
        lock.note = fs::read_to_string(&path).unwrap_or_default();
        Ok(lock)
    }

    fn take_file(&mut self, name: &str, how: &mut OpenOptions) -> Result<(), DataDirError> {
        let shown = self.dir.name().join(name);
        // Network file systems lock only files that are open for writing.
        let file = how.read(true).write(true).open(self.dir.path().join(name));
        let file = file.map_err(io_error("open", &shown))?;
        match file.try_lock() {
            Ok(()) => self.files.push(file),
            Err(TryLockError::WouldBlock) => return Err(in_use(&self.dir)),
            Err(TryLockError::Error(e)) => return Err(io_error("lock", shown)(e)),
        }
        Ok(())
    }

    fn take_identity(&mut self) -> Result<(), DataDirError> {
        self.take_file(IDENTITY_FILE, &mut OpenOptions::new())?;
        let path = self.dir.path().join(IDENTITY_FILE);
        self.identity = fs::read(path).map_err(io_error("read", self.dir.name().join(IDENTITY_FILE)))?;
        Ok(())
    }

    /// The locked directory, even if its path now refers to something else.
    pub fn dir(&self) -> &Arc<HeldDir> {
        &self.dir
    }

    /// Checks that the directory is still in place and still belongs to this process. The error
    /// describes what changed.
    ///
    /// A missing `LOCK` is harmless, because the other locks are still held. An unreadable file is
    /// not treated as evidence of a change.
    pub fn check(&self) -> Result<(), String> {
        let name = self.dir.name().display();
        if let Ok(false) = self.dir.is_in_place() {
            return Err(match self.dir.name().exists() {
                true => format!("{name} was replaced by another directory"),
                false => format!("{name} was removed or moved away"),
            });
        }
        match fs::read(self.dir.path().join(IDENTITY_FILE)) {
            Ok(found) if found == self.identity => {}
            Ok(found) => {
                let body = IDENTITY_KIND.body(&found, IDENTITY_FILE).ok();
                let whose = body.and_then(|body| decode(body).ok()).map_or_else(
                    || "cannot be read".to_owned(),
                    |it| format!("names host {} of cell {}", it.host, it.cell),
                );
                return Err(format!("{name}/{IDENTITY_FILE} was replaced: it now {whose}"));
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(format!("{name}/{IDENTITY_FILE} was removed"));
            }
            Err(_) => {}
        }
        match fs::read_to_string(self.dir.path().join(LOCK_FILE)) {
            Ok(found) if found != self.note && !found.is_empty() => {
                let holder = HolderNote::parse(&found).holder();
                Err(format!("{name}/{LOCK_FILE} was replaced: it now names {holder}"))
            }
            _ => Ok(()),
        }
    }
}

/// Builds the error for a locked directory, including the holder recorded in `LOCK`.
fn in_use(dir: &HeldDir) -> DataDirError {
    let note = fs::read_to_string(dir.path().join(LOCK_FILE)).unwrap_or_default();
    DataDirError::InUse { dir: dir.name().to_owned(), holder: HolderNote::parse(&note).holder() }
}

/// The result of [`initialise`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initialised {
    /// The directory was initialised by this call.
    New(Identity),
    /// The directory already had the requested IDs. Nothing changed.
    Already(Identity),
}

impl Initialised {
    /// The identity of the directory.
    pub fn identity(self) -> Identity {
        match self {
            Initialised::New(identity) | Initialised::Already(identity) => identity,
        }
    }
}

/// Creates the directory and any missing parents. The directory is readable only by its owner.
///
/// Rejects a new data directory inside another server's directory or drive, because that server may
/// recursively delete its subdirectories.
pub fn create_directory(dir: &Path) -> Result<(), DataDirError> {
    if !dir.join(IDENTITY_FILE).exists()
        && let Some(owner) = enclosing_server_directory(dir)
    {
        return Err(DataDirError::Nested { dir: dir.to_owned(), owner });
    }
    if dir.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error("create", dir))?;
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_directory(parent)
}

fn enclosing_server_directory(dir: &Path) -> Option<PathBuf> {
    let existing = std::path::absolute(dir).ok()?.ancestors().find_map(|it| it.canonicalize().ok())?;
    let is_used = |it: &&Path| [LABEL_FILE, IDENTITY_FILE].iter().any(|name| it.join(name).exists());
    existing.ancestors().skip(dir.exists().into()).find(is_used).map(Path::to_owned)
}

/// Initialises the locked directory. Safe to interrupt and retry.
///
/// For a new directory, unspecified IDs are generated from the OS random source. For an initialised
/// directory, an unspecified ID matches any existing ID.
pub fn initialise(
    dir: &Path,
    lock: &mut Lock,
    host: Option<HostId>,
    cell: Option<CellId>,
) -> Result<Initialised, DataDirError> {
    match read_identity(dir) {
        Ok(found) => {
            let same = host.is_none_or(|h| h == found.host) && cell.is_none_or(|c| c == found.cell);
            return if same {
                Ok(Initialised::Already(found))
            } else {
                Err(DataDirError::OtherIds { dir: dir.to_owned(), found })
            };
        }
        Err(DataDirError::NotInitialised { .. }) => {}
        Err(other) => return Err(other),
    }
    refuse_foreign(dir)?;
    let identity = write_identity(dir, IDENTITY_FILE, host, cell)?;
    lock.take_identity()?;
    Ok(Initialised::New(identity))
}

fn write_identity(
    dir: &Path,
    file: &str,
    host: Option<HostId>,
    cell: Option<CellId>,
) -> Result<Identity, DataDirError> {
    let identity = Identity {
        host: host.map_or_else(|| draw_id(dir).map(HostId), Ok)?,
        cell: cell.map_or_else(|| draw_id(dir).map(CellId), Ok)?,
        store: draw_id(dir).map(StoreId)?,
        created_seconds: SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs()),
    };
    skein_files::replace(&dir.join(file), IDENTITY_KIND, encode(&identity).as_bytes())?;
    Ok(identity)
}

/// Prepares an empty directory for a restore, or removes the files left by an unfinished restore.
/// The caller must hold the lock.
pub fn begin_restore(dir: &Path, ids: Option<(HostId, CellId)>) -> Result<Identity, DataDirError> {
    if let Err(DataDirError::Restoring { .. }) = read_identity(dir) {
        // Erase the identity first, so that the unfinished restore cannot be resumed after some of
        // its files have been removed. Do not truncate the file, which may have other hard links.
        skein_files::put(&dir.join(RESTORING_FILE), &[]).map_err(io_error("write to", dir))?;
        let made = [
            "log",
            "cohorts",
            "catalog",
            "catalog.learned",
            "catalog.founding",
            "marks",
            "version",
            "drives",
            skein_backup::CHECKPOINT_FILE,
        ];
        for path in made.map(|name| dir.join(name)).into_iter().filter(|path| path.exists()) {
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }
                .map_err(io_error("remove", path))?;
        }
    } else {
        refuse_foreign(dir)?;
        // From here on, any file in the directory may belong to the restore.
        File::create(dir.join(RESTORING_FILE)).map_err(io_error("write to", dir))?;
    }
    let (host, cell) = ids.unzip();
    write_identity(dir, RESTORING_FILE, host, cell)
}

/// The identity of the cell that an unfinished restore was creating.
pub fn interrupted_restore(dir: &Path) -> Option<Identity> {
    decode(&skein_files::read(&dir.join(RESTORING_FILE), IDENTITY_KIND).ok()??).ok()
}

/// Like [`begin_restore`], but for a directory that replaces a lost directory and reuses its IDs.
pub fn begin_recovery(
    dir: &Path,
    (host, cell, store): (HostId, CellId, StoreId),
) -> Result<(), DataDirError> {
    let identity = Identity { store, ..begin_restore(dir, Some((host, cell)))? };
    Ok(skein_files::replace(&dir.join(RESTORING_FILE), IDENTITY_KIND, encode(&identity).as_bytes())?)
}

/// Marks a restored directory as ready to be served.
pub fn finish_restore(dir: &Path) -> Result<(), DataDirError> {
    fs::rename(dir.join(RESTORING_FILE), dir.join(IDENTITY_FILE)).map_err(io_error("finish", dir))?;
    sync_directory(dir)
}

/// Reads and checks `skein.id`.
pub fn read_identity(dir: &Path) -> Result<Identity, DataDirError> {
    if !dir.is_dir() {
        return Err(DataDirError::NotADirectory { dir: dir.to_owned() });
    }
    let path = dir.join(IDENTITY_FILE);
    let Some(body) = skein_files::read(&path, IDENTITY_KIND)? else {
        if dir.join(RESTORING_FILE).exists() {
            return Err(DataDirError::Restoring { dir: dir.to_owned() });
        }
        return Err(DataDirError::NotInitialised { dir: dir.to_owned() });
    };
    decode(&body).map_err(|detail| FileError::Damaged { file: path.display().to_string(), detail }.into())
}

/// Rejects a directory if it or one of its additional drives needs another release. Opening the
/// cell would detect that too, but only after it has modified other files, and it would treat the
/// drive as failed. Other errors are left for it to report.
pub fn check_formats(dir: &Path) -> Result<(), DataDirError> {
    check_formats_on_drive(dir)?;
    let (Some(table), Ok(own)) = (drive::table_in(dir), read_identity(dir)) else { return Ok(()) };
    let check = move |path: PathBuf| {
        let label = drive::files(&path).ok().and_then(|files| DriveLabel::read(&*files).ok().flatten());
        if label.is_some_and(|label| label.store != own.store) {
            Ok(())
        } else {
            check_formats_on_drive(&path)
        }
    };
    // A drive that hangs must not keep the server from starting, so each has its own thread.
    let start = |(_, path)| thread::Builder::new().spawn(move || check(path)).ok();
    let deadline = Instant::now() + DRIVE_CHECK_TIMEOUT;
    for thread in Vec::from_iter(table.additional().into_iter().filter_map(start)) {
        while !thread.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        if thread.is_finished() {
            thread.join().unwrap_or(Ok(()))?;
        }
    }
    Ok(())
}

fn check_formats_on_drive(dir: &Path) -> Result<(), FileError> {
    let Some(Ok(files)) = dir.is_dir().then(|| drive::files(dir)) else { return Ok(()) };
    skein_cell::check_file_formats(&*files)?;
    for name in [IDENTITY_FILE, RESTORING_FILE] {
        if let Err(error) = skein_files::read(&dir.join(name), IDENTITY_KIND)
            && error.is_of_other_release()
        {
            return Err(error);
        }
    }
    if let Ok(log) = drive::files(&dir.join("log"))
        && let Err(LogError::NewerFormat { file, found, supported }) = Log::check_formats(&*log)
    {
        return Err(FileError::UnsupportedFormat { file, found, known: supported });
    }
    for (_, store) in RealDrives::store_dirs(dir).unwrap_or_default() {
        if let Err(EngineError::UnsupportedFormat { what, found, supported }) =
            LsmEngine::check_format(&store)
        {
            return Err(FileError::UnsupportedFormat { file: what, found, known: supported });
        }
    }
    Ok(())
}

fn draw_id(dir: &Path) -> Result<u64, DataDirError> {
    loop {
        // Zero is a valid ID, but could be mistaken for an unset value.
        match getrandom::u64() {
            Ok(0) => {}
            Ok(id) => return Ok(id),
            Err(e) => return Err(io_error("generate IDs for", dir)(io::Error::other(e))),
        }
    }
}

/// Fails if the directory contains a file that belongs to neither Skein nor the file system.
pub fn refuse_foreign(dir: &Path) -> Result<(), DataDirError> {
    for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
        let name = entry.map_err(io_error("list", dir))?.file_name();
        let ours = [LOCK_FILE, IDENTITY_DRAFT, CONFIG_FILE, TLS_DIR, CREDENTIALS_DIR, "lost+found"];
        if !ours.iter().any(|known| name == *known) {
            let example = name.to_string_lossy().into_owned();
            return Err(DataDirError::Foreign { dir: dir.to_owned(), example });
        }
    }
    Ok(())
}

fn sync_directory(dir: &Path) -> Result<(), DataDirError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(io_error("sync", dir))
}

/// The body of `skein.id`: four lines of text.
fn encode(identity: &Identity) -> String {
    let created = SystemTime::UNIX_EPOCH + Duration::from_secs(identity.created_seconds);
    format!(
        "host {}\ncell {}\nstore {}\ncreated {}\n",
        identity.host,
        identity.cell,
        identity.store,
        humantime::format_rfc3339_seconds(created),
    )
}

/// Parses the body of `skein.id`. The error describes what is invalid.
fn decode(body: &[u8]) -> Result<Identity, String> {
    let text = std::str::from_utf8(body).map_err(|e| e.to_string())?;
    let field = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
            .ok_or_else(|| format!("the {name:?} line is missing"))
    };
    let id = |name: &str| parse_u64(field(name)?).map_err(|e| format!("{name}: {e}"));
    let created = humantime::parse_rfc3339(field("created")?).map_err(|e| e.to_string())?;
    Ok(Identity {
        host: HostId(id("host")?),
        cell: CellId(id("cell")?),
        store: StoreId(id("store")?),
        created_seconds: created.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs()),
    })
}

/// The subdirectory of the data directory that holds the certificates from a ticket.
pub const TLS_DIR: &str = "tls";

/// The default credentials directory, relative to the data directory.
pub const CREDENTIALS_DIR: &str = "groups";

/// Name of the configuration file in the data directory.
pub const CONFIG_FILE: &str = "skein.toml";

#[cfg(test)]
mod tests;
