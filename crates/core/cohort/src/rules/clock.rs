//! The cohort's hybrid logical clock. It *issues* timestamps to writes, *promises* readers that no
//! future write will commit at or before their timestamp, and determines which writes a read must
//! wait for.
//!
//! The clock has four components:
//! * `hybrid`: the latest timestamp issued or promised. It never decreases.
//! * `ceiling`: a replicated upper bound. Each entry sets it, and a new leader issues only
//!   timestamps above the last entry's ceiling. Any in-flight entry may turn out to be the last, so
//!   a promise never exceeds the ceiling of any of them. An issued timestamp may exceed the current
//!   ceiling, because its own entry carries a higher ceiling.
//! * `outstanding`: the entries that are proposed and not yet applied, each with its first
//!   timestamp. A read at or after that timestamp must wait for the entry's result. A current read
//!   uses a timestamp just before it and does not wait.
//! * `cut`: the latest multi-cohort scan timestamp. The scan sees all writes issued up to that
//!   timestamp, applied or not, and nothing later. A subsequent current read must see at least the
//!   same writes, so it waits for them.
//!
//! **The clock does not run ahead.** The ceiling is one Raft lease period ahead of the wall clock,
//! so it is normally in the past by the time that a new leader is elected. A leader that is elected
//! sooner waits for the ceiling to pass. To avoid that wait, the last entry before a leadership
//! transfer, shutdown or slice handoff sets the ceiling to the current time.
//!
//! **The clock never stalls.** If the wall clock was ahead and is corrected, `hybrid` remains ahead
//! of it and advances at half speed until the wall clock catches up. Closed timestamps therefore
//! keep advancing, as watchers and retention require. The time that the clocks take to converge is
//! twice the original offset.

use skein_model::planted::{self, Bug};
use skein_model::{HybridClock, TxClock};
use std::collections::VecDeque;
use std::time::Duration;

/// How far a renewed ceiling is ahead of the wall clock, in microseconds. Equal to the default Raft
/// lease.
pub const CEILING_LEAD_MICROS: u64 = 900_000;

/// How far ahead the ceiling is set, in microseconds, when the cohort's clock is already ahead of
/// the wall clock.
const CEILING_LEAD_MICROS_MIN: u64 = 300_000;

/// The bounds on one clock step, in microseconds. The minimum avoids rounding errors, and the
/// maximum guards against wall clock jumps.
const STEP_MICROS: std::ops::RangeInclusive<u64> = 1_000..=1_000_000;

/// The clock as a pure state machine. The caller supplies the wall clock time in microseconds since
/// the Unix epoch.
#[derive(Debug)]
pub struct CohortClock {
    hybrid: HybridClock,
    /// The minimum ceiling across the last applied entry and the entries in `proposed`.
    ceiling: TxClock,
    /// The ceilings of proposed but unapplied entries, in sequence order.
    proposed: VecDeque<(u64, TxClock)>,
    outstanding: VecDeque<(u64, TxClock)>,
    cut: TxClock,
    /// The wall clock reading when the clock was last advanced.
    wall: u64,
    /// The latest timestamp that had been issued or promised when the clock was last advanced.
    stepped: TxClock,
}

/// What a current read may wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Wait for a higher ceiling and for writes visible to a multi-cohort scan, so that the read
    /// gets the current timestamp.
    ForAll,
    /// The ceiling has just been raised or cannot be raised, so the read uses a timestamp at or
    /// below it. The read still waits for writes that are visible to a multi-cohort scan.
    ForScans,
    /// Like `ForScans`, but unapplied entries will never be applied on any replica, so no scan can
    /// see them.
    ForNothing,
}

/// How a read may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAt {
    /// Read at this timestamp. It is promised, and everything at or before it is applied.
    Now(TxClock),
    /// The timestamp is promised. Wait until this entry is applied, then read.
    AfterEntry {
        /// The timestamp to read at.
        time: TxClock,
        /// The sequence number of the last entry that may contain a write at or before the read
        /// timestamp.
        sequence: u64,
    },
    /// The ceiling is too low to promise the timestamp. Raise it above `time`, then retry.
    RaiseCeiling {
        /// The timestamp that could not be promised.
        time: TxClock,
    },
}

