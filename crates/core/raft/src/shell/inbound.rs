//! The follower's side of Raft snapshot transfer (InstallSnapshot). A separate task fetches the
//! snapshot, while the leader regularly asks for its progress.

use super::applier::Received;
use super::engine::Engine;
use super::rpc::{Endpoints, Fetch, Install, Installing, Piece, Request};
use crate::machine::{Machine, MachineError, Staging};
use crate::peers::PeerError;
use crate::types::Member;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::StreamExt;
use skein_model::locked;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// How long a progress request waits for the end of the transfer.
const NEWS_PATIENCE: Duration = Duration::from_secs(1);
/// The stream is considered broken if no chunk arrives within this time.
pub(crate) const PIECE_PATIENCE: Duration = Duration::from_secs(10);
/// The delay before the stream is resumed.
const RETRY: Duration = Duration::from_millis(200);
/// After this time without a new chunk, the replica abandons the snapshot.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Consecutive failed attempts to receive a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedCopies {
    /// The log end at the time of the failure. If the log has grown since then, the replica no
    /// longer needs a snapshot.
    pub log_end: u64,
    /// The number of failures.
    pub count: u32,
    /// When the first transfer failed.
    pub since: Instant,
    /// Why the last transfer failed.
    pub why: String,
}

/// The current or most recent incoming snapshot.
pub(crate) struct Inbound {
    current: Mutex<Option<Current>>,
    /// The failures since the last successful transfer.
    failed: Arc<Mutex<Option<FailedCopies>>>,
    /// Held while a snapshot is staged or installed: staging another one would discard it.
    staging: Arc<tokio::sync::Mutex<()>>,
}

struct Current {
    from: Member,
    snapshot: u64,
    term: u64,
    state: watch::Receiver<Installing>,
    task: JoinHandle<()>,
}

impl Drop for Current {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Inbound {
    pub(crate) fn new() -> Inbound {
        Inbound { current: Mutex::new(None), failed: Arc::default(), staging: Arc::default() }
    }

    /// The failed snapshots since the last successful one, if this replica still needs a snapshot.
    pub(crate) fn failed(&self, log_end: u64) -> Option<FailedCopies> {
        locked(&self.failed).clone().filter(|failed| failed.log_end == log_end)
    }

    /// Stops the transfer.
    pub(crate) fn stop(&self) {
        locked(&self.current).take();
    }

    /// Starts fetching the snapshot if necessary, and returns the progress. The completed snapshot
    /// is sent to `received`.
    pub(crate) async fn install<M: Machine>(
        &self,
        install: Install,
        from: Member,
        engine: &Arc<Engine>,
        machine: &Arc<M>,
        received: &mpsc::Sender<Received<M>>,
    ) -> Installing {
        let mut state = {
            let mut current = locked(&self.current);
            match &*current {
                Some(c) if c.from == from && c.snapshot == install.snapshot => c.state.clone(),
                // The sender is a stale leader that is unaware of the newer term.
                Some(c) if install.term < c.term => {
                    return Installing::Failed { why: "a newer leader is sending another snapshot".into() };
                }
                _ => {
                    let (sender, state) = watch::channel(Installing::Working { bytes: 0, rows: 0 });
                    let (term, snapshot) = (install.term, install.snapshot);
                    let (engine, machine, received) = (engine.clone(), machine.clone(), received.clone());
                    let (staging, failed) = (self.staging.clone(), self.failed.clone());
                    let receiver =
                        Receiver { install, from, engine, machine, received, staging, failed, sender };
                    // Replacing the current transfer drops it and its data.
                    let task = tokio::spawn(receiver.run().boxed());
                    *current = Some(Current { from, snapshot, term, state: state.clone(), task });
                    state
                }
            }
        };
        let done = state.wait_for(|state| !matches!(state, Installing::Working { .. }));
        match tokio::time::timeout(NEWS_PATIENCE, done).await {
            Ok(Ok(state)) => return state.clone(),
            Ok(Err(_)) => {
                return Installing::Failed { why: "the incoming snapshot transfer was cancelled".into() };
            }
            Err(_) => {}
        }
        let working = state.borrow();
        working.clone()
    }
}

struct Receiver<M: Machine> {
    install: Install,
    from: Member,
    engine: Arc<Engine>,
    machine: Arc<M>,
    received: mpsc::Sender<Received<M>>,
    staging: Arc<tokio::sync::Mutex<()>>,
    failed: Arc<Mutex<Option<FailedCopies>>>,
    sender: watch::Sender<Installing>,
}

impl<M: Machine> Receiver<M> {
    async fn run(self) {
        let end = match self.receive().await {
            Ok(()) => {
                locked(&self.failed).take();
                Installing::Done
            }
            Err(why) => {
                tracing::warn!(from = %self.from.replica.host, group = %self.engine.group, why, "cannot receive a snapshot");
                let log_end = self.engine.look(|core| core.ids().end());
                let mut failed = locked(&self.failed);
                let before = failed.take().filter(|failed| failed.log_end == log_end);
                let (count, since) = before.map_or((0, Instant::now()), |it| (it.count, it.since));
                *failed = Some(FailedCopies { log_end, count: count + 1, since, why: why.clone() });
                Installing::Failed { why }
            }
        };
        self.sender.send_replace(end);
    }

