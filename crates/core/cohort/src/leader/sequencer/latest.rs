//! Checks the conditions of an operation against the newest version of its row.

use crate::rules::entry::Write;
use skein_model::system_tables::{CONFLICTS, LOSING_WRITES};
use skein_model::{
    Conflict, Expect, LosingWrite, Origin, Precedes, RowOp, Ttl, TxClock, VersionInfo, WriteOp,
};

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

impl From<skein_storage::rows::Latest> for Latest {
    fn from(stored: skein_storage::rows::Latest) -> Latest {
        let skein_storage::rows::Latest { time, live, ttl, origin } = stored;
        Latest { time, live, ttl, origin, ends_local_value: false }
    }
}

impl Latest {
    /// Describes a version written at the given timestamp.
    pub(crate) fn written(time: TxClock, live: bool, info: &VersionInfo) -> Latest {
        let ttl = info.absolute_ttl(time).filter(|_| live);
        Latest { time, live, ttl, origin: info.origin, ends_local_value: false }
    }

    /// Sets `ends_local_value` if this version is the tombstone of an earlier, local version.
    pub(super) fn following(self, earlier: Latest) -> Latest {
        let is_origin_of_earlier = |origin: Origin| {
            (Origin::is_local(earlier.origin) || earlier.ends_local_value)
                && origin == Origin::of(earlier.origin, earlier.time, |_| origin.site)
        };
        Latest {
            ends_local_value: self.ends_local_value
                || !self.live && self.origin.is_some_and(is_origin_of_earlier),
            ..self
        }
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

    /// The writes that replace an operation that lost to this version on its first arrival: the
    /// [`LosingWrite`], and a conflict record if the two conflict. Empty unless the operation is a
    /// replicated write.
    ///
    /// A local write and the losing replicated write are concurrent. The local client cannot have
    /// seen a write that has only just arrived, and the remote client, whose write is earlier,
    /// cannot have seen this version.
    pub(super) fn records_of_loser(self, op: &RowOp) -> Vec<Write> {
        let ([Expect::Precedes(rules)], Some(loser)) = (&op.expect[..], op.origin) else { return Vec::new() };
        let Some(winner) = self.copied(rules).filter(|winner| loser < *winner) else { return Vec::new() };
        let value = if let WriteOp::Update(value) = &op.op { Some(value.clone()) } else { None };
        let is_local = Origin::is_local(self.origin) || self.ends_local_value;
        let conflicts = rules.lists_conflict && is_local && (self.live || value.is_some());
        let key = LosingWrite { table: op.table, key: &op.key }.encode();
        let mut records = vec![Write { table: LOSING_WRITES, key, value, info: op.info(None) }];
        if conflicts {
            let (key, value) = Conflict { table: op.table, key: op.key.clone(), winner, loser }.encode();
            let info = VersionInfo { ttl: Some(Conflict::LISTED), ..VersionInfo::default() };
            records.push(Write { table: CONFLICTS, key, value: Some(value), info });
        }
        records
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
        (self.latest, self.sequence) = (latest.following(self.latest), sequence);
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
        (replaces, stored.records_of_loser(&op).iter().any(|it| it.table == CONFLICTS))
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
        let tombstone = Latest { time: TxClock(50), origin, ..Latest::default() };
        let value = |time, origin| Latest { time: TxClock(time), live: true, origin, ..Latest::default() };
        for local in [None, Some(Origin::here(HOME))] {
            let expired = tombstone.following(value(10, local));
            assert_eq!(meets(expired, (9, 3), true), (false, true));
            assert_eq!(meets(tombstone.following(expired), (9, 3), true), (false, true));
            assert_eq!(meets(expired, (9, 3), false), (false, false));
            assert_eq!(meets(tombstone.following(value(8, local)), (9, 3), true), (false, false));
        }
        // After a rollback, the cell cannot tell what the authors of its recovered writes had seen.
        assert_eq!(meets(tombstone.following(value(20, origin)), (9, 3), true), (false, false));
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