impl CohortClock {
    /// Creates a clock for a new leader, starting at the replicated ceiling.
    pub fn starting_at(ceiling: TxClock) -> CohortClock {
        CohortClock::resuming(ceiling, ceiling)
    }

    /// Creates a clock for a leader that knows the `last` timestamp issued or promised by any
    /// leader.
    pub fn resuming(last: TxClock, ceiling: TxClock) -> CohortClock {
        // `cut` can start at zero, because all writes visible to scans under earlier leaders have
        // been applied.
        CohortClock {
            hybrid: HybridClock::starting_after(last),
            ceiling,
            proposed: VecDeque::new(),
            outstanding: VecDeque::new(),
            cut: TxClock::ZERO,
            wall: u64::MAX,
            stepped: last,
        }
    }

    /// How long a new leader waits before starting its clock at `ceiling`, to avoid issuing
    /// timestamps that are ahead of the wall clock. If the ceiling is far ahead, some clock must
    /// have been wrong, so waiting would not help.
    pub fn wait_for(ceiling: TxClock, wall: u64) -> Duration {
        match ceiling.0.saturating_sub(wall) {
            ahead if 2 * CEILING_LEAD_MICROS < ahead => Duration::ZERO,
            ahead => Duration::from_micros(ahead.min(CEILING_LEAD_MICROS)),
        }
    }

    /// Advances the clock, even if the wall clock is behind it.
    fn go_on(&mut self, wall: u64) {
        let passed = wall.saturating_sub(self.wall);
        if wall < self.wall || *STEP_MICROS.start() <= passed {
            self.wall = wall;
            if TxClock(wall) <= self.hybrid.last() {
                // Advance from the value at the previous step, because a timestamp received from
                // another cohort may already include the elapsed time. If every cohort added that
                // time again, their clocks would drift away from the wall clock.
                let step = passed.min(*STEP_MICROS.end()) / 2;
                self.hybrid.promise(TxClock(self.stepped.0.saturating_add(step)));
            }
            self.stepped = self.hybrid.last();
        }
    }

    /// The current timestamp, which is at or after every timestamp issued or promised.
    pub fn now(&self, wall: u64) -> TxClock {
        self.hybrid.now(wall)
    }

    /// Chooses the ceiling for entry `sequence`, which is being proposed. Once the entry is
    /// applied, `floor` can be promised. If `has_lead` is false, the ceiling is the current
    /// timestamp.
    pub fn propose(&mut self, sequence: u64, wall: u64, floor: TxClock, has_lead: bool) -> TxClock {
        // Later entries must not lower the ceiling below this floor.
        self.hybrid.promise(floor);
        let now = self.hybrid.now(wall);
        let ceiling = if has_lead {
            // The lead is measured from the wall clock. If it were measured from the cohort's
            // clock, each new leader would start further ahead, and multi-cohort transactions would
            // spread the offset to other cohorts.
            let lead =
                if planted::is(Bug::DistantCeiling) { 4 * CEILING_LEAD_MICROS } else { CEILING_LEAD_MICROS };
            TxClock(wall.saturating_add(lead).max(now.0.saturating_add(CEILING_LEAD_MICROS_MIN)))
        } else {
            self.hybrid.promise(now);
            now
        };
        self.proposed.push_back((sequence, ceiling));
        self.ceiling = self.ceiling.min(ceiling);
        ceiling
    }

    /// Issues the timestamp for the next write, which belongs to entry `sequence`. The timestamp is
    /// later than `after`, the wall clock, and every timestamp issued or promised so far. From now
    /// on, reads treat the entry as outstanding.
    pub fn issue(&mut self, sequence: u64, wall: u64, after: TxClock) -> TxClock {
        self.go_on(wall);
        let time = self.hybrid.issue(wall, after);
        if self.outstanding.back().is_none_or(|(s, _)| *s != sequence) {
            self.outstanding.push_back((sequence, time));
        }
        time
    }

    /// Whether a timestamp has been issued for this unapplied entry.
    pub fn has_issued_for(&self, sequence: u64) -> bool {
        self.outstanding.back().is_some_and(|(last, _)| *last == sequence)
    }

