//! `skein backup`: creates, lists, verifies and prunes backups, and steers those of the servers.

use crate::args::backups::{BackupArgs, BackupVerb, RepositoryArgs, TargetArgs};
use crate::client::{Call, Connection};
use crate::config::CheckedConfig;
use crate::console;
use crate::status::{connection, parse, request, size};
use crate::trouble::{Exit, Trouble};
use crate::units::{Span, date_and_time};
use http::Method;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::{Value, json};
use skein_backup::source::{self, CATALOG_KEYS, Request, Response, Source, SourceError};
use skein_backup::{BackupError, Depth, Job, Keep, Key, Manifest, Repository, Target, Timeline, moment};
use skein_cell::{BackupSchedule, BackupStatus};
use skein_model::{Schema, TxClock};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

/// The result of a command, for people and for programs.
pub struct Report(pub String, pub Value);

impl Report {
    /// Prints one of the two forms.
    pub fn print(self, json: bool) -> Exit {
        console::out(if json { self.1.to_string() } else { self.0 }.trim_end());
        Exit::Done
    }
}

/// Runs `skein backup`.
pub async fn run(args: BackupArgs) -> Result<Exit, Trouble> {
    let report = match &args.verb {
        BackupVerb::Create { target, full } => create(&args, target, *full).await?,
        BackupVerb::List(repository) => list(repository).await.map_err(cannot("list the backups"))?,
        BackupVerb::Show { repository, id } => {
            show(repository, id.as_deref()).await.map_err(cannot("show the backup"))?
        }
        BackupVerb::Verify { repository, read } => {
            return verify(repository, *read, args.json).await.map_err(cannot("verify the backups"));
        }
        BackupVerb::Prune { repository, keep, now } => {
            prune(repository, *keep, *now).await.map_err(cannot("prune the backups"))?
        }
        BackupVerb::Status => status(&args).await?,
        BackupVerb::Schedule { every, keep, pause, resume } => {
            schedule(&args, *every, *keep, (pause != resume).then_some(*pause)).await?
        }
        BackupVerb::Key { file } => new_key(file)?,
    };
    Ok(report.print(args.json))
}

/// Turns an error into a message with its exit code.
pub fn cannot(what: &str) -> impl Fn(BackupError) -> Trouble {
    move |error| {
        let trouble = |exit| Trouble::new(exit, format!("cannot {what}")).because(&error);
        match error {
            BackupError::Config(_) | BackupError::Foreign(_) => trouble(Exit::Config),
            BackupError::Damaged { .. } => trouble(Exit::Damaged)
                .next("skein backup verify TARGET --read lists the moments that can still be restored"),
            BackupError::Target { .. } => trouble(Exit::Failed)
                .next("check the target's space and permissions, and for s3:// the AWS_* variables"),
            BackupError::NoSuchMoment(_) | BackupError::Source(_) => trouble(Exit::Failed),
        }
    }
}

fn open(args: &TargetArgs, create: bool) -> Result<Target, BackupError> {
    let read = |path: &Path| {
        let wrong = |why: &dyn std::fmt::Display| {
            BackupError::Config(format!("cannot use the key file {}: {why}", path.display()))
        };
        Key::parse(&std::fs::read_to_string(path).map_err(|error| wrong(&error))?)
            .ok_or_else(|| wrong(&"it is not from `skein backup key`"))
    };
    Target::open(&args.target, args.key_file.as_deref().map(read).transpose()?, create)
}

/// The backups that the arguments name.
pub async fn find(args: &RepositoryArgs) -> Result<Repository, BackupError> {
    open(&args.target, false)?.find(args.from_cell.as_deref().unwrap_or_default()).await
}

/// The target of `--backup-to`.
pub fn target_of_server(config: &CheckedConfig, dir: &Path) -> Result<Option<Target>, Trouble> {
    let Some(target) = config.backup_to.clone() else { return Ok(None) };
    let target = open(&TargetArgs { target, key_file: config.backup_key_file.clone() }, true)
        .map_err(cannot("back up"))?;
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    if device(dir) == device(Path::new(target.address())) {
        tracing::warn!(
            "the backups in {} are on the same disk as the data, and would be lost with it",
            target.address()
        );
    }
    Ok(Some(target))
}

/// Counts rows, and shows the number if standard error is a terminal.
pub fn counter() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {human_pos} rows in {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_spinner());
    ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear)
}

/// A cell behind its admin port.
struct Remote(tokio::sync::Mutex<Vec<Connection>>, crate::client::Target);

impl Source for Remote {
    fn ask(
        &self,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, SourceError>> + Send + '_>> {
        Box::pin(async move {
            // A pin may be renewed while a page is on its way.
            let mut admin = self.0.lock().await.pop().unwrap_or_else(|| Connection::new(self.1.clone()));
            let answer = admin
                .call(Call::new(Method::POST, "/admin/backups").body(source::encode(&request)).slow())
                .await;
            self.0.lock().await.push(admin);
            match answer.map_err(|error| SourceError::Unavailable(error.to_string()))? {
                answer if answer.status.is_server_error() || answer.status == 429 => {
                    Err(SourceError::Unavailable(answer.explanation()))
                }
                answer => source::decode(&answer.body)
                    .unwrap_or_else(|| Err(SourceError::Refused(answer.explanation()))),
            }
        })
    }
}

