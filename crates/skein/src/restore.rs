//! `skein restore` for a whole cell.

mod changes;
mod rewind;
mod table;

pub use rewind::rewind;

use crate::backup::{Report, cannot, find, name_of};
use crate::data_dir::{self, DataDirError, Identity, Lock};
use crate::init;
use crate::tickets::Ticket;
use serde_json::json;
use skein_api::format::moment;
use skein_backup::{BackupError, Repository, RestoreError, RestoreOptions, Snapshot};
use skein_cell::CellOptions;
use skein_cli::args::backups::{CellPart, RepositoryArgs, RestoreArgs, TargetArgs};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::progress;
use skein_model::{CellId, CellVersion, HostId, TxClock};
use skein_server::monitor::wall_micros;
use std::path::Path;
use std::time::Instant;
use tokio::runtime::{Builder, Runtime};

/// How far a backup may be ahead of this machine's clock, in microseconds.
const CLOCK_OFFSET_MAX_MICROS: u64 = 10_000_000;

/// Runs `skein restore`.
pub fn run(args: &RestoreArgs) -> Result<Exit, CliError> {
    announce_timestamp(args.at);
    let report = match &args.dir {
        Some(dir) => {
            let ids = args.join.as_deref().map(|ticket| Ticket::read(ticket)?.ids()).transpose()?;
            let Report(text, json) = into_directory(
                &args.repository,
                Choices {
                    at: args.at,
                    cohorts: args.cohorts,
                    history: args.history,
                    ignore_clock: args.ignore_clock,
                    outdated_users: args.outdated_users,
                    outdated_catalog: args.outdated_catalog,
                    without: &args.without,
                    ids,
                },
                dir,
            )?;
            let flag = args
                .join
                .as_ref()
                .map_or("--solo".to_owned(), |ticket| format!("--join {}", ticket.display()));
            Ok(Report(format!("{text}\nnext: skein serve {flag} {}", dir.display()), json))
        }
        None => crate::small_runtime()?
            .block_on(table::into_cell(args, args.table.as_deref().unwrap_or_default())),
    };
    Ok(report?.print(args.json))
}

/// Prints `--at` as an absolute timestamp, because a relative time such as `1h ago` resolves
/// differently on every run.
fn announce_timestamp(at: Option<TxClock>) {
    if let Some(at) = at {
        output::err(format_args!("using --at {}", moment(at)));
    }
}

/// The advice to retry with the same absolute timestamp.
fn retry_advice(at: Option<TxClock>) -> String {
    match at {
        Some(at) => format!("run the command again with --at {}", moment(at)),
        None => "run the same command again".to_owned(),
    }
}

/// For `serve --restore-from`: restores the latest recovery point, unless the directory has a
/// database. With `may_be_empty`, a target without backups leaves the directory unchanged.
pub fn if_new(target: TargetArgs, dir: &Path, may_be_empty: bool) -> Result<(), CliError> {
    use DataDirError::{NotADirectory, NotInitialised, Restoring};
    if let Err(NotADirectory { .. } | NotInitialised { .. } | Restoring { .. }) = data_dir::read_identity(dir)
    {
        let repository = RepositoryArgs { target, from_cell: None };
        let runtime = crate::small_runtime()?;
        match runtime.block_on(find(&repository)) {
            Err(error @ BackupError::WrongTarget { .. }) if !repository.target.target.contains("://") => {
                let next = "mount the target or, for the very first start, create it as an empty directory";
                return Err(CliError::new(Exit::Config, "cannot restore").because(error).next(next));
            }
            Err(BackupError::NoBackups(why)) if may_be_empty => {
                let has_runs = async { crate::backup::open(&repository.target, false)?.has_runs().await };
                if data_dir::interrupted_restore(dir).is_some()
                    || runtime.block_on(has_runs).map_err(cannot("restore"))?
                {
                    return Err(CliError::new(Exit::Damaged, "cannot restore")
                        .because(format!("{why}, but it previously contained backups"))
                        .next(
                            "make the backups available again; to start an empty cell instead, omit \
                            --restore-from",
                        ));
                }
                output::out(format_args!("{why}; starting an empty cell"))
            }
            Err(BackupError::NoBackups(why)) => {
                let next =
                    "check that the target is mounted; to start an empty cell in this case, add --init";
                return Err(CliError::new(Exit::Failed, "cannot restore").because(why).next(next));
            }
            _ => _ = into_directory(&repository, Choices::default(), dir)?.print(false),
        }
    }
    Ok(())
}