    /// Issues a timestamp for an unlogged write. The timestamp must stay below the ceiling, so that
    /// a later leader cannot reissue it. On failure, returns the timestamp that the ceiling must
    /// exceed.
    pub fn issue_unlogged(&mut self, wall: u64, after: TxClock) -> Result<TxClock, TxClock> {
        self.go_on(wall);
        let time = self.hybrid.issue(wall, after);
        if time <= self.ceiling { Ok(time) } else { Err(time) }
    }

    /// Records the new replicated ceiling, and marks all entries up to `sequence` as applied.
    pub fn applied(&mut self, sequence: u64, ceiling: TxClock) {
        while self.outstanding.front().is_some_and(|(s, _)| *s <= sequence) {
            self.outstanding.pop_front();
        }
        while self.proposed.pop_front_if(|(s, _)| *s <= sequence).is_some() {}
        self.ceiling = self.proposed.iter().fold(ceiling, |least, (_, it)| least.min(*it));
    }

    /// Records a ceiling set by another leader, whose clock was at most one lead interval below
    /// that ceiling. This replica cannot promise timestamps in that interval, because the other
    /// leader may issue them.
    pub fn saw_ceiling(&mut self, ceiling: TxClock) {
        self.hybrid.promise(TxClock(ceiling.0.saturating_sub(CEILING_LEAD_MICROS)));
    }

    /// Chooses the timestamp for a current read, which must see every acknowledged write. The read
    /// waits for an unacknowledged write only if that write is visible to a multi-cohort scan.
    pub fn read_present(&mut self, wall: u64, wait: Wait) -> ReadAt {
        self.go_on(wall);
        if let Some(sequence) = self.outstanding_at(self.cut).filter(|_| wait != Wait::ForNothing) {
            return ReadAt::AfterEntry { time: self.cut, sequence };
        }
        if let Some((_, first)) = self.outstanding.front() {
            // If no timestamp has ever been promised, raise the ceiling first. It is still zero,
            // which precedes all retained history, so a scan at that timestamp would fail.
            if self.ceiling == TxClock::ZERO && wait == Wait::ForAll {
                return ReadAt::RaiseCeiling { time: first.prev() };
            }
            // Everything before `first` is applied, and every timestamp issued later is greater
            // than `first`. However, the entry may never become durable, so the next leader may not
            // know its timestamps and is only guaranteed to stay above the ceiling.
            return ReadAt::Now(first.prev().min(self.ceiling));
        }
        let mut time = self.hybrid.now(wall);
        if self.ceiling < time {
            if wait == Wait::ForAll {
                return ReadAt::RaiseCeiling { time };
            }
            // Reading at the ceiling still sees every acknowledged write, because a write's
            // timestamp never exceeds its own entry's ceiling.
            time = self.ceiling;
        }
        self.promise(time);
        ReadAt::Now(time)
    }

    /// Closes and returns the latest timestamp up to which all writes are applied and no future
    /// write can occur.
    pub fn close(&mut self, wall: u64) -> TxClock {
        self.go_on(wall);
        let mut time = self.hybrid.now(wall).min(self.ceiling);
        if let Some((_, first)) = self.outstanding.front() {
            time = time.min(first.prev());
        }
        self.hybrid.promise(time);
        time
    }

    /// The current timestamp, or the timestamp just before the first unapplied write. This does not
    /// close the timestamp to future writes.
    pub fn applied_time(&mut self, wall: u64) -> TxClock {
        self.go_on(wall);
        self.outstanding.front().map_or(self.hybrid.now(wall), |(_, first)| first.prev())
    }

    /// Prepares a read at the given timestamp. This advances the clock, so the caller must have
    /// checked that the wall clock or some leader's clock has reached the timestamp.
    pub fn read_at(&mut self, time: TxClock) -> ReadAt {
        // The ceiling must cover the timestamp even if it has already been issued, because the
        // entry with that write may never become durable.
        if self.ceiling < time {
            return ReadAt::RaiseCeiling { time };
        }
        self.promise(time);
        match self.outstanding_at(time) {
            Some(sequence) => ReadAt::AfterEntry { time, sequence },
            None => ReadAt::Now(time),
        }
    }

