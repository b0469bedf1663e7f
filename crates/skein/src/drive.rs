//! `skein drive`: lists, attaches and drains the drives of a running server, and recovers the data
//! directory of a stopped one.

mod recover;

use crate::data_dir;
use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};
use skein_cell::{DriveLabel, DriveState, DriveStatus, DriveTable};
use skein_cli::admin::{connection, parse, request};
use skein_cli::args::AdminArgs;
use skein_cli::client::{Call, Connection};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::progress;
use skein_cli::units::Bytes;
use skein_model::StoreId;
use skein_storage::disk::{Disk, HeldDir, RealDisk};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const ROUTE: &str = "/admin/drives";

/// Arguments of `skein drive`.
#[derive(Debug, Args)]
pub struct DriveArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    command: DriveCommand,
}

#[derive(Debug, Subcommand)]
enum DriveCommand {
    #[command(flatten)]
    Running(DriveVerb),
    /// Rebuild the data directory from the other drives after a disk failure. The server must be
    /// stopped
    #[command(after_help = "Example:\n  skein drive recover /mnt/b /mnt/new")]
    Recover(recover::DriveRecoverArgs),
}

#[derive(Debug, Subcommand)]
enum DriveVerb {
    /// Show the server's drives
    List {
        /// Print JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Add empty directories as drives, or cancel the drain of a drive
    Attach {
        /// Absolute paths on the server's machine
        #[arg(required = true, value_parser = absolute)]
        paths: Vec<String>,
        /// Also move existing replicas to balance the drives
        #[arg(long)]
        rebalance: bool,
    },
    /// Move all replicas to the other drives and detach the drive. Replicas on a failed drive are
    /// rebuilt from other peers
    Drain {
        /// Path of the drive, as shown by `skein drive list`
        #[arg(value_parser = absolute)]
        path: String,
        /// Wait until no replicas remain on the drive
        #[arg(long)]
        wait: bool,
    },
}

fn absolute(path: &str) -> Result<String, &'static str> {
    let why = "specify an absolute path, because the server has a different working directory";
    Path::new(path).is_absolute().then(|| path.to_owned()).ok_or(why)
}

/// Runs `skein drive`.
pub async fn run(DriveArgs { admin: args, command }: DriveArgs) -> Result<Exit, CliError> {
    let verb = match command {
        DriveCommand::Running(verb) => verb,
        DriveCommand::Recover(args) => return recover::run(&args),
    };
    let what = match verb {
        DriveVerb::List { .. } => "cannot list the drives",
        DriveVerb::Attach { .. } => "cannot attach the drive",
        DriveVerb::Drain { .. } => "cannot drain the drive",
    };
    let mut admin = connection(&args, what)?;
    let post = |body: Value| {
        Call::new(Method::POST, ROUTE).header("content-type", "application/json").body(body.to_string())
    };
    match verb {
        DriveVerb::List { json } => {
            let drives = list(&mut admin, &args).await?;
            output::out(if json { json!(drives).to_string() } else { render(&drives) });
        }
        DriveVerb::Attach { paths, rebalance } => {
            let attach: Value = paths.iter().map(|path| json!({ "path": path })).collect();
            request(&mut admin, &args, what, post(json!({ "attach": attach, "rebalance": rebalance })))
                .await?;
            let next =
                if rebalance { "; replicas will move to it in the background" } else { " for new replicas" };
            output::out(format_args!("attached {}{next}", paths.join(", ")));
        }
        DriveVerb::Drain { path, wait } => {
            // Repeating the command resumes the wait.
            if !find(&mut admin, &args, &path).await?.is_some_and(|drive| drive.draining) {
                request(&mut admin, &args, what, post(json!({ "drain": [path] }))).await?;
            }
            match wait {
                true => until_drained(&mut admin, &args, &path).await?,
                false => output::out(format_args!("draining {path}; `skein drive list` shows the progress")),
            }
        }
    }
    Ok(Exit::Done)
}

async fn list(admin: &mut Connection, args: &AdminArgs) -> Result<Vec<DriveStatus>, CliError> {
    let what = "cannot list the drives";
    parse(&request(admin, args, what, Call::new(Method::GET, ROUTE)).await?, what)
}

async fn find(admin: &mut Connection, args: &AdminArgs, path: &str) -> Result<Option<DriveStatus>, CliError> {
    Ok(list(admin, args).await?.into_iter().find(|drive| Path::new(&drive.path) == Path::new(path)))
}

