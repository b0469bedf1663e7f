//! Checks the conditions of an operation against the newest version of its row.

use crate::rules::entry::Write;
use skein_model::system_tables::CONFLICTS;
use skein_model::{Conflict, Expect, Origin, Precedes, RowOp, Ttl, TxClock, VersionInfo, WriteOp};

/// The newest version of a row in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Latest {
    /// The timestamp of the newest version; zero if the row was never written.
    pub time: TxClock,
    /// Whether the version is a value rather than a tombstone.
    pub live: bool,
    /// The version's [absolute TTL](VersionInfo::absolute_ttl).
    pub ttl: Option<Ttl>,
    /// The version's stored [origin](VersionInfo::origin).
    pub origin: Option<Origin>,
    /// Whether the version is the tombstone of an expired value that a client of this cell wrote.
    /// Its stored origin looks like a replicated write's. A lookup sets this flag only if the
    /// operation may conflict with the version.
    pub ends_local_value: bool,
}

impl Latest {
    /// Describes a version written at the given timestamp.
    pub(crate) fn written(time: TxClock, live: bool, info: &VersionInfo) -> Latest {
        let ttl = info.absolute_ttl(time).filter(|_| live);
        Latest { time, live, ttl, origin: info.origin, ends_local_value: false }
    }

    /// Describes the version that an operation writes at the given timestamp.
    pub(super) fn written_by(op: &RowOp, time: TxClock, info: &VersionInfo) -> Latest {
        // Only a local version has the same timestamp as its origin.
        let ends_local_value = op.origin.is_some_and(|it| op.expect == [Expect::Expired(it.time)]);
        Latest { ends_local_value, ..Latest::written(time, op.op != WriteOp::Delete, info) }
    }

    /// When the value expires, if ever.
    pub(crate) fn ends(self) -> Option<TxClock> {
        self.ttl.map(|ttl| ttl.deadline)
    }

    /// The TTL of the new value when an operation overwrites this version at the given timestamp.
    pub(crate) fn next_ttl(self, op: &RowOp, at: TxClock) -> Option<Ttl> {
        match self.ttl {
            _ if !op.keeps_ttl || !self.at(at).live => op.ttl,
            // A write restarts a sliding TTL, as a read does. Sliding TTLs are not extended in a
            // replication group.
            Some(ttl) if ttl.sliding && op.origin.is_none() => Some(ttl.restarted()),
            ttl => ttl.map(|ttl| Ttl::until(ttl.deadline)),
        }
    }

    /// The effective version at the given timestamp: an expired value counts as deleted at its
    /// expiry time.
    pub(super) fn at(self, at: TxClock) -> Latest {
        match self.ends() {
            Some(end) if end <= at => Latest { time: end, ..Latest::default() },
            _ => self,
        }
    }

    /// Checks an operation's conditions against this row at the given timestamp. Returns two flags:
    /// whether the operation collides with an existing value, and whether its condition is stale.
    pub(crate) fn refuses(self, op: &RowOp, condition: Option<TxClock>, at: TxClock) -> (bool, bool) {
        let latest = self.at(at);
        let holds = |expect: &Expect| match expect {
            Expect::Expired(version) => self.time == *version && self.live && !latest.live,
            Expect::Precedes(rules) => {
                let (own, deletes) = (self.copied(rules), op.op == WriteOp::Delete);
                own < op.origin || (own == op.origin && self.live && deletes)
            }
            expect => expect.holds(latest.time, latest.live),
        };
        let creates = matches!(op.op, WriteOp::Create(_));
        let has_changed = !creates && condition.is_some_and(|condition| condition < latest.time);
        (creates && latest.live, has_changed || !op.expect.iter().all(holds))
    }

    /// The origin used to resolve conflicts between this version and replicated writes. A deletion
    /// made before the table joined its replication group is excluded from conflict resolution,
    /// because the other cells never learn of it.
    fn copied(self, rules: &Precedes) -> Option<Origin> {
        (self.live || self.origin.is_some()).then(|| Origin::of(self.origin, self.time, |_| rules.home))
    }

    /// The conflict record for a replicated write that lost to this version, if the two conflict.
    ///
    /// A local write and the losing replicated write are concurrent. The local client cannot have
    /// seen a write that has only just arrived, and the remote client, whose write is earlier,
    /// cannot have seen this version.
    pub(super) fn conflict(self, op: &RowOp) -> Option<Write> {
        let [Expect::Precedes(rules @ Precedes { lists_conflict: true, .. })] = &op.expect[..] else {
            return None;
        };
        let (winner, loser) = (self.copied(rules)?, op.origin?);
        let agree = winner == loser || (!self.live && op.op == WriteOp::Delete);
        let is_local = Origin::is_local(self.origin) || self.ends_local_value;
        (is_local && !agree).then(|| {
            let (key, value) = Conflict { table: op.table, key: op.key.clone(), winner, loser }.encode();
            let info = VersionInfo { ttl: Some(Conflict::LISTED), ..VersionInfo::default() };
            Write { table: CONFLICTS, key, value: Some(value), info }
        })
    }
}