    /// Like [`CohortClock::read_at`], for a multi-cohort scan.
    pub fn cut_at(&mut self, time: TxClock) -> ReadAt {
        let read = self.read_at(time);
        if !matches!(read, ReadAt::RaiseCeiling { .. }) {
            self.cut = self.cut.max(time);
        }
        read
    }

    /// The latest timestamp of a multi-cohort scan that this leader knows of.
    pub fn cut(&self) -> TxClock {
        self.cut
    }

    fn promise(&mut self, time: TxClock) {
        if !planted::is(Bug::ForgottenPromise) {
            self.hybrid.promise(time);
        }
    }

    /// The last unapplied entry that may contain a write at or before `time`.
    pub fn outstanding_at(&self, time: TxClock) -> Option<u64> {
        self.outstanding.iter().rev().find(|(_, first)| *first <= time).map(|(sequence, _)| *sequence)
    }

    /// Called before a table's horizon advances to `time`. Ensures that subsequent writes get later
    /// timestamps, even if the wall clock is set back.
    pub fn pass_horizon(&mut self, time: TxClock) {
        self.hybrid.promise(time);
    }

    /// Called before a multi-cohort transaction is written at a timestamp assigned by another
    /// cohort. Subsequent writes are ordered after the transaction, as are reads that start once it
    /// has been applied.
    pub fn pass_commit(&mut self, time: TxClock) {
        self.hybrid.promise(time);
    }

    /// The latest timestamp issued or promised.
    pub fn last(&self) -> TxClock {
        self.hybrid.last()
    }

