//! Writes full and incremental backups, each at a consistent cut.
//!
//! A running backup stores checkpoints in the target. If the backup is interrupted, the next job
//! completes it at its original cut (snapshot timestamp), and then adds an incremental backup.

use crate::manifest::{Attempts, Segment};
use crate::source::{Cut, Page, Request, Response, Source, SourceError};
use crate::target::patiently;
use crate::{BackupError, BackupId, Coverage, Kind, Manifest, Repository, TableBackup, Target, Timeline};
use bytes::Bytes;
use futures_util::future::join;
use serde::{Deserialize, Serialize};
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{CATALOG_KEYS, OUTCOMES};
use skein_model::{CellVersion, Pick, TableId, TxClock, Window};
use std::time::Duration;

/// The target size of a run file, in bytes.
const RUN_BYTES: usize = 4 << 20;
/// A new full backup is taken after this many incremental backups.
const CHAIN_MAX: usize = 64;
/// How long history stays pinned after a job dies.
const PIN_LASTS: Duration = Duration::from_secs(3600);

/// A progress callback, which receives the number of versions processed since its last call.
pub type Progress<'a> = &'a (dyn Fn(u64) + Sync);

/// Writes backups of a cell to a target.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    /// The cell to back up.
    pub source: &'a dyn Source,
    /// The backup destination.
    pub target: &'a Target,
    /// Generates unique numbers.
    pub random: &'a (dyn Fn() -> u64 + Sync),
    /// How long a running backup waits for an unresponsive cell or target.
    pub patience: Duration,
    /// See [`Progress`].
    pub progress: Progress<'a>,
}

/// The parent of the next backup, and whether a full backup is due.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The base for an incremental backup, or `None` if there is no intact backup.
    pub parent: Option<Manifest>,
    /// Whether to also write a full backup.
    pub full: bool,
}