/// The sequencer's cache entry for a row: the versions that a recent lookup may have missed.
#[derive(Debug, Default)]
pub(super) struct ProposedRow {
    pub(super) latest: Latest,
    /// The entry that contains `latest`.
    pub(super) sequence: u64,
    /// The entry and origin of each earlier version that was replicated from another cell.
    replaced: Vec<(u64, Origin)>,
}

impl ProposedRow {
    /// Adds a version from entry `sequence`, and evicts the versions up to entry `forgotten`.
    pub(super) fn replace(&mut self, latest: Latest, sequence: u64, forgotten: u64) {
        self.replaced.retain(|(entry, _)| forgotten < *entry);
        if let Some(origin) = self.latest.origin.filter(|_| !Origin::is_local(self.latest.origin)) {
            self.replaced.push((self.sequence, origin));
        }
        (self.latest, self.sequence) = (latest, sequence);
    }

    /// Whether the operation is a replicated write that duplicates one of the cached versions.
    pub(super) fn has_received(&self, op: &RowOp) -> bool {
        !Origin::is_local(op.origin)
            && (self.latest.origin == op.origin || self.replaced.iter().any(|it| Some(it.1) == op.origin))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{Marker, SiteId, TableId};

    const HOME: SiteId = SiteId(5);

    /// Whether a replicated write replaces the stored version, and whether a conflict is recorded.
    fn meets(stored: Latest, (time, site): (u64, u64), live: bool) -> (bool, bool) {
        let op = RowOp {
            origin: Some(Origin { time: TxClock(time), site: SiteId(site) }),
            expect: vec![Expect::Precedes(Precedes {
                home: HOME,
                lists_conflict: true,
                needs_history: false,
            })],
            ..RowOp::new(
                TableId(1),
                "k".into(),
                if live { WriteOp::Update(Marker::value()) } else { WriteOp::Delete },
            )
        };
        let replaces = !stored.refuses(&op, None, TxClock::ZERO).1;
        (replaces, !replaces && stored.conflict(&op).is_some())
    }

    #[test]
    fn the_later_time_wins_then_the_greater_site_then_the_deletion() {
        for origin in [None, Some(Origin::here(HOME))] {
            let local = Latest { time: TxClock(10), live: true, origin, ..Latest::default() };
            assert_eq!(meets(local, (11, 1), true), (true, false));
            assert_eq!(meets(local, (9, 9), false), (false, true));
            assert_eq!(meets(local, (10, 6), true), (true, false));
            assert_eq!(meets(local, (10, 4), true), (false, true));
            assert_eq!(meets(local, (10, 5), true), (false, false));
            assert_eq!(meets(local, (10, 5), false), (true, false));
        }
    }

    #[test]
    fn a_local_value_still_conflicts_after_it_has_expired() {
        let origin = Some(Origin { time: TxClock(10), site: HOME });
        let tombstone = |expect| {
            let op = RowOp { origin, expect, ..RowOp::new(TableId(1), "k".into(), WriteOp::Delete) };
            Latest::written_by(&op, TxClock(50), &op.info(None))
        };
        let expired = |version| tombstone(vec![Expect::Expired(TxClock(version))]);
        assert_eq!(meets(expired(10), (9, 3), true), (false, true));
        assert_eq!(meets(expired(10), (9, 3), false), (false, false));
        // After a rollback, the cell cannot tell what the authors of its recovered writes had seen.
        assert_eq!(meets(expired(20), (9, 3), true), (false, false));
        assert_eq!(meets(tombstone(Vec::new()), (9, 3), true), (false, false));
    }

    #[test]
    fn a_hot_row_caches_only_the_origins_of_recent_entries() {
        let mut row = ProposedRow::default();
        for sequence in 3..100 {
            let origin = Some(Origin { time: TxClock(sequence), site: SiteId(2) });
            row.replace(Latest { origin, ..Latest::default() }, sequence, sequence - 3);
        }
        assert_eq!(Vec::from_iter(row.replaced.iter().map(|it| it.0)), [97, 98]);
    }

    #[test]
    fn a_copy_competes_with_its_origin_and_not_with_its_time_here() {
        let origin = Some(Origin { time: TxClock(10), site: SiteId(2) });
        let copy = Latest { time: TxClock(50), live: false, origin, ..Latest::default() };
        assert_eq!(meets(copy, (11, 3), true), (true, false));
        assert_eq!(meets(copy, (10, 2), true), (false, false));
        assert_eq!(meets(copy, (9, 3), true), (false, false), "the winner's cell lists the conflict");
        assert_eq!(meets(Latest { origin: None, ..copy }, (9, 3), true), (true, false));
    }
}