async fn snapshot(repository: &RepositoryArgs, at: Option<TxClock>) -> Result<Snapshot, CliError> {
    let opened = async {
        let mut snapshot = find(repository).await?.snapshot(at).await?;
        snapshot.omit_erased_copies(skein_apps::trigger_event).await.map(|()| snapshot)
    };
    opened.await.map_err(cannot("restore"))
}

/// Returns the timestamp of the newest backup of any cell in the target, or fails if it is too far
/// in the future.
///
/// Any of these cells may result from an earlier restore, so the new cell must start later.
/// However, either clock may be the wrong one, and a future timestamp would expire rows early.
async fn check_clock(repository: &Repository) -> Result<TxClock, CliError> {
    let mut newest = (TxClock::ZERO, String::new());
    for other in repository.all_in_target().await.map_err(cannot("restore"))? {
        let cell = other.cell().to_owned();
        match other.timeline().await {
            Ok(timeline) => {
                newest = newest.max((timeline.all().last().map_or(TxClock::ZERO, |id| id.until), cell))
            }
            // The credentials may cover only one cell.
            Err(error) => {
                output::err(format_args!("warning: cannot compare the clock with cell {cell}: {error}"))
            }
        }
    }
    let (newest, cell) = newest;
    let now = TxClock(wall_micros());
    let problem = if now < TxClock::CLOCK_MIN {
        "this release is newer".to_owned()
    } else if now.0 + CLOCK_OFFSET_MAX_MICROS < newest.0 {
        format!("cell {cell} has a backup from {}", moment(newest))
    } else {
        return Ok(newest);
    };
    Err(CliError::new(Exit::Config, "cannot restore")
        .because(format!("this machine's time is {}, but {problem}", moment(now)))
        .next(
            "correct the clock. If it is correct, use `skein restore --ignore-clock`; timestamps and etcd \
             revisions may then be lower than those that clients have seen, or remain in the future",
        ))
}

/// The options for restoring a whole cell. The default is its latest recovery point, unmodified.
#[derive(Clone, Copy, Default)]
struct Choices<'a> {
    without: &'a [CellPart],
    at: Option<TxClock>,
    cohorts: Option<usize>,
    history: bool,
    ignore_clock: bool,
    outdated_users: bool,
    outdated_catalog: bool,
    ids: Option<(HostId, CellId)>,
}