async fn create(args: &BackupArgs, target: &TargetArgs, full: bool) -> Result<Report, Trouble> {
    let what = "cannot back up";
    let mut admin = connection(&args.admin, what)?;
    request(&mut admin, &args.admin, what, Call::new(Method::GET, "/admin/backup-schedule")).await?;
    let source = Remote(Default::default(), admin.into_target());
    let (target, rows) = (open(target, true).map_err(cannot("back up"))?, counter());
    let random = || getrandom::u64().expect("the system has random numbers");
    let job = Job {
        source: &source,
        target: &target,
        random: &random,
        patience: Duration::from_secs(120),
        progress: &|more| rows.inc(more),
    };
    let written = job.run(full).await.map_err(cannot("back up"))?;
    let text = format!(
        "backed up to {} in {:.1} s\n{}",
        target.address(),
        rows.elapsed().as_secs_f64(),
        lines(&written)
    );
    Ok(Report(text, written.iter().map(summary).collect()))
}

fn versions(backup: &Manifest) -> u64 {
    backup.tables.iter().filter(|table| table.id != CATALOG_KEYS).map(|table| table.digest.versions).sum()
}

fn summary(backup: &Manifest) -> Value {
    let id = backup.id;
    json!({
        "id": format!("{:016x}", id.number), "kind": id.kind.name(), "time": id.until.0,
        "versions": versions(backup), "storedBytes": backup.stored_bytes(),
    })
}

fn lines(backups: &[Manifest]) -> String {
    let line = |backup: &Manifest| {
        let (id, stored) = (backup.id, size(backup.stored_bytes()));
        format!(
            "{:016x}  {}  {:9}  {:>10}  {stored:>10}\n",
            id.number,
            moment(id.until),
            id.kind.name(),
            versions(backup)
        )
    };
    let head = format!("{:16}  {:27}  {:9}  {:>10}  {:>10}\n", "ID", "TIME", "KIND", "VERSIONS", "STORED");
    head + &backups.iter().map(line).collect::<String>()
}

fn restorable(timeline: &Timeline) -> Report {
    let spans = timeline.spans();
    let line = |(first, last): &(TxClock, TxClock)| match first == last {
        true => format!("restorable: {}\n", moment(*first)),
        false => format!("restorable: any moment from {} to {}\n", moment(*first), moment(*last)),
    };
    let text =
        if spans.is_empty() { "restorable: nothing\n".to_owned() } else { spans.iter().map(line).collect() };
    Report(text, spans.iter().map(|(first, last)| json!({"from": first.0, "to": last.0})).collect())
}

async fn list(args: &RepositoryArgs) -> Result<Report, BackupError> {
    let repository = find(args).await?;
    let timeline = repository.timeline().await?;
    let backups: Vec<Manifest> = repository
        .manifests(timeline.without_archive().collect())
        .await
        .into_iter()
        .collect::<Result<_, _>>()?;
    let Report(text, spans) = restorable(&timeline);
    let listed: Value = backups.iter().map(summary).collect();
    Ok(Report(
        lines(&backups) + text.trim_end() + &repository.about_earlier_cells(),
        json!({"cell": repository.cell(), "backups": listed, "restorable": spans}),
    ))
}

async fn show(args: &RepositoryArgs, id: Option<&str>) -> Result<Report, BackupError> {
    let (repository, id) = (find(args).await?, id.unwrap_or_default());
    let found = repository
        .timeline()
        .await?
        .without_archive()
        .rfind(|it| format!("{:016x}", it.number).starts_with(id));
    let found = found.ok_or_else(|| {
        BackupError::NoSuchMoment(format!("there is no backup {id}; skein backup list shows the IDs"))
    })?;
    let backup = repository.manifest(found).await?;
    let schema = Schema::parse(&backup.cut.schema).unwrap_or_default();
    let mut text = lines(std::slice::from_ref(&backup));
    for table in &backup.tables {
        let name = schema.name_of(table.id).map_or_else(|| table.id.to_string(), str::to_owned);
        let name = if table.id == CATALOG_KEYS { "/catalog" } else { &name };
        let (versions, what) = (
            console::count(table.digest.versions as usize, "version"),
            if table.whole { "all rows" } else { "changes" },
        );
        text += &format!("  {name}: {what}, {versions}, {}\n", size(table.digest.bytes));
    }
    Ok(Report(text, json!(backup)))
}