async fn until_drained(admin: &mut Connection, args: &AdminArgs, path: &str) -> Result<(), CliError> {
    let spinner = progress::spinner("");
    while let Some(drive) = find(admin, args, path).await? {
        if !drive.draining {
            return Err(CliError::new(Exit::Failed, "the drain was cancelled")
                .because(format!("{path} was attached again")));
        }
        if drive.state == DriveState::Drained {
            output::out(format_args!("{path} holds no rows; keep it, because it is the data directory"));
            return Ok(());
        }
        let trouble = drive.trouble.map(|why| format!(" ({why})")).unwrap_or_default();
        let progress = format!("replicas left: {}{trouble}", drive.replicas);
        if progress::update(&spinner, &progress) {
            output::out(&progress);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    output::out(format_args!("{path} is detached and can be removed"));
    Ok(())
}

fn render(drives: &[DriveStatus]) -> String {
    let width = drives.iter().map(|drive| drive.path.chars().count()).fold(4, usize::max);
    let line = |[path, state, used, free, replicas, leads]: [String; 6]| {
        format!("{path:<width$}  {state:<8}  {used:>10}  {free:>10}  {replicas:>8}  {leads:>5}")
    };
    let mut lines = vec![line(["PATH", "STATE", "USED", "FREE", "REPLICAS", "LEADS"].map(str::to_owned))];
    for it in drives {
        let state = format!("{:?}", it.state).to_lowercase();
        let [used, free] = [it.used_bytes, it.free_bytes].map(|bytes| Bytes(bytes).to_string());
        lines.push(line([it.path.clone(), state, used, free, it.replicas.to_string(), it.leads.to_string()]));
    }
    lines.extend(drives.iter().filter_map(|it| Some(format!("{}: {}", it.path, it.trouble.as_ref()?))));
    lines.join("\n")
}

/// The small files of an existing directory.
pub fn files(dir: &Path) -> std::io::Result<Arc<dyn Disk>> {
    Ok(Arc::new(RealDisk::of(Arc::new(HeldDir::open(dir)?))))
}

/// `None` if the table cannot be read.
pub fn table_in(dir: &Path) -> Option<DriveTable> {
    DriveTable::read(&*files(dir).ok()?).ok().map(Option::unwrap_or_default)
}

fn holds_store(dir: &Path, store: StoreId) -> bool {
    data_dir::read_identity(dir).is_ok_and(|identity| identity.store == store)
}

fn is_same(one: &Path, other: &Path) -> bool {
    let [one, other] = [one, other].map(|path| path.metadata().ok().map(|it| (it.dev(), it.ino())));
    one == other
}

/// Refuses a copy of a data directory that would write to the drives of its original.
fn refuse_copy(dir: &Path) -> Result<(), CliError> {
    let Some(table) = table_in(dir).filter(|table| !table.additional().is_empty()) else { return Ok(()) };
    let Ok(own) = data_dir::read_identity(dir) else { return Ok(()) };
    let is_original = |old: &&Path| !is_same(old, dir) && holds_store(old, own.store);
    let Some(original) = table.last_directory().filter(is_original) else { return Ok(()) };
    Err(CliError::new(Exit::WrongDirectory, format!("cannot use {}", dir.display()))
        .because(format!("the directory is a copy of {}, and would use the same drives", original.display()))
        .next("to move the server here, rename the original; for a second server, use `skein restore`"))
}

/// The data directory to which an additional drive belongs. Any other path is returned as it is.
pub fn data_directory(dir: &Path) -> Result<PathBuf, CliError> {
    let Some(label) = files(dir).ok().and_then(|files| DriveLabel::read(&*files).ok().flatten()) else {
        return refuse_copy(dir).map(|()| dir.to_owned());
    };
    // The server reports a table that cannot be read.
    let lacks = |table: DriveTable| !table.additional().iter().any(|(_, path)| is_same(path, dir));
    let why = if !holds_store(&label.primary, label.store) {
        "the directory is an additional drive of a server whose data directory is no longer at"
    } else if table_in(&label.primary).is_some_and(lacks) {
        "the directory is a copy or a former drive of"
    } else {
        return Ok(label.primary);
    };
    Err(CliError::new(Exit::WrongDirectory, format!("cannot use {}", dir.display()))
        .because(format!("{why} {}", label.primary.display()))
        .next(format!(
            "specify the path of the data directory, which contains skein.id; if its disk has failed, run \
             `skein drive recover {} NEW_DIRECTORY`",
            dir.display()
        )))
}
