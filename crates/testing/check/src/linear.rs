//! A linearizability checker for the calls on one row: whether they could have happened one at a
//! time, each between its invocation and its response.
//!
//! The search follows Wing and Gong, "Testing and Verifying Concurrent Objects" (1993): choose a
//! call such that no pending call returned before it started, apply it, and continue. Two
//! properties of rows determine each choice, so the search never backtracks. First, a call that
//! does not modify the row can be applied as soon as its result matches the row's state, because
//! delaying it could only block other calls. Second, a row's versions have ascending timestamps, so
//! the next write must be the remaining write with the lowest timestamp.

use std::collections::BTreeSet;

/// A version of the row. The timestamp is 0 if the row has never been written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Version {
    /// The timestamp of the write on the row's own clock.
    pub time: u64,
    /// Whether it is a value rather than a tombstone.
    pub live: bool,
}

/// The effect of a call on the row, or what the call observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Read this version.
    Read(Version),
    /// Wrote this version unconditionally.
    Write(Version),
    /// A conditional write that requires the newest version to be a value with timestamp
    /// `expected`. It either succeeded or found another version.
    WriteIf {
        /// The expected timestamp.
        expected: u64,
        /// The timestamp of the write, or of the version found.
        result: Result<u64, u64>,
    },
    /// A write that requires the row to have no value. Holds the write's timestamp, or `None` if
    /// the row already had a value.
    Create(Option<u64>),
    /// A write that required an existing value but found none. The checker can no longer determine
    /// whether the row had been deleted or had never been written.
    FoundNone,
}

/// An action with its start and end times, on a clock shared by all callers. Calls whose intervals
/// touch are considered concurrent.
#[derive(Debug, Clone)]
pub struct RowCall {
    /// When the call started.
    pub invoked: u64,
    /// When the response arrived, or [`u64::MAX`] if there was no response but the effect is known.
    pub responded: u64,
    /// The call's effect.
    pub action: Action,
}

impl Action {
    /// The timestamp of the version that the action wrote.
    fn written(&self) -> Option<u64> {
        match self {
            Action::Write(Version { time, .. })
            | Action::WriteIf { result: Ok(time), .. }
            | Action::Create(Some(time)) => Some(*time),
            Action::Read(_)
            | Action::WriteIf { result: Err(_), .. }
            | Action::Create(None)
            | Action::FoundNone => None,
        }
    }

    /// The row after the action, or `None` if the action could not have had this result.
    fn after(&self, row: Version) -> Option<Version> {
        let written = |time: u64, live: bool| (row.time < time).then_some(Version { time, live });
        match self {
            Action::Read(found) => (*found == row).then_some(row),
            Action::Write(version) => written(version.time, version.live),
            Action::WriteIf { expected, result } => match (row.live && row.time == *expected, result) {
                (true, Ok(time)) => written(*time, true),
                (false, Err(latest)) => (*latest == row.time).then_some(row),
                _ => None,
            },
            Action::Create(Some(time)) if !row.live => written(*time, true),
            Action::Create(None) if row.live => Some(row),
            Action::Create(_) => None,
            Action::FoundNone => (!row.live).then_some(row),
        }
    }
}

