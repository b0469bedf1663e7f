//! Stores Raft records in the write-ahead log shared by all groups on a drive.

use crate::codec::{
    decode_leader, decode_lineage, decode_log_id, decode_vote, encode_lineage, encode_log_id, encode_vote,
};
use crate::lineage::Lineage;
use crate::types::{LeaderId, LogEntry, LogId, Vote};
use skein_storage::log::{Done, GroupLog, LogError};
use std::io;

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log returned bytes that are not a valid entry.
    #[error("the log contains an invalid entry: {0}")]
    Malformed(#[from] io::Error),
    #[error("entry {0} is missing from the log")]
    Lost(u64),
}

/// The maximum size of one read, in bytes, when the caller wants all entries.
pub(super) const READ_BYTES_MAX: usize = 4 << 20;

/// The log of one group.
pub(crate) struct LogStore {
    log: GroupLog,
}

impl LogStore {
    pub(crate) fn new(log: GroupLog) -> LogStore {
        LogStore { log }
    }

    /// Checks that the log contains the entry at `index`, which the state machine has applied.
    pub(crate) fn reaches(&self, index: u64) -> Result<(), String> {
        let state = self.log.state();
        let last = state.last.max(state.purged.map(|(index, _)| index));
        if Some(index) <= last {
            return Ok(());
        }
        let end = last.map_or("contains no entries".to_owned(), |last| format!("ends at entry {last}"));
        Err(format!("the log {end}, but the store has applied entry {index}: the log was lost or truncated"))
    }

    /// The last vote, durable or still being written.
    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        self.log.state().vote.map(decode_vote).transpose()
    }

    /// The lineage of the purged entries, the end of the log, and the last saved commit index.
    pub(crate) fn extent(&self) -> io::Result<(Lineage, u64, Option<LogId>)> {
        let state = self.log.state();
        let purged = state.purged.map(|(_, past)| decode_lineage(past)).transpose()?.unwrap_or_default();
        let end = state.last.map_or(purged.end(), |last| last + 1);
        Ok((purged, end, state.committed.map(decode_log_id).transpose()?))
    }

    /// The number of log bytes that Raft has not purged.
    pub(crate) fn bytes_live(&self) -> u64 {
        self.log.bytes_live()
    }

    /// The size in bytes of the log entries after `position`, which is a store's durable position
    /// (index + 1, or 0 for an empty store).
    pub(crate) fn bytes_since_position(&self, position: u64) -> u64 {
        match position.checked_sub(1) {
            Some(index) => self.log.bytes_since(index),
            None => self.log.bytes_live(),
        }
    }

    /// Reads the entries in `from..end`, up to `bytes_max` bytes. The first entry is returned even
    /// if it exceeds the limit.
    pub(crate) fn read(&self, from: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>, ReadError> {
        let entries = self.log.read(from, end, bytes_max)?;
        if entries.first().is_none_or(|(index, _)| *index != from) && from < end {
            return Err(ReadError::Lost(from));
        }
        let entries = entries.into_iter().map(|(index, bytes)| LogEntry::decode(index, bytes));
        Ok(entries.collect::<io::Result<_>>()?)
    }

    /// The leader that appended the entry at `index`.
    pub(crate) fn leader(&self, index: u64) -> Result<LeaderId, ReadError> {
        match self.log.read(index, index + 1, 0)?.pop() {
            Some((_, bytes)) => Ok(decode_leader(bytes)?),
            None => Err(ReadError::Lost(index)),
        }
    }

    pub(crate) fn save_vote(&self, vote: &Vote, done: Done) -> Result<(), LogError> {
        self.log.save_vote(encode_vote(vote), done)
    }

    /// Saves the commit index as a hint for the next start. No caller waits for it.
    pub(crate) fn save_committed(&self, last: &LogId) {
        self.log.save_committed(encode_log_id(last));
    }

    /// Flushes the saved commit index without waiting for another entry.
    pub(crate) fn flush_committed(&self) {
        self.log.flush_committed();
    }

    pub(crate) fn write(&self, entries: &[LogEntry], done: Done) -> Result<(), LogError> {
        self.log.append(entries.iter().map(|entry| (entry.id.index, entry.bytes().clone())).collect(), done)
    }

    /// Removes the entries at and after index `end`.
    pub(crate) fn truncate(&self, end: u64, done: Done) -> Result<(), LogError> {
        self.log.truncate_after(end.checked_sub(1), done)
    }

    /// Removes the entries up to the end of `past`, but keeps their lineage. `past` must not be
    /// empty.
    pub(crate) fn purge(&self, past: &Lineage, done: Done) -> Result<(), LogError> {
        self.log.purge(past.end().saturating_sub(1), encode_lineage(past), done)
    }
}

/// Submits a log operation and waits until it is durable.
pub(crate) async fn durably(submit: impl FnOnce(Done) -> Result<(), LogError>) -> Result<(), LogError> {
    let (done, result) = tokio::sync::oneshot::channel();
    submit(Box::new(move |result| _ = done.send(result)))?;
    result.await.unwrap_or(Err(LogError::Closed))
}
