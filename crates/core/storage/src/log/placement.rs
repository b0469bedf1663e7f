//! Log space reservation. Plans the placement of records before accepting them, so that an append
//! that does not fit is rejected before anything is written.
//!
//! The plan uses the same next-fit rule as the writer, but assumes that the group state records at
//! the start of each segment have their maximum size. The writer therefore never uses more space
//! than planned, so any record that fits in the plan also fits on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use super::segment::{SEGMENT_HEADER, Segment};

/// The planned placement of queued records.
pub(super) struct Placement {
    /// The offset of the next record in the plan's current segment.
    at: u64,
    /// The end of the record area in the plan's current segment.
    end: u64,
    /// Segments with planned records that the writer has not started yet.
    taken: VecDeque<Arc<Segment>>,
    /// Empty, prepared segments that follow `taken`.
    ready: VecDeque<Arc<Segment>>,
    /// The maximum size of all groups' states at the start of a segment, in bytes.
    pub state_bytes_max: u64,
}

/// A segment shortage. Holds the number of prepared segments needed for the records to fit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Short {
    pub segments: usize,
}

impl Placement {
    /// Creates a plan that starts at byte offset `at` in `current` and continues into `ready`.
    pub fn new(current: &Segment, at: u64, ready: VecDeque<Arc<Segment>>, state_bytes_max: u64) -> Placement {
        Placement { at, end: current.records_end(), taken: VecDeque::new(), ready, state_bytes_max }
    }

    /// Number of prepared segments for which nothing is queued.
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Adds a prepared segment, whose generation follows all others.
    pub fn add(&mut self, segment: Arc<Segment>) {
        self.ready.push_back(segment);
    }

    /// Places records with the given padded sizes. Either all records are placed or none are.
    pub fn place(&mut self, sizes: impl Iterator<Item = u64>) -> Result<(), Short> {
        let (mut at, mut end, mut used) = (self.at, self.end, 0);
        let spare = self.ready.back().map_or(end, |segment| segment.records_end());
        for size in sizes {
            if at + size > end {
                at = SEGMENT_HEADER + self.state_bytes_max;
                end = self.ready.get(used).map_or(spare, |segment| segment.records_end());
                used += 1;
            }
            at += size;
        }
        if used > self.ready.len() {
            return Err(Short { segments: used });
        }
        self.taken.extend(self.ready.drain(..used));
        (self.at, self.end) = (at, end);
        Ok(())
    }

    /// Continues in the next segment, and returns whether one was prepared.
    pub fn skip_segment(&mut self) -> bool {
        let Some(next) = self.ready.pop_front() else { return false };
        (self.at, self.end) = (SEGMENT_HEADER + self.state_bytes_max, next.records_end());
        self.taken.push_back(next);
        true
    }

    /// Places a record only if it needs no new segment.
    pub fn place_here(&mut self, size: u64) -> bool {
        let fits = self.at + size <= self.end;
        if fits {
            self.at += size;
        }
        fits
    }

    /// Checks that records of `bytes` bytes in total will fit, whatever their number and order.
    pub fn promises(&self, bytes: u64) -> Result<(), Short> {
        if bytes <= self.end.saturating_sub(self.at) {
            return Ok(());
        }
        let Some(smallest) = self.ready.iter().map(|segment| self.usable(segment)).min() else {
            return Err(Short { segments: 1 });
        };
        // With next-fit packing, any two adjacent segments together hold more than one segment's
        // worth of records. Whatever the record sizes, the guaranteed capacity in segments is
        // therefore half the number of prepared segments, rounded up.
        let promised = smallest * (self.ready.len() as u64).div_ceil(2);
        if bytes <= promised {
            return Ok(());
        }
        let pairs = bytes.div_ceil(smallest.max(1));
        Err(Short { segments: usize::try_from(2 * pairs - 1).unwrap_or(usize::MAX) })
    }

    fn usable(&self, segment: &Segment) -> u64 {
        segment.records_end().saturating_sub(SEGMENT_HEADER + self.state_bytes_max)
    }

    /// Takes the next segment for the writer.
    pub fn begin_next(&mut self) -> Option<Arc<Segment>> {
        self.taken.pop_front()
    }

    /// Resets the plan to the writer's actual position, which is offset `at` in `current`. The
    /// queue must be empty.
    pub fn settle(&mut self, current: &Segment, at: u64) {
        while let Some(segment) = self.taken.pop_back() {
            self.ready.push_front(segment);
        }
        (self.at, self.end) = (at, current.records_end());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::MemDisk;

    fn segment(generation: u64) -> Arc<Segment> {
        let disk = MemDisk::new();
        Arc::new(Segment::prepare(&disk, 1, generation, 16_384, None, false).unwrap())
    }

    fn room(ready: u64) -> Placement {
        Placement::new(&segment(1), SEGMENT_HEADER, (2..2 + ready).map(segment).collect(), 1000)
    }

    #[test]
    fn a_placement_that_does_not_fit_changes_nothing_and_says_how_many_segments_would_do() {
        let mut room = room(1);
        assert_eq!(room.place([8000, 8000, 8000, 8000].into_iter()), Err(Short { segments: 3 }));
        room.place([8000, 8000].into_iter()).unwrap();
        assert_eq!((room.ready(), room.begin_next().unwrap().generation), (0, 2));
        assert_eq!(room.place([8000].into_iter()), Err(Short { segments: 1 }));
        assert!(room.place_here(100));
        assert!(!room.place_here(8000));
    }

    proptest! {
        #[test]
        fn what_was_promised_fits_in_any_pieces(
            ready in 0u64..6, taken in 0u64..13_000, pieces in proptest::collection::vec(1u64..11_000, 1..12),
        ) {
            let mut room = room(ready);
            room.place_here(taken.min(12_208));
            let total = pieces.iter().sum();
            if room.promises(total).is_ok() {
                prop_assert_eq!(room.place(pieces.into_iter()), Ok(()));
            }
        }

        #[test]
        fn the_writer_never_needs_a_segment_the_paper_has_not_claimed(
            sizes in proptest::collection::vec(1u64..11_000, 1..60), state in 0u64..1000,
        ) {
            let mut room = room(60);
            let (mut at, mut begun) = (SEGMENT_HEADER, 0);
            for size in sizes {
                room.place([size].into_iter()).unwrap();
                if at + size > 16_384 - crate::log::segment::SEGMENT_TRAILER {
                    prop_assert!(room.begin_next().is_some(), "after {} segments", begun);
                    at = SEGMENT_HEADER + state;
                    begun += 1;
                }
                at += size;
            }
        }
    }
}
