//! `skein import`: loads a file into a table, in parallel. Each row is written once, rows with the
//! same key are written in order, and an interrupted import resumes where it stopped.
//!
//! The data path is in [`skein_bulk`]. [`once`] loads a file for `skein serve --import`.

pub mod once;

use crate::args::ImportArgs;
use crate::client::{Call, Connection, HttpResponse, Target, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use crate::signals::Stops;
use crate::tables;
use bytes::Bytes;
use http::{Method, StatusCode};
use once::ImportLock;
use skein_bulk::meter::{Meter, Summary};
use skein_bulk::options::{FileFormat, ReadOptions};
use skein_bulk::plan::{Deal, RunId};
use skein_bulk::progress::{FileFacts, Job, Progress, ProgressError};
use skein_bulk::resume::{self, Verdict};
use skein_bulk::send::{self, LaneError, Run};
use skein_bulk::source::{self, Ahead, Format, Input, Observations, Source as _};
use skein_client::{Client, Config, Table};
use skein_model::{TableId, TxClock};
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const SAVE_EVERY: Duration = Duration::from_secs(1);
const PLAIN_EVERY: Duration = Duration::from_secs(5);
/// Minimum for `--retry-for`.
const RETRY_MIN: Duration = Duration::from_secs(1);

/// Runs `skein import`.
pub async fn run(args: ImportArgs) -> Result<Exit, CliError> {
    let usage = |e: &dyn std::error::Error| CliError::new(Exit::Config, "cannot import").because(e);
    let is_stdin = args.file.as_os_str() == "-";
    if is_stdin && args.resume.is_some() {
        return Err(CliError::new(Exit::Config, "cannot import")
            .because("--resume needs a file, because standard input can be read only once"));
    }
    let target: Target = args.url.parse().map_err(|e| usage(&e))?;
    let admin_url = std::env::var("SKEIN_ADMIN_URL").ok().filter(|url| !url.is_empty());
    let admin: Target = admin_url.as_ref().unwrap_or(&args.url).parse().map_err(|e| usage(&e))?;
    let target =
        target.data_port().await.map_err(|e| CliError::new(Exit::Failed, "cannot import").because(e))?;
    let import = Import {
        target,
        admin: admin.for_admin(),
        has_admin_url: admin_url.is_some(),
        table: args.table,
        create: args.create_table,
        read: args.read,
        batch: args.batch,
        lanes: args.parallel,
        retry_for: args.retry_for.0,
        file: args.file,
        late: args.resume_late,
    };
    let mut notes = match args.resume {
        Some(path) => Notes::File(path),
        None if is_stdin => Notes::None,
        None => {
            let mut path = import.file.clone().into_os_string();
            path.push(".skein-progress");
            Notes::File(path.into())
        }
    };
    let (stopper, stop) = watch::channel(false);
    let mut stops = Stops::listen();
    let signals = tokio::spawn(async move {
        stops.next().await;
        // If there is no receiver, the import has already finished.
        stopper.send_replace(true);
        // Exit immediately on a second signal. The saved progress is valid, though up to a second
        // old.
        std::process::exit(stops.next().await.code().into());
    });
    let started = Instant::now();
    let outcome = import.run(&mut notes, stop).await;
    signals.abort();
    let (summary, unit) = outcome?;
    if let Notes::File(path) = &notes {
        Progress::remove(path).map_err(|e| import.cannot_note(&e))?;
    }
    let text = report(&summary, &import.table, unit, started.elapsed());
    if args.json {
        if !summary.is_complete() {
            output::err(text);
        }
        output::out(serde_json::json!({
            "rows": summary.rows,
            "rowsBefore": summary.rows_before,
            "invalid": summary.bad.total,
            "duplicates": summary.repeated.total,
        }));
    } else {
        output::out(text);
    }
    Ok(if summary.is_complete() { Exit::Done } else { Exit::BadLines })
}

fn print_notices(observed: &Observations) {
    for notice in observed.take_notices() {
        output::err(notice);
    }
}

fn report(summary: &Summary, table: &str, unit: &str, took: Duration) -> String {
    let Summary { rows, rows_before, bad, repeated } = summary;
    let rate = *rows as f64 / took.as_secs_f64().max(0.001);
    let count = |number: u64, what: &str| output::count(number as usize, what);
    let (rows, seconds) = (count(*rows, "row"), took.as_secs_f64());
    let mut text = format!("imported {rows} into {table} in {seconds:.1}s ({rate:.0} rows/s)");
    if *rows_before != 0 {
        text.push_str(&format!("; an earlier run had already imported {}", count(*rows_before, "row")));
    }
    if bad.total != 0 {
        text.push_str(&format!(
            "\nskipped {}:{}",
            count(bad.total, &format!("invalid {unit}")),
            bad.list(unit)
        ));
    }
    if repeated.total != 0 {
        let rows = count(repeated.total, "row");
        let earlier = if repeated.total == 1 { "an earlier row" } else { "earlier rows" };
        text.push_str(&format!("\n{rows} replaced {earlier} with the same key:{}", repeated.list(unit)));
    }
    text
}

/// Where an import saves its progress.
enum Notes<'a> {
    /// Progress is not saved, so the import cannot be resumed.
    None,
    File(PathBuf),
    /// Progress is saved in the cell's catalog, which all peers share.
    Cell(&'a mut ImportLock),
}

impl Notes<'_> {
    async fn load(&self) -> Result<Option<Progress>, ProgressError> {
        match self {
            Notes::None => Ok(None),
            Notes::File(path) => Progress::load(path),
            Notes::Cell(lock) => Ok(lock.progress()),
        }
    }

    /// Durably saves the progress. Must be called before the first row is written.
    async fn save(&mut self, progress: &Progress) -> Result<(), ProgressError> {
        match self {
            Notes::None => Ok(()),
            Notes::File(path) => progress.save(path),
            Notes::Cell(lock) => lock.renew(progress).await,
        }
    }

    /// Advice for the user when it is unclear whether the import may resume.
    fn choice(&self) -> String {
        let removal = match self {
            Notes::File(path) => format!("remove {}", path.display()),
            Notes::None => "run the command again".to_owned(),
            Notes::Cell(_) => {
                return "remove --import, and load the missing rows with `skein import`".to_owned();
            }
        };
        format!(
            "{removal} to import all rows again, which overwrites later changes; or add --resume-late to \
             import only the rest"
        )
    }
}

