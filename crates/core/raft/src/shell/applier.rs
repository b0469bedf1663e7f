//! Applies committed entries and received snapshots to the state machine.
//!
//! A leader applies each entry immediately, because a client is waiting. A follower batches entries
//! briefly if its state machine [allows it](Machine::may_lag): a batch costs little more to apply
//! than a single entry, and later entries often overwrite earlier ones. Pending entries are applied
//! immediately when a reader [needs](Engine::want) them or the follower loses its leader.

use super::engine::Engine;
use super::health::Failure;
use super::log_store::READ_BYTES_MAX;
use crate::codec::{Origin, Place, encode_place};
use crate::lineage::Lineage;
use crate::machine::{CommittedEntry, Machine, MachineError};
use crate::membership::StoredMembership;
use crate::types::{LogEntry, LogId, Payload};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};
use tokio::time::Instant;

/// The delay before retrying an entry that failed for lack of space.
const RETRY: Duration = Duration::from_millis(50);

/// How long a follower batches entries, and the approximate maximum batch size in entries and
/// bytes. Larger batches would delay readers and save little.
const LAG: Duration = Duration::from_millis(100);
const LAG_ENTRIES_MAX: u64 = 256;
const LAG_BYTES_MAX: u64 = 16 << 10;

/// How long a follower may remain unaware that its entries are committed, if the leader has nothing
/// else to send.
const COMMITTED_WITHIN: Duration = Duration::from_millis(20);

/// A snapshot that has been received in full.
pub(crate) struct Received<M: Machine> {
    pub(crate) staged: M::Staging,
    pub(crate) last: LogId,
    pub(crate) membership: StoredMembership,
    pub(crate) lineage: Lineage,
    /// Gets `Ok` once the snapshot is installed or no longer needed, or else the reason for the
    /// failure.
    pub(crate) done: oneshot::Sender<Result<(), String>>,
    /// Held until the end of the installation, so that no other snapshot is staged.
    pub(crate) alone: OwnedMutexGuard<()>,
}

/// The task that applies committed entries; see the module documentation.
pub(crate) struct Applier<M: Machine> {
    pub(crate) engine: Arc<Engine>,
    pub(crate) machine: Arc<M>,
    /// The state machine's applied position in the log.
    pub(crate) place: Place,
    pub(crate) received: mpsc::Receiver<Received<M>>,
    /// If a committed entry is waiting for disk space, the reason for the wait.
    pub(crate) full: Arc<watch::Sender<Option<String>>>,
    /// The follower's batch size in entries, estimated from the sizes of recently applied entries.
    pub(crate) some: u64,
    /// This replica's ID.
    pub(crate) me: u64,
    /// The position that the next checkpoint must reach, however short the log is.
    pub(crate) checkpoint_due: Arc<AtomicU64>,
}

impl<M: Machine> Applier<M> {
    /// Runs until the replica stops.
    pub(crate) async fn run(mut self) {
        let mut failure = self.engine.health.watch();
        let work = async {
            // Whether the followers may be unaware that some entries appended by this replica are
            // committed.
            let mut commit_unsent = false;
            // The deadline for the current batch, if any.
            let mut until = None;
            loop {
                let end = self.place.end();
                let (committed, follows) = self.engine.look(|core| (core.committed(), core.follows()));
                if end < committed {
                    let now = Instant::now();
                    let may_wait = follows
                        && committed - end < self.some
                        && now < *until.get_or_insert(now + LAG)
                        && self.engine.wanted() <= end
                        && self.machine.may_lag();
                    if !may_wait {
                        until = None;
                        commit_unsent |= self.apply_committed().await?;
                        continue;
                    }
                } else {
                    // Clear the batch deadline, because a snapshot may have covered the entries
                    // that were pending.
                    until = None;
                }
                let next = end + if until.is_some() { self.some } else { 1 };
                if self.engine.notify_when_committed(next) {
                    continue;
                }
                tokio::select! {
                    biased;
                    received = self.received.recv() => match received {
                        Some(received) => self.install(received).await?,
                        None => return Ok(()),
                    },
                    () = self.engine.committed.notified() => {}
                    () = tokio::time::sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
                    () = tokio::time::sleep(COMMITTED_WITHIN), if commit_unsent => {
                        commit_unsent = false;
                        self.engine.update(|core, now| core.send_commit(now));
                    }
                }
            }
        };
        let stopped: Result<(), Failure> = tokio::select! {
            biased;
            // The replica has failed elsewhere, and the failure has already been reported.
            _ = failure.wait_for(Option::is_some) => return,
            stopped = work => stopped,
        };
        if let Err(failure) = stopped {
            self.engine.fail(failure);
        }
    }