    /// The replicated ceiling.
    pub fn ceiling(&self) -> TxClock {
        self.ceiling
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: u64 = 10_000_000_000;

    fn clock() -> CohortClock {
        let mut clock = CohortClock::starting_at(TxClock(WALL));
        clock.applied(0, TxClock(WALL + CEILING_LEAD_MICROS));
        clock
    }

    #[test]
    fn a_read_of_the_present_misses_nothing_that_a_scan_over_several_cohorts_shows() {
        let mut clock = clock();
        let first = clock.issue(1, WALL + 10, TxClock::ZERO);
        let cut = TxClock(WALL + 20);
        assert_eq!(clock.cut_at(cut), ReadAt::AfterEntry { time: cut, sequence: 1 });
        let second = clock.issue(2, WALL + 30, TxClock::ZERO);
        assert!(first < cut && cut < second);
        assert_eq!(
            clock.read_present(WALL + 40, Wait::ForAll),
            ReadAt::AfterEntry { time: cut, sequence: 1 }
        );
        clock.applied(1, TxClock(WALL + CEILING_LEAD_MICROS));
        assert_eq!(clock.read_present(WALL + 40, Wait::ForAll), ReadAt::Now(second.prev()));
    }

    #[test]
    fn a_read_of_the_present_goes_just_before_the_first_unapplied_write() {
        let mut clock = clock();
        let first = clock.issue(1, WALL + 10, TxClock::ZERO);
        clock.issue(1, WALL + 10, TxClock::ZERO);
        clock.issue(2, WALL + 20, TxClock::ZERO);
        assert_eq!(clock.read_present(WALL + 30, Wait::ForAll), ReadAt::Now(first.prev()));
        clock.applied(1, clock.ceiling());
        assert_eq!(clock.read_present(WALL + 30, Wait::ForAll), ReadAt::Now(TxClock(WALL + 20)));
    }

    #[test]
    fn a_write_after_a_read_gets_a_later_time_even_when_the_wall_clock_went_back() {
        let mut clock = clock();
        let ReadAt::Now(read) = clock.read_present(WALL + 500, Wait::ForAll) else {
            panic!("has to be readable")
        };
        assert!(read < clock.issue(1, WALL - 3_600_000_000, TxClock::ZERO));
    }

    #[test]
    fn a_read_at_a_named_time_waits_for_the_writes_at_or_before_it() {
        let mut clock = clock();
        let first = clock.issue(7, WALL + 10, TxClock::ZERO);
        let second = clock.issue(8, WALL + 10, TxClock::ZERO);
        assert_eq!(clock.read_at(first), ReadAt::AfterEntry { time: first, sequence: 7 });
        assert_eq!(clock.read_at(second), ReadAt::AfterEntry { time: second, sequence: 8 });
        assert_eq!(clock.read_at(first.prev()), ReadAt::Now(first.prev()));
    }

    #[test]
    fn no_promise_lies_above_the_ceiling() {
        let mut clock = clock();
        let late = WALL + CEILING_LEAD_MICROS + 1;
        assert_eq!(clock.read_present(late, Wait::ForAll), ReadAt::RaiseCeiling { time: TxClock(late) });
        assert_eq!(clock.read_at(TxClock(late)), ReadAt::RaiseCeiling { time: TxClock(late) });
        assert_eq!(clock.read_present(late, Wait::ForNothing), ReadAt::Now(clock.ceiling()));
        assert!(TxClock(late) < clock.propose(1, late, TxClock::ZERO, true));
    }

    #[test]
    fn new_leaders_do_not_push_time_further_and_further_ahead() {
        let mut ceiling = TxClock(WALL);
        for leader in 0..100 {
            let mut clock = CohortClock::starting_at(ceiling);
            let time = clock.issue(1, WALL + leader, TxClock::ZERO);
            ceiling = clock.propose(1, WALL + leader, TxClock::ZERO, true);
            assert!(time < ceiling);
        }
        assert!(ceiling.0 <= WALL + CEILING_LEAD_MICROS + 100 * CEILING_LEAD_MICROS_MIN, "{ceiling}");
    }

    #[test]
    fn no_promise_lies_above_the_ceiling_of_an_entry_that_may_become_the_last_one() {
        let mut clock = clock();
        let usual = clock.propose(1, WALL + 10, TxClock::ZERO, true);
        let released = clock.propose(2, WALL + 20, TxClock::ZERO, false);
        let raised = clock.propose(3, WALL + 30, TxClock::ZERO, true);
        assert_eq!(released, TxClock(WALL + 20));
        for (sequence, ceiling) in [(1, usual), (2, released)] {
            clock.applied(sequence, ceiling);
            assert_eq!(clock.read_at(released.next()), ReadAt::RaiseCeiling { time: released.next() });
            assert_eq!(clock.close(WALL + 40), released);
        }
        clock.applied(3, raised);
        assert_eq!(clock.read_at(released.next()), ReadAt::Now(released.next()));
    }

    #[test]
    fn a_ceiling_without_a_lead_covers_every_promise_although_the_wall_clock_went_back() {
        let mut clock = clock();
        assert_eq!(clock.read_at(TxClock(WALL + 500)), ReadAt::Now(TxClock(WALL + 500)));
        assert_eq!(clock.propose(1, WALL, TxClock::ZERO, false), TxClock(WALL + 500));
    }

    #[test]
    fn a_new_leader_waits_for_the_ceiling_unless_a_clock_was_far_ahead() {
        let wait = |ahead| CohortClock::wait_for(TxClock(WALL + ahead), WALL).as_millis();
        assert_eq!([0, 400_000, 1_500_000, 60_000_000].map(wait), [0, 400, 900, 0]);
    }

    #[test]
    fn a_restarted_clock_issues_later_than_every_promise_of_its_predecessor() {
        let mut before = clock();
        let ReadAt::Now(promised) = before.read_at(TxClock(WALL + CEILING_LEAD_MICROS)) else {
            panic!("the ceiling itself can be promised")
        };
        let mut after = CohortClock::starting_at(before.ceiling());
        assert!(promised < after.issue(1, 0, TxClock::ZERO));
    }

    #[test]
    fn no_read_beside_an_entry_under_way_lies_above_the_ceiling() {
        let mut clock = clock();
        let ceiling = clock.ceiling();
        let first = clock.issue(1, WALL + 3_600_000_000, TxClock::ZERO);
        assert_eq!(clock.read_present(WALL + 3_600_000_000, Wait::ForAll), ReadAt::Now(ceiling));
        for time in [first.prev(), first] {
            assert_eq!(clock.read_at(time), ReadAt::RaiseCeiling { time });
        }
        assert_eq!(clock.read_at(ceiling), ReadAt::Now(ceiling));
    }

    #[test]
    fn a_closed_time_lies_below_the_ceiling_and_before_what_is_not_applied_and_every_later_write_after_it() {
        let mut clock = clock();
        assert_eq!(clock.close(WALL + 10), TxClock(WALL + 10));
        assert_eq!(clock.close(WALL - 3_600_000_000), TxClock(WALL + 10));
        let first = clock.issue(1, WALL - 3_600_000_000, TxClock::ZERO);
        assert!(TxClock(WALL + 10) < first);
        assert_eq!(clock.close(WALL + 50), first.prev());
        clock.applied(1, clock.ceiling());
        assert_eq!(clock.close(u64::MAX), clock.ceiling());
        assert!(clock.ceiling() < clock.issue(2, WALL + 60, TxClock::ZERO));
    }

    #[test]
    fn the_first_read_of_all_is_promised_the_present_though_an_entry_is_under_way() {
        let mut clock = CohortClock::starting_at(TxClock::ZERO);
        let first = clock.issue(1, WALL, TxClock::ZERO);
        assert_eq!(clock.read_present(WALL, Wait::ForAll), ReadAt::RaiseCeiling { time: first.prev() });
        // A cohort that has never been able to write is empty, so the read uses timestamp zero.
        assert_eq!(clock.read_present(WALL, Wait::ForNothing), ReadAt::Now(TxClock::ZERO));
        let ceiling = clock.propose(0, WALL, first.prev(), true);
        clock.applied(0, ceiling);
        assert_eq!(clock.read_present(WALL, Wait::ForAll), ReadAt::Now(first.prev()));
    }

    #[test]
    fn time_goes_on_behind_a_clock_that_was_ahead_and_is_caught_up_with_after_twice_as_long() {
        let mut clock = clock();
        let ahead = WALL + 60_000_000;
        clock.applied(0, TxClock(ahead + CEILING_LEAD_MICROS));
        assert_eq!(clock.close(ahead), TxClock(ahead));
        let mut last = clock.close(WALL);
        assert_eq!(last, TxClock(ahead));
        for tick in 1..=130_000u64 {
            let wall = WALL + tick * 1_000;
            let ceiling = clock.propose(tick, wall, TxClock::ZERO, true);
            clock.applied(tick, ceiling);
            let closed = clock.close(wall);
            assert!(last < closed);
            last = closed;
            assert_eq!(closed == TxClock(wall), 120_000 <= tick, "{tick}");
        }
        // Neither a wall clock jump nor frequent calls make the clock run ahead.
        let mut clock = CohortClock::starting_at(TxClock(2 * WALL));
        clock.applied(0, TxClock(3 * WALL));
        clock.close(WALL);
        assert_eq!(clock.close(2 * WALL - 1), TxClock(2 * WALL + 500_000));
    }

    #[test]
    fn cohorts_that_are_ahead_and_raise_each_other_return_to_the_wall_clock() {
        let mut clocks = [(); 8].map(|()| CohortClock::starting_at(TxClock(WALL + CEILING_LEAD_MICROS)));
        clocks.iter_mut().for_each(|clock| clock.applied(0, TxClock(2 * WALL)));
        let (mut wall, mut cut) = (WALL, TxClock::ZERO);
        for turn in 0..1_000 {
            wall += 10_000;
            cut = clocks[turn % 8].close(wall);
            clocks.iter_mut().for_each(|clock| _ = clock.cut_at(cut));
        }
        assert_eq!(cut, TxClock(wall));
    }

    #[test]
    fn no_time_lies_at_or_before_a_raised_horizon_even_when_the_wall_clock_goes_back() {
        let mut clock = clock();
        let horizon = TxClock(WALL + 86_400_000_000);
        clock.pass_horizon(horizon);
        assert!(horizon <= clock.now(WALL));
        assert!(horizon < clock.issue(1, WALL, TxClock::ZERO));
    }
}
