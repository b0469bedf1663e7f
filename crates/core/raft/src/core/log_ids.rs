//! The run-length-encoded term and leader of each log entry, which is all the log metadata that
//! Raft needs. Terms change rarely, so the encoding is small regardless of the log length.

use crate::lineage::Lineage;
use crate::types::{LeaderId, LogId};

/// The IDs of a log's entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct LogIds {
    /// The last purged entry.
    purged: Option<LogId>,
    /// The lineage of the purged entries, ending at `purged`.
    past: Lineage,
    /// The first entry of each leader, in order.
    spans: Vec<(u64, LeaderId)>,
    /// The index of the next entry, which equals the log length including purged entries.
    end: u64,
}

impl LogIds {
    /// Describes a log that begins after `purged` and ends at `end`. Each leader's entries are
    /// contiguous, so a binary search finds the spans with only a few calls to `leader_at`.
    pub(crate) fn find<E>(
        purged: Option<LogId>,
        end: u64,
        mut leader_at: impl FnMut(u64) -> Result<LeaderId, E>,
    ) -> Result<LogIds, E> {
        let start = purged.map_or(0, |last| last.index + 1);
        let past = purged.map(Lineage::of).unwrap_or_default();
        let mut ids = LogIds { purged, past, spans: Vec::new(), end: end.max(start) };
        let mut from = start;
        while from < ids.end {
            let leader = leader_at(from)?;
            ids.spans.push((from, leader));
            // The first entry of the next leader lies after `from` and at or before `other`.
            let mut other = ids.end;
            while from + 1 < other {
                let middle = from + (other - from) / 2;
                if leader_at(middle)? == leader { from = middle } else { other = middle }
            }
            from = other;
        }
        Ok(ids)
    }

    /// The index of the first unpurged entry, or of the next entry if the log is empty.
    pub(crate) fn start(&self) -> u64 {
        self.purged.map_or(0, |last| last.index + 1)
    }

    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// The ID of the entry at `index`, which may also be the last purged entry.
    pub(crate) fn get(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged
            && index <= purged.index
        {
            return (index == purged.index).then_some(purged);
        }
        if self.end <= index {
            return None;
        }
        let after = self.spans.partition_point(|(first, _)| *first <= index);
        let (_, leader) = self.spans.get(after.checked_sub(1)?)?;
        Some(LogId { leader: *leader, index })
    }

    /// Like [`LogIds::get`], but also covers purged entries whose leaders are still recorded.
    pub(crate) fn recall(&self, index: u64) -> Option<LogId> {
        self.get(index).or_else(|| self.past.get(index))
    }

    /// The lineage of the entries before `end`, which must not exceed the log length.
    pub(crate) fn lineage(&self, end: u64) -> Lineage {
        Lineage::new(self.past.spans().iter().chain(&self.spans).copied(), end)
    }

    /// The lineage up to `last`. If the log has no such entry, only `last` is known.
    pub(crate) fn lineage_of(&self, last: LogId) -> Lineage {
        match self.recall(last.index) == Some(last) {
            true => self.lineage(last.index + 1),
            false => Lineage::of(last),
        }
    }

    /// Sets the lineage of the purged entries. Ignored unless it ends at the last purged entry.
    pub(crate) fn remember(&mut self, past: Lineage) {
        if past.last() == self.purged {
            self.past = past;
        }
    }

    /// The ID of the entry before `end`.
    pub(crate) fn before(&self, end: u64) -> Option<LogId> {
        self.get(end.checked_sub(1)?)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.before(self.end)
    }

    /// The index of the earliest unpurged entry that has the same leader as the entry at `index`.
    pub(crate) fn first_of_leader(&self, index: u64) -> u64 {
        let after = self.spans.partition_point(|(first, _)| *first <= index);
        after.checked_sub(1).and_then(|at| self.spans.get(at)).map_or(self.start(), |(first, _)| *first)
    }

    /// Adds the next entry.
    pub(crate) fn append(&mut self, id: LogId) {
        assert_eq!(id.index, self.end, "entries follow each other");
        if self.spans.last().is_none_or(|(_, leader)| *leader != id.leader) {
            self.spans.push((id.index, id.leader));
        }
        self.end += 1;
    }

    /// Removes the entries at and after index `end`.
    pub(crate) fn truncate(&mut self, end: u64) {
        assert!(self.start() <= end, "what was purged is committed");
        self.end = self.end.min(end);
        self.spans.retain(|(first, _)| *first < end);
    }

    /// Removes the entries up to `last`, which may be beyond the end of the log.
    pub(crate) fn purge(&mut self, last: LogId) {
        if last.index < self.start() {
            return;
        }
        self.past = self.lineage_of(last);
        let next = self.get(last.index + 1);
        self.spans.retain(|(first, _)| last.index + 1 < *first);
        if let Some(next) = next {
            self.spans.insert(0, (next.index, next.leader));
        }
        self.end = self.end.max(last.index + 1);
        self.purged = Some(last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader: LeaderId { term, node: 1 }, index }
    }

    /// A plain list as the model for [`LogIds`].
    #[derive(Default)]
    struct Plain {
        purged: Option<LogId>,
        entries: Vec<LogId>,
    }

    impl Plain {
        fn end(&self) -> u64 {
            self.entries.last().or(self.purged.as_ref()).map_or(0, |last| last.index + 1)
        }
    }

    proptest! {
        #[test]
        fn it_says_what_a_list_of_all_entries_would(steps in proptest::collection::vec((0u8..8, 0u64..12), 0..60)) {
            let (mut ids, mut plain, mut term) = (LogIds::default(), Plain::default(), 1);
            for (kind, number) in steps {
                match kind {
                    0 => {
                        let end = plain.end().saturating_sub(number).max(ids.start());
                        ids.truncate(end);
                        plain.entries.retain(|entry| entry.index < end);
                    }
                    1 => {
                        let Some(last) = ids.get(ids.start() + number) else { continue };
                        ids.purge(last);
                        plain.entries.retain(|entry| last.index < entry.index);
                        plain.purged = Some(last);
                    }
                    2 => {
                        // Installing a snapshot can purge past the end of the log.
                        let last = id(term, plain.end() + number);
                        ids.purge(last);
                        plain = Plain { purged: Some(last), entries: Vec::new() };
                    }
                    3 => term += number,
                    _ => {
                        let next = id(term, plain.end());
                        ids.append(next);
                        plain.entries.push(next);
                    }
                }
                prop_assert_eq!(ids.end(), plain.end());
                prop_assert_eq!(ids.last(), plain.entries.last().copied().or(plain.purged));
                for entry in &plain.entries {
                    prop_assert_eq!(ids.get(entry.index), Some(*entry));
                    let first = plain.entries.iter().find(|other| other.leader == entry.leader).unwrap();
                    prop_assert_eq!(ids.first_of_leader(entry.index), first.index);
                }
                prop_assert_eq!(ids.get(plain.end()), None);
                let found = LogIds::find(plain.purged, plain.end(), |index| {
                    Ok::<_, ()>(plain.entries[(index - ids.start()) as usize].leader)
                });
                let mut found = found.unwrap();
                found.remember(ids.lineage(ids.start()));
                prop_assert_eq!(found, ids.clone());
            }
        }
    }

    #[test]
    fn a_long_log_is_looked_at_in_few_places() {
        let mut looks = 0;
        let found = LogIds::find(None, 1 << 20, |index| {
            looks += 1;
            Ok::<_, ()>(id(1 + index / 300_000, index).leader)
        });
        assert_eq!(found.unwrap().spans.len(), 4);
        assert!(looks < 100, "{looks}");
    }
}