/// An import, ready to run.
struct Import {
    /// The seed peer, from which the client discovers the rest of the cell.
    target: Target,
    admin: Target,
    /// Whether `admin` was specified separately, and could therefore belong to another cell.
    has_admin_url: bool,
    table: String,
    /// Whether to create a missing table, and with which ID.
    create: Option<Option<TableId>>,
    read: ReadOptions,
    batch: u32,
    lanes: u16,
    retry_for: Duration,
    file: PathBuf,
    /// `--resume-late`: resume even if the last batches may be written twice.
    late: bool,
}

impl Import {
    fn trouble(&self, exit: Exit) -> CliError {
        CliError::new(exit, format!("cannot import {} into {}", self.file.display(), self.table))
    }

    /// Runs the import. Validates the file and then the server before making any changes.
    /// Returns the summary, and what its line numbers count.
    async fn run(
        &self,
        notes: &mut Notes<'_>,
        stop: watch::Receiver<bool>,
    ) -> Result<(Summary, &'static str), CliError> {
        let observed = Arc::new(Observations::default());
        let (file, source) = self.open(notes, observed.clone(), stop.clone()).await?;
        print_notices(&observed);
        let earlier = notes.load().await.map_err(|e| match &e {
            ProgressError::Malformed { path, .. } => self.trouble(Exit::Failed).because_of(&e).next(format!(
                "remove {} if you do not need it, or choose another progress file: --resume FILE",
                path.display()
            )),
            _ => self.cannot_note(&e),
        })?;
        let id = match self.create {
            Some(id) => Some(self.create_table(id).await?),
            None => self.table.parse().ok(),
        };
        let began = self.preflight(id, source.first_key()).await?;
        let client = self.client().await?;
        // Other peers may not know the name of a new table yet, so use its ID.
        let table = id.map_or_else(|| Table::named(self.table.as_str()), |id| Table::id(id.0));
        let job = Job {
            table: self.table.clone(),
            key: Some(self.read.fingerprint()),
            format: source.format(),
            numbers: self.read.numbers,
            file,
        };
        let (progress, resumed) = match self.resumable(&client, &table, notes, earlier, &job).await? {
            Some(earlier) => (earlier, (!self.late).then_some(began)),
            None => (Progress::new(draw_run_id()?, job, self.deal(&client, id), began), None),
        };
        notes.save(&progress).await.map_err(|e| self.cannot_note(&e))?;

        let meter = Arc::new(Meter::new(progress.reached.clone()));
        let run = Run {
            client,
            table,
            deal: progress.deal,
            run: progress.run,
            began: progress.began,
            resumed,
            file_bytes: if observed.is_compressed.load(Relaxed) { 0 } else { file.bytes },
        };
        let ended = {
            let sending = send::send_all(run, source, meter.clone(), stop);
            let watching = self.watch(&meter, &progress, notes, &observed);
            tokio::select! {
                ended = sending => ended,
                error = watching => return Err(self.cannot_note(&error)),
            }
        };
        print_notices(&observed);
        let reached = match &ended {
            // The database was restored to an older state, so the saved progress is invalid. The
            // next run resends the same transactions; resending one that survived the restore has
            // no effect.
            Err(LaneError::PutBack { .. }) => Progress::nothing_reached(progress.deal),
            _ => meter.reached(),
        };
        let noted = notes.save(&progress.at(reached)).await;
        let summary = meter.summary();
        ended.map_err(|error| self.stopped(error, notes, noted.is_ok(), &summary))?;
        Ok((summary, observed.unit()))
    }

