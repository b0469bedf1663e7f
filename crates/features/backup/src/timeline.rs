//! Point-in-time recovery windows and the retention policy: determines which backups can restore a
//! given timestamp, and which are still needed. This module does no I/O, and uses only the names of
//! backups.

use crate::BackupError;
use crate::manifest::{BackupId, Coverage, Kind};
use skein_api::format::moment;
use skein_model::TxClock;
use skein_model::schedule::Keep;
use std::collections::{BTreeMap, BTreeSet};

const DAY_MICROS: u64 = 86_400_000_000;
/// The number of most recent backups that are always kept.
const KEPT_MIN: usize = 3;

/// The backups of one cell.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    all: BTreeSet<BackupId>,
    /// The backups in which verification has found damage.
    damaged: BTreeSet<BackupId>,
    /// Maps the end timestamp of each complete chain to the best backup for restoring to that
    /// timestamp.
    ends: BTreeMap<TxClock, BackupId>,
}

impl Timeline {
    /// Builds a timeline from the given backups.
    pub fn of(all: BTreeSet<BackupId>) -> Timeline {
        Timeline::with_damage(all, BTreeSet::new())
    }

    /// Like `of`, but with some backups marked as damaged. These can neither be restored nor serve
    /// as a parent.
    pub(crate) fn with_damage(all: BTreeSet<BackupId>, damaged: BTreeSet<BackupId>) -> Timeline {
        let mut timeline = Timeline { damaged: &all & &damaged, ..Timeline::default() };
        for id in &all {
            if timeline.is_complete(id) {
                timeline.ends.insert(id.until, *id);
            }
        }
        Timeline { all, ..timeline }
    }

    /// All backups, oldest first.
    pub fn all(&self) -> &BTreeSet<BackupId> {
        &self.all
    }

    /// The full and incremental backups, oldest first.
    pub fn without_archive(&self) -> impl DoubleEndedIterator<Item = BackupId> {
        self.all.iter().copied().filter(|id| id.kind != Kind::Archive)
    }

    /// The backups in which a check has found damage.
    pub fn damaged(&self) -> &BTreeSet<BackupId> {
        &self.damaged
    }

    /// The newest backup. If several have the same timestamp, a complete backup is preferred.
    pub(crate) fn newest(&self) -> Option<BackupId> {
        self.all.last().map(|last| *self.ends.get(&last.until).unwrap_or(last))
    }

    /// Whether this backup and all its ancestors exist and have no known damage.
    pub fn is_complete(&self, id: &BackupId) -> bool {
        !self.damaged.contains(id) && (id.kind == Kind::Full || self.ends.contains_key(&id.since))
    }

    /// A backup and its ancestors, newest first.
    pub(crate) fn chain(&self, id: BackupId) -> impl Iterator<Item = BackupId> {
        std::iter::successors(Some(id), |id| {
            self.ends.get(&id.since).copied().filter(|_| id.kind != Kind::Full)
        })
    }

    /// Returns the given backups and all their ancestors.
    pub(crate) fn with_chains(&self, ids: impl IntoIterator<Item = BackupId>) -> BTreeSet<BackupId> {
        let mut found = BTreeSet::new();
        for id in ids {
            // Stop at the first backup already seen, because its ancestors have been added too.
            self.chain(id).all(|id| found.insert(id));
        }
        found
    }

    /// All backups except archive parts that an incremental backup has superseded.
    pub(crate) fn in_use(&self) -> Vec<BackupId> {
        // Keep the archive for periods in which a table may have been created or dropped, because
        // the incremental backup for that period may have missed the table.
        let eventful: Vec<_> =
            self.all.iter().filter(|id| id.kind == Kind::Archive && id.coverage != Coverage::Exact).collect();
        let is_calm =
            |id: &BackupId| eventful.iter().all(|span| span.until <= id.since || id.until <= span.since);
        let exact = self
            .without_archive()
            .filter(|id| id.coverage == Coverage::Exact && self.is_complete(id) && is_calm(id));
        let covered = joined(exact.map(|id| (id.since, id.until)).collect());
        let is_covered =
            |id: &BackupId| covered.iter().any(|(since, until)| *since <= id.since && id.until <= *until);
        self.all.iter().copied().filter(|id| id.kind != Kind::Archive || !is_covered(id)).collect()
    }

    /// The point-in-time recovery windows, each with its first and last timestamp.
    pub fn spans(&self) -> Vec<(TxClock, TxClock)> {
        let first = |id: &BackupId| if id.coverage == Coverage::End { id.until } else { id.since };
        joined(self.all.iter().filter(|id| self.is_complete(id)).map(|id| (first(id), id.until)).collect())
    }

