//! Range holds in the model. The transaction holds a range in one cohort. At any moment, another
//! transaction may write into that range, unless the cohort's [`LockTable`] blocks it. The
//! invariant is that the holder does not commit after such a write, which would be a phantom, nor
//! after a row in the range has expired.

use super::*;
use crate::rules::lock_table::{Lock, LockTable, PreparedTx, Row};
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{MARKERS, RANGES};
use skein_model::{KeyRange, Marker, RangeAction, RangeOp, Slice, TableEvent, TableId, TxId};
use std::sync::Arc;

const TABLE: TableId = TableId(1);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct HeldRange {
    /// The cohort that has the range.
    site: usize,
    /// The operation that holds the range.
    hold: Row,
    /// The operation with which the other transaction writes into the range.
    write: Row,
    has_changed: bool,
    /// When a row in the range expires.
    expires: Option<TxClock>,
}

impl World {
    /// Whether a cohort must reject the hold at a timestamp.
    pub(super) fn has_changed_range(&self, site: usize, at: TxClock) -> bool {
        self.held.as_ref().is_some_and(|held| held.site == site && held.has_changed)
            || self.expiry_in_range(site).is_some_and(|expires| expires <= at)
    }

    pub(super) fn expiry_in_range(&self, site: usize) -> Option<TxClock> {
        self.held.as_ref().filter(|held| held.site == site)?.expires
    }

    /// The state after the other transaction's write, if that is possible now. Once the cohort has
    /// applied the commit, the write would get a later timestamp, and is of no interest.
    pub(super) fn after_write_into_range(&self) -> Option<World> {
        let held =
            self.held.as_ref().filter(|held| !held.has_changed && self.written[held.site].is_none())?;
        let mut locks = LockTable::default();
        if let Some(attempt) = self.known[held.site].attempt.clone() {
            locks.insert(Arc::new(PreparedTx {
                id: TxId::from_be_bytes(&[1]),
                fingerprint: 0,
                rows: Vec::from_iter(attempt.prepared.map(|_| (held.hold.clone(), Lock::Hold))),
                attempt,
                committed: None,
                participants: Vec::new(),
                bytes: 0,
            }));
        }
        let is_free = !locks.blocks(&held.write, true, &TxId::from_be_bytes(&[2]));
        is_free.then(|| World { held: Some(HeldRange { has_changed: true, ..held.clone() }), ..self.clone() })
    }

    pub(super) fn check_held_range(&self) {
        if let (Some(held), Some(Some(time))) = (&self.held, self.outcome) {
            let has_changed = self.has_changed_range(held.site, time);
            assert!(!has_changed, "a transaction committed with a phantom: {self:#?}");
        }
    }
}

fn range(prefix: &str, action: RangeAction) -> Row {
    (RANGES, RangeOp::new(TABLE, KeyRange::of_prefix(prefix.as_bytes()), action).key())
}

fn insert() -> Row {
    (TABLE, "room/7".into())
}

/// Explores a hold in the anchor's cohort, and one in the other cohort.
fn explore_holds(action: RangeAction, write: Row, coordinators: usize, faults: Faults) {
    for holder in 0..2 {
        let hold = range("room/", action.clone());
        let held =
            Some(HeldRange { site: holder, hold, write: write.clone(), has_changed: false, expires: None });
        let world = World::new(vec![site(true, true), site(true, false)], coordinators, faults);
        let (states, ends) = explore(World { held, ..world }, if coordinators == 1 { 10 } else { 8 });
        println!("{action:?} in cohort {holder}, {coordinators} {faults:?}: {states} states");
        assert!(ends.contains(&Some(Some(TxClock(17)))) && ends.contains(&Some(None)), "{ends:?}");
    }
}

#[test]
fn a_range_is_held_until_the_commit_although_requests_are_lost_or_repeated() {
    for faults in [Faults { lost: 1, ..NO_FAULTS }, Faults { repeated: 1, ..NO_FAULTS }] {
        explore_holds(RangeAction::Hold, insert(), 1, faults);
    }
}

#[test]
fn a_later_attempt_checks_and_holds_the_range_again() {
    for faults in [Faults { blocked: 1, ..NO_FAULTS }, Faults { moved: 1, ..NO_FAULTS }] {
        explore_holds(RangeAction::Hold, insert(), 1, faults);
    }
}

#[test]
fn a_second_coordinator_does_not_release_the_range() {
    explore_holds(RangeAction::Hold, insert(), 2, NO_FAULTS);
}

#[test]
fn every_kind_of_hold_excludes_every_kind_of_write() {
    let of_index = RangeAction::HoldIndex { index: TableId(2), entries: KeyRange::ALL };
    let emptying = (MARKERS, Marker::new(TABLE, TableEvent::Emptied, Slice::ALL).key());
    for action in [RangeAction::Hold, RangeAction::HoldWrites, of_index] {
        for write in [insert(), range("ro", RangeAction::Delete), emptying.clone()] {
            explore_holds(action.clone(), write, 1, NO_FAULTS);
        }
    }
}

#[test]
fn a_transaction_commits_only_before_a_held_row_expires() {
    // In the first attempt, the holder's cohort prepares at 15, and the other cohort at 17.
    for (expires, commits) in [(17, false), (18, true)] {
        let (hold, expires) = (range("room/", RangeAction::Hold), Some(TxClock(expires)));
        let held = Some(HeldRange { site: 0, hold, write: insert(), has_changed: false, expires });
        for anchor in [false, true] {
            let faults = Faults { lost: 1, ..NO_FAULTS };
            let world = World::new(vec![site(true, anchor), site(true, !anchor)], 1, faults);
            let (_, ends) = explore(World { held: held.clone(), ..world }, 8);
            assert!(ends.contains(&Some(None)), "{ends:?}");
            assert_eq!(ends.contains(&Some(Some(TxClock(17)))), commits, "{ends:?}");
        }
    }
}

#[test]
#[should_panic(expected = "committed with a phantom")]
fn the_search_finds_a_hold_that_is_released_before_the_commit() {
    planted::with(Bug::ReleasedRange, || explore_holds(RangeAction::Hold, insert(), 1, NO_FAULTS));
}
