//! Version vectors with exceptions (Malkhi and Terry, "Concise version vectors in WinFS", 2005).
//!
//! A cell cannot tell a restart from a rollback to a snapshot, after which other cells may hold
//! writes from the time that it believes it was down. So it excludes its downtime from its own
//! watermark. Such a *gap* spreads with the watermark. After a restart it contains no write and has
//! no effect. After a rollback it keeps a lost write from being taken for a deleted row.

use super::bounded::at_most;
use serde::{Deserialize, Serialize};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::{Origin, SiteId, TxClock};
use std::collections::BTreeMap;

/// Gaps accumulate only while a cell of the group is unreachable.
const GAPS_MAX: usize = 64;

/// Disjoint spans of a site's time, in ascending order, each with its exclusive start and its
/// inclusive end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Gaps(Vec<(TxClock, TxClock)>);

impl FromIterator<(TxClock, TxClock)> for Gaps {
    /// The union of the spans. If there are more than [`GAPS_MAX`], the shortest are dropped.
    fn from_iter<I: IntoIterator<Item = (TxClock, TxClock)>>(spans: I) -> Gaps {
        let mut gaps = Gaps::default();
        spans.into_iter().for_each(|(after, until)| gaps.add(after, until));
        gaps
    }
}

impl<'de> Deserialize<'de> for Gaps {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Gaps, D::Error> {
        Ok(Gaps::from_iter(at_most::<D, (TxClock, TxClock)>(GAPS_MAX, from)?))
    }
}

impl Gaps {
    pub(crate) fn add(&mut self, mut after: TxClock, mut until: TxClock) {
        if until <= after {
            return;
        }
        let spans = &mut self.0;
        let touched = spans.partition_point(|it| it.1 < after)..spans.partition_point(|it| it.0 <= until);
        for span in spans.drain(touched.clone()) {
            (after, until) = (after.min(span.0), until.max(span.1));
        }
        spans.insert(touched.start, (after, until));
        if GAPS_MAX < spans.len() {
            spans.remove((0..spans.len()).min_by_key(|at| spans[*at].1.0 - spans[*at].0.0).unwrap_or(0));
        }
    }

    /// Adds the parts of other gaps that lie after `after` and up to `until`.
    pub(crate) fn add_within(&mut self, other: &Gaps, after: TxClock, until: TxClock) {
        other.0.iter().for_each(|span| self.add(after.max(span.0), until.min(span.1)));
    }

    /// Removes what a cell with this watermark and these gaps covers.
    pub(crate) fn fill(&mut self, watermark: TxClock, theirs: &Gaps) {
        for (after, until) in std::mem::take(&mut self.0) {
            self.add_within(theirs, after, until);
            self.add(after.max(watermark), until);
        }
    }

    /// Removes the gaps that end at or before this timestamp.
    pub(crate) fn close(&mut self, time: TxClock) {
        self.0.retain(|span| time < span.1);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The end of the last gap.
    pub(crate) fn end(&self) -> TxClock {
        self.0.last().map_or(TxClock::ZERO, |span| span.1)
    }

    pub(crate) fn contain(&self, time: TxClock) -> bool {
        self.around(time).is_some()
    }

    fn around(&self, time: TxClock) -> Option<(TxClock, TxClock)> {
        self.0.iter().copied().find(|(after, until)| *after < time && time <= *until)
    }
}

/// The gaps of one range, for the sites that have some.
pub(crate) type SiteGaps = BTreeMap<SiteId, Gaps>;

/// The writes of a range that a cell has applied: those up to its watermarks, outside of its gaps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Coverage {
    pub(crate) marks: Watermarks,
    pub(crate) gaps: SiteGaps,
}

impl Coverage {
    pub(crate) fn gaps_of(&self, site: SiteId) -> &Gaps {
        static NONE: Gaps = Gaps(Vec::new());
        self.gaps.get(&site).unwrap_or(&NONE)
    }

    /// Whether the write has been applied. A later write may have replaced it.
    pub(crate) fn covers(&self, origin: Origin) -> bool {
        self.marks.cover(origin) && !self.gaps_of(origin.site).contain(origin.time)
    }

    /// Whether another cell has writes that their site lost in a rollback, and that this cell's
    /// watermarks have therefore skipped. `seen` is what the other cell has seen of each site.
    pub(crate) fn has_skipped(&self, theirs: &Coverage, seen: &BTreeMap<SiteId, SeenHistory>) -> bool {
        seen.iter().any(|(site, seen)| {
            let gaps =
                Gaps::from_iter(seen.times().into_iter().filter_map(|it| self.gaps_of(*site).around(it)));
            let mut filled = gaps.clone();
            filled.fill(theirs.marks.of(*site), theirs.gaps_of(*site));
            filled != gaps
        })
    }
}

/// Timestamps at which a site is known to have committed something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenHistory {
    /// The newest write that has come from the site itself, which can look it up in its index.
    pub(crate) last_write: TxClock,
    /// The newest write or heartbeat that a relay or a full sync has reported.
    pub(crate) reported: TxClock,
    /// The newest of all these that lay in a gap, which proves that the site was rolled back.
    pub(crate) lost: TxClock,
}

impl SeenHistory {
    pub(crate) fn times(self) -> [TxClock; 3] {
        [self.last_write, self.reported, self.lost]
    }

    /// The later of each timestamp.
    pub(crate) fn max(self, other: SeenHistory) -> SeenHistory {
        SeenHistory {
            last_write: self.last_write.max(other.last_write),
            reported: self.reported.max(other.reported),
            lost: self.lost.max(other.lost),
        }
    }

    /// Adds what another cell has seen, and keeps the proof of a rollback.
    pub(crate) fn learn(self, theirs: SeenHistory, gaps: &Gaps) -> SeenHistory {
        let times = self.times().into_iter().chain(theirs.times());
        SeenHistory {
            last_write: self.last_write,
            reported: self.reported.max(theirs.reported).max(theirs.last_write),
            lost: times.filter(|time| gaps.contain(*time)).fold(self.lost.max(theirs.lost), TxClock::max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn gaps(spans: &[(u64, u64)]) -> Gaps {
        spans.iter().map(|(after, until)| (TxClock(*after), TxClock(*until))).collect()
    }

    proptest! {
        #[test]
        fn a_gap_remains_where_neither_cell_covers_it(
            own in prop::collection::vec((0..40u64, 0..40u64), 0..6),
            theirs in prop::collection::vec((0..40u64, 0..40u64), 0..6),
            watermark in 0..40u64,
        ) {
            let mut filled = gaps(&own);
            filled.fill(TxClock(watermark), &gaps(&theirs));
            for time in 0..41 {
                let within = |spans: &[(u64, u64)]| spans.iter().any(|it| it.0 < time && time <= it.1);
                prop_assert_eq!(filled.contain(TxClock(time)), within(&own) && (watermark < time || within(&theirs)));
            }
            prop_assert!(filled.0.is_sorted_by(|a, b| a.1 < b.0));
        }
    }

    #[test]
    fn the_proof_of_a_rollback_outlasts_later_writes() {
        let wrote = |time| SeenHistory { last_write: TxClock(time), ..SeenHistory::default() };
        let downtime = gaps(&[(10, 20)]);
        assert_eq!(wrote(10).learn(wrote(21), &downtime).lost, TxClock::ZERO);
        let relayed = SeenHistory::default().learn(wrote(15), &gaps(&[]));
        assert_eq!(relayed.learn(wrote(21), &downtime).learn(wrote(30), &gaps(&[])).lost, TxClock(15));
    }
}
