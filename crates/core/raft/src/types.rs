//! Raft record types.

use super::codec;
use super::membership::Membership;
use crate::peers::ReplicaAddr;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io;

/// The leader of a term. Each term has at most one. The derived order compares terms first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LeaderId {
    pub(crate) term: u64,
    /// Identifies the leader's replica and its process; see `Core::set_run`.
    pub(crate) node: u64,
}

/// Identifies an entry. Two logs with the same `LogId` at an index are equal up to that index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LogId {
    pub(crate) leader: LeaderId,
    pub(crate) index: u64,
}

/// A replica's latest term, and the candidate that it voted for in that term. Node 0 means no vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) node: u64,
}

/// A member of the group: the ID of a replica and its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Member {
    pub(crate) replica_id: u64,
    pub(crate) replica: ReplicaAddr,
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Payload {
    /// No content: the first entry of a term.
    Blank,
    /// A proposed command.
    Command(Bytes),
    /// A new group membership, effective from this entry.
    Membership(Membership),
}

/// An entry with its encoding, which is the same in every log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LogEntry {
    pub(crate) id: LogId,
    pub(crate) payload: Payload,
    bytes: Bytes,
}

impl LogEntry {
    pub(crate) fn new(id: LogId, mut payload: Payload) -> LogEntry {
        let bytes = codec::encode_entry(&id.leader, &payload);
        if let Payload::Command(command) = &mut payload {
            // Keep a single copy of the command, which may be many megabytes long.
            *command = bytes.slice(bytes.len() - command.len()..);
        }
        LogEntry { id, payload, bytes }
    }

    /// Decodes [`LogEntry::bytes`] without copying.
    pub(crate) fn decode(index: u64, bytes: Bytes) -> io::Result<LogEntry> {
        let (leader, payload) = codec::decode_entry(bytes.clone())?;
        Ok(LogEntry { id: LogId { leader, index }, payload, bytes })
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}
