//! Completes [erasures](skein_model::erasure): runs the erasers of all features, and then asks
//! every peer to scrub its disks until each has done so.
//!
//! Only the status of an erasure is stored. All steps are idempotent, so a new leader repeats them.

use crate::peer::erasure::{EraserResult, ErasureStage, ErasureStep};
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::rules::api::{ScanRequest, ScanWindow};
use crate::rules::wire::{self, ScrubProgress, ScrubRequest, Service};
use crate::tasks::runner::{Job, JobResult, Next, Placement};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use skein_cohort::RequestError;
use skein_model::erasure::{ERASURES_HASH, ErasedHistory, Erasure, ErasureId, ErasureStatus};
use skein_model::ranges::StagedWrite;
use skein_model::system_tables::{ERASURE_PROGRESS, ERASURES, STAGED_WRITES};
use skein_model::{Expect, HostId, KeyRange, Pick, RowOp, Slice, TableId, TxClock, WriteOp, locked};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_millis(500);
/// The timeout for one request.
const WITHIN: Duration = Duration::from_secs(10);
/// The timeout for a peer's response, and the number of peers that are asked concurrently.
const RESPONSE_WITHIN: Duration = Duration::from_secs(3);
const PEERS_AT_ONCE: usize = 64;
/// The maximum number of peers that a status names.
const PEERS_LISTED_MAX: usize = 16;

fn deadline() -> Instant {
    Instant::now() + WITHIN
}

/// The job `erase`.
#[derive(Default)]
pub(crate) struct Erase {
    /// The timestamp of the latest erasure, as of the last step that found none unfinished.
    settled: TxClock,
    unfinished: BTreeMap<ErasureId, Work>,
}

/// What this peer has done for one erasure.
struct Work {
    erasure: Erasure,
    /// The latest result of each eraser, by its position.
    steps: BTreeMap<usize, (ErasureStage, ErasureStep)>,
    /// The scrub that covers the erasure, and the version of the atlas when it was requested.
    scrub: Option<(ScrubRequest, u64)>,
}

impl Work {
    async fn run_erasers(&mut self, cell: &Cell) {
        if self.erasure.ranges.is_empty() {
            return;
        }
        let erasers = locked(&cell.peer.erasing.erasers).clone();
        for (position, eraser) in erasers.into_iter().enumerate() {
            if matches!(self.steps.get(&position), None | Some((_, ErasureStep::Waiting(_)))) {
                let step = (eraser.erase)(cell.clone(), self.erasure.clone()).await;
                let step =
                    step.unwrap_or_else(|error| ErasureStep::Waiting(format!("{}: {error}", eraser.name)));
                self.steps.insert(position, (eraser.stage, step));
            }
        }
    }

    fn may_scrub(&self) -> bool {
        !self.steps.values().any(|step| matches!(step, (ErasureStage::Rows, ErasureStep::Waiting(_))))
    }

    /// The new status, given the progress of all peers and whether rows are moving between them.
    fn status(
        &self,
        old: &ErasureStatus,
        peers: &[(HostId, ScrubProgress)],
        is_moving: bool,
    ) -> ErasureStatus {
        let mut new = ErasureStatus {
            waiting_for: Vec::new(),
            notes: Vec::new(),
            unconfirmed: Vec::new(),
            ..old.clone()
        };
        if let Some((scrub, _)) = self.scrub.filter(|_| !old.is_scrubbed) {
            let behind = peers.iter().filter(|(_, progress)| progress.until < scrub.until);
            new.waiting_for.extend(behind.take(PEERS_LISTED_MAX).map(|(host, progress)| {
                format!("host {host}: {}", progress.waiting_for.as_deref().unwrap_or("rewriting its files"))
            }));
            new.waiting_for.extend(is_moving.then(|| "the cohorts are moving".to_owned()));
            new.is_scrubbed = new.waiting_for.is_empty();
        }
        for (_, step) in self.steps.values() {
            match step {
                ErasureStep::Done => {}
                ErasureStep::DoneWithNote(note) => new.notes.push(note.clone()),
                ErasureStep::Unconfirmed { holders, notes } => {
                    new.unconfirmed.extend_from_slice(holders);
                    new.notes.extend_from_slice(notes);
                }
                ErasureStep::Waiting(what) => new.waiting_for.push(what.clone()),
            }
        }
        new.is_done = new.is_scrubbed && new.waiting_for.is_empty();
        new
    }
}

