//! The range operations that have committed, but whose rows have not all been written yet.

use super::{RangeAction, RangeOp};
use crate::{TableId, TxClock, VersionInfo};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A committed range operation that a cohort has not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRange {
    /// The operation.
    pub op: RangeOp,
    /// The commit timestamp.
    pub time: TxClock,
    /// The author and the origin of the versions that the operation writes.
    pub info: VersionInfo,
}

/// A store's pending operations in timestamp order. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingRanges(Option<Arc<[PendingRange]>>);

impl FromIterator<PendingRange> for PendingRanges {
    fn from_iter<I: IntoIterator<Item = PendingRange>>(ranges: I) -> PendingRanges {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_by_cached_key(|range| (range.time, range.op.key()));
        ranges.dedup();
        PendingRanges((!ranges.is_empty()).then(|| ranges.into()))
    }
}

impl PendingRanges {
    /// Whether there are none, as is usually the case.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// All operations, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &PendingRange> {
        self.0.as_deref().unwrap_or_default().iter()
    }

    /// The operation that has deleted the version of a row that was written at `written`.
    pub fn deletion_of(&self, table: TableId, key: &[u8], written: TxClock) -> Option<&PendingRange> {
        self.iter()
            .find(|range| written < range.time && range.op.action.deletes() && range.op.contains(table, key))
    }

    /// The timestamp of the latest erasure of a row up to `at`, or zero.
    pub fn erasure_of(&self, table: TableId, key: &[u8], at: TxClock) -> TxClock {
        let erasures = self.iter().filter(|range| range.op.action == RangeAction::Erase && range.time <= at);
        erasures
            .filter(|range| range.op.contains(table, key))
            .map(|range| range.time)
            .max()
            .unwrap_or_default()
    }

    /// The state after a range operation has committed.
    pub fn after(&self, new: PendingRange) -> PendingRanges {
        let is_replaced = |old: &PendingRange| match (&old.op.action, &new.op.action) {
            (_, RangeAction::Finish(time)) => {
                (old.time, old.op.table, &old.op.keys, old.op.slice)
                    == (*time, new.op.table, &new.op.keys, new.op.slice)
            }
            (
                RangeAction::Pause { staging: paused, .. },
                RangeAction::Pause { staging, .. } | RangeAction::Apply { staging, .. },
            ) => paused == staging && old.time < new.time,
            _ => false,
        };
        let kept = Vec::from_iter(self.iter().filter(|old| !is_replaced(old)).cloned());
        let is_pending = !matches!(new.op.action, RangeAction::Finish(_));
        kept.into_iter().chain(is_pending.then_some(new)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyRange;
    use crate::ranges::StagingId;

    const T: TableId = TableId(1);

    fn committed(prefix: &str, action: RangeAction, time: u64) -> PendingRange {
        let op = RangeOp::new(T, KeyRange::of_prefix(prefix.as_bytes()), action);
        PendingRange { op, time: TxClock(time), info: VersionInfo::default() }
    }

    #[test]
    fn a_version_is_deleted_by_the_first_later_deletion_that_covers_it() {
        let pending = PendingRanges::from_iter([
            committed("", RangeAction::Delete, 9),
            committed("a", RangeAction::Delete, 5),
        ]);
        let deleted = |key: &str, at| pending.deletion_of(T, key.as_bytes(), TxClock(at)).map(|it| it.time.0);
        assert_eq!(
            [deleted("a", 4), deleted("b", 4), deleted("a", 5), deleted("a", 9)],
            [Some(5), Some(9), Some(9), None]
        );
    }

    #[test]
    fn a_pause_ends_with_its_application_which_ends_when_it_is_finished() {
        let staging = StagingId(7);
        let paused = PendingRanges::default().after(committed(
            "a",
            RangeAction::Pause { staging, until: TxClock(99) },
            1,
        ));
        let apply = committed("a", RangeAction::Apply { staging, fires_triggers: true }, 2);
        let applying = paused.after(apply.clone());
        assert_eq!(applying, PendingRanges::from_iter([apply]));
        assert_eq!(applying.after(committed("b", RangeAction::Finish(TxClock(2)), 3)), applying);
        assert!(applying.after(committed("a", RangeAction::Finish(TxClock(2)), 3)).is_empty());
    }
}
