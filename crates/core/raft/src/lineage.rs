//! Detection of diverged replicas by comparing the leaders of committed entries, like the failover
//! log of Couchbase or the timeline history of PostgreSQL.
//!
//! Raft assumes that a disk never loses data. A replica that is restored from a machine snapshot
//! can form a majority with stale replicas, and commit different entries at indexes that were
//! already committed. A replica that still has the original entries must not be overwritten in that
//! case, even when both logs have been purged and only a snapshot is sent.

use crate::types::{LeaderId, LogId};
use serde::{Deserialize, Serialize};

/// The maximum number of leaders in a lineage. The encoded lineage must fit in the 512 bytes that
/// the log stores with a purge.
pub(crate) const LEADERS_MAX: usize = 20;

/// Which leader appended each entry of a log's prefix, for the last [`LEADERS_MAX`] leaders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lineage {
    /// The index of each leader's first known entry, in ascending order. All are below `end`.
    spans: Vec<(u64, LeaderId)>,
    end: u64,
}

impl Lineage {
    /// The lineage of the entries before `end`. `spans` has each leader's first index, in order.
    pub(crate) fn new(spans: impl IntoIterator<Item = (u64, LeaderId)>, end: u64) -> Lineage {
        let mut spans: Vec<_> = spans.into_iter().take_while(|(first, _)| *first < end).collect();
        spans.dedup_by_key(|(_, leader)| *leader);
        spans.drain(..spans.len().saturating_sub(LEADERS_MAX));
        Lineage { spans, end }
    }

    /// Creates a lineage in which only the last entry is known.
    pub(crate) fn of(last: LogId) -> Lineage {
        Lineage { spans: vec![(last.index, last.leader)], end: last.index.saturating_add(1) }
    }

    pub(crate) fn spans(&self) -> &[(u64, LeaderId)] {
        &self.spans
    }

    /// The log length, including purged entries.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The ID of the entry at `index`, if it is known.
    pub(crate) fn get(&self, index: u64) -> Option<LogId> {
        let (_, leader) = self.spans.iter().rfind(|(first, _)| *first <= index && index < self.end)?;
        Some(LogId { leader: *leader, index })
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.get(self.end.checked_sub(1)?)
    }

    /// Whether neither log is a prefix of the other. Returns `false` if the shorter log ends before
    /// the oldest entry that the longer one remembers.
    pub fn conflicts_with(&self, other: &Lineage) -> bool {
        self.is_compatible(other) == Some(false)
    }

    /// Whether one log is known to be a prefix of the other.
    pub fn agrees_with(&self, other: &Lineage) -> bool {
        self.is_compatible(other) == Some(true)
    }

    /// One comparison is enough: logs that agree on an entry agree on all earlier ones.
    fn is_compatible(&self, other: &Lineage) -> Option<bool> {
        let Some(index) = self.end.min(other.end).checked_sub(1) else { return Some(true) };
        Some(self.get(index)? == other.get(index)?)
    }

    /// Builds a lineage from per-term entry counts, for tests.
    #[doc(hidden)]
    pub fn of_terms(terms: &[(u64, u64)]) -> Lineage {
        let mut end = 0;
        let span = |(term, entries): &(u64, u64)| {
            end += entries;
            (end - entries, LeaderId { term: *term, node: 1 })
        };
        let spans: Vec<_> = terms.iter().map(span).collect();
        Lineage::new(spans, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_conflict_unless_one_is_a_prefix_of_the_other() {
        let original = Lineage::of_terms(&[(1, 10), (2, 5)]);
        for (terms, conflicts) in [
            (&[][..], false),
            (&[(1, 4)], false),
            (&[(1, 10), (2, 5), (7, 100)], false),
            (&[(1, 11)], true),
            (&[(1, 10), (3, 1)], true),
            (&[(1, 10), (2, 4), (3, 100)], true),
        ] {
            let other = Lineage::of_terms(terms);
            assert_eq!(original.conflicts_with(&other), conflicts, "{terms:?}");
            assert_eq!(other.conflicts_with(&original), conflicts, "{terms:?}");
        }
    }

    #[test]
    fn only_the_latest_leaders_are_remembered() {
        let terms: Vec<_> = (1..=100).map(|term| (term, 2)).collect();
        let long = Lineage::of_terms(&terms);
        assert_eq!(long.spans().len(), LEADERS_MAX);
        assert_eq!(long.get(160).map(|id| id.leader.term), Some(81));
        assert_eq!((long.get(159), long.get(200)), (None, None));
    }
}
