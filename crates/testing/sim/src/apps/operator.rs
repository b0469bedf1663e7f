//! The simulated operator, who deploys the app, adds its triggers under load, and finally waits for
//! all events and runs the checker. If its peer crashes, the operator resumes from its recorded
//! progress.

use super::handlers::manifest;
use super::judge::{Evidence, Version, by_name};
use super::{APP, EFFECTS, NOTES, STATE, Site, note_key, parsed, pause, soon};
use crate::shared::Phase;
use serde_json::json;
use skein_apps::{AppError, CallMode, Called, Upload};
use skein_cell::{RequestError, ScanRequest, ScanRow};
use skein_model::apps::EventKey;
use skein_model::system_tables::APP_EVENTS;
use skein_model::{Pick, RowOp, TableId, WriteOp};

/// If the same events are still queued after this many polls, a deployment ends their retry delays.
/// This avoids simulating minutes of idle time.
const IDLE_LOOKS: u32 = 10;
/// The app's usual table.
const TABLE: Option<&str> = Some("state");

impl Site {
    pub(super) async fn operate(self) {
        let mut rng = self.shared.rng.fork("operator", 0);
        if !self.progress.has_schema.get() {
            let tables = [("state", STATE), ("effects", EFFECTS), ("notes", self.notes())];
            let declaration = |(name, id): (&str, TableId)| {
                let partition = if id.separator().is_some() { r#"partition: "/";"# } else { "" };
                format!("table {name} {{ id: {}; {partition} retain: 3000d; }};", id.0)
            };
            let schema = tables.map(declaration).concat();
            self.progress
                .insist(&self.shared, "the schema", async || {
                    self.cell.admin().put_schema(&schema, None, soon()).await
                })
                .await;
            self.upload(false, true, TABLE, 0).await;
            self.progress.has_schema.set(true);
        }
        if !self.ledger.borrow().has_triggers {
            if self.shared.plan.seed.is_multiple_of(3) {
                let mode = CallMode::Queued { due: None, has_record: false };
                self.send(self.enter("poison", None, mode, None, json!({})), &mut rng).await;
            }
            pause(rng.below(4000)).await;
            self.upload(true, true, TABLE, 0).await;
            self.ledger.borrow_mut().has_triggers = true;
        }
        while self.shared.phase.get() == Phase::Chaos || self.shared.phase.get() == Phase::Beginning {
            pause(100).await;
            // Move the runs of all keys, while clients retry their calls.
            if self.shared.plan.seed % 4 == 3 && rng.one_in(10) {
                self.upload(true, true, [None, TABLE, Some("notes")][rng.below(3) as usize], 0).await;
                self.shared.count("deployments that may change the table");
            }
        }
        if self.progress.is_judged.get() {
            return;
        }
        self.upload(true, false, TABLE, 0).await;
        while 0 < self.ledger.borrow().under_way {
            self.progress.wait_for(&self.shared, "the requests in progress".into()).await;
        }
        // A write to a row waits for the events of the range deletions that cover it.
        let delete = |number| RowOp::new(self.notes(), note_key(number).into(), WriteOp::Delete);
        let clear = async || match self.cell.write_ops((0..NOTES).map(delete).collect(), soon()).await {
            Ok(outcome) => outcome.committed().ok_or_else(|| "aborted".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        self.progress.insist(&self.shared, "the deletion of all notes", clear).await;
        self.drain().await;
        let evidence = self
            .progress
            .insist(&self.shared, "the rows and the replies", async || self.gather().await)
            .await;
        let early_millis_max = self.shared.early_micros_max() / 1000;
        match evidence.judge(&self.ledger.borrow(), early_millis_max, &mut self.shared.tally.borrow_mut()) {
            Ok(()) => self.shared.trace.say(|| "the app has kept its promises".into()),
            Err(why) => self.shared.break_with(why),
        }
        // Clear the dead letters, because they raise an alert and the final check requires that
        // there are no alerts.
        let clear = async || self.apps.clear_dead(&*self.apps.app(APP, soon()).await?, None, false).await;
        self.progress.insist(&self.shared, "an empty list of dead events", clear).await;
        self.progress.is_judged.set(true);
    }

    /// Stops the run at the first duplicate effect. Otherwise the run would never finish, because
    /// the number of copies of a duplicated workflow doubles at each sleep step.
    pub(super) async fn watch_effects(self) {
        while matches!(self.shared.phase.get(), Phase::Beginning | Phase::Chaos) {
            pause(1000).await;
            if let Err(why) = by_name(&self.versions(EFFECTS).await.unwrap_or_default()) {
                self.shared.break_with(why);
            }
        }
    }

    async fn upload(&self, has_triggers: bool, has_schedule: bool, table: Option<&str>, revision: u64) {
        let upload =
            Upload::Manifest(manifest(has_triggers, has_schedule, table, revision).to_string().into());
        self.progress
            .insist(&self.shared, "an upload", async || {
                self.apps.put(&self.cell, APP, upload.clone(), None).await
            })
            .await;
        self.shared.trace.say(|| format!("operator: triggers {has_triggers}, schedule {has_schedule}"));
    }

    /// Waits until no event is left.
    async fn drain(&self) {
        let (mut before, mut idle) = (Vec::new(), 0);
        loop {
            let events = self
                .progress
                .insist(&self.shared, "the events", async || self.scan(APP_EVENTS, Pick::Latest).await)
                .await;
            let events: Vec<_> = events.into_iter().map(|row| (row.key, row.time)).collect();
            if events.is_empty() {
                return;
            }
            let keys: Vec<_> =
                events.iter().filter_map(|(key, _)| EventKey::of_row(APP_EVENTS, key)).collect();
            let (now, first) = (self.apps.now(), &keys[..keys.len().min(10)]);
            self.progress
                .wait_for(&self.shared, format!("{} events at {now:?}: {first:?}", events.len()))
                .await;
            idle = if events == before { idle + 1 } else { 0 };
            if idle == IDLE_LOOKS {
                self.shared.count("pauses of events skipped");
                self.upload(true, false, TABLE, self.shared.millis()).await;
                idle = 0;
            }
            before = events;
        }
    }

    async fn scan(&self, table: TableId, pick: Pick) -> Result<Vec<ScanRow>, RequestError> {
        let mut request =
            ScanRequest { keys_only: false, ..ScanRequest::keys(table, Default::default(), None) };
        request.window.pick = pick;
        let (mut scan, mut rows) = (Box::pin(self.cell.scan(request, soon())).await?, Vec::new());
        while let more @ [_, ..] = &Box::pin(scan.next(1000, 1 << 20)).await?[..] {
            rows.extend_from_slice(more);
        }
        Ok(rows)
    }

    /// All versions of a table, the oldest first.
    async fn versions(&self, table: TableId) -> Result<Vec<Version>, RequestError> {
        let version = |ScanRow { key, time, value, .. }| Version {
            time,
            key: String::from_utf8_lossy(&key).into_owned(),
            value: value.map(|value| parsed(&value.bytes)).unwrap_or_default(),
        };
        let mut versions: Vec<_> = self.scan(table, Pick::Between).await?.into_iter().map(version).collect();
        versions.sort_by_key(|version| version.time);
        Ok(versions)
    }

    async fn gather(&self) -> Result<Evidence, AppError> {
        let answers: Vec<_> = self.ledger.borrow().asked.iter().flat_map(|it| it.answers.clone()).collect();
        let mut evidence = Evidence {
            state: self.versions(STATE).await?,
            effects: self.versions(EFFECTS).await?,
            notes: self.versions(self.notes()).await?,
            dead: self.apps.dead(&*self.apps.app(APP, soon()).await?).await?,
            runs: Default::default(),
        };
        let runs = answers
            .iter()
            .filter_map(|it| if let Some(Ok(Called::Began(run))) = it { Some(*run) } else { None });
        let replies = runs.map(async |run| (run, self.apps.replies(APP, run, None, soon()).await));
        for (run, replies) in futures_util::future::join_all(replies).await {
            if let Err(error @ AppError::Rows(_)) = replies {
                return Err(error);
            }
            evidence.runs.insert(run, replies);
        }
        Ok(evidence)
    }
}