    /// Opens the file and reads up to its first row. An input that can be read only once, such as a
    /// pipe, cannot be resumed.
    async fn open(
        &self,
        notes: &mut Notes<'_>,
        observed: Arc<Observations>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(FileFacts, Ahead), CliError> {
        let cannot_read = |e: io::Error| match e.kind() {
            // The file is readable, but an option such as --key is missing or wrong.
            io::ErrorKind::InvalidInput => self.trouble(Exit::Failed).because_of(&e),
            _ => self.trouble(Exit::Failed).because("cannot read the file").because_of(&e),
        };
        let (facts, input) = if self.file.as_os_str() == "-" {
            (FileFacts::default(), Input::Stream(Box::new(io::stdin())))
        } else {
            let mut file = File::open(&self.file).map_err(cannot_read)?;
            let is_file = file.metadata().map_err(cannot_read)?.is_file();
            let facts = match notes {
                _ if !is_file => FileFacts::default(),
                // Identify the file by its contents, because another peer may resume the import
                // from its own copy.
                Notes::Cell(_) => FileFacts::of_all_copies(&mut file).map_err(cannot_read)?,
                _ => FileFacts::of(&mut file).map_err(cannot_read)?,
            };
            if !is_file && matches!(notes, Notes::File(_)) {
                *notes = Notes::None;
            }
            (facts, if is_file { Input::File(file) } else { Input::Stream(Box::new(file)) })
        };
        // Do not read ahead on interactive input: the user expects each line to be processed at
        // once.
        let is_file = facts != FileFacts::default();
        let (name, options) = (self.file.clone(), self.read.clone());
        let shared = observed.clone();
        let looking = tokio::task::spawn_blocking(move || {
            source::look_ahead(source::open(input, &name, &options, &shared)?, is_file)
        });
        let looked = tokio::select! {
            looked = looking => looked.map_err(io::Error::from).and_then(|looked| looked),
            _ = stop.wait_for(|stop| *stop) => {
                return Err(self.trouble(Exit::Interrupted).because("the import was interrupted before the first row"));
            }
        };
        let next = "nothing was imported; correct the file or the command, and run it again";
        let source = looked.map_err(|e| cannot_read(e).next(next))?.map_err(|bad| {
            let unit = observed.unit();
            let lines = match bad.total {
                1 => "the only row is invalid".to_owned(),
                total if unit == "row" => format!("none of the first {total} rows is valid"),
                total => format!("none of the first {total} lines is a valid row"),
            };
            self.trouble(Exit::Failed).because(format!("{lines}:{}", bad.list(unit))).next(next)
        })?;
        // `serve --import` has no flags, and always asks for numbers.
        match (self.read.csv_flag().filter(|_| !matches!(notes, Notes::Cell(_))), source.format()) {
            (Some(flag), Format::Jsonl) => {
                return Err(CliError::new(Exit::Config, "cannot import")
                    .because(format!("{flag} applies only to CSV"))
                    .next(format!("omit {flag}, or add --format csv")));
            }
            (Some(_), Format::Rows) => output::err(format_args!(
                "{} was written by `skein export`, so its values keep their types",
                self.file.display()
            )),
            _ => {}
        }
        if source.format() == Format::Rows
            && self.read.format != Some(FileFormat::Rows)
            && !self.read.key.is_empty()
        {
            output::err(format_args!(
                "{} was written by `skein export`, so --key is ignored and the rows keep their keys and \
                 values; to import JSON lines themselves as values, use --format jsonl",
                self.file.display()
            ));
        }
        Ok((facts, source))
    }

    async fn create_table(&self, id: Option<TableId>) -> Result<TableId, CliError> {
        let mut admin = Connection::new(self.admin.clone());
        let mut data = Connection::new(self.target.clone());
        let ensured = match self.has_admin_url {
            true => tables::ensure_in_same_cell(&mut admin, &mut data, &self.table, id, self.retry_for).await,
            false => tables::ensure(&mut admin, &self.table, id, self.retry_for).await,
        };
        match ensured {
            Ok(table) => {
                if table.created {
                    output::err(format_args!(
                        "added table {} with ID {} to the schema",
                        self.table, table.id
                    ));
                }
                Ok(table.id)
            }
            Err(error) => {
                let trouble = CliError::new(Exit::Failed, format!("cannot add table {}", self.table));
                let trouble = trouble.because_of(&error);
                Err(match error {
                    tables::TableError::Client(_) => {
                        trouble.next("check that the server is running and that --url is its address")
                    }
                    tables::TableError::OtherCell(..) | tables::TableError::NotVisible => {
                        trouble.next("unset SKEIN_ADMIN_URL, or point it at the same cell as --url")
                    }
                    tables::TableError::Refused(_) | tables::TableError::OtherId { .. } => trouble,
                })
            }
        }
    }

    /// Returns the saved progress if this run can resume from it.
    async fn resumable(
        &self,
        client: &Client,
        table: &Table,
        notes: &Notes<'_>,
        earlier: Option<Progress>,
        job: &Job,
    ) -> Result<Option<Progress>, CliError> {
        let Some(mut earlier) = earlier else { return Ok(None) };
        let rows = earlier.reached.rows;
        let start_over = |why: &str| {
            if rows != 0 {
                output::err(format_args!(
                    "starting over from the first line, because {why}; the {rows} rows that an earlier \
                     run imported remain"
                ));
            }
            Ok(None)
        };
        // Skein 0.9 recorded only the key's field.
        let options = ReadOptions {
            key: earlier.job.key.iter().cloned().collect(),
            numbers: earlier.job.numbers,
            format: self.read.format,
            ..ReadOptions::default()
        };
        let is_same_file = job.file == earlier.job.file && job.file != FileFacts::default();
        if is_same_file && job.key == Some(options.fingerprint()) {
            let path = self.file.clone();
            let checked = tokio::task::spawn_blocking(move || source::is_literal(&path, &options)).await;
            if !matches!(checked, Ok(Ok(true))) {
                return start_over("Skein 0.9 read some of its rows differently");
            }
            earlier.job.key.clone_from(&job.key);
        }
        if let Some(difference) = job.difference(&earlier.job) {
            return start_over(&format!("{difference} has changed"));
        }
        let why = match resume::judge(client, table, &earlier).await {
            Ok(Verdict::StartOver(why)) => return start_over(&why),
            Ok(Verdict::GoOn) if !earlier.is_old() => None,
            Ok(Verdict::GoOn) => Some(
                "the earlier run stopped more than a day ago, so the cell may no longer know which of its \
                 last batches were written"
                    .to_owned(),
            ),
            Ok(Verdict::Ask(why)) => Some(why),
            Err(error) => {
                return Err(self
                    .trouble(Exit::Failed)
                    .because("cannot check the rows that an earlier run wrote")
                    .because_of(&error)
                    .next("run the same command again"));
            }
        };
        // With `serve --import`, no user has confirmed that the last batches may overwrite newer
        // writes.
        let may_be_late = self.late && !(earlier.is_old() && matches!(notes, Notes::Cell(_)));
        match why {
            Some(why) if may_be_late => output::err(format_args!("importing only the rest, although {why}")),
            Some(why) => return Err(self.trouble(Exit::Failed).because(why).next(notes.choice())),
            None => {}
        }
        let Deal { lanes, batch, .. } = earlier.deal;
        if (lanes, batch) != (self.lanes, self.batch) {
            output::err(format_args!(
                "resuming with --parallel {lanes} and --batch {batch}, as in the earlier run"
            ));
        }
        Ok(Some(earlier))
    }

    fn cannot_note(&self, error: &ProgressError) -> CliError {
        let trouble = self.trouble(Exit::Failed).because_of(error);
        match error {
            ProgressError::Catalog { .. } | ProgressError::TakenOver => trouble,
            _ => trouble.next("choose a writable path for the progress file: --resume FILE"),
        }
    }

    /// Checks that the server is reachable and the table exists. Returns a timestamp that precedes
    /// all of this import's writes.
    async fn preflight(&self, id: Option<TableId>, first_key: Option<Bytes>) -> Result<TxClock, CliError> {
        let table = id.map_or_else(|| self.table.clone(), |id| id.to_string());
        let path = format!("/table/{}?limit=1", path_segment(&table));
        let mut response = self.probe(path.clone()).await?;
        // The user may be limited to a part of the table.
        if let Some(key) = first_key.filter(|_| response.status == StatusCode::FORBIDDEN) {
            let key = path_segment(&key);
            response = self.probe(format!("{path}&scan&key={key}&end={key}%00")).await?;
        }
        if response.status.is_success() {
            return Ok(response.read_time);
        }
        let trouble =
            self.trouble(Exit::Failed).because(format!("the server returned {}", response.explanation()));
        Err(match response.problem_type() {
            Some(kind) if kind.ends_with("table-not-found") => {
                trouble.next("add --create-table to create the table, or use the table's ID, such as 0x1")
            }
            _ => trouble,
        })
    }

    async fn probe(&self, path: String) -> Result<HttpResponse, CliError> {
        let mut data = Connection::new(self.target.clone());
        data.call_patiently(Call::new(Method::GET, path), self.retry_for).await.map_err(|e| {
            self.trouble(Exit::Failed)
                .because_of(&e)
                .next("check that the server is running and that --url is its address")
        })
    }

    async fn client(&self) -> Result<Client, CliError> {
        let mut config = Config::from_env([self.target.to_string()]);
        config.token.clone_from(&self.target.token);
        config.deadline = self.retry_for.max(RETRY_MIN);
        config.idle_max = self.lanes.into();
        Client::connect(config).await.map_err(|e| {
            self.trouble(Exit::Failed)
                .because_of(&e)
                .next("check that --url is the address of a peer in the cell")
        })
    }

    /// Chooses a partitioning in which each batch belongs to a single cohort.
    fn deal(&self, client: &Client, id: Option<TableId>) -> Deal {
        let topology = client.topology();
        let (lanes, batch) = (self.lanes, self.batch);
        match id.or_else(|| topology.tables.get(&self.table).copied()) {
            Some(table) => Deal { table, cohorts: topology.cohorts.len() as u32, lanes, batch },
            // Fall back to ignoring cohorts. This is correct but slower, because batches may then
            // span cohorts.
            None => Deal { table: TableId(0), cohorts: 1, lanes, batch },
        }
    }

    /// Displays and saves the progress. Returns only when another peer has taken over the import.
    async fn watch(
        &self,
        meter: &Meter,
        progress: &Progress,
        notes: &mut Notes<'_>,
        observed: &Observations,
    ) -> ProgressError {
        let bytes = progress.job.file.bytes;
        let bar = io::stderr().is_terminal().then(|| crate::progress::bar(bytes));
        let (mut saved, mut reported, started) = (Instant::now(), Instant::now(), Instant::now());
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let (rows, read) = (meter.rows(), observed.read_bytes.load(Relaxed));
            match &bar {
                Some(bar) => {
                    bar.set_position(read);
                    bar.set_message(format!("{rows} rows"));
                }
                None if PLAIN_EVERY <= reported.elapsed() => {
                    let share = (read * 100)
                        .checked_div(bytes)
                        .map(|share| format!(", {share}% read"))
                        .unwrap_or_default();
                    output::err(format_args!(
                        "{rows} rows imported after {}s{share}",
                        started.elapsed().as_secs()
                    ));
                    reported = Instant::now();
                }
                None => {}
            }
            if SAVE_EVERY <= saved.elapsed() {
                // On any other error, the previous checkpoint remains valid; the next run just
                // resends more batches.
                let noted = notes.save(&progress.at(meter.reached())).await;
                if let Err(error @ ProgressError::TakenOver) = noted {
                    return error;
                }
                saved = Instant::now();
            }
        }
    }

