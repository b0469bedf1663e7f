//! The leader's side of Raft snapshot transfer (InstallSnapshot). The leader creates a view and
//! asks a follower to fetch it. The follower reads chunk by chunk at its own pace and resumes after
//! a broken connection. The leader stores no chunks.

use super::engine::Engine;
use super::retention::{Hold, Retention, is_silent};
use super::rpc::{Endpoints, Fetch, Install, Installing, Piece, Request};
use super::speed::Speed;
use crate::codec::{Origin, Place, decode_place};
use crate::machine::{Machine, MachineError, View};
use crate::peers::PeerError;
use crate::types::Member;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The approximate size of a chunk in bytes.
pub(crate) const CHUNK_BYTES: usize = 512 << 10;
/// The interval between progress requests to a follower that does not respond.
const RETRY: Duration = Duration::from_millis(500);
/// The timeout for a progress request. It allows for long polling by the follower.
const RESPONSE_PATIENCE: Duration = Duration::from_secs(5);
/// The delay before retrying a failed snapshot transfer.
const PAUSE: Duration = Duration::from_millis(500);
/// The leader abandons the snapshot if the follower does not respond within this time. A new
/// snapshot is sent when the follower returns.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The cost of copying one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    /// The bytes to send.
    pub bytes: usize,
    /// The number of rows in the chunk that the receiver will write to its log.
    pub logged: u64,
    /// The time spent finding the rows, in excess of the cost of a sequential read.
    pub worked: Duration,
    /// Whether the copy must speed up to keep up with the writers.
    pub urgent: bool,
}

/// Limits the rate at which rows are copied. Groups in a process share a limit by sharing an
/// instance.
pub trait Throttle: Send + Sync + 'static {
    /// Accounts for a chunk, and returns how long to wait before sending it.
    fn charge(&self, load: Load) -> Duration;

    /// Limits the number of snapshots sent at the same time; `None` for no limit.
    fn turns(&self) -> Option<Arc<Semaphore>> {
        None
    }

    /// Reports the time from an entry's proposal on this replica to its application. Called for
    /// every entry that a client waits for, so it must be cheap.
    fn wrote(&self, _took: Duration) {}
}

/// The progress of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The bytes that the follower has received.
    pub bytes: u64,
    /// The approximate total size in bytes.
    pub bytes_total: u64,
    /// The rows that the follower has received; 0 for a state machine without rows.
    pub rows: u64,
    /// The approximate total number of rows.
    pub rows_total: u64,
    /// The recent rate in bytes per second, or `None` if there are too few samples.
    pub bytes_per_second: Option<u64>,
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
}

struct Out<V> {
    view: Arc<V>,
    to: Member,
    progress: SnapshotProgress,
    speed: Speed,
    /// The bytes that have been read for the receiver.
    sent: u64,
}

/// The snapshots being sent, by ID. Clones share them.
pub(crate) struct Outbound<M: Machine> {
    sending: Arc<Mutex<BTreeMap<u64, Out<M::View>>>>,
    next: Arc<AtomicU64>,
    throttle: Option<Arc<dyn Throttle>>,
    retention: Arc<Retention>,
}

impl<M: Machine> Clone for Outbound<M> {
    fn clone(&self) -> Self {
        Outbound {
            sending: self.sending.clone(),
            next: self.next.clone(),
            throttle: self.throttle.clone(),
            retention: self.retention.clone(),
        }
    }
}

/// Removes a snapshot when its transfer ends or is dropped.
struct Kept<'a, M: Machine>(&'a Outbound<M>, u64);

impl<M: Machine> Drop for Kept<'_, M> {
    fn drop(&mut self) {
        locked(&self.0.sending).remove(&self.1);
    }
}

impl<M: Machine> Outbound<M> {
    /// `seed` should differ between runs, so that two snapshots never have the same ID.
    pub(crate) fn new(
        seed: u64,
        throttle: Option<Arc<dyn Throttle>>,
        retention: Arc<Retention>,
    ) -> Outbound<M> {
        Outbound { sending: Arc::default(), next: Arc::new(AtomicU64::new(seed)), throttle, retention }
    }

    /// The progress of the snapshot transfer to replica `to`, if any.
    pub(crate) fn progress(&self, to: u64) -> Option<SnapshotProgress> {
        let sending = locked(&self.sending);
        let out = sending.values().find(|out| out.to.replica_id == to)?;
        Some(SnapshotProgress { bytes_per_second: out.speed.per_second(Instant::now()), ..out.progress })
    }

    /// Makes a follower fetch and install a snapshot while this replica remains the leader for the
    /// term, reports the result to the core, and retains the log until the follower has caught up.
    pub(crate) async fn send(self, engine: Arc<Engine>, machine: Arc<M>, to: Member, term: u64) {
        let warn = |why: &str| {
            tracing::warn!(to = %to.replica.host, group = %engine.group, why, "cannot send a snapshot; retrying");
        };
        let transfer = async {
            let mut hold = self.retention.hold();
            let sent = self.send_one(&engine, &machine, to, term, &mut hold).await;
            let end = sent.inspect_err(|why| warn(why)).ok();
            if end.is_none() {
                tokio::time::sleep(PAUSE).await;
            }
            engine.update(|core, _| core.snapshot_ended(to.replica_id, end));
            if let Some(end) = end {
                retain_until_caught_up(&engine, to, end, &mut hold).await.unwrap_or_else(warn);
            }
        };
        let mut role = engine.role();
        tokio::select! {
            biased;
            _ = role.wait_for(|role| role.term != term || role.leader != Some(engine.me.replica)) => {}
            () = transfer => {}
        }
    }

