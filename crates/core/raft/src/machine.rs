//! The state machine that a [`Group`](crate::group::Group) replicates. The cohort's rows and the
//! catalog implement it.
//!
//! A machine applies entries in log order. With each it stores the group's *place*: opaque bytes
//! that record the position in the log. After a crash, the place must be the one that was stored
//! with exactly the recovered state. The group applies the entries after it again.

use bytes::Bytes;
use std::future::Future;

/// Why a call of a machine failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MachineError {
    /// There is no space. Nothing was changed, and the group repeats the call until there is space.
    #[error("no room: {0}")]
    Full(String),
    /// Stored data failed a check. The replica stops.
    #[error("damaged: {0}")]
    Damaged(String),
    /// The disk failed. The replica stops.
    #[error("the disk failed: {0}")]
    Failed(String),
    /// The machine is closing.
    #[error("closing")]
    Closing,
    /// A chunk or a snapshot from another replica is invalid. The group discards it and fetches it
    /// again.
    #[error("refused: {0}")]
    Refused(String),
}

/// An entry that the group's log must have held for the machine to be at its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestsOn {
    /// Its index.
    pub index: u64,
    /// The term and the node that appended it. The encoded entry and its encoded log ID begin with
    /// these bytes.
    pub leader: [u8; 16],
}

/// A committed entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Its index in the log. Positions count from 1: `index + 1`.
    pub index: u64,
    /// The term in which it was appended.
    pub term: u64,
    /// The machine stores this atomically with the entry's changes.
    pub place: Bytes,
    /// The proposed command; `None` for an entry of Raft itself, of which only the place matters.
    pub command: Option<Bytes>,
}

impl CommittedEntry {
    /// The machine's position after this entry. 0 is the position of an empty machine.
    pub fn position(&self) -> u64 {
        self.index + 1
    }
}

/// A replicated state machine. Reads may run concurrently with everything else; the group never
/// runs `apply` and `promote` at the same time.
///
/// No method blocks the caller's thread for long. Blocking work goes through
/// `skein_storage::blocking`.
pub trait Machine: Send + Sync + 'static {
    /// A consistent view of the state, for a snapshot.
    type View: View;
    /// A snapshot that is being received.
    type Staging: Staging;

    /// The place that was stored last; `None` for an empty machine.
    fn place(&self) -> Option<Bytes>;

    /// Applies the first entry, or the first several as one, atomically with the place of the last
    /// one applied. Returns how many it applied. The entries are consecutive and of one term. The
    /// changes need not be durable afterwards.
    ///
    /// Errors: after [`MachineError::Full`] nothing has changed, and the group repeats the call a
    /// little later. Any other error stops the replica. Bytes that cannot be decoded are
    /// [`MachineError::Damaged`].
    fn apply(&self, entries: &[CommittedEntry]) -> impl Future<Output = Result<usize, MachineError>> + Send;

    /// Whether this replica, while it is a follower, may apply committed entries a moment later
    /// without any reader noticing.
    fn may_lag(&self) -> bool {
        false
    }

    /// Called on the leader just before it transfers its leadership. The machine may still propose
    /// entries. The transfer waits for this call, so it must be short.
    fn prepare_transfer(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// The position that would survive a crash now; 0 if nothing would.
    fn durable_position(&self) -> u64;

    /// Damage that the machine has found outside of a call. The replica stops.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Makes everything applied so far durable. An error other than damage changes nothing.
    fn checkpoint(&self) -> impl Future<Output = Result<(), MachineError>> + Send;

    /// A view of the current state. It does not change while the machine applies further entries.
    fn view(&self) -> impl Future<Output = Result<Self::View, MachineError>> + Send;

    /// Begins to receive a snapshot beside the current state. Discards an earlier staged snapshot,
    /// unless it is being promoted.
    fn stage(&self) -> impl Future<Output = Result<Self::Staging, MachineError>> + Send;

    /// Replaces the current state by a complete snapshot with this place, durably and atomically.
    fn promote(
        &self,
        staged: Self::Staging,
        place: Bytes,
    ) -> impl Future<Output = Result<(), MachineError>> + Send;
}

/// A consistent view of a machine's state.
pub trait View: Send + Sync + 'static {
    /// The place that was stored with this state.
    fn place(&self) -> Option<Bytes>;

    /// The approximate size of all chunks in bytes, for estimates of the remaining time.
    fn bytes_estimate(&self) -> u64;

    /// The approximate number of rows in all chunks; 0 for a machine without rows.
    fn rows_estimate(&self) -> u64 {
        0
    }

    /// The chunk that begins at `from` (empty for the first), of about `bytes_max` bytes at most,
    /// and the beginning of the next one. `None` after the last. The call may block, so callers use
    /// a thread on which blocking is allowed.
    ///
    /// Errors: [`MachineError::Refused`] for a `from` that no earlier chunk returned.
    fn chunk(&self, from: &[u8], bytes_max: usize) -> Result<Option<Chunk>, MachineError>;
}

/// A piece of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The machine's own encoding. The group adds a checksum for the transfer.
    pub bytes: Bytes,
    /// The beginning of the next chunk, at most 64 KiB.
    pub next: Bytes,
}

/// A snapshot that is being received. Dropping it discards the data, at the latest when the machine
/// is next opened.
pub trait Staging: Send + 'static {
    /// Adds the next chunk. The group passes each chunk once, in order.
    fn write(&mut self, chunk: Bytes) -> impl Future<Output = Result<(), MachineError>> + Send;

    /// The number of rows in the chunks so far; 0 for a machine without rows.
    fn rows(&self) -> u64 {
        0
    }
}