    fn stopped(&self, error: LaneError, notes: &Notes<'_>, noted: bool, summary: &Summary) -> CliError {
        let exit = if matches!(error, LaneError::Stopped) { Exit::Interrupted } else { Exit::Failed };
        let trouble =
            CliError::new(exit, format!("the import of {} stopped", self.file.display())).because_of(&error);
        if let LaneError::PutBack { .. } = error {
            return trouble.next("run the same command again; it will start over from the first line");
        }
        if let LaneError::Deleted { .. } = error {
            return trouble.next(notes.choice());
        }
        let trouble =
            trouble.because(format!("at least {} rows were imported", summary.rows + summary.rows_before));
        match notes {
            Notes::None => {
                trouble.next("an import from standard input cannot be resumed; import from a file instead")
            }
            _ if matches!(&error, LaneError::Refused(why) if why.contains("unique index")) => trouble
                .next("remove the duplicate from the file or the table, and run the same command again"),
            _ if matches!(error, LaneError::Read(_)) => trouble.next(
                "correct the file and run the same command again; a changed file is imported from its \
                 first line",
            ),
            _ if noted => trouble
                .next("run the same command again to resume where it left off; no row will be written twice"),
            _ => trouble.next("run the same command again; some rows may be sent twice, which is harmless"),
        }
    }
}

fn draw_run_id() -> Result<RunId, CliError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|e| CliError::new(Exit::Failed, "cannot generate an ID for the import").because(e))?;
    Ok(RunId(u128::from_be_bytes(bytes)))
}