impl Job<'_> {
    /// Backs up the current state, keeping its history pinned while doing so. See [`Job::back_up`].
    pub async fn run(&self, full: bool) -> Result<Vec<Manifest>, BackupError> {
        let holder = (self.random)();
        // An incremental backup needs all the history that is still available.
        let pin = |lasting| self.source.request(Request::Pin { holder, time: TxClock::ZERO, lasting });
        pin(PIN_LASTS).await?;
        let mut work = Box::pin(async {
            let keys = self.catalog_keys().await?;
            self.back_up(&self.cut().await?, &keys, full).await
        });
        let done = loop {
            match tokio::time::timeout(PIN_LASTS / 6, &mut work).await {
                Ok(done) => break done,
                // Renew the history pin. A failure can be ignored: if the pin expires too early,
                // the job detects the missing history.
                Err(_) => _ = pin(PIN_LASTS).await,
            }
        };
        // Release the pin, unless the target failed, in which case the next job needs the history.
        // A pin that is not released expires automatically.
        if !matches!(done, Err(BackupError::Target { .. })) {
            let _ = pin(Duration::ZERO).await;
        }
        done
    }

    /// Like [`Job::run`], but fails with [`BackupError::Emptied`] if the target is empty even
    /// though an earlier call wrote to the same address. Setting `full` overrides this check.
    pub async fn run_unless_emptied(&self, full: bool) -> Result<Vec<Manifest>, BackupError> {
        let address = xxhash_rust::xxh3::xxh3_64(self.target.address().as_bytes());
        let is_known = self.ask(Request::Remembers(address)).await? == Response::Yes(true);
        if is_known && !full {
            self.check_not_empty(&self.cut().await?.cell).await?;
        }
        let written = self.run(full).await?;
        if !is_known {
            self.ask(Request::Remember(address, true)).await?;
        }
        Ok(written)
    }

    pub(crate) async fn check_not_empty(&self, cell: &str) -> Result<(), BackupError> {
        match self.target.of(cell).ids_in("backups").await?.is_empty() {
            true => Err(BackupError::Emptied(self.target.address().to_owned())),
            false => Ok(()),
        }
    }

    /// Finds a consistent cut of the current state.
    pub async fn cut(&self) -> Result<Cut, BackupError> {
        match self.ask(Request::Cut).await? {
            Response::Cut(Cut { cell_version, .. }) if CellVersion::supported() < cell_version => {
                Err(BackupError::OtherRelease(format!(
                    "the cell has been upgraded; use Skein {cell_version} or later"
                )))
            }
            Response::Cut(cut) => Ok(cut),
            _ => Err(odd_answer()),
        }
    }

    /// A dry run that determines what [`Job::back_up`] would write.
    pub async fn plan(&self, cut: &Cut, full: bool) -> Result<Plan, BackupError> {
        let repository = self.target.of(&cut.cell);
        let timeline = repository.timeline().await?;
        let chain = match timeline.without_archive().rfind(|id| id.until <= cut.time) {
            Some(parent) => repository.sound_chain(&timeline, parent).await,
            None => Ok(Vec::new()),
        };
        let chain = unless_damaged(chain)?;
        self.check_newest_is_ours(&repository, &timeline).await?;
        if let Some(parent) = chain.first() {
            self.check_is_ours(&repository, parent.id).await?;
        }
        let is_outgrown = chain.split_last().is_none_or(|(full, increments)| {
            CHAIN_MAX <= increments.len()
                || full.stored_bytes() < 2 * increments.iter().map(Manifest::stored_bytes).sum::<u64>()
        });
        Ok(Plan { parent: chain.into_iter().next(), full: full || is_outgrown })
    }

    /// Backs up the cell as of a cut, and returns what was written. `keys` comes from
    /// [`Job::catalog_keys`].
    ///
    /// Writes an incremental backup if the target has an intact backup to base it on. Also writes a
    /// full backup at the same timestamp if there is no such backup, if the increments have
    /// outgrown their full backup, or if `full` is set.
    pub async fn back_up(&self, cut: &Cut, keys: &Page, full: bool) -> Result<Vec<Manifest>, BackupError> {
        let mut plan = self.plan(cut, full).await?;
        let resumed = self.complete_interrupted(cut, plan.parent.as_ref()).await?;
        if let Some(resumed) = &resumed {
            plan = self.plan(cut, full && resumed.id.kind != Kind::Full).await?;
        }
        let mut written = Vec::from_iter(resumed);
        if let Some(parent) = plan.parent.filter(|parent| parent.id.until < cut.time) {
            written.push(
                self.write(self.begin(cut, Kind::Increment, Some(&parent)), Some(&parent), Some(keys))
                    .await?,
            );
        }
        if plan.full && written.last().is_none_or(|it| (it.id.kind, it.id.until) != (Kind::Full, cut.time)) {
            written.push(self.write(self.begin(cut, Kind::Full, None), None, Some(keys)).await?);
        }
        Ok(written)
    }

    fn begin(&self, cut: &Cut, kind: Kind, parent: Option<&Manifest>) -> Checkpoint {
        let (attempts, sizes, tables) = Default::default();
        let (parent, number) = (parent.map(|parent| parent.id), (self.random)());
        Checkpoint { cut: cut.clone(), kind, parent, number, attempts, sizes, tables }
    }

    /// Writes the rest of a backup, and deletes its checkpoints.
    async fn write(
        &self,
        from: Checkpoint,
        parent: Option<&Manifest>,
        keys: Option<&Page>,
    ) -> Result<Manifest, BackupError> {
        let repository = self.target.of(&from.cut.cell);
        let backup = self.copy(from, parent, keys).await?;
        // Copying can take hours, in which a copy of this cell may have begun to use the target.
        let check = || async { self.check_newest_is_ours(&repository, &repository.timeline().await?).await };
        patiently(self.patience, check).await?;
        let backup = self.publish(backup).await?;
        repository.delete_checkpoints(backup.id.number, None).await;
        Ok(backup)
    }

    /// Completes an interrupted backup if it is still usable. `newest` is the newest intact backup
    /// at or before the cut.
    async fn complete_interrupted(
        &self,
        cut: &Cut,
        newest: Option<&Manifest>,
    ) -> Result<Option<Manifest>, BackupError> {
        let repository = self.target.of(&cut.cell);
        for file in repository.list("unfinished").await?.into_keys() {
            let read: Option<Checkpoint> = unless_damaged(repository.document(&file).await.map(Some))?;
            let Some(mut from) = read.filter(|it| it.cut.time <= cut.time) else { continue };
            let is_of_use = match from.kind {
                Kind::Full => newest.is_none_or(|it| (it.id.until, it.id.kind) < (from.cut.time, Kind::Full)),
                _ => from.parent == newest.map(|it| it.id),
            };
            let runs = repository.list("runs").await?;
            let has_runs = from.sizes.iter().enumerate().all(|(run, size)| {
                runs.get(&repository.run(from.attempts.number_of(run, from.number), run).file) == Some(size)
            });
            let number = from.number;
            if is_of_use && has_runs && self.ask(Request::Remembers(number)).await? == Response::Yes(true) {
                from.attempts.0.push((number, from.sizes.len()));
                from.number ^= ((self.random)() & !Attempts::SHARED_BITS).max(Attempts::SHARED_BITS + 1);
                let parent = newest.filter(|_| from.parent.is_some());
                match self.write(from, parent, None).await {
                    Err(BackupError::Source(SourceError::Gone)) => {}
                    written => return written.map(Some),
                }
            }
            repository.delete_checkpoints(number, None).await;
        }
        Ok(None)
    }

    /// Returns an intact backup from which the cell's archiving can resume, if there is one.
    pub async fn resume(&self, cell: &str) -> Result<Option<Manifest>, BackupError> {
        let repository = self.target.of(cell);
        let timeline = repository.timeline().await?;
        self.check_newest_is_ours(&repository, &timeline).await?;
        let Some(newest) = timeline.newest() else { return Ok(None) };
        Ok(unless_damaged(repository.sound_chain(&timeline, newest).await)?.into_iter().next())
    }

    /// Fails if a copy of this cell wrote the newest backup. If that is an archive part, also
    /// checks the backups that overlap it, because both cells may have written at the same moment.
    /// Older parts cannot be checked, because the cell forgets them.
    async fn check_newest_is_ours(
        &self,
        repository: &Repository,
        timeline: &Timeline,
    ) -> Result<(), BackupError> {
        let Some(newest) = timeline.newest() else { return Ok(()) };
        let overlaps = |id: &BackupId| newest.kind == Kind::Archive && newest.since < id.until;
        for id in timeline.all().iter().filter(|id| **id == newest || overlaps(id)) {
            self.check_is_ours(repository, *id).await?;
        }
        Ok(())
    }

    /// Reads all keys under `/catalog`. They have no history, so read them before the backup's cut.
    /// Otherwise, a restored key could refer to rows that the backup lacks.
    pub async fn catalog_keys(&self) -> Result<Page, BackupError> {
        let window = Window { pick: Pick::Latest, since: TxClock::ZERO, until: TxClock::MAX };
        let from = (Bytes::new(), TxClock::MAX);
        match self.ask(Request::Rows { table: CATALOG_KEYS, window, from, urgent: true }).await? {
            Response::Rows(page) if page.next.is_none() => Ok(page),
            _ => Err(odd_answer()),
        }
    }

    /// Archives the changes after `parent`, up to a cut, and the catalog's `keys` if they are
    /// given. If there are neither, nothing is written unless `always` is set.
    pub async fn archive(
        &self,
        parent: &Manifest,
        cut: &Cut,
        keys: Option<&Page>,
        always: bool,
    ) -> Result<Option<Manifest>, BackupError> {
        if cut.time <= parent.id.until {
            return Ok(None);
        }
        let manifest = self.copy(self.begin(cut, Kind::Archive, Some(parent)), Some(parent), keys).await?;
        let is_news = !manifest.runs.is_empty()
            || cut.settings != parent.cut.settings
            || manifest.id.coverage != Coverage::Exact
            || manifest.tables.iter().any(|table| table.whole);
        if !is_news && !always {
            return Ok(None);
        }
        // Check who wrote the most recent backups, because a clone of this cell may be extending
        // the same backup chain.
        let repository = self.target.of(&cut.cell);
        let after = if parent.id.kind == Kind::Archive { parent.id.since } else { parent.id.until };
        for id in repository.ending_after(after).await?.into_iter().filter(|id| *id != parent.id) {
            self.check_is_ours(&repository, id).await?;
        }
        self.publish(manifest).await.map(Some)
    }

    /// Fails with [`BackupError::Foreign`] if this cell has no record of writing the backup, unless
    /// an intact manifest states that its writer could not record it.
    async fn check_is_ours(&self, repository: &Repository, id: BackupId) -> Result<(), BackupError> {
        if self.ask(Request::Remembers(id.number)).await? == Response::Yes(true) {
            return Ok(());
        }
        match unless_damaged(repository.manifest(id).await.map(Some))? {
            Some(Manifest { remembered: false, .. }) => Ok(()),
            _ => Err(BackupError::Foreign(id.to_string())),
        }
    }

    /// Writes the remaining run files of a backup. The catalog's `keys` are written first, so a
    /// resumed backup finds them in its checkpoint.
    async fn copy(
        &self,
        from: Checkpoint,
        parent: Option<&Manifest>,
        keys: Option<&Page>,
    ) -> Result<Manifest, BackupError> {
        let (cut, kind, number) = (&from.cut.clone(), from.kind, from.number);
        let (until, since) = (cut.time, parent.map_or(cut.time, |parent| parent.id.until));
        let (repository, checkpointed) = (self.target.of(&cut.cell), from.sizes.len());
        let mut runs = Runs { job: *self, repository, open: Vec::new(), state: from, checkpointed };
        let latest = Window { pick: Pick::Latest, since: TxClock::ZERO, until };
        if let Some(keys) = keys {
            let at = runs.begin_table(CATALOG_KEYS, latest);
            runs.append(at, keys.clone());
        }
        let (mut tables, mut without_history, mut has_gap) = (Vec::new(), 0, false);
        for table in &cut.tables {
            // A dropped table's chunks are omitted along with its rows.
            if table
                .owner_of_chunks()
                .is_some_and(|owner| tables.iter().all(|it: &TableBackup| it.id != owner))
            {
                continue;
            }
            let pick = match parent.map(|parent| parent.table(*table).filter(|old| old.dropped.is_none())) {
                Some(Some(_)) if planted::is(Bug::ForgottenDeletion) => Some(Pick::Latest),
                Some(Some(_)) => Some(Pick::Incremental),
                // This pick would omit older tombstones that are retained for other cells.
                Some(None) if !parent.is_some_and(|it| it.cut.is_replicated(*table)) => Some(Pick::Through),
                _ => None,
            };
            let mut saved = match pick {
                Some(pick) => runs.add(*table, Window { pick, since, until }).await,
                None => Err(SourceError::Gone.into()),
            };
            if let (Err(BackupError::Source(SourceError::Dropped(dropped))), Some(pick)) =
                (saved.clone(), pick)
                && since < dropped
            {
                // Back up a dropped table up to just before the drop, because that is a likely
                // recovery point.
                saved = runs.add(*table, Window { pick, since, until: dropped.prev() }).await;
                saved = saved.map(|saved| TableBackup { dropped: Some(dropped), ..saved });
            }
            if saved == Err(SourceError::Gone.into()) {
                // The required history is no longer retained, so an incremental copy could miss
                // deletions. Copy the whole table instead.
                let pick = if cut.is_replicated(*table) { Pick::Copied } else { Pick::Latest };
                saved = runs.add(*table, Window { pick, ..latest }).await.inspect(|_| without_history += 1);
            }
            match saved {
                Err(BackupError::Source(SourceError::Dropped(dropped))) => has_gap |= since < dropped,
                saved => tables.push(saved?),
            }
        }
        let is_full = parent.is_none()
            || kind == Kind::Increment && without_history != 0 && without_history == tables.len();
        let has_gone = |old: &TableBackup| {
            !old.id.is_reserved()
                && old.dropped.is_none()
                && tables.binary_search_by_key(&old.id, |it| it.id).is_err()
        };
        let coverage = match parent {
            Some(parent) if without_history == 0 && !has_gap && !parent.tables.iter().any(has_gone) => {
                if parent.cut.schema_version == cut.schema_version {
                    Coverage::Exact
                } else {
                    Coverage::Rows
                }
            }
            _ => Coverage::End,
        };
        let copies = runs.state.tables.iter().map(|copy| &copy.saved);
        tables.extend(copies.filter(|saved| saved.id == CATALOG_KEYS).cloned());
        // Transaction outcomes never change, so it is harmless if some were garbage-collected
        // before they could be backed up.
        let continues = !is_full && parent.is_some_and(|parent| parent.table(OUTCOMES).is_some());
        tables.push(runs.add(OUTCOMES, if continues { Window { since, ..latest } } else { latest }).await?);
        tables.sort_by_key(|table| table.id);
        runs.close_from(1).await?;
        let (kind, since) = if is_full { (Kind::Full, until) } else { (kind, since) };
        let id = BackupId { until, kind, since, coverage, number };
        if let Some(parent) = parent.filter(|_| !is_full) {
            // Check that the parent backup still exists, because the target may have been emptied
            // or replaced.
            let file = runs.repository.manifest_file(parent.id);
            patiently(self.patience, || runs.repository.size(&file)).await?;
        }
        // An incremental copy has every deletion. A whole copy also lacks the tombstones that were
        // discarded while it was being made.
        let discarded_until = match tables.iter().any(|it| it.whole && cut.is_replicated(it.id)) {
            true => self.cut().await?.discarded_until.max(cut.discarded_until).min(until),
            false => TxClock::ZERO,
        };
        Ok(Manifest {
            id,
            cut: Cut { discarded_until, ..cut.clone() },
            tables,
            runs: runs.state.sizes,
            attempts: runs.state.attempts,
            remembered: false,
        })
    }

    /// Writes the manifest, which commits the backup.
    async fn publish(&self, mut manifest: Manifest) -> Result<Manifest, BackupError> {
        let repository = self.target.of(&manifest.cut.cell);
        manifest.remembered =
            self.ask(Request::Remember(manifest.id.number, true)).await? == Response::Yes(true);
        if !manifest.runs.is_empty() {
            // Check that the first run file still exists, because pruning treats the files of a job
            // that has been inactive for a day as abandoned.
            let first = repository.run(manifest.attempts.number_of(0, manifest.id.number), 0).file;
            patiently(self.patience, || repository.size(&first)).await?;
        }
        patiently(self.patience, || repository.put_manifest(&manifest)).await?;
        Ok(manifest)
    }

    async fn ask(&self, request: Request) -> Result<Response, BackupError> {
        patiently(self.patience, || async { Ok(self.source.request(request.clone()).await?) }).await
    }
}