impl Job for Erase {
    const NAME: &str = "erase";
    const PLACEMENT: Placement = Placement::LeaderOf(ERASURES_HASH);

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let routes = cell.peer.routes.borrow().clone();
        let rows = routes.local(routes.slice_for(ERASURES_HASH)).map(|cohort| cohort.rows());
        let latest =
            rows.map(|rows| rows.latest(ERASURE_PROGRESS, &ErasureStatus::latest_key())).transpose()?;
        let Some(latest) = latest.map(|it| it.time).filter(|time| *time != self.settled) else {
            return Ok(Next::After(PERIOD));
        };
        let statuses = self.load(cell).await?;
        report.progress(format_args!("{} unfinished erasures", statuses.len()));
        if statuses.is_empty() {
            self.settled = latest;
            return Ok(Next::After(PERIOD));
        }
        for work in self.unfinished.values_mut() {
            work.run_erasers(cell).await;
        }
        let peers = self.scrub(cell, &statuses).await?;
        let atlas = cell.atlas();
        for (id, (version, old)) in statuses {
            let Some(work) = self.unfinished.get(&id) else { continue };
            let is_moving = !atlas.is_settled()
                || cell.state().resharding.is_some()
                || work.scrub.is_some_and(|(_, requested)| requested != atlas.version);
            let new = work.status(&old, &peers, is_moving);
            if let Some((scrub, _)) = work.scrub.filter(|_| new.is_scrubbed && !old.is_scrubbed) {
                write_markers(cell, ERASURES, ErasedHistory::scrubbed_until(scrub.until)).await?;
            }
            if new != old {
                let mut ops = new.ops(id);
                ops[0].expect.push(Expect::unchanged(Some(version)));
                cell.write_ops(ops, deadline()).await?;
            }
        }
        Ok(Next::After(PERIOD))
    }

    async fn stand_down(&mut self, _: &Cell) {
        *self = Erase::default();
    }
}

/// The stored status of each unfinished erasure, with the timestamp of its row.
type Statuses = BTreeMap<ErasureId, (TxClock, ErasureStatus)>;

impl Erase {
    /// Reads the unfinished erasures.
    async fn load(&mut self, cell: &Cell) -> Result<Statuses, RequestError> {
        let KeyRange { start, end } = ErasureStatus::unfinished_keys();
        let keys = ScanRequest::keys(ERASURE_PROGRESS, start, end);
        let request = ScanRequest { slice: Slice::around(ERASURES_HASH), keys_only: false, ..keys };
        let mut statuses = Statuses::new();
        for row in cell.scan(request, deadline()).await?.collect().await? {
            let Some((id, status)) = row.value.and_then(|value| ErasureStatus::decode(&row.key, &value))
            else {
                continue;
            };
            if !self.unfinished.contains_key(&id)
                && let Some(erasure) = cell.erasure(id, deadline()).await?
            {
                self.unfinished.insert(id, Work { erasure, steps: BTreeMap::new(), scrub: None });
            }
            statuses.insert(id, (row.time, status));
        }
        self.unfinished.retain(|id, _| statuses.contains_key(id));
        Ok(statuses)
    }

