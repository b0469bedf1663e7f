//! Duplicate detection for broadcasts: a sliding window of received sequence numbers per
//! incarnation of an origin.

use super::MessageId;
use super::index::Index;
use crate::time::Time;
use skein_model::HostId;

/// The size of the per-origin duplicate detection window, in broadcasts. Older broadcasts are
/// rejected.
pub const WINDOW: u32 = 128;

/// The maximum forward jump in an origin's sequence numbers. A larger jump is treated as a forgery,
/// which would push the origin's genuine broadcasts out of the window.
pub const LEAP_MAX: u32 = 1 << 20;

/// The result of the duplicate check for a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sight {
    /// The broadcast has not been received before.
    New,
    /// The broadcast has already been received.
    Seen,
    /// The broadcast is too far behind its origin's newest broadcast to be checked.
    TooOld,
    /// The sequence number is implausibly far ahead.
    TooFar,
}

/// The window for one origin incarnation, stored in 32-bit words to avoid padding.
#[derive(Clone, Copy, Debug)]
struct Row {
    tag: u32,
    highest: u32,
    /// When a broadcast from this incarnation last arrived, as a [`stamp`].
    used: u32,
    run: Run,
    /// Bit i is set if `highest - i` has been received.
    window: [u32; 4],
}

/// Origin and incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run([u32; 4]);

impl Run {
    fn new(origin: HostId, incarnation: u64) -> Self {
        let halves = |whole: u64| [whole as u32, (whole >> 32) as u32];
        let ([a, b], [c, d]) = (halves(origin.0), halves(incarnation));
        Self([a, b, c, d])
    }

    fn origin(self) -> HostId {
        HostId(u64::from(self.0[0]) | u64::from(self.0[1]) << 32)
    }

    fn incarnation(self) -> u64 {
        u64::from(self.0[2]) | u64::from(self.0[3]) << 32
    }
}

/// Converts a time to units of 65.5 ms, so that 32 bits cover nine years.
fn stamp(now: Time) -> u32 {
    (now.0 >> 16) as u32
}

/// The windows for all known origin incarnations, with LRU eviction.
#[derive(Debug, Default)]
pub struct Seen {
    /// Indexes the rows by tag.
    index: Index,
    rows: Vec<Row>,
}

impl Seen {
    /// Checks whether the broadcast with this short ID is a duplicate.
    pub fn sight(&self, tag: u32, seq: u32) -> Sight {
        match self.by_tag(tag) {
            Some(row) => row.sight(seq),
            None => Sight::New,
        }
    }

    /// Checks whether the broadcast is a duplicate.
    pub fn sight_of(&self, id: MessageId) -> Sight {
        match self.find(id) {
            Some(at) => self.rows[at].sight(id.seq),
            None => Sight::New,
        }
    }

    /// Records a broadcast as received; it must not be [`Sight::TooOld`]. At most `max` origin
    /// incarnations are remembered.
    pub fn mark(&mut self, id: MessageId, now: Time, max: usize) {
        let at = match self.find(id) {
            Some(at) => at,
            None => self.add(id, max),
        };
        let row = &mut self.rows[at];
        row.used = stamp(now);
        let mut window = row.window();
        if id.seq > row.highest {
            window = window.checked_shl(id.seq - row.highest).unwrap_or(0);
            row.highest = id.seq;
        }
        window |= 1_u128.checked_shl(row.highest - id.seq).unwrap_or(0);
        row.window = [0, 32, 64, 96].map(|from| (window >> from) as u32);
    }

    /// The origin and incarnation for this tag, if a broadcast with the tag has been received.
    pub fn origin(&self, tag: u32) -> Option<(HostId, u64)> {
        self.by_tag(tag).map(|row| (row.run.origin(), row.run.incarnation()))
    }

    /// The origin's latest incarnation from which a broadcast has been received.
    pub fn latest(&self, origin: HostId) -> Option<u64> {
        let runs = self.rows.iter().map(|row| row.run).filter(|run| run.origin() == origin);
        runs.map(Run::incarnation).max()
    }

    /// The number of origin incarnations that are remembered.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Prefetches the row for this tag, if it is among the first rows; see
    /// [`GossipNode::touch`](crate::GossipNode::touch).
    #[inline]
    pub fn touch(&self, tag: u32) -> u64 {
        let row = self.index.places(tag, self.rows.len().min(24)).next().and_then(|at| self.rows.get(at));
        row.map_or(0, |row| u64::from(row.tag ^ row.window[3]))
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.index.heap_bytes() + self.rows.capacity() * size_of::<Row>()
    }

