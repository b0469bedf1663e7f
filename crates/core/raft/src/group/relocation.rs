//! Copies a replica to another state machine and log in the same process, for a move between
//! drives.
//!
//! The copy starts from a snapshot and replays the log while the replica keeps running. The owner
//! then stops the replica and copies the remaining entries and the vote. To the rest of the group,
//! opening the copy looks like a restart of the replica.

use super::Group;
use crate::codec::{Place, decode_place};
use crate::machine::{CommittedEntry, Machine, Staging as _, View as _};
use crate::shell::applier::placed;
use crate::shell::outbound::{Load, Throttle};
use crate::shell::retention::Hold;
use crate::shell::{LogStore, durably};
use crate::types::{LogEntry, LogId};
use skein_model::planted::{self, Bug};
use skein_storage::blocking;
use skein_storage::log::GroupLog;
use std::sync::Arc;

/// Why a copy failed. The original replica is unchanged.
pub type RelocationError = Box<dyn std::error::Error + Send + Sync>;

/// The number of bytes read at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// The copy is considered caught up when it lags by at most this many log bytes.
const CAUGHT_UP_BYTES: u64 = 1 << 20;
/// A copy that is slower than the writers stops trying to catch up after this many rounds.
const ROUNDS_MAX: usize = 8;

/// A copy in progress. The replica does not purge its log until this value is dropped.
pub struct Relocation<M: Machine> {
    group: Group<M>,
    copy: M,
    /// The applied state of the copy.
    place: Place,
    _hold: Hold,
}

impl<M: Machine> Relocation<M> {
    /// Prepares a copy of the replica into an empty state machine.
    pub fn new(group: Group<M>, copy: M) -> Relocation<M> {
        Relocation { _hold: group.inner.retention.hold_all(), group, copy, place: Place::default() }
    }

    /// Copies the state machine durably, while the replica runs. `wanted` is called before each
    /// chunk.
    pub async fn copy_state(
        &mut self,
        throttle: Option<&dyn Throttle>,
        wanted: impl Fn() -> bool,
    ) -> Result<(), RelocationError> {
        let view = Arc::new(self.group.inner.machine.view().await?);
        let place = view.place().ok_or("the replica has not received its rows yet")?;
        let decoded = decode_place(place.clone())?;
        let (mut bytes_copied, bytes_total) = (0, view.bytes_estimate());
        let mut staged = self.copy.stage().await?;
        let mut next = bytes::Bytes::new();
        loop {
            if !wanted() {
                return Err("the move was cancelled".into());
            }
            let view = view.clone();
            let Some(chunk) = blocking(move || view.chunk(&next, CHUNK_BYTES)).await?? else { break };
            if let Some(throttle) = throttle {
                bytes_copied += chunk.bytes.len() as u64;
                let urgent = self.group.inner.retention.is_urgent(decoded.end(), bytes_copied, bytes_total);
                let load = Load { bytes: chunk.bytes.len(), urgent, ..Load::default() };
                tokio::time::sleep(throttle.charge(load)).await;
            }
            staged.write(chunk.bytes).await?;
            next = chunk.next;
        }
        drop(view);
        self.copy.promote(staged, place).await?;
        self.place = decoded;
        for _ in 0..ROUNDS_MAX {
            if !wanted() || self.log().bytes_since_position(self.place.end()) == 0 {
                break;
            }
            self.catch_up().await?;
            if self.log().bytes_since_position(self.place.end()) <= CAUGHT_UP_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn log(&self) -> &LogStore {
        &self.group.inner.engine.log
    }

    async fn read(&self, from: u64, end: u64) -> Result<Vec<LogEntry>, RelocationError> {
        let engine = self.group.inner.engine.clone();
        Ok(blocking(move || engine.log.read(from, end, CHUNK_BYTES)).await??)
    }

    /// Checks that the log covers the gap between the copy and the replica, and returns the last
    /// entry of each. Installing a snapshot from the leader breaks this continuity.
    fn span(&self) -> Result<(LogId, LogId), RelocationError> {
        let applied = self.group.inner.machine.place().map(decode_place).transpose()?;
        let (purged, ..) = self.log().extent()?;
        let is_in_log = |id: &LogId| {
            purged.last() == Some(*id) || self.log().leader(id.index).is_ok_and(|it| it == id.leader)
        };
        let span = self.place.last.filter(is_in_log).zip(applied.and_then(|it| it.last).filter(is_in_log));
        Ok(span.ok_or("the replica's log no longer contains the entries that follow the copy")?)
    }

    /// Brings the copy up to the replica's applied position and makes it durable.
    async fn catch_up(&mut self) -> Result<(), RelocationError> {
        let end = self.span()?.1.index + 1;
        while self.place.end() < end {
            let entries = self.read(self.place.end(), end).await?;
            for of_one in entries.chunk_by(|entry, next| entry.id.leader == next.id.leader) {
                let entries: Vec<CommittedEntry> =
                    of_one.iter().map(|it| placed(&mut self.place, it)).collect();
                let mut done = 0;
                while done < entries.len() {
                    match self.copy.apply(&entries[done..]).await? {
                        0 => return Err("an entry was neither applied nor rejected".into()),
                        applied => done += applied,
                    }
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(self.copy.checkpoint().await?)
    }

    /// Stops the replica, and copies its vote and the remaining entries (those that follow the
    /// copied state) to an empty log. Both are durable on return.
    pub async fn copy_log(&self, to: &GroupLog) -> Result<(), RelocationError> {
        self.group.close().await;
        let (copied, _) = self.span()?;
        let (_, mut end, committed) = self.log().extent()?;
        let target = LogStore::new(to.clone());
        let past = self.group.inner.engine.look(|core| core.ids().lineage_of(copied));
        durably(|done| target.purge(&past, done)).await?;
        if planted::is(Bug::LostLogTail) {
            end = 0;
        }
        let mut next = copied.index + 1;
        while next < end {
            let entries = self.read(next, end).await?;
            next += entries.len() as u64;
            durably(|done| target.write(&entries, done)).await?;
        }
        if let Some(committed) = committed {
            target.save_committed(&committed);
        }
        if let Some(vote) = self.log().vote()? {
            durably(|done| target.save_vote(&vote, done)).await?;
        }
        Ok(())
    }
}