/// Treats a damaged backup as absent, so that the next backup is a full backup.
fn unless_damaged<T: Default>(result: Result<T, BackupError>) -> Result<T, BackupError> {
    if let Err(BackupError::Damaged { .. }) = result { Ok(T::default()) } else { result }
}

fn odd_answer() -> BackupError {
    SourceError::Refused("the server's response does not match the request".into()).into()
}

/// The progress of a backup.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    cut: Cut,
    kind: Kind,
    parent: Option<BackupId>,
    /// The number that identifies this attempt.
    number: u64,
    attempts: Attempts,
    /// The sizes of the run files already written to the target, in bytes.
    sizes: Vec<u64>,
    tables: Vec<TableCopy>,
}

/// The progress of copying a table's row versions within one time window.
#[derive(Serialize, Deserialize)]
struct TableCopy {
    window: Window,
    saved: TableBackup,
    /// The start of the next page, or `None` when the copy is complete.
    next: Option<(Bytes, TxClock)>,
}

impl Repository {
    /// Deletes all checkpoint files for a backup, across all attempts, apart from the file named by
    /// `except`. The next job ignores and deletes any leftovers.
    async fn delete_checkpoints(&self, number: u64, except: Option<&str>) {
        for file in self.list("unfinished").await.unwrap_or_default().into_keys() {
            let is_same = |other: u64| (other ^ number) & Attempts::SHARED_BITS == 0;
            if Repository::number_of_run(&file).is_some_and(is_same) && except != Some(&file) {
                let _ = self.delete(&file).await;
            }
        }
    }
}