    fn find(&self, id: MessageId) -> Option<usize> {
        let (tag, run) = (id.tag(), Run::new(id.origin, id.incarnation));
        let mut places = self.index.places(tag, self.rows.len());
        places.find(|at| self.rows[*at].tag == tag && self.rows[*at].run == run)
    }

    fn by_tag(&self, tag: u32) -> Option<&Row> {
        self.index.places(tag, self.rows.len()).map(|at| &self.rows[at]).find(|row| row.tag == tag)
    }

    fn add(&mut self, id: MessageId, max: usize) -> usize {
        let run = Run::new(id.origin, id.incarnation);
        let row = Row { tag: id.tag(), highest: id.seq, used: 0, run, window: [0; 4] };
        if self.rows.len() >= max.max(1) {
            let oldest = (0..self.rows.len()).min_by_key(|at| self.rows[*at].used).unwrap_or(0);
            self.index.set(oldest, row.tag);
            self.rows[oldest] = row;
            return oldest;
        }
        super::grow(&mut self.rows);
        self.index.set(self.rows.len(), row.tag);
        self.rows.push(row);
        self.rows.len() - 1
    }
}

impl Row {
    fn window(&self) -> u128 {
        self.window.iter().rev().fold(0, |window, part| window << 32 | u128::from(*part))
    }

    fn sight(&self, seq: u32) -> Sight {
        match self.highest.checked_sub(seq) {
            None if seq - self.highest > LEAP_MAX => Sight::TooFar,
            None => Sight::New,
            Some(behind) if behind >= WINDOW => Sight::TooOld,
            Some(behind) if self.window[behind as usize / 32] >> (behind % 32) & 1 == 1 => Sight::Seen,
            Some(_) => Sight::New,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn id(origin: u64, incarnation: u64, seq: u32) -> MessageId {
        MessageId { origin: HostId(origin), incarnation, seq, ..MessageId::default() }
    }

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set(seqs in prop::collection::vec(1_u32..400, 1..200)) {
            let (mut seen, mut model) = (Seen::default(), BTreeSet::new());
            for seq in seqs {
                let expected = match model.last() {
                    Some(last) if *last >= seq && last - seq >= WINDOW => Sight::TooOld,
                    _ if model.contains(&seq) => Sight::Seen,
                    _ => Sight::New,
                };
                prop_assert_eq!(seen.sight_of(id(1, 1, seq)), expected);
                prop_assert_eq!(seen.sight(id(1, 1, seq).tag(), seq), expected);
                if expected == Sight::New {
                    seen.mark(id(1, 1, seq), Time(0), 8);
                    model.insert(seq);
                }
            }
        }
    }

    #[test]
    fn a_restarted_origin_begins_a_window_of_its_own() {
        let mut seen = Seen::default();
        seen.mark(id(1, 1, 90), Time(0), 8);
        assert_eq!(seen.sight_of(id(1, 2, 1)), Sight::New);
        seen.mark(id(1, 2, 1), Time(0), 8);
        assert_eq!((seen.sight_of(id(1, 1, 90)), seen.sight_of(id(1, 2, 1))), (Sight::Seen, Sight::Seen));
    }

    #[test]
    fn the_least_recently_used_origin_goes_first() {
        let mut seen = Seen::default();
        for (origin, second) in [(1, 1), (2, 2), (1, 3), (3, 4)] {
            seen.mark(id(origin, 1, second), Time(u64::from(second) * 1_000_000), 2);
        }
        assert_eq!(seen.len(), 2);
        assert_eq!(seen.sight_of(id(1, 1, 3)), Sight::Seen);
        assert_eq!(seen.sight_of(id(2, 1, 2)), Sight::New);
    }

    #[test]
    fn a_leap_is_not_believed() {
        let mut seen = Seen::default();
        seen.mark(id(1, 1, 1), Time(0), 2);
        assert_eq!(seen.sight_of(id(1, 1, u32::MAX)), Sight::TooFar);
        assert_eq!(seen.sight_of(id(1, 1, LEAP_MAX)), Sight::New);
    }
}
