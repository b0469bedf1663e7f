//! What a server remembers about its recent past: hot rows, slow requests and series.
//! All of it is bounded, and in memory only.

pub(crate) mod hot;
pub(crate) mod samples;
pub(crate) mod series;
pub(crate) mod slow;

use crate::recent_log::wall_micros;
use crate::state::State;
use skein_model::access::Principal;
use skein_model::{TableId, locked};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The recent past of one server.
pub(crate) struct Monitor {
    pub(crate) hot: hot::HotRows,
    pub(crate) slow: slow::SlowRequests,
    pub(crate) series: Mutex<series::History>,
}

impl Monitor {
    pub(crate) fn new() -> Monitor {
        Monitor { hot: hot::HotRows::new(), slow: slow::SlowRequests::default(), series: Mutex::default() }
    }
}

/// The name of a row, as far as it is remembered.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct SeenRow {
    pub(crate) table: TableId,
    /// The start of the key.
    pub(crate) key: Vec<u8>,
    /// The hash of the row, if the key is longer.
    pub(crate) clipped: Option<u32>,
}

impl SeenRow {
    const KEY_BYTES_MAX: usize = 256;

    pub(crate) fn new(table: TableId, key: &[u8]) -> SeenRow {
        let clipped = (Self::KEY_BYTES_MAX < key.len()).then(|| skein_model::row_hash(table, key));
        SeenRow { table, key: key[..key.len().min(Self::KEY_BYTES_MAX)].to_vec(), clipped }
    }
}

impl State {
    /// Ends a window whenever the wall clock shows a multiple of the step, so that the points of
    /// all peers can be added. Never returns.
    pub(crate) async fn keep_series(self: Arc<State>) {
        const STEP: u64 = series::STEP_SECONDS * 1_000_000;
        /// Rates over a shorter time would be noise.
        const WINDOW_MICROS_MIN: u64 = 1_000_000;
        let user = Principal::internal("monitor");
        let measure =
            || (samples::Samples::parse(&self.internal_view(&user).registered_metrics()), Instant::now());
        let (mut before, mut began) = measure();
        loop {
            let now = wall_micros();
            let end = (now + WINDOW_MICROS_MIN).next_multiple_of(STEP);
            tokio::time::sleep(Duration::from_micros(end - now)).await;
            let (samples, ended) = measure();
            let seconds = (ended - began).as_secs_f64();
            let load = self.monitor.hot.finish_window(seconds);
            let mut points = series::points(&before, &samples, seconds);
            points.extend(series::cohort_points(&load, self.cell.atlas().cohorts.len()));
            let slot = ((wall_micros() + STEP / 2) / STEP).saturating_sub(1);
            locked(&self.monitor.series).push(slot, points);
            (before, began) = (samples, ended);
        }
    }
}