/// The run files of a backup that is being written.
struct Runs<'a> {
    job: Job<'a>,
    repository: Repository,
    open: Vec<u8>,
    state: Checkpoint,
    /// The number of run files that had been written at the last checkpoint.
    checkpointed: usize,
}

impl Runs<'_> {
    /// Returns the position of a table's copy in the checkpoint, and adds the copy if it is new.
    fn begin_table(&mut self, table: TableId, window: Window) -> usize {
        let tables = &mut self.state.tables;
        let known = tables.iter().position(|it| (it.saved.id, it.window) == (table, window));
        known.unwrap_or_else(|| {
            let whole = window.since == TxClock::ZERO || window.pick == Pick::Through;
            let saved = TableBackup {
                id: table,
                whole,
                dropped: None,
                digest: Default::default(),
                segments: Vec::new(),
            };
            tables.push(TableCopy { window, saved, next: Some((Bytes::new(), TxClock::MAX)) });
            tables.len() - 1
        })
    }

    /// Copies a table's row versions, skipping those that an earlier attempt has already copied.
    async fn add(&mut self, table: TableId, window: Window) -> Result<TableBackup, BackupError> {
        let (job, at) = (self.job, self.begin_table(table, window));
        while let Some(from) = self.state.tables[at].next.clone() {
            // The cell reads the next page while the previous one is written to the target, unless
            // that one holds a very large value.
            self.close_from(2 * RUN_BYTES).await?;
            let request = Request::Rows { table, window, from, urgent: self.state.kind == Kind::Archive };
            let (page, closed) = join(job.ask(request), self.close_from(RUN_BYTES)).await;
            let Response::Rows(page) = closed.and(page)? else { return Err(odd_answer()) };
            self.append(at, page);
        }
        Ok(self.state.tables[at].saved.clone())
    }

    /// Adds a page to the open run file, and to the copy at position `at`.
    fn append(&mut self, at: usize, Page { blocks, digest, last_key, next }: Page) {
        let copy = &mut self.state.tables[at];
        if !blocks.is_empty() {
            let (run, start) = (self.state.sizes.len(), self.open.len() as u64);
            let framing = self.repository.run(self.state.number, run);
            blocks.into_iter().for_each(|block| framing.put(&mut self.open, &block));
            // Merge small segments to keep the manifest small.
            let is_small = |it: &mut Segment| {
                (it.run, it.bytes.end) == (run, start) && start - it.bytes.start < RUN_BYTES as u64 / 2
            };
            let start = copy.saved.segments.pop_if(is_small).map_or(start, |it| it.bytes.start);
            copy.saved.segments.push(Segment { run, bytes: start..self.open.len() as u64, last_key });
        }
        copy.saved.digest += digest;
        copy.next = next;
        if !copy.saved.id.is_reserved() {
            (self.job.progress)(digest.versions);
        }
    }

    /// Writes the current run file if it has reached `bytes` bytes, followed by a checkpoint if one
    /// is due.
    async fn close_from(&mut self, bytes: usize) -> Result<(), BackupError> {
        if self.open.len() < bytes {
            return Ok(());
        }
        let (number, run) = (self.state.number, Bytes::from(std::mem::take(&mut self.open)));
        let file = self.repository.run(number, self.state.sizes.len()).file;
        patiently(self.job.patience, || self.repository.put(&file, run.clone())).await?;
        self.state.sizes.push(run.len() as u64);
        // Checkpoints grow with the backup, so they are written progressively less often. At most a
        // sixteenth of the work is redone.
        let runs = self.state.sizes.len();
        if self.state.kind != Kind::Archive && RUN_BYTES <= run.len() && self.checkpointed + runs / 16 <= runs
        {
            // Record that this cell is writing the backup, so that a clone of the cell does not
            // resume it.
            self.job.ask(Request::Remember(number, true)).await?;
            let file = format!("{}/unfinished/{number:016x}-{runs}", self.repository.cell());
            let required = self.state.cut.cell_version;
            patiently(self.job.patience, || self.repository.put_document(&file, required, &self.state))
                .await?;
            self.repository.delete_checkpoints(number, Some(&file)).await;
            self.checkpointed = runs;
        }
        Ok(())
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_backup_checkpoint, skein_model::CellVersion::FIRST, Checkpoint);