    /// The backup whose chain can restore a timestamp.
    pub(crate) fn covering(&self, at: TxClock) -> Result<BackupId, BackupError> {
        let covers =
            |id: &BackupId| id.until == at || id.coverage != Coverage::End && id.since <= at && at < id.until;
        let candidates = self.in_use().into_iter().filter(|id| covers(id) && self.is_complete(id));
        // Choose the backup that ends closest to the requested timestamp, because its schema is the
        // best match for that timestamp.
        candidates.min_by_key(|id| (id.until, std::cmp::Reverse(id.kind))).ok_or_else(|| {
            let spans = self.spans();
            let before = spans.iter().map(|span| span.1).rfind(|last| *last < at);
            let after = spans.iter().map(|span| span.0).find(|first| at < *first);
            let nearest: Vec<String> = before.into_iter().chain(after).map(moment).collect();
            let nearest = if nearest.is_empty() { "none".to_owned() } else { nearest.join(" and ") };
            let advice = match after {
                None => "; if the cell is running, try again after its next archive or backup",
                Some(_) => "",
            };
            BackupError::NoSuchMoment(format!(
                "no complete backup covers {}; nearest restore points: {nearest}{advice}",
                moment(at)
            ))
        })
    }

    /// The backups that must be kept.
    pub(crate) fn kept(&self, keep: Keep) -> BTreeSet<BackupId> {
        let newest_first = || self.without_archive().rev().filter(|id| self.is_complete(id));
        let last_of_each = |period: fn(TxClock) -> String, periods: usize| {
            let mut last: Vec<BackupId> = newest_first().collect();
            last.dedup_by_key(|id| period(id.until));
            last.into_iter().take(periods)
        };
        let oldest_day =
            last_of_each(|time| moment(time)[..10].to_owned(), usize::from(keep.days) + 1).next_back();
        let from = oldest_day.map_or(0, |id| id.until.0 / DAY_MICROS * DAY_MICROS);
        let recent = self.in_use().into_iter().filter(|id| from <= id.until.0);
        let weekly = last_of_each(|time| (time.0 / (7 * DAY_MICROS)).to_string(), keep.weeks.into());
        let monthly = last_of_each(|time| moment(time)[..7].to_owned(), keep.months.into());
        self.with_chains(recent.chain(weekly).chain(monthly).chain(newest_first().take(KEPT_MIN)))
    }
}

/// Merges adjacent or overlapping spans.
fn joined(mut spans: Vec<(TxClock, TxClock)>) -> Vec<(TxClock, TxClock)> {
    spans.sort_unstable();
    spans.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1;
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR: u64 = DAY_MICROS / 24;

    fn id(kind: Kind, since: u64, until: u64) -> BackupId {
        let (since, coverage) =
            if kind == Kind::Full { (until, Coverage::End) } else { (since, Coverage::Exact) };
        BackupId { until: TxClock(until * HOUR), kind, since: TxClock(since * HOUR), coverage, number: 7 }
    }

    #[test]
    fn a_week_stays_whole_and_then_weeks_and_months_whatever_the_clock_does() {
        let daily: BTreeSet<BackupId> = (0..500).map(|day| id(Kind::Full, 0, 24 * day)).collect();
        let kept = Timeline::of(daily).kept(Keep::default());
        assert!((492..500).all(|day| kept.contains(&id(Kind::Full, 0, 24 * day))));
        assert!((20..=23).contains(&kept.len()), "{kept:?}");
        // For retention, a backup taken after a one-year clock jump uses up only one daily, one
        // weekly and one monthly slot.
        let leap = kept.iter().copied().chain([id(Kind::Full, 0, 24 * 865)]).collect();
        assert!(kept.len() - 2 <= Timeline::of(leap).kept(Keep::default()).len());
    }

    #[test]
    fn a_missing_backup_breaks_the_later_ones_and_the_error_names_the_nearest_moments() {
        let ids = [id(Kind::Full, 0, 1), id(Kind::Increment, 2, 3), id(Kind::Full, 0, 4)];
        let error = Timeline::of(ids.into()).covering(TxClock(3 * HOUR)).unwrap_err().to_string();
        assert!(error.ends_with("1970-01-01T01:00:00.000000Z and 1970-01-01T04:00:00.000000Z"), "{error}");
        assert_eq!(ids.map(|id| BackupId::parse(&id.to_string()).unwrap()), ids);
    }

    proptest! {
        #[test]
        fn pruning_keeps_every_recent_moment_and_every_chain(
            backups in prop::collection::vec((0..3usize, 0..4usize, 1..9u64, 0..3usize), 1..80),
        ) {
            let mut ids = vec![id(Kind::Full, 0, 0)];
            for (kind, back, hours, coverage) in backups {
                let since = ids[ids.len().saturating_sub(1 + back)].until.0 / HOUR;
                ids.push(BackupId { coverage: Coverage::ALL[coverage], ..id(Kind::ALL[kind], since, since + hours) });
            }
            let before = Timeline::of(ids.into_iter().collect());
            let after = Timeline::of(before.kept("1d".parse().unwrap()));
            prop_assert!(after.all.iter().all(|id| after.is_complete(id)));
            let newest = before.all.last().unwrap().until.0;
            for at in (newest.saturating_sub(DAY_MICROS)..=newest).step_by(HOUR as usize / 2).map(TxClock) {
                let listed = before.spans().iter().any(|(first, last)| (*first..=*last).contains(&at));
                prop_assert_eq!((before.covering(at).is_ok(), after.covering(at).is_ok()), (listed, listed));
            }
        }
    }
}
