//! The state machine that a [`Group`](crate::group::Group) replicates. The cohort's rows and the
//! catalog implement it.
//!
//! A state machine applies entries in log order. With each entry it stores the group's applied
//! state, called its *place*: opaque bytes that record the position in the log. After a crash, the
//! recovered place must correspond exactly to the recovered data, because the group replays the
//! entries that follow it.

use bytes::Bytes;
use std::future::Future;

/// The reason that a state machine call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MachineError {
    /// There is no space. Nothing was changed, and the group retries the call until there is space.
    #[error("out of space: {0}")]
    Full(String),
    /// Stored data failed an integrity check. The replica stops.
    #[error("damaged: {0}")]
    Damaged(String),
    /// The disk failed. The replica stops.
    #[error("the disk failed: {0}")]
    Failed(String),
    /// An entry or a snapshot was written by a later release. The replica stops.
    #[error("unsupported format: {0}")]
    UnsupportedFormat(String),
    /// The state machine is closing.
    #[error("closing")]
    Closing,
    /// A chunk or a snapshot from another replica is invalid. The group discards it and fetches it
    /// again.
    #[error("rejected: {0}")]
    Refused(String),
}

/// The last entry that a state machine has applied, which the group's log must therefore have
/// reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestsOn {
    /// The entry's index.
    pub index: u64,
    /// The term and the node that appended the entry. Both the encoded entry and its encoded log ID
    /// start with these bytes.
    pub leader: [u8; 16],
}

/// A committed log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The log index. The corresponding position is `index + 1`.
    pub index: u64,
    /// The term in which the entry was appended.
    pub term: u64,
    /// The applied state after this entry. The state machine stores it atomically with the entry's
    /// changes.
    pub place: Bytes,
    /// The proposed command; `None` for an internal Raft entry, for which only `place` matters.
    pub command: Option<Bytes>,
}

impl CommittedEntry {
    /// The state machine's position after this entry. 0 is the position of an empty state machine.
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

    /// The applied state that was stored last; `None` for an empty state machine.
    fn place(&self) -> Option<Bytes>;

    /// Applies one or more entries from the start of `entries`, atomically with the `place` of the
    /// last entry applied, and returns the number applied. The entries are consecutive and belong
    /// to the same term. The changes need not be durable on return.
    ///
    /// # Errors
    ///
    /// After [`MachineError::Full`] nothing has changed, and the group retries the call a little
    /// later. Any other error stops the replica. Bytes that cannot be decoded are
    /// [`MachineError::Damaged`].
    fn apply(&self, entries: &[CommittedEntry]) -> impl Future<Output = Result<usize, MachineError>> + Send;

    /// Waits until [`Machine::apply`] would not be throttled. Entries are read from the log only
    /// afterwards, so that a peer's waiting groups do not each hold entries in memory.
    fn ready(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Whether this replica, while it is a follower, may apply committed entries with a short delay
    /// without any reader noticing.
    fn may_lag(&self) -> bool {
        false
    }

    /// Called on the leader just before it transfers its leadership. The state machine may still
    /// propose entries. The transfer waits for this call, so it must be short.
    fn prepare_transfer(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// The applied log position that would be recovered after a crash, or 0 if nothing is durable
    /// yet.
    fn durable_position(&self) -> u64;

    /// Any corruption that the state machine has detected outside a call. Corruption stops the
    /// replica.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Makes everything applied so far durable. An error other than corruption changes nothing.
    fn checkpoint(&self) -> impl Future<Output = Result<(), MachineError>> + Send;

    /// A view of the current state. It does not change while the state machine applies further
    /// entries.
    fn view(&self) -> impl Future<Output = Result<Self::View, MachineError>> + Send;

    /// Begins to receive a snapshot alongside the current state. Discards an earlier staged
    /// snapshot, unless it is being promoted.
    fn stage(&self) -> impl Future<Output = Result<Self::Staging, MachineError>> + Send;

    /// Replaces the current state with a complete snapshot and its `place`, durably and atomically.
    fn promote(
        &self,
        staged: Self::Staging,
        place: Bytes,
    ) -> impl Future<Output = Result<(), MachineError>> + Send;
}

/// A consistent view of a state machine.
pub trait View: Send + Sync + 'static {
    /// The applied state that was stored with this view.
    fn place(&self) -> Option<Bytes>;

    /// The approximate size of all chunks in bytes, for estimates of the remaining time.
    fn bytes_estimate(&self) -> u64;

    /// The approximate number of rows in all chunks; 0 for a state machine without rows.
    fn rows_estimate(&self) -> u64 {
        0
    }

    /// Returns the chunk that begins at `from`, and the start position of the next chunk, or `None`
    /// if no chunks remain. `from` is empty for the first chunk, and `bytes_max` is an approximate
    /// size limit. The call may block, so callers use a thread on which blocking is allowed.
    ///
    /// # Errors
    ///
    /// Returns [`MachineError::Refused`] if `from` was not returned with an earlier chunk.
    fn chunk(&self, from: &[u8], bytes_max: usize) -> Result<Option<Chunk>, MachineError>;
}

/// A chunk of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The state machine's own encoding. The group adds a checksum for the transfer.
    pub bytes: Bytes,
    /// The encoded start position of the next chunk. At most 64 KiB long.
    pub next: Bytes,
}

/// A snapshot that is being received. Dropping it discards the data and frees its space, because
/// the replica may catch up from the log and never stage another snapshot.
pub trait Staging: Send + 'static {
    /// Adds the next chunk. The group passes each chunk once, in order.
    fn write(&mut self, chunk: Bytes) -> impl Future<Output = Result<(), MachineError>> + Send;

    /// The number of rows in the chunks so far; 0 for a state machine without rows.
    fn rows(&self) -> u64 {
        0
    }
}
