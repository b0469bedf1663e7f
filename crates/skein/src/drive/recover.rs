//! `skein drive recover`: rebuilds a data directory from the copies on the additional drives.

use super::{files, holds_store, is_same, table_in};
use crate::data_dir::{self, DataDirError, Lock};
use crate::init;
use clap::Args;
use skein_cell::DirectoryRecovery;
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_storage::disk::{Disk, HeldDir, RealDisk};
use skein_storage::drives::{LABEL_FILE, RealDrives, absolute};
use skein_storage::engine::EngineOptions;
use std::cell::RefCell;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Arguments of `skein drive recover`.
#[derive(Debug, Args)]
pub struct DriveRecoverArgs {
    /// One of the server's working drives
    drive: PathBuf,
    /// The new data directory, or the existing directory if only its "drives" file is lost
    dir: PathBuf,
    /// Recover without this drive, if it has also failed
    #[arg(long, value_name = "PATH")]
    without: Vec<PathBuf>,
    /// Continue even if rows or catalog changes will be lost
    #[arg(long)]
    yes: bool,
}

/// The small files of a drive, which stays locked while they are in use.
fn locked_files(path: &Path) -> io::Result<Arc<dyn Disk>> {
    let held = HeldDir::open(path)?;
    match held.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::other("the drive is in use; stop the server first")),
        _ => Ok(Arc::new(RealDisk::of(Arc::new(held)))),
    }
}

/// Runs `skein drive recover`.
pub fn run(args: &DriveRecoverArgs) -> Result<Exit, CliError> {
    let dir = absolute(&args.dir);
    let what = || format!("cannot recover {}", dir.display());
    let refused = |why: String| CliError::new(Exit::WrongDirectory, what()).because(why);
    let unusable = |error: DataDirError| init::trouble(what(), &dir, &error);
    data_dir::check_formats(&dir).map_err(unusable)?;
    let without: Vec<PathBuf> = args.without.iter().map(|path| absolute(path)).collect();
    let opened = RefCell::new(Vec::new());
    let found = DirectoryRecovery::find(&absolute(&args.drive), &without, |path| {
        opened.borrow_mut().push(path.to_owned());
        locked_files(path)
    });
    // A drive of another release takes precedence, because it must not be abandoned as failed.
    opened.take().iter().try_for_each(|path| data_dir::check_formats(path)).map_err(unusable)?;
    let found = found.map_err(|why| {
        refused(why).next("nothing changed; run the command again when it can read all drives")
    })?;
    let (host, cell, store) = found.ids();
    if let Some(old) = found.last_directory().filter(|old| !is_same(old, &dir) && holds_store(old, store)) {
        return Err(refused(format!("the data directory {} still exists", old.display())).next(
            "move the directory with mv; if that is impossible because the disk is failing, unmount \
                the disk first",
        ));
    }
    let existing = dir.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
    if let Some(drive) = existing.ancestors().find(|it| it.join(LABEL_FILE).exists()) {
        return Err(refused(format!("the new directory is inside the drive {}", drive.display()))
            .next("choose a directory outside the drives"));
    }
    let exists = holds_store(&dir, store);
    if exists && table_in(&dir).is_some_and(|table| !table.additional().is_empty()) {
        return Err(refused("the directory needs no recovery, or has already been recovered".to_owned())
            .next("start the server; if that fails, run `skein doctor` to find the cause"));
    }
    let kept = if exists { RealDrives::store_dirs(&dir).unwrap_or_default() } else { Vec::new() };
    let lost = found.lost(&kept.into_iter().map(|(group, _)| group).collect::<Vec<_>>());
    let gone = lost.iter().filter(|(_, is_elsewhere)| !is_elsewhere);
    let mut losses: Vec<_> = gone.map(|(name, _)| format!("the only replica of {name} is lost")).collect();
    if exists && files(&dir).is_ok_and(|it| found.is_ahead_of(&*it)) {
        losses.push("the directory is older than its drives, and may lack rows and users".to_owned());
    }
    if !losses.is_empty() && !args.yes {
        return Err(CliError::new(Exit::Usage, what()).because(losses.join("; ")).next(
            "nothing changed; reattach the disk or restore a backup, or add --yes to accept the loss",
        ));
    }

    let lock = data_dir::create_directory(&dir).and_then(|()| Lock::take(&dir)).map_err(unusable)?;
    if !exists {
        data_dir::begin_recovery(&dir, (host, cell, store)).map_err(unusable)?;
    }
    let failed = || CliError::new(Exit::Failed, what());
    let directory = RealDrives::open_in(lock.dir().clone(), EngineOptions::default())
        .map_err(|error| failed().because_of(&error))?;
    let catalog = found.only_catalog().filter(|_| !exists);
    if exists {
        found.write_table(&directory, &dir).map_err(|why| failed().because(why))?;
    } else {
        found.write(&directory, &dir).map_err(|why| failed().because(why).next("run the command again"))?;
        data_dir::finish_restore(&dir).map_err(unusable)?;
    }
    output::out(format_args!("recovered {} for host {host} of cell {cell}", dir.display()));
    losses.into_iter().for_each(output::out);
    for (name, _) in lost.iter().filter(|(_, is_elsewhere)| *is_elsewhere) {
        output::out(format_args!("{name} will be rebuilt from other peers"));
    }
    if let Some((time, has_users)) = catalog {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_micros(time));
        let open = if has_users { "" } else { "; it has no users" };
        output::out(format_args!("the catalog was restored as of {time}{open}; reapply any later changes"));
    }
    if !exists {
        output::out(
            "restore skein.toml to the new directory, and start the server there; if the cell uses \
             tickets, add --join",
        );
    }
    Ok(Exit::Done)
}