    /// Asks all peers for a scrub that covers the erasures that are ready, and returns their
    /// progress. After a change of the atlas, a peer may have received a copy from one that had not
    /// scrubbed yet, so a new scrub is needed.
    async fn scrub(
        &mut self,
        cell: &Cell,
        statuses: &Statuses,
    ) -> Result<Vec<(HostId, ScrubProgress)>, RequestError> {
        let atlas = cell.atlas().version;
        let (mut fresh, mut latest) = (None, None::<ScrubRequest>);
        for (id, work) in &mut self.unfinished {
            if !work.may_scrub() || statuses.get(id).is_none_or(|(_, status)| status.is_scrubbed) {
                continue;
            }
            if work.scrub.is_none_or(|(_, requested)| requested != atlas) {
                if fresh.is_none() {
                    cell.refresh(deadline()).await?;
                    fresh = Some(ScrubRequest { until: present(cell).await?, catalog: cell.state().version });
                }
                work.scrub = fresh.map(|request| (request, atlas));
            }
            latest = latest.max(work.scrub.map(|(request, _)| request));
        }
        let Some(request) = latest else { return Ok(Vec::new()) };
        let state = cell.state();
        let holders = state.known_groups().flat_map(|known| known.hosts);
        let hosts: BTreeSet<HostId> = state.members.keys().copied().chain(holders).collect();
        let asked = Vec::from_iter(hosts.into_iter().map(|host| ask_to_scrub(cell, host, request)));
        Ok(stream::iter(asked).buffered(PEERS_AT_ONCE).collect().await)
    }
}

/// A timestamp that follows every committed write in all cohorts.
async fn present(cell: &Cell) -> Result<TxClock, RequestError> {
    Ok(cell.scan(ScanRequest::keys(ERASURES, Bytes::new(), None), deadline()).await?.until())
}

async fn ask_to_scrub(cell: &Cell, host: HostId, request: ScrubRequest) -> (HostId, ScrubProgress) {
    if host == cell.host() {
        return (host, cell.peer.erasing.request(request));
    }
    let ask = async {
        let body = wire::encode(&request).ok()?;
        let response = cell.ask(Service::Scrub, host, body, Instant::now() + RESPONSE_WITHIN).await.ok()?;
        wire::decode::<ScrubProgress>("scrub response", &response).ok()
    };
    let why = "it does not respond; start it, or run `skein forget` if its disks are gone";
    (
        host,
        ask.await
            .unwrap_or_else(|| ScrubProgress { until: TxClock::ZERO, waiting_for: Some(why.to_owned()) }),
    )
}

async fn write_markers(cell: &Cell, table: TableId, erased: ErasedHistory) -> Result<(), RequestError> {
    let ops = cell.slices(deadline()).await?.into_iter().map(|slice| erased.marker(table, slice)).collect();
    cell.commit_erasure(ops, deadline()).await.map(drop)
}

/// The eraser for the copies that large transactions have left in [`STAGED_WRITES`].
pub(crate) async fn erase_staged_writes(cell: Cell, erasure: Erasure) -> EraserResult {
    let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
    let request = ScanRequest { window, ..ScanRequest::keys(STAGED_WRITES, Bytes::new(), None) };
    let (mut scan, mut has_copies, mut previous) =
        (cell.scan(request, deadline()).await?, false, Bytes::new());
    while let rows @ [_, ..] = &scan.next(1000, 1 << 20).await?[..] {
        let mut deletions = Vec::new();
        for row in rows {
            let is_newest = std::mem::replace(&mut previous, row.key.clone()) != row.key;
            if StagedWrite::row_of(&row.key).is_some_and(|(table, key)| erasure.covers(table, &key)) {
                has_copies = true;
                if is_newest && row.value.is_some() && row.time <= erasure.time {
                    deletions.push(RowOp::new(STAGED_WRITES, row.key.clone(), WriteOp::Delete));
                }
            }
        }
        if !deletions.is_empty() {
            cell.commit_erasure(deletions, deadline()).await?;
        }
    }
    if has_copies {
        // Nothing reads the history of this table.
        write_markers(&cell, STAGED_WRITES, ErasedHistory::before(TxClock::MAX)).await?;
    }
    Ok(ErasureStep::Done)
}