    async fn receive(&self) -> Result<(), String> {
        // The staging runs in its own task, so that it completes even if this task is aborted. The
        // next transfer waits for it.
        let (staging, machine) = (self.staging.clone(), self.machine.clone());
        let begun = tokio::spawn(
            async move {
                let alone = staging.lock_owned().await;
                (alone, machine.stage().await)
            }
            .boxed(),
        );
        let (alone, staged) = begun.await.map_err(|e| e.to_string())?;
        let mut staged = staged.map_err(|e| e.to_string())?;
        let mut position = Bytes::new();
        let mut arrived = 0;
        let mut heard = Instant::now();
        loop {
            let before = position.clone();
            match self.read(&mut staged, &mut position, &mut arrived).await {
                Ok(()) => break,
                Err(Cut::ForGood(why)) => return Err(why),
                Err(Cut::Perhaps(why)) => {
                    if before != position {
                        heard = Instant::now();
                    }
                    if SILENCE_MAX < heard.elapsed() {
                        return Err(why);
                    }
                    tracing::info!(from = %self.from.replica.host, group = %self.engine.group, why, arrived,
                        "a snapshot transfer was interrupted; resuming");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        let place = self.install.place.clone();
        let last = place.last.ok_or("the snapshot does not specify its last log entry")?;
        let (done, installed) = oneshot::channel();
        let lineage = self.install.lineage.clone();
        let received = Received { staged, last, membership: place.membership, lineage, done, alone };
        // Both calls fail only when the replica stops.
        self.received.send(received).await.map_err(|_| "the replica stopped")?;
        installed.await.unwrap_or_else(|_| Err("the replica stopped".to_owned()))
    }

    /// Reads chunks until the end of the snapshot or until the stream breaks.
    async fn read(
        &self,
        staged: &mut M::Staging,
        position: &mut Bytes,
        arrived: &mut u64,
    ) -> Result<(), Cut> {
        let id = self.install.snapshot;
        let request = Request::Fetch(Fetch { snapshot: id, position: position.clone() });
        let engine = &self.engine;
        let request = request.encode(Endpoints { from: engine.me.replica_id, to: self.from.replica_id });
        let mut pieces = engine.peers.fetch(self.from.replica, engine.group, request);
        loop {
            let piece = match tokio::time::timeout(PIECE_PATIENCE, pieces.next()).await {
                Ok(Some(Ok(piece))) => piece,
                Ok(Some(Err(PeerError::Refused(why)))) => return Err(Cut::ForGood(why)),
                Ok(Some(Err(error))) => return Err(Cut::Perhaps(error.to_string())),
                Ok(None) => return Err(Cut::Perhaps("the stream ended early".into())),
                Err(_) => return Err(Cut::Perhaps("the stream stalled".into())),
            };
            // A corrupt chunk is fetched again from the last valid position.
            match Piece::decode(piece, id, position).map_err(|e| Cut::Perhaps(e.to_string()))? {
                Piece::End => return Ok(()),
                Piece::Chunk { bytes, next } => {
                    let length = bytes.len() as u64;
                    // A partly written chunk cannot be retried, so a write error restarts the whole
                    // snapshot transfer.
                    staged.write(bytes).await.map_err(|e: MachineError| Cut::ForGood(e.to_string()))?;
                    *position = next;
                    *arrived += length;
                    self.sender.send_replace(Installing::Working { bytes: *arrived, rows: staged.rows() });
                }
            }
        }
    }
}

/// Why the stream ended early.
enum Cut {
    /// The snapshot is no longer available.
    ForGood(String),
    /// The transfer may be resumed.
    Perhaps(String),
}