async fn verify(args: &RepositoryArgs, read: bool, json: bool) -> Result<Exit, BackupError> {
    let rows = counter();
    let repository = find(args).await?;
    let verified =
        repository.verify(if read { Depth::Read } else { Depth::Sizes }, &|more| rows.inc(more)).await?;
    drop(rows);
    let faults: Vec<String> = verified.faults.values().map(ToString::to_string).collect();
    let Report(moments, spans) = restorable(&verified.sound);
    let checked = format!(
        "{} {}: {} damaged",
        if read { "read" } else { "checked the files of" },
        console::count(verified.backups, "backup"),
        faults.len()
    );
    let advice =
        |id: &_| format!("to restore without a damaged backup, move {} away", repository.manifest_file(*id));
    let advice: Vec<String> = verified.faults.keys().map(advice).collect();
    let text = [&faults[..], &advice, &[checked, moments]].concat().join("\n");
    Report(text, json!({"backups": verified.backups, "faults": faults, "restorable": spans})).print(json);
    Ok(if faults.is_empty() { Exit::Done } else { Exit::Damaged })
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

async fn prune(args: &RepositoryArgs, keep: Keep, at_once: bool) -> Result<Report, BackupError> {
    let pruned = find(args).await?.prune(keep, TxClock(now()), at_once).await?;
    let mut text =
        format!("deleted {} with {}", console::count(pruned.deleted, "file"), size(pruned.freed_bytes));
    if pruned.waiting != 0 {
        text += &format!("; a prune in a day deletes {} more", pruned.waiting);
    }
    Ok(Report(text, json!(pruned)))
}

async fn status(args: &BackupArgs) -> Result<Report, Trouble> {
    let what = "cannot show the state of the backups";
    let answer = request(
        &mut connection(&args.admin, what)?,
        &args.admin,
        what,
        Call::new(Method::GET, "/admin/backups"),
    )
    .await?;
    let targets: Vec<BackupStatus> = parse(&answer, what)?;
    let ago =
        |time: u64| humantime::format_duration(Duration::from_secs(now().saturating_sub(time) / 1_000_000));
    let when = |time: Option<u64>| {
        time.map_or("never".to_owned(), |time| format!("{} ({} ago)", date_and_time(time), ago(time)))
    };
    let mut text = String::new();
    for status in &targets {
        text += &format!("{}, reported by {} {} ago\n", status.target, status.host, ago(status.reported));
        text += &format!("  restorable up to  {}\n", when(status.restorable));
        text += &format!(
            "  last backup       {}{}\n",
            when(status.backed_up),
            if status.running { "; one is running" } else { "" }
        );
        text += &format!("  last read back    {}\n", when(status.verified));
        for trouble in
            [&status.archive_trouble, &status.backup_trouble, &status.verify_trouble].into_iter().flatten()
        {
            text += &format!("  trouble           {trouble}\n");
        }
    }
    if targets.is_empty() {
        text += "no server backs this cell up; start one with --backup-to TARGET";
    }
    Ok(Report(text, json!(targets)))
}

async fn schedule(
    args: &BackupArgs,
    every: Option<Span>,
    keep: Option<Keep>,
    paused: Option<bool>,
) -> Result<Report, Trouble> {
    let (what, path) = ("cannot show or change the schedule", "/admin/backup-schedule");
    let mut admin = connection(&args.admin, what)?;
    let before: BackupSchedule =
        parse(&request(&mut admin, &args.admin, what, Call::new(Method::GET, path)).await?, what)?;
    let seconds = every
        .map_or(Some(before.every_seconds), |every| u32::try_from(every.0.as_secs()).ok()?.try_into().ok());
    let every_seconds = seconds
        .ok_or_else(|| Trouble::new(Exit::Config, what).because("--every needs a time such as 30m or 1h"))?;
    let schedule = BackupSchedule {
        every_seconds,
        keep: keep.unwrap_or(before.keep),
        paused: paused.unwrap_or(before.paused),
    };
    if schedule != before {
        request(
            &mut admin,
            &args.admin,
            what,
            Call::new(Method::PUT, path).body(json!(schedule).to_string()),
        )
        .await?;
    }
    let every = humantime::format_duration(Duration::from_secs(every_seconds.get().into()));
    let paused = if schedule.paused { "paused; otherwise " } else { "" };
    Ok(Report(
        format!(
            "{paused}servers with --backup-to write an increment every {every}, and keep {}",
            schedule.keep
        ),
        json!(schedule),
    ))
}

fn new_key(file: &Path) -> Result<Report, Trouble> {
    let mut key = Key([0; 32]);
    let drawn = getrandom::fill(&mut key.0).map_err(std::io::Error::other);
    drawn.and_then(|()| skein_files::create(file, 0o600, key.text().as_bytes())).map_err(|error| {
        Trouble::new(Exit::Failed, format!("cannot create {}", file.display())).because_of(&error)
    })?;
    let text = format!(
        "wrote the key {} to {}\nkeep a copy elsewhere: without it, the backups cannot be read",
        key.fingerprint(),
        file.display()
    );
    Ok(Report(text, json!({"fingerprint": key.fingerprint()})))
}
