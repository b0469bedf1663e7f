//! The most recent slow row requests, with a per-phase latency breakdown.

use serde::{Deserialize, Serialize};
use skein_api::load::SeenRow;
use skein_cell::RequestPhase;
use skein_model::{HostId, TableId, locked};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

/// The maximum number of requests kept.
pub const SLOW_REQUESTS_MAX: usize = 200;

/// A slow request and the reason that it was slow.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)] // `docs/http/admin.md` describes the fields.
pub struct SlowRequest {
    /// When the request finished, in microseconds since the Unix epoch.
    pub time: u64,
    pub host: HostId,
    pub(crate) request_id: String,
    pub(crate) method: String,
    pub route: String,
    pub status: u16,
    pub table: Option<TableId>,
    pub row: Option<SeenRow>,
    pub cohort: Option<usize>,
    pub leader: Option<HostId>,
    pub seconds: f64,
    pub(crate) phases: Vec<SlowPhase>,
    pub why: String,
}

/// The time that a request spent in one phase.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SlowPhase {
    name: String,
    seconds: f64,
}

/// Names the phases of a request, and explains the longest. `disk` is the recent write latency of
/// this peer's disk.
pub(crate) fn explain_phases(
    phases: &[(RequestPhase, Duration)],
    disk: Duration,
) -> (Vec<SlowPhase>, String) {
    let named = phases
        .iter()
        .map(|(phase, took)| SlowPhase { name: words(*phase).0.into(), seconds: took.as_secs_f64() });
    let why = match phases.iter().max_by_key(|(_, took)| *took) {
        Some((RequestPhase::Replica, took)) if *took < disk * 4 => format!(
            "The request waited for this peer's replica, whose disk took {} ms to complete a write. Check \
             the drive and any other processes that use it.",
            disk.as_millis()
        ),
        Some((phase, _)) => words(*phase).1.to_owned(),
        None => String::new(),
    };
    (named.collect(), why)
}

/// The name of a phase, and the explanation to show if a request spends most of its time in that
/// phase.
fn words(phase: RequestPhase) -> (&'static str, &'static str) {
    match phase {
        RequestPhase::Receive => (
            "receive",
            "The request took a long time to arrive or to be parsed. Check its size, the client and its \
             network.",
        ),
        RequestPhase::Catalog => (
            "catalog",
            "The request named a table that this peer did not recognise, and waited for the catalog.",
        ),
        RequestPhase::Replica => (
            "replica",
            "The request waited for this peer's replica, either in a queue or while the replica waited for \
             a majority of its cohort, for locked rows or for a read. Writes to the disk were fast.",
        ),
        RequestPhase::Forward => (
            "forward",
            "The request waited for the cohort's leader on another peer. Check that peer's disk and load, \
             and the network.",
        ),
        RequestPhase::FindLeader => (
            "find-leader",
            "The cohort had no reachable leader, for example during an election or after the loss of a \
             majority.",
        ),
        RequestPhase::Moving => ("moving", "The rows were being moved to another cohort."),
        RequestPhase::Transaction => (
            "transaction",
            "The batch waited for several cohorts to prepare it. One of them was slow, or other batches had locked \
             its rows.",
        ),
    }
}

/// The latest slow requests.
#[derive(Default)]
pub struct SlowRequests(Mutex<VecDeque<SlowRequest>>);

impl SlowRequests {
    pub(crate) fn push(&self, request: SlowRequest) {
        let mut requests = locked(&self.0);
        requests.truncate(SLOW_REQUESTS_MAX - 1);
        requests.push_front(request);
    }

    /// Lists the requests, newest first.
    pub fn list(&self) -> Vec<SlowRequest> {
        locked(&self.0).iter().cloned().collect()
    }
}