fn into_directory(repository: &RepositoryArgs, choices: Choices<'_>, dir: &Path) -> Result<Report, CliError> {
    let (began, runtime) = (Instant::now(), crate::runtime(&mut Builder::new_multi_thread())?);
    let mut snapshot = runtime.block_on(snapshot(repository, choices.at))?;
    if !choices.ignore_clock {
        snapshot.newest = snapshot.newest.max(runtime.block_on(check_clock(&snapshot.repository))?);
    }
    let settings = &snapshot.settings;
    let apps = runtime.block_on(snapshot.apps());
    let apps =
        apps.map_err(|error| trouble("cannot restore", error, "use the release that wrote the backup"))?;
    let apps: Vec<String> = apps.into_iter().flat_map(|it| it.apps.into_keys()).collect();
    let has_users = settings.users.is_some() && !choices.without.contains(&CellPart::Users);
    let users = match snapshot.settings_outdated_since {
        _ if !has_users => "no users".to_owned(),
        None => "the users and tokens from the newest backup".to_owned(),
        Some(saved) => format!("the users and tokens as of {}", moment(saved)),
    };
    // If the first user was created later, the restored cell accepts every request.
    if let Some(saved) = snapshot.settings_outdated_since
        && !choices.without.contains(&CellPart::Users)
        && !choices.outdated_users
    {
        let cause = match &snapshot.other_release {
            Some(error) => format!("cannot be read ({error})"),
            None => "are damaged".to_owned(),
        };
        return Err(CliError::new(Exit::Config, "cannot restore the current users")
            .because(format!(
                "the backups after {} {cause}, so tokens that were revoked since then would be valid again",
                moment(saved)
            ))
            .next("add --outdated-users and then check `skein user list`, or add --without users"));
    }
    let schema = snapshot.schema().map_err(cannot("restore"))?;
    let omitted = snapshot.omitted_tables().map_err(cannot("restore"))?;
    let omitted: Vec<String> = omitted.into_iter().map(|table| name_of(&schema, table)).collect();
    for table in &omitted {
        output::err(format_args!(
            "warning: table {table} is restored without rows, because it was purged or excluded from backups \
             before its last changes were copied; to get its last backup, use `skein restore --table {table} \
             --at {}`",
            moment(snapshot.preceding_backup())
        ));
    }
    let keys = runtime.block_on(snapshot.catalog_keys()).map_err(cannot("restore"))?;
    for (is_exact, what) in
        [(snapshot.has_exact_schema(), "the schema"), (keys.is_exact, "a key under /catalog")]
    {
        let [before, after] = [snapshot.preceding_backup(), snapshot.cut().time].map(moment);
        let cause = format!("the backups do not say when {what} changed between {before} and {after}");
        if !is_exact && !choices.outdated_catalog {
            return Err(CliError::new(Exit::Config, "cannot restore the catalog as it was at that time")
                .because(cause)
                .next("pass one of those two timestamps to --at, or add --outdated-catalog to get the earlier state"));
        } else if !is_exact {
            output::err(format_args!("warning: {cause}; the earlier state is restored"));
        }
    }
    let (identity, rows) = fill(runtime, &snapshot, choices, dir)?;
    let (cell, host) = (identity.cell.to_string(), identity.host.to_string());
    let mut text = format!(
        "restored {} as of {} in {:.1} s\nthe new cell {cell} consists of host {host}, and has {users}",
        output::count(rows as usize, "row"),
        moment(snapshot.at),
        began.elapsed().as_secs_f64(),
    );
    let mut report = json!({"rows": rows, "time": snapshot.at.0, "cell": cell, "host": host, "pausedApps": apps, "omittedTables": omitted});
    let (saved, restored) = (snapshot.cut().cell_version, CellVersion::supported());
    if saved < restored {
        output::err(format_args!(
            "note: the new cell has version {restored}, and cannot be rolled back; to keep version {saved}, \
             restore with Skein {saved}"
        ));
    }
    for app in &apps {
        text += &format!(
            "\napp {app} is paused; \
                      if this cell replaces the old one, run `skein app resume {app}`"
        );
    }
    if !settings.targets.is_empty() && !choices.without.contains(&CellPart::Schedule) {
        text += "\nthe cell expects scheduled backups, and will raise an alert unless a peer runs with --backup-to";
    }
    for group in snapshot.cut().groups.keys() {
        text += &format!(
            "\nthe tables of group {group} are read-only until you run `skein group apply` or `skein group \
             remove {group}`"
        );
    }
    if choices.history {
        let since = snapshot.chain_since();
        text += &format!("\nthe history of tables with the default retention begins at {}", moment(since));
        report["historySince"] = since.0.into();
    }
    Ok(Report(text, report))
}

