//! A replicated stopwatch, which measures the age of rows without relying on a wall clock.
//!
//! A single row holds the elapsed time and the cell timestamps recorded at earlier readings. A peer
//! uses its monotonic clock to measure how long it has seen the same row version, and adds that
//! interval with a conditional write. No interval is counted twice, so the stopwatch never runs
//! fast. It is paused while the cell is down.

use super::{Apps, WeakApps, step_deadline};
use crate::rules::error::AppError;
use crate::rules::rows::{decode, encode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_cell::{Cell, Job, JobReport, JobResult, Next, Placement};
use skein_model::ages::Ages;
use skein_model::system_tables::APP_CODE;
use skein_model::{Expect, RowOp, TxClock, WriteOp};
use std::time::Duration;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(60);
/// The key of the [`Stopwatch`] in [`APP_CODE`].
const KEY: Bytes = Bytes::from_static(b"stopwatch");

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stopwatch {
    elapsed: Duration,
    ages: Ages,
}

impl Stopwatch {
    /// The latest timestamp that is guaranteed to be at least `age` old, or zero if there is none.
    pub(super) fn older_than(&self, age: Duration) -> TxClock {
        self.ages.before(age, self.elapsed)
    }
}

/// A version of the stopwatch row, and an instant at which that version was known to exist.
pub(super) type Sighting = (TxClock, Instant);

/// The `measure-ages` job.
pub(super) struct MeasureAges {
    pub(super) apps: WeakApps,
    pub(super) seen: Option<Sighting>,
}

impl Job for MeasureAges {
    const NAME: &str = "measure-ages";
    const PLACEMENT: Placement = Placement::LeaderOf(0);

    async fn step(&mut self, _: &Cell, _: &JobReport) -> JobResult {
        let apps = match self.apps.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        self.seen = apps.advance_stopwatch(self.seen, Instant::now()).await?.or(self.seen);
        Ok(Next::After(PERIOD))
    }
}

impl Apps {
    /// The stopwatch, and the version of its row if there is one.
    pub(super) async fn stopwatch(&self) -> Result<(Stopwatch, Option<TxClock>), AppError> {
        let read = self.read(APP_CODE, KEY, None, step_deadline()).await?;
        let Some(value) = &read.value else { return Ok(Default::default()) };
        Ok((decode(&value.bytes)?, Some(read.time)))
    }

    /// Adds the time from `seen` to `now`, if the row is unchanged, and records the cell's
    /// timestamp. Returns the new version, or `None` if nothing was written.
    pub(super) async fn advance_stopwatch(
        &self,
        seen: Option<Sighting>,
        now: Instant,
    ) -> Result<Option<Sighting>, AppError> {
        let (mut stopwatch, version) = self.stopwatch().await?;
        let Some(reached) = self.snapshot(step_deadline()).await else { return Ok(None) };
        if let Some((_, since)) = seen.filter(|(seen, _)| Some(*seen) == version) {
            stopwatch.elapsed += now - since;
        }
        stopwatch.ages.pass(reached, stopwatch.elapsed);
        let expect = vec![version.map_or(Expect::Absent, |version| Expect::VersionIn(vec![version]))];
        let op = RowOp { expect, ..RowOp::new(APP_CODE, KEY, WriteOp::Update(encode(&stopwatch))) };
        let written = self.commit(vec![op], None, step_deadline()).await?;
        Ok(written.ok().map(|version| (version, Instant::now())))
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_app_stopwatch, skein_model::CellVersion::FIRST, Stopwatch);