/// Checks that the calls are linearizable; the error explains why they are not. Initially the row
/// has never been written.
pub fn check(calls: &[RowCall]) -> Result<(), String> {
    let mut by_call: Vec<usize> = (0..calls.len()).collect();
    by_call.sort_by_key(|n| calls[*n].invoked);
    let mut by_call = by_call.into_iter().peekable();
    let mut writes: Vec<(u64, usize)> =
        (0..calls.len()).filter_map(|n| Some((calls[n].action.written()?, n))).collect();
    writes.sort();
    let mut writes = writes.into_iter().peekable();
    // The pending calls, ordered by response time. If call A returned before call B started, B
    // cannot be applied before A.
    let mut waiting: BTreeSet<(u64, usize)> = (0..calls.len()).map(|n| (calls[n].responded, n)).collect();
    // The pending calls that can be applied next: no pending call returned before they started.
    let mut open: Vec<usize> = Vec::new();
    let mut row = Version::default();
    while let Some((limit, _)) = waiting.first().copied() {
        while let Some(n) = by_call.next_if(|n| calls[*n].invoked <= limit) {
            open.push(n);
        }
        let before = open.len();
        open.retain(|n| {
            let fits = calls[*n].action.written().is_none() && calls[*n].action.after(row).is_some();
            if fits {
                waiting.remove(&(calls[*n].responded, *n));
            }
            !fits
        });
        if open.len() < before {
            continue;
        }
        let next = writes.peek().filter(|(_, n)| open.contains(n));
        match next.and_then(|(_, n)| Some((*n, calls[*n].action.after(row)?))) {
            Some((n, after)) => {
                row = after;
                writes.next();
                open.retain(|other| *other != n);
                waiting.remove(&(calls[n].responded, n));
            }
            None => {
                let next: Vec<&RowCall> = open.iter().map(|n| &calls[*n]).take(8).collect();
                return Err(format!(
                    "{} of {} calls fit; then the row is {row:?}, and none of {next:?} can follow; the next write by time is {:?}",
                    calls.len() - waiting.len(),
                    calls.len(),
                    writes.peek().map(|(_, n)| &calls[*n])
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(invoked: u64, responded: u64, action: Action) -> RowCall {
        RowCall { invoked, responded, action }
    }

    fn live(time: u64) -> Version {
        Version { time, live: true }
    }

    fn write(invoked: u64, responded: u64, time: u64) -> RowCall {
        call(invoked, responded, Action::Write(live(time)))
    }

    fn read(invoked: u64, responded: u64, time: u64) -> RowCall {
        call(invoked, responded, Action::Read(if time == 0 { Version::default() } else { live(time) }))
    }

    fn write_if(invoked: u64, responded: u64, expected: u64, result: Result<u64, u64>) -> RowCall {
        call(invoked, responded, Action::WriteIf { expected, result })
    }

    #[test]
    fn a_history_that_could_be_is_accepted() {
        check(&[]).unwrap();
        check(&[read(1, 2, 0), write(3, 6, 10), read(4, 5, 0), read(7, 8, 10)]).unwrap();
        // Of two reads that overlap a write, the first may return the old value and the second the
        // new value.
        check(&[write(1, 10, 10), read(2, 3, 0), read(4, 5, 10)]).unwrap();
        // Overlapping writes may take effect in either order, regardless of which started first.
        check(&[write(1, 4, 20), write(2, 3, 10), read(5, 6, 20)]).unwrap();
        check(&[write(1, 2, 10), write_if(3, 4, 10, Ok(20)), write_if(5, 6, 10, Err(20))]).unwrap();
        let deleted = Action::Write(Version { time: 20, live: false });
        let create = |result| Action::Create(result);
        let ops = [create(Some(10)), create(None), deleted, create(Some(30))];
        let calls = ops.into_iter().enumerate().map(|(n, op)| call(2 * n as u64, 2 * n as u64 + 1, op));
        check(&calls.collect::<Vec<_>>()).unwrap();
    }

    #[test]
    fn a_read_that_misses_an_answered_write_is_noticed() {
        check(&[write(1, 2, 10), read(3, 4, 0)]).unwrap_err();
        check(&[write(1, 2, 10), write(3, 4, 20), read(5, 6, 10)]).unwrap_err();
    }

    #[test]
    fn a_read_from_the_future_is_noticed() {
        check(&[read(1, 2, 10), write(3, 4, 10)]).unwrap_err();
        check(&[read(1, 2, 10)]).unwrap_err();
    }

    #[test]
    fn reads_that_go_back_are_noticed() {
        check(&[write(1, 10, 10), read(2, 3, 10), read(4, 5, 0)]).unwrap_err();
    }

    #[test]
    fn a_lost_update_is_noticed() {
        let calls = [write(1, 2, 10), write_if(3, 6, 10, Ok(20)), write_if(4, 5, 10, Ok(21))];
        check(&calls).unwrap_err();
        let created = [10, 11].map(|time| call(1, 4, Action::Create(Some(time))));
        check(&created).unwrap_err();
    }

    #[test]
    fn a_refusal_without_a_reason_is_noticed() {
        check(&[write(1, 2, 10), write_if(3, 4, 10, Err(10))]).unwrap_err();
        check(&[write(1, 2, 10), write_if(3, 4, 9, Err(9))]).unwrap_err();
        check(&[call(1, 2, Action::Create(None))]).unwrap_err();
    }

    #[test]
    fn times_that_fall_are_noticed() {
        check(&[write(1, 2, 20), write(3, 4, 10)]).unwrap_err();
    }

    #[test]
    fn a_write_whose_answer_was_lost_may_come_late_but_only_once_it_was_called_for() {
        let lost = |invoked, time| call(invoked, u64::MAX, Action::Write(live(time)));
        check(&[lost(1, 20), write(2, 3, 10), read(4, 5, 10), read(6, 7, 20)]).unwrap();
        check(&[read(1, 2, 20), lost(3, 20)]).unwrap_err();
        check(&[lost(1, 20), read(2, 3, 20), read(4, 5, 0)]).unwrap_err();
    }

    #[test]
    fn calls_that_share_a_moment_may_have_come_in_either_order() {
        check(&[read(1, 2, 10), write(2, 3, 10)]).unwrap();
        check(&[write(1, 2, 10), read(2, 3, 0)]).unwrap();
        check(&[write(1, 2, 10), read(3, 3, 0)]).unwrap_err();
    }

    #[test]
    fn a_refused_creation_may_stand_before_or_after_a_deletion_beside_it() {
        let deleted = call(3, 8, Action::Write(Version { time: 20, live: false }));
        check(&[write(1, 2, 10), deleted.clone(), call(4, 7, Action::Create(None))]).unwrap();
        check(&[write(1, 2, 10), deleted, call(9, 10, Action::Create(None))]).unwrap_err();
    }

    /// A naive reference implementation that tries all orders.
    fn possible(calls: &[RowCall]) -> bool {
        fn go(calls: &[RowCall], done: &mut Vec<bool>, row: Version) -> bool {
            let waiting: Vec<usize> = (0..calls.len()).filter(|n| !done[*n]).collect();
            let Some(limit) = waiting.iter().map(|n| calls[*n].responded).min() else { return true };
            waiting.into_iter().filter(|n| calls[*n].invoked <= limit).any(|n| {
                let Some(after) = calls[n].action.after(row) else { return false };
                done[n] = true;
                let found = go(calls, done, after);
                done[n] = false;
                found
            })
        }
        go(calls, &mut vec![false; calls.len()], Version::default())
    }

    proptest::proptest! {
        #[test]
        fn it_agrees_with_trying_all_orders(
            drawn in proptest::collection::vec((0u64..8, 0u64..6, 0u8..6, 1u64..4, proptest::bool::ANY), 0..6),
        ) {
            let calls: Vec<RowCall> = drawn
                .into_iter()
                .map(|(invoked, lasted, kind, time, live)| {
                    let action = match kind {
                        0 | 1 => Action::Read(if live { Version { time, live } } else { Version::default() }),
                        2 => Action::Write(Version { time, live }),
                        3 => Action::WriteIf { expected: time, result: if live { Ok(time + 1) } else { Err(time - 1) } },
                        4 => Action::Create(Some(time)),
                        _ => Action::Create(None),
                    };
                    RowCall { invoked, responded: invoked + lasted, action }
                })
                .collect();
            proptest::prop_assert_eq!(check(&calls).is_ok(), possible(&calls), "{:?}", calls);
        }
    }

    #[test]
    fn a_history_of_many_thousand_calls_is_checked_and_one_wrong_read_in_it_found() {
        let mut calls: Vec<RowCall> = (1..=5000u64)
            .flat_map(|n| [write(10 * n, 10 * n + 14, n), read(10 * n + 15, 10 * n + 19, n)])
            .collect();
        check(&calls).unwrap();
        calls[7001].action = Action::Read(live(3499));
        check(&calls).unwrap_err();
    }
}