    /// Applies all committed entries. Returns whether any of them was appended by this replica.
    async fn apply_committed(&mut self) -> Result<bool, Failure> {
        let mut own = false;
        loop {
            let next = self.place.end();
            let (committed, author) = self.engine.look(|core| (core.committed(), core.author()));
            if committed <= next {
                return Ok(own);
            }
            self.machine.ready().await;
            let entries = self.engine.log.read(next, committed, READ_BYTES_MAX)?;
            let bytes: usize = entries.iter().map(|entry| entry.bytes().len()).sum();
            let some = LAG_BYTES_MAX * entries.len() as u64 / (bytes as u64).max(1);
            self.some = some.clamp(1, LAG_ENTRIES_MAX);
            for of_one in entries.chunk_by(|entry, next| entry.id.leader == next.id.leader) {
                own |= of_one.iter().any(|entry| entry.id.leader.node == author);
                self.apply(of_one).await?;
            }
        }
    }

    /// Applies entries that were all appended by the same leader.
    async fn apply(&mut self, entries: &[LogEntry]) -> Result<(), Failure> {
        let Some(LogEntry { id: LogId { leader, .. }, .. }) = entries.first() else { return Ok(()) };
        let mut first = self.place.last.is_none_or(|last| last.leader != *leader);
        let entries: Vec<CommittedEntry> = entries.iter().map(|entry| self.advance(entry)).collect();
        let mut rest = &entries[..];
        let mut waits = 0u32;
        while !rest.is_empty() {
            let applied = match self.machine.apply(rest).await {
                Ok(applied) => applied,
                // Wait for disk space. The entries are safe in the log, and clients never see an
                // incorrect result.
                Err(MachineError::Full(detail)) => {
                    if waits.is_multiple_of(600) {
                        tracing::warn!(%detail, "the disk is full, so an entry cannot be applied; free some disk space");
                    }
                    waits += 1;
                    self.set_full(Some(detail));
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if 0 < std::mem::take(&mut waits) {
                self.set_full(None);
            }
            let (done, left) = rest.split_at(applied.min(rest.len()));
            let Some(last) = done.last() else {
                let next = rest[0].index;
                return Err(Failure::Damaged(format!("entry {next} was neither applied nor rejected")));
            };
            self.engine.applied_up_to(LogId { leader: *leader, index: last.index }, first);
            (first, rest) = (false, left);
            if !rest.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Advances to an entry, and requests a checkpoint if it ends this replica's time as the only
    /// voter. If the log later lost that entry unnoticed, the replica would elect itself.
    fn advance(&mut self, entry: &LogEntry) -> CommittedEntry {
        if let Payload::Membership(next) = &entry.payload
            && self.place.membership.membership.voters().eq([self.me])
            && next.voters().ne([self.me])
        {
            self.checkpoint_due.store(entry.id.index + 1, Ordering::Relaxed);
        }
        placed(&mut self.place, entry)
    }

    fn set_full(&self, detail: Option<String>) {
        self.full.send_if_modified(|present| {
            let changes = present.is_some() != detail.is_some();
            if changes {
                *present = detail;
            }
            changes
        });
    }

    async fn install(&mut self, received: Received<M>) -> Result<(), Failure> {
        let Received { staged, last, membership, lineage, done, alone } = received;
        let mut came = Ok(());
        if self.place.end() <= last.index {
            let place = Place { origin: Origin::Received, last: Some(last), membership: membership.clone() };
            match self.machine.promote(staged, encode_place(&place)).await {
                Ok(()) => {
                    self.place = place;
                    self.engine.installed(last, membership, lineage);
                }
                // The previous state is intact, and the leader sends another snapshot.
                Err(error @ (MachineError::Full(_) | MachineError::Refused(_))) => {
                    came = Err(error.to_string())
                }
                Err(error) => return Err(error.into()),
            }
        } else {
            drop(staged);
        }
        drop(alone);
        // The receiving task may be gone.
        let _ = done.send(came);
        Ok(())
    }
}

/// Converts an entry for the state machine and advances `place` to it.
pub(crate) fn placed(place: &mut Place, entry: &LogEntry) -> CommittedEntry {
    let id = entry.id;
    let command = match &entry.payload {
        Payload::Blank => None,
        Payload::Membership(membership) => {
            place.membership = StoredMembership { at: Some(id), membership: membership.clone() };
            None
        }
        Payload::Command(command) => Some(command.clone()),
    };
    (place.origin, place.last) = (Origin::Applied, Some(id));
    CommittedEntry { index: id.index, term: id.leader.term, place: encode_place(place), command }
}
