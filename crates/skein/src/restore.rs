//! `skein restore` and `skein rewind`.

use crate::backup::{Report, cannot, find, name_of};
use crate::data_dir::{self, DataDirError, Identity, Lock};
use crate::init;
use crate::tickets::Ticket;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::json;
use skein_api::format::moment;
use skein_api::tables::{RewindBody, TableLine};
use skein_backup::source::{self, Replacement};
use skein_backup::{BackupError, Repository, RestoreError, RestoreOptions, Snapshot, block};
use skein_cell::CellOptions;
use skein_cli::admin::{connection, parse, request, unreachable};
use skein_cli::args::AdminArgs;
use skein_cli::args::backups::{
    CellPart, OverwriteArgs, RepositoryArgs, RestoreArgs, RewindArgs, TargetArgs,
};
use skein_cli::client::{Call, Connection};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::progress;
use skein_cli::table::{Wish, about, with_wish};
use skein_model::large::{LargeManifest, SavedChunk};
use skein_model::{CellId, CellVersion, HostId, KeyRange, TableId, TxClock};
use skein_server::monitor::wall_micros;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// The maximum number of attempts to send a batch of rows while the cell is unavailable.
const TRIES: u32 = 20;
/// The uncompressed size of a batch of rows, excluding its last row.
const CHUNK_BYTES: usize = 256 << 10;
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
        None => crate::small_runtime()?.block_on(into_cell(args, args.table.as_deref().unwrap_or_default())),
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
    async { find(repository).await?.snapshot(at).await }.await.map_err(cannot("restore"))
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
    if snapshot.may_have_older_keys() {
        output::err(
            "note: keys under /catalog changed around this timestamp; they are restored as the last backup \
             or archive before it saw them",
        );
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

async fn into_cell(args: &RestoreArgs, table: &str) -> Result<Report, CliError> {
    let what = &format!("cannot restore table {table}");
    let failed = |why: String| CliError::new(Exit::Failed, what).because(why);
    let opened = async { find(&args.repository).await?.snapshot_of_table(table, args.at).await };
    let (snapshot, id) = opened.await.map_err(cannot("restore"))?;
    let (cell, others) = (snapshot.repository.cell(), snapshot.repository.about_earlier_cells());
    if !others.is_empty() {
        output::err(format_args!("using the backups of cell {cell}{others}"));
    }
    let schema = snapshot.schema().map_err(cannot("restore"))?;
    if args.name.is_some() && snapshot.retained_history().map_err(cannot("restore"))?.contains_key(&id) {
        output::err(
            "note: a running cell cannot add versions to its past, so the new table has no earlier \
             history; to read that, restore the whole cell into a directory",
        );
    }
    let mut admin = connection(&args.admin, what)?;
    // A new table is renamed into place at the end, so that it appears atomically.
    let into = args.name.as_ref().map_or(table.to_owned(), |name| format!("{name}$restoring"));
    if let Some(name) = &args.name {
        if !skein_model::is_table_name(name) {
            return Err(failed(format!("{name:?} is not a valid table name"))
                .because(skein_model::table_name_fault(name)));
        }
        if admin.call(about(Method::GET, name, "")).await.is_ok_and(|response| response.status.is_success()) {
            return Err(failed(format!("the table {name} already exists"))
                .next("choose another name, or use --replace"));
        }
        let settings = schema.name_of(id).and_then(|name| schema.settings().remove(name)).unwrap_or_default();
        let kept = settings.into_iter().filter(|(field, _)| {
            matches!(
                field.split(' ').next(),
                Some("audit" | "expire" | "retain" | "compress" | "index" | "unique")
            )
        });
        let spec = kept.map(|(field, value)| (field, Some(value))).collect();
        request(&mut admin, &args.admin, what, with_wish(Method::PUT, &into, &spec)).await?;
    }
    let mut send = async |changes| send_table(args, what, &snapshot, (id, &into), &mut admin, changes).await;
    if args.replace
        && !args.overwrite.yes
        && let Some(report) = send(Changes::new(args.overwrite, true)).await?.0.confirm(
            table,
            Some(snapshot.at),
            args.overwrite,
        )?
    {
        return Ok(report);
    }
    let (changes, rows) = send(Changes::new(args.overwrite, false)).await?;
    let Some(name) = &args.name else { return Ok(changes.report(table, snapshot.at)) };
    let rename = with_wish(Method::PATCH, &into, &Wish::from([("name".to_owned(), Some(name.clone()))]));
    request(&mut admin, &args.admin, what, rename).await?;
    let text = format!(
        "restored {} from table {table} as of {} into the new table {name}",
        output::count(rows as usize, "row"),
        moment(snapshot.at)
    );
    Ok(Report(text, json!({"rows": rows, "time": snapshot.at.0})))
}

/// Copies the rows of table `id` in the snapshot to the table `into`. Also returns the row count.
async fn send_table(
    args: &RestoreArgs,
    what: &str,
    snapshot: &Snapshot,
    (id, into): (TableId, &str),
    admin: &mut Connection,
    mut changes: Changes,
) -> Result<(Changes, u64), CliError> {
    let failed = |why: String| CliError::new(Exit::Failed, what).because(why);
    let range = KeyRange {
        start: args.key.clone().unwrap_or_default().into(),
        end: args.end.clone().map(Bytes::from),
    };
    let mut reader = snapshot.read(id, range.clone());
    // For a new table, replace the entire key range, because an interrupted restore may have left
    // other rows in it.
    let KeyRange { mut start, end } = if args.replace { range } else { KeyRange::ALL };
    let (rows, path) = (progress::row_counter(), format!("/rows?{}", changes.query));
    let sends_chunks = !changes.is_dry_run;
    let put = |batch: &Replacement| about(Method::PUT, into, &path).body(source::encode(batch));
    while let Some(found) = reader.next().await.map_err(cannot("restore"))? {
        for row in found.iter().filter(|_| sends_chunks) {
            for extent in row.value.as_ref().and_then(LargeManifest::of).unwrap_or_default().0 {
                let (chunks, keys) = skein_values::keys_of_chunks(id, row.key.clone(), &extent)
                    .map_err(|error| failed(error.to_string()))?;
                let (mut reader, mut numbers) = (snapshot.read(chunks, keys), extent.chunks());
                while let Some(saved) = reader.next().await.map_err(cannot("restore"))? {
                    for (value, number) in saved.into_iter().filter_map(|it| it.value).zip(&mut numbers) {
                        let chunk = Some(SavedChunk {
                            key: row.key.clone(),
                            upload: extent.upload,
                            number,
                            bytes: value.bytes,
                        });
                        let only_chunk = Replacement {
                            start: Bytes::new(),
                            end: Some(Bytes::new()),
                            blocks: Vec::new(),
                            chunk,
                        };
                        changes.send(admin, &args.admin, what, put(&only_chunk)).await?;
                    }
                }
                if !numbers.is_empty() {
                    return Err(failed("the backup is missing part of a large value".to_owned()));
                }
            }
        }
        let mut bytes = 0;
        let ends_batch = |row: &skein_cell::ScanRow| {
            bytes =
                bytes % CHUNK_BYTES + row.key.len() + row.value.as_ref().map_or(0, |value| value.bytes.len());
            CHUNK_BYTES <= bytes
        };
        for batch in found.split_inclusive(ends_batch) {
            let end: Bytes = [&batch[batch.len() - 1].key[..], &[0]].concat().into();
            let blocks = block::encode(batch).map_err(|error| failed(error.to_string()))?.0;
            changes
                .send(
                    admin,
                    &args.admin,
                    what,
                    put(&Replacement { start, end: Some(end.clone()), blocks, chunk: None }),
                )
                .await?;
            rows.inc(batch.len() as u64);
            start = end;
        }
    }
    changes
        .send(admin, &args.admin, what, put(&Replacement { start, end, blocks: Vec::new(), chunk: None }))
        .await?;
    Ok((changes, rows.position()))
}

/// Runs `skein rewind`.
pub async fn rewind(args: RewindArgs) -> Result<Exit, CliError> {
    announce_timestamp(args.to);
    let what = &format!("cannot rewind {}", args.table.as_deref().unwrap_or("the tables"));
    let mut admin = connection(&args.admin, what)?;
    let tables = match &args.table {
        Some(table) => vec![table.clone()],
        None => {
            let listed =
                request(&mut admin, &args.admin, what, Call::new(Method::GET, "/admin/tables").slow())
                    .await?;
            let is_on_disk = |it: &TableLine| {
                it.dropped.is_none() && it.settings.get("keep").is_none_or(|keep| keep != "memory")
            };
            parse::<Vec<TableLine>>(&listed, what)?
                .into_iter()
                .filter(is_on_disk)
                .map(|it| it.name.unwrap_or(it.id))
                .collect()
        }
    };
    if !args.overwrite.yes {
        let (preview, failures) = rewind_tables(&args, &tables, &mut admin, true).await?;
        if let Some(report) =
            preview.confirm(args.table.as_deref().unwrap_or("all tables"), args.to, args.overwrite)?
        {
            return conclude(report.print(args.json), failures);
        }
    }
    let (changes, failures) = rewind_tables(&args, &tables, &mut admin, false).await?;
    let report = match (args.to, &tables[..]) {
        (Some(to), [table]) => changes.report(table, to),
        _ => {
            let mut text = format!("restored the TTLs of {}", output::count(changes.rows as usize, "row"));
            if changes.rows == 0 {
                text.push_str(
                    "; rows that expired early can be detected only after the clock has been corrected",
                );
            }
            Report(text, json!({"rows": changes.rows}))
        }
    };
    conclude(report.print(args.json), failures)
}

/// Returns the changes and any non-fatal errors.
async fn rewind_tables(
    args: &RewindArgs,
    tables: &[String],
    admin: &mut Connection,
    is_dry_run: bool,
) -> Result<(Changes, Vec<CliError>), CliError> {
    let goal = args.to.map_or("expired".to_owned(), |to| format!("to={to}"));
    let (mut changes, rows, mut duplicates) =
        (Changes::new(args.overwrite, is_dry_run), progress::row_counter(), Vec::new());
    let mut failures = Vec::new();
    for table in tables {
        let (what, mut next) = (&format!("cannot rewind table {table}"), Some(String::new()));
        while let Some(key) = next {
            let call = about(Method::POST, table, &format!("/rewind?{goal}&key={key}&{}", changes.query));
            next = match changes.send(admin, &args.admin, what, call).await {
                // An error, such as a read-only table, must not prevent the remaining tables from
                // being rewound.
                Err(error) if args.table.is_none() => {
                    failures.push(error);
                    None
                }
                sent => sent?,
            };
            rows.set_position(changes.rows);
        }
        duplicates.extend(changes.duplicates.drain(..).map(|key| format!("{table}/{key}")));
    }
    if !duplicates.is_empty() {
        let error = CliError::new(Exit::Failed, format!("cannot restore {}", duplicates.join(", ")))
            .because("other rows now have the same values in a unique index")
            .next(format!("change or delete those rows, and {}", retry_advice(args.to)));
        failures.push(error);
    }
    Ok((changes, failures))
}

fn conclude(exit: Exit, mut failures: Vec<CliError>) -> Result<Exit, CliError> {
    let last = failures.pop();
    failures.iter().for_each(|error| output::err(error.render().trim_end()));
    last.map_or(Ok(exit), Err)
}

/// The changes that a restore or rewind has made, or would make in a dry run.
#[derive(Default)]
struct Changes {
    is_dry_run: bool,
    skips_triggers: bool,
    /// The parameters of each request.
    query: String,
    rows: u64,
    created: u64,
    deleted: u64,
    triggers: BTreeSet<String>,
    /// A timestamp before the first write.
    before: Option<u64>,
    /// The keys that a unique index has rejected, percent-encoded.
    duplicates: Vec<String>,
}

impl Changes {
    fn new(args: OverwriteArgs, is_dry_run: bool) -> Changes {
        let flags = [is_dry_run.then_some("dry-run"), args.skip_triggers.then_some("skip-triggers")];
        Changes {
            is_dry_run,
            skips_triggers: args.skip_triggers,
            query: flags.into_iter().flatten().collect::<Vec<_>>().join("&"),
            ..Changes::default()
        }
    }

    /// Summarises the row counts and triggers.
    fn summary(&self) -> Report {
        let Changes { rows, created, deleted, triggers, .. } = self;
        let changed = rows - created - deleted;
        let mut text = format!("{created} created, {changed} changed, {deleted} deleted");
        if !triggers.is_empty() {
            text += &format!(
                "; triggers that fire for each row: {}",
                Vec::from_iter(triggers.clone()).join(", ")
            );
        }
        Report(
            text,
            json!({"rows": rows, "created": created, "changed": changed, "deleted": deleted, "triggers": triggers}),
        )
    }

    /// Shows the result of a dry run, and asks for confirmation. Returns the final report if the
    /// command should stop, or `None` if it should continue.
    fn confirm(
        &self,
        table: &str,
        at: Option<TxClock>,
        args: OverwriteArgs,
    ) -> Result<Option<Report>, CliError> {
        let Report(summary, mut json) = self.summary();
        let mut rows = output::count(self.rows as usize, "row");
        if let Some(at) = at {
            rows += &format!(" to restore the state as of {}", moment(at));
            json["time"] = at.0.into();
        }
        let plan = format!("{table}: this would write {rows}: {summary}");
        let is_interactive = std::io::stdin().is_terminal();
        if args.dry_run {
            return Ok(Some(Report(plan, json)));
        } else if self.rows == 0 || !is_interactive && self.triggers.is_empty() {
            return Ok(None);
        } else if !is_interactive {
            return Err(CliError::new(Exit::Usage, "nothing changed, because triggers would fire")
                .because(plan)
                .next("add --yes to fire them, or --skip-triggers"));
        }
        output::err(plan);
        if !self.triggers.is_empty() {
            output::err("to write the rows without firing them, add --skip-triggers");
        }
        Ok((!output::confirmed()?).then(|| Report("nothing changed".to_owned(), json!({"rows": 0}))))
    }

    /// Sends a request that writes only the rows that differ. If the server stopped early, returns
    /// the key from which to continue.
    async fn send(
        &mut self,
        admin: &mut Connection,
        args: &AdminArgs,
        what: &str,
        call: Call,
    ) -> Result<Option<String>, CliError> {
        let mut tries = 1;
        let body: RewindBody = loop {
            let response =
                admin.call(call.clone().slow()).await.map_err(|error| unreachable(args, what, &error))?;
            match response.status {
                StatusCode::OK => break parse(&response, what)?,
                // Retry transient errors, except on the first request. That request may have
                // written rows despite failing, in which case no timestamp would be known to
                // precede the first write.
                StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::GATEWAY_TIMEOUT
                | StatusCode::TOO_MANY_REQUESTS
                    if self.before.is_some() && tries < TRIES =>
                {
                    tries += 1
                }
                _ => return Err(CliError::new(Exit::Failed, what).because(response.explanation())),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        self.rows += body.rows;
        self.created += body.created;
        self.deleted += body.deleted;
        self.triggers.extend(body.triggers.into_iter().filter(|_| body.rows != 0));
        self.duplicates.extend(body.duplicates);
        self.before.get_or_insert(body.before);
        Ok(body.next)
    }

    fn report(&self, table: &str, to: TxClock) -> Report {
        let (rows, before) = (output::count(self.rows as usize, "row"), self.before.unwrap_or_default());
        let Report(summary, mut json) = self.summary();
        (json["time"], json["before"]) = (to.0.into(), before.into());
        let flag = if self.skips_triggers { " --skip-triggers" } else { "" };
        let text = format!(
            "{table}: changed {rows} back to {} ({summary})\nto undo this:  skein rewind {table} --at {before}{flag}",
            moment(to)
        );
        Report(text, json)
    }
}
