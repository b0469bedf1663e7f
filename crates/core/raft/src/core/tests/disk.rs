//! An in-memory replica disk that tracks durable data and pending writes.

use super::super::{Core, LogIds, Recovered};
use crate::membership::StoredMembership;
use crate::types::{LogEntry, LogId, Payload, Vote};
use std::collections::VecDeque;
use tokio::time::Instant;

/// A pending write.
#[derive(Clone, Hash)]
pub enum Write {
    Vote(Vote),
    /// Truncates the log. Holds the new end position and the core's write epoch.
    Truncate(u64, u64),
    Append(Vec<LogEntry>, u64),
}

/// A replica's simulated disk.
#[derive(Default, Clone, Hash)]
pub struct Disk {
    pub vote: Vote,
    /// The last purged entry.
    pub purged: Option<LogId>,
    pub log: Vec<LogEntry>,
    /// The last applied entry, and the membership as of that entry.
    pub applied: (Option<LogId>, StoredMembership),
    /// Writes that are not durable yet, in order.
    pub queue: VecDeque<Write>,
}

impl Disk {
    /// The index of the log's first entry.
    pub fn start(&self) -> u64 {
        self.purged.map_or(0, |last| last.index + 1)
    }

    pub fn end(&self) -> u64 {
        self.start() + self.log.len() as u64
    }

    /// The entry at `index`, if the log has it.
    pub fn get(&self, index: u64) -> Option<&LogEntry> {
        self.log.get(index.checked_sub(self.start())? as usize)
    }

    /// Makes the next write durable.
    pub fn sync_one(&mut self) -> Option<Write> {
        let (start, end) = (self.start(), self.end());
        let write = self.queue.pop_front()?;
        match &write {
            Write::Vote(vote) => self.vote = *vote,
            Write::Truncate(end, _) => self.log.truncate((end - start) as usize),
            Write::Append(entries, _) => {
                assert_eq!(entries[0].id.index, end, "a gap in the log");
                self.log.extend(entries.iter().cloned());
            }
        }
        Some(write)
    }

    /// The state that a replica recovers at startup.
    pub fn recovered(&self) -> Recovered {
        let leader_at = |index: u64| Ok::<_, ()>(self.log[(index - self.start()) as usize].id.leader);
        let committed = self.applied.0.map_or(0, |last| last.index + 1);
        let mut members = vec![self.applied.1.clone()];
        for entry in self.log.iter().filter(|entry| committed <= entry.id.index) {
            if let Payload::Membership(membership) = &entry.payload {
                members.push(StoredMembership { at: Some(entry.id), membership: membership.clone() });
            }
        }
        Recovered {
            vote: self.vote,
            ids: LogIds::find(self.purged, self.end(), leader_at).unwrap(),
            committed,
            members,
            bound: self.vote != Vote::default(),
        }
    }
}

impl Write {
    /// Reports a durable write to the core.
    pub fn done(&self, core: &mut Core, now: Instant) {
        match self {
            Write::Vote(vote) => core.vote_saved(*vote, now),
            Write::Truncate(end, epoch) => core.written(*epoch, *end),
            Write::Append(entries, epoch) => core.written(*epoch, entries[entries.len() - 1].id.index + 1),
        }
    }
}