/// Restores a snapshot into a directory and returns the row count. Shuts down the runtime before
/// returning, so that no cell task still has a file open.
fn fill(
    runtime: Runtime,
    snapshot: &Snapshot,
    choices: Choices<'_>,
    dir: &Path,
) -> Result<(Identity, u64), CliError> {
    let what = format!("cannot restore into {}", dir.display());
    let refused = |error| init::trouble(what.clone(), dir, &error);
    if data_dir::read_identity(dir).is_ok() {
        return Err(CliError::new(Exit::WrongDirectory, what)
            .because("the directory already contains a database, which a restore never overwrites")
            .next("choose a new directory"));
    }
    data_dir::check_formats(dir).map_err(refused)?;
    let _lock = data_dir::create_directory(dir).and_then(|()| Lock::take(dir)).map_err(refused)?;
    let (cohorts, rows) = (choices.cohorts.unwrap_or(snapshot.cut().cohorts), progress::row_counter());
    let [users, schedule] = [CellPart::Users, CellPart::Schedule].map(|it| !choices.without.contains(&it));
    let shape = RestoreOptions { cohorts, history: choices.history, users, schedule };
    let mut interrupted = data_dir::interrupted_restore(dir);
    if let Some(it) = interrupted {
        let resumes = choices.ids.is_none_or(|ids| ids == (it.host, it.cell))
            && skein_backup::can_resume(&options(dir, it), snapshot, shape);
        output::err(match resumes {
            true => "resuming the interrupted restore",
            false => {
                "starting over: the interrupted restore has no checkpoint for this timestamp, these users \
                 and these flags"
            }
        });
        interrupted = interrupted.filter(|_| resumes);
    }
    let identity =
        interrupted.map_or_else(|| data_dir::begin_restore(dir, choices.ids), Ok).map_err(refused)?;
    let restored =
        runtime
            .block_on(skein_backup::restore(options(dir, identity), snapshot, shape, &|more| rows.inc(more)));
    drop(runtime);
    let next = format!("fix the problem, and {}", retry_advice(choices.at));
    restored.map_err(|error| trouble(&what, error, &next))?;
    data_dir::finish_restore(dir).map_err(refused)?;
    Ok((identity, rows.position()))
}

fn options(dir: &Path, identity: Identity) -> CellOptions {
    CellOptions { store: identity.store, ..CellOptions::new(dir.to_owned(), identity.host, identity.cell) }
}

fn trouble(what: &str, error: RestoreError, next: &str) -> CliError {
    match error.downcast::<BackupError>() {
        Ok(error) => cannot("restore")(*error),
        Err(error) => CliError::new(Exit::Failed, what).because_of(&*error).next(next),
    }
}

/// For `backup verify --restore`: restores the latest recovery point into a temporary directory,
/// opens it as a server would, and compares it with the backups.
pub async fn rehearse(repository: RepositoryArgs) -> Result<Report, CliError> {
    let what = "cannot verify the backups with a test restore";
    let work = move || {
        let scratch = tempfile::Builder::new().prefix("skein-verify-").tempdir().map_err(|error| {
            CliError::new(Exit::Failed, what)
                .because_of(&error)
                .next("set TMPDIR to a directory with enough space for the cell's data")
        })?;
        let dir = scratch.path().join("cell");
        let new_runtime = || crate::runtime(&mut Builder::new_multi_thread());
        // This runtime owns the connections to the target, and must therefore outlive them.
        let runtime = new_runtime()?;
        let snapshot = runtime.block_on(snapshot(&repository, None))?;
        let (identity, rows) = fill(new_runtime()?, &snapshot, Choices::default(), &dir)?;
        runtime.block_on(skein_backup::compare_restored(options(&dir, identity), &snapshot)).map_err(
            |error| {
                trouble(
                    what,
                    error,
                    "check the disk that holds TMPDIR; if the disk is healthy, keep the backups and report \
                     this as a bug",
                )
            },
        )?;
        let (count, at) = (output::count(rows as usize, "row"), moment(snapshot.at));
        let text = format!("test restore of {count} as of {at} succeeded: all digests match");
        Ok(Report(text, json!({"rows": rows, "time": snapshot.at.0})))
    };
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| CliError::new(Exit::Failed, what).because(error))?
}
