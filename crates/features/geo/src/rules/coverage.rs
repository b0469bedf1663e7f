//! Version vectors with exceptions (Malkhi and Terry, "Concise version vectors in WinFS", 2005).
//!
//! A cell cannot distinguish a restart from a rollback to a snapshot. After a rollback, other cells
//! may hold writes that it made during its apparent downtime. A cell therefore excludes its
//! downtime from its own watermark, and this *gap* propagates with the watermark. After a restart,
//! the gap contains no writes and has no effect. After a rollback, it prevents a lost write from
//! being mistaken for a deleted row.

use super::bounded::at_most;
use serde::{Deserialize, Serialize};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::{Origin, SiteId, TxClock};
use std::collections::BTreeMap;

/// The maximum number of gaps per site. Gaps accumulate only while a cell in the group is
/// unreachable.
const GAPS_MAX: usize = 64;

/// Disjoint time spans for one site, in ascending order, as (exclusive start, inclusive end).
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

    /// Adds the gaps in `other`, clipped to the span from `after` (exclusive) to `until`
    /// (inclusive).
    pub(crate) fn add_within(&mut self, other: &Gaps, after: TxClock, until: TxClock) {
        other.0.iter().for_each(|span| self.add(after.max(span.0), until.min(span.1)));
    }

    /// Removes the spans that are covered by another cell, given that cell's watermark and gaps.
    pub(crate) fn fill(&mut self, watermark: TxClock, theirs: &Gaps) {
        for (after, until) in std::mem::take(&mut self.0) {
            self.add_within(theirs, after, until);
            self.add(after.max(watermark), until);
        }
    }

    /// Whether [`Gaps::fill`] would remove anything.
    fn can_be_filled(&self, watermark: TxClock, theirs: &Gaps) -> bool {
        let mut filled = self.clone();
        filled.fill(watermark, theirs);
        filled != *self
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

/// The gaps in one range, keyed by site. Sites without gaps are omitted.
pub(crate) type SiteGaps = BTreeMap<SiteId, Gaps>;

/// The writes that a cell has applied to a range: everything up to its watermarks, except for gaps.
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

    /// Whether another cell holds writes that this cell's watermarks have skipped because the
    /// originating site lost those writes in a rollback. `seen` is the other cell's view of each
    /// site's history.
    pub(crate) fn has_skipped(&self, theirs: &Coverage, seen: &BTreeMap<SiteId, SeenHistory>) -> bool {
        seen.iter().any(|(site, seen)| {
            Gaps::from_iter(seen.times().into_iter().filter_map(|it| self.gaps_of(*site).around(it)))
                .can_be_filled(theirs.marks.of(*site), theirs.gaps_of(*site))
        })
    }

    /// Like [`Coverage::has_skipped`], but needs no evidence of a rollback for the sites of current
    /// `members`: any gap that the other cell does not share counts. A former member never closes
    /// its gaps, so they count only if a loss is known.
    pub(crate) fn may_have_skipped(
        &self,
        theirs: &Coverage,
        seen: &BTreeMap<SiteId, SeenHistory>,
        members: &[SiteId],
    ) -> bool {
        members.iter().any(|site| self.gaps_of(*site).can_be_filled(TxClock::MAX, theirs.gaps_of(*site)))
            || self.has_skipped(theirs, seen)
    }
}

/// Timestamps at which a site is known to have committed something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenHistory {
    /// The newest write received directly from the site. The site can look this write up in its
    /// index.
    pub(crate) last_write: TxClock,
    /// The newest write or heartbeat that a relay or a full sync has reported.
    pub(crate) reported: TxClock,
    /// The newest observed timestamp that fell within a gap, which proves that the site was rolled
    /// back.
    pub(crate) lost: TxClock,
}

impl SeenHistory {
    pub(crate) fn times(self) -> [TxClock; 3] {
        [self.last_write, self.reported, self.lost]
    }

    /// Returns the field-wise maximum.
    pub(crate) fn max(self, other: SeenHistory) -> SeenHistory {
        SeenHistory {
            last_write: self.last_write.max(other.last_write),
            reported: self.reported.max(other.reported),
            lost: self.lost.max(other.lost),
        }
    }

    /// Merges in another cell's observations, preserving any evidence of a rollback.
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
    fn a_members_gap_may_hide_writes_even_if_only_a_later_rollback_is_known() {
        let site = SiteId(1);
        let coverage = |spans| Coverage {
            marks: Watermarks::default().with(site, TxClock(50)),
            gaps: [(site, gaps(spans))].into(),
        };
        let lost = |time| [(site, SeenHistory { lost: TxClock(time), ..SeenHistory::default() })].into();
        let (both, later) = (coverage(&[(10, 20), (30, 40)]), coverage(&[(30, 40)]));
        assert!(!both.has_skipped(&later, &lost(35)));
        assert!(both.may_have_skipped(&later, &lost(35), &[site]));
        assert!(!both.may_have_skipped(&both, &lost(35), &[site]));
        // The site has left the group.
        assert!(!both.may_have_skipped(&later, &lost(35), &[]));
        assert!(both.may_have_skipped(&later, &lost(15), &[]));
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