    /// Sends one snapshot. Once the follower has installed it, returns the log position at which
    /// the snapshot ends.
    async fn send_one(
        &self,
        engine: &Engine,
        machine: &M,
        to: Member,
        term: u64,
        hold: &mut Hold,
    ) -> Result<u64, String> {
        let turns = self.throttle.as_ref().and_then(|throttle| throttle.turns());
        // The semaphore is never closed.
        let _turn = match &turns {
            Some(turns) => turns.acquire().await.ok(),
            None => None,
        };
        // Snapshots are also offered to followers that are down, and those must not pin the log.
        if !is_silent(engine, to.replica_id) {
            hold.retain_from(engine.applied())?;
        }
        let view = Arc::new(machine.view().await.map_err(|error| error.to_string())?);
        let place = view.place().ok_or("the store is empty")?;
        let place = decode_place(place).map_err(|error| error.to_string())?;
        let last = place.last.ok_or("the store is empty")?;
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (bytes_total, index) = (view.bytes_estimate(), last.index);
        let place = Place { origin: Origin::Received, ..place };
        let lineage = engine.look(|core| core.ids().lineage_of(last));
        let request = Request::Install(Install { term, place, lineage, snapshot: id, bytes: bytes_total });
        let request = request.encode(Endpoints { from: engine.me.replica_id, to: to.replica_id });
        let progress = SnapshotProgress {
            bytes: 0,
            bytes_total,
            rows: 0,
            rows_total: view.rows_estimate(),
            bytes_per_second: None,
            index,
        };
        locked(&self.sending).insert(id, Out { view, to, progress, speed: Speed::default(), sent: 0 });
        let _kept = Kept(self, id);
        // Use a shorter timeout until the follower first responds, because keeping the snapshot
        // view open costs memory and disk space.
        let (mut heard, mut silence_max) = (Instant::now(), RESPONSE_PATIENCE);
        loop {
            let deadline = Instant::now() + RESPONSE_PATIENCE;
            let call = engine.peers.call(to.replica, engine.group, request.clone(), deadline);
            let response = tokio::time::timeout_at(deadline, call);
            let error = match response.await {
                Ok(Ok(bytes)) => {
                    (heard, silence_max) = (Instant::now(), SILENCE_MAX);
                    match Installing::decode(bytes).map_err(|e| e.to_string())? {
                        Installing::Done => return Ok(index + 1),
                        Installing::Failed { why } => return Err(why),
                        Installing::Working { bytes, rows } => {
                            hold.retain_from(index + 1)?;
                            if let Some(out) = locked(&self.sending).get_mut(&id) {
                                (out.progress.bytes, out.progress.rows) = (bytes, rows);
                                out.speed.note(Instant::now(), bytes);
                            }
                            continue;
                        }
                    }
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no response".to_owned(),
            };
            if silence_max < heard.elapsed() {
                return Err(error);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Streams the chunks that a follower requests.
    pub(crate) fn serve(&self, from: Member, fetch: Fetch) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let id = fetch.snapshot;
        let state = Some((self.clone(), fetch.position));
        Box::pin(stream::unfold(state, move |state| async move {
            let (outbound, position) = state?;
            match outbound.piece(from, id, position.clone()).await {
                Ok(piece) => {
                    let bytes = piece.encode(id, &position);
                    let rest = match piece {
                        Piece::Chunk { next, .. } => Some((outbound, next)),
                        Piece::End => None,
                    };
                    Some((Ok(bytes), rest))
                }
                Err(error) => Some((Err(error), None)),
            }
        }))
    }

    async fn piece(&self, from: Member, id: u64, position: Bytes) -> Result<Piece, PeerError> {
        let view = match locked(&self.sending).get(&id) {
            Some(out) if out.to == from => out.view.clone(),
            _ => {
                return Err(PeerError::Refused("the leader has abandoned this snapshot; see its log".into()));
            }
        };
        let chunk = skein_storage::blocking(move || view.chunk(&position, CHUNK_BYTES)).await;
        match chunk.map_err(|e| PeerError::NoResponse(e.to_string()))? {
            Ok(None) => Ok(Piece::End),
            Ok(Some(chunk)) => {
                if let Some(throttle) = &self.throttle {
                    let urgent = locked(&self.sending).get_mut(&id).is_some_and(|out| {
                        out.sent += chunk.bytes.len() as u64;
                        self.retention.is_urgent(out.progress.index + 1, out.sent, out.progress.bytes_total)
                    });
                    let wait = throttle.charge(Load { bytes: chunk.bytes.len(), urgent, ..Load::default() });
                    if !wait.is_zero() {
                        tokio::time::sleep(wait).await;
                    }
                }
                Ok(Piece::Chunk { bytes: chunk.bytes, next: chunk.next })
            }
            Err(error @ MachineError::Refused(_)) => Err(PeerError::Refused(error.to_string())),
            Err(error) => Err(PeerError::NoResponse(error.to_string())),
        }
    }
}

/// Advances the hold from `position` while a follower replays the log after its snapshot. Returns
/// when the follower lags by less than [`RETRY`], has left the group, or makes no progress.
async fn retain_until_caught_up(
    engine: &Engine,
    to: Member,
    mut position: u64,
    hold: &mut Hold,
) -> Result<(), &'static str> {
    let mut advanced = Instant::now();
    while advanced.elapsed() <= SILENCE_MAX {
        hold.retain_from(position)?;
        let committed = engine.look(|core| core.committed());
        tokio::time::sleep(RETRY).await;
        let progress = engine.look(|core| core.member_progress(to.replica_id, Instant::now()));
        let Some(progress) = progress.filter(|it| it.end < committed) else { break };
        if position < progress.end {
            (position, advanced) = (progress.end, Instant::now());
        }
    }
    Ok(())
}
