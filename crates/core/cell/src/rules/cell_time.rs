//! Clock discipline: the cell time advances with elapsed time, slews towards the wall clock, and
//! never follows a large step on its own (like `ntpd -x` with its panic threshold).
//!
//! A clock is represented by its *origin*: the time that it showed, or would have shown, when this
//! process started. A peer's *steady clock* starts at its wall clock, and keeps that origin when
//! the wall clock steps. Peers exchange their steady clocks, and the cell time is their median.
//!
//! Of an even number of clocks, the lower median counts, because a clock that is ahead does
//! irreversible harm, whereas one that is behind does not. A steady clock is set to the median only
//! if a majority contradicts it, so a tie is undone when another peer returns.
//!
//! All times are in microseconds, and `elapsed` counts from the start of the process.

use skein_model::HostId;
use std::collections::BTreeMap;

const SECOND: i64 = 1_000_000;
/// The maximum tolerated offset from the cell time.
pub(crate) const OFFSET_MAX: i64 = SECOND;
/// The steady clock slews towards a wall clock that is at most this far away.
const SLEWED_MAX: i64 = 5 * SECOND;
/// Slewing changes the clock's rate by one part in this many.
const SLEW_PARTS: i64 = 1000;
/// A reading with a larger error is used only if no better reading is available.
const ERROR_MAX: i64 = SECOND / 4;
/// How long a more precise reading is preferred over a newer one.
const RENEW_AFTER: i64 = 30 * SECOND;
/// How long a reading remains valid. This can be long, because machines measure elapsed time
/// accurately.
const KNOWN_FOR: i64 = 600 * SECOND;
/// How long a majority of the known clocks must contradict the steady clock, unless they are also a
/// majority of the members. More peers may connect meanwhile.
const OUTVOTED_FOR: i64 = 30 * SECOND;
/// How long readings are ignored after a step has been accepted, while the other peers accept it.
const ACCEPTED_WITHIN: i64 = 3 * SECOND;

/// A reading of another peer's steady clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) origin: i64,
    /// The maximum error of `origin`.
    pub(crate) error: i64,
    /// When the reading was taken.
    pub(crate) elapsed: i64,
}

/// The steady clocks of this peer and the connected peers.
#[derive(Debug)]
pub(crate) struct CellTime {
    steady: i64,
    peers: BTreeMap<HostId, Reading>,
    outvoted_since: Option<i64>,
    ignores_until: i64,
    adjusted_at: i64,
}

impl CellTime {
    pub(crate) fn new(wall_origin: i64) -> CellTime {
        CellTime {
            steady: wall_origin,
            peers: BTreeMap::new(),
            outvoted_since: None,
            ignores_until: 0,
            adjusted_at: 0,
        }
    }

    /// The origin of this peer's steady clock.
    pub(crate) fn steady(&self) -> i64 {
        self.steady
    }

    /// The origin of the cell time. Small differences between peers are left to the hybrid clock.
    pub(crate) fn origin(&self) -> i64 {
        let median = self.median();
        if (self.steady - median).abs() <= OFFSET_MAX { self.steady } else { median }
    }

    /// The number of known clocks, including this peer's.
    pub(crate) fn clocks(&self) -> usize {
        1 + self.peers.len()
    }

    fn median(&self) -> i64 {
        let mut origins = Vec::from_iter(self.peers.values().map(|it| it.origin).chain([self.steady]));
        *origins.select_nth_unstable(self.peers.len() / 2).1
    }

    /// Records a reading of a peer's clock.
    pub(crate) fn learn(&mut self, host: HostId, new: Reading) {
        let has_better = self.peers.get(&host).is_some_and(|known| {
            new.elapsed < known.elapsed + RENEW_AFTER && known.error.max(ERROR_MAX) < new.error
        });
        if !has_better && new.error <= OFFSET_MAX && self.ignores_until <= new.elapsed {
            self.peers.insert(host, new);
        }
    }

    /// Adjusts the steady clock: to the median if it is outvoted, or else slowly towards the wall
    /// clock. `members` is the number of peers in the cell.
    pub(crate) fn adjust(&mut self, elapsed: i64, wall_origin: i64, members: usize) {
        self.peers.retain(|_, known| elapsed <= known.elapsed + KNOWN_FOR);
        let slew_max = (elapsed - std::mem::replace(&mut self.adjusted_at, elapsed)).max(0) / SLEW_PARTS;
        let on_side = |sign: i64| {
            self.peers.values().filter(|it| OFFSET_MAX + it.error < sign * (it.origin - self.steady)).count()
        };
        let (against, median) = (on_side(1).max(on_side(-1)), self.median());
        if self.clocks() < 2 * against {
            let since = *self.outvoted_since.get_or_insert(elapsed);
            if members < 2 * against || since + OUTVOTED_FOR <= elapsed {
                self.steady = median;
            }
            return;
        }
        self.outvoted_since = None;
        let offset = wall_origin - self.steady;
        let slewed = self.steady + offset.clamp(-slew_max, slew_max);
        let stays_near_median = (slewed - median).abs() <= (self.steady - median).abs().max(OFFSET_MAX / 2);
        if offset.abs() <= SLEWED_MAX && (stays_near_median || self.steady == median) {
            self.steady = slewed;
        }
    }

    /// Steps to the origin that an operator has accepted. The local wall clock is more precise than
    /// the request, so it is preferred if the two agree.
    pub(crate) fn accept(&mut self, elapsed: i64, origin: i64, wall_origin: i64) {
        self.steady = if (wall_origin - origin).abs() <= 2 * OFFSET_MAX { wall_origin } else { origin };
        self.peers.clear();
        (self.outvoted_since, self.ignores_until) = (None, elapsed + ACCEPTED_WITHIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400 * SECOND;

    fn hearing(own: i64, others: &[i64]) -> CellTime {
        let mut time = CellTime::new(own);
        for (host, origin) in (2..).zip(others) {
            time.learn(HostId(host), Reading { origin: *origin, error: 1000, elapsed: 0 });
        }
        time
    }

    #[test]
    fn the_median_counts_and_of_an_even_number_the_lower_one() {
        let with = |own: i64, others: &[i64]| {
            hearing(own * DAY, &Vec::from_iter(others.iter().map(|it| it * DAY))).origin() / DAY
        };
        assert_eq!((with(7, &[]), with(7, &[5]), with(3, &[5])), (7, 5, 3));
        assert_eq!((with(7, &[1, 5]), with(3, &[1, 5]), with(0, &[1, 5])), (5, 3, 1));
        assert_eq!((with(9, &[1, 5, 8]), with(4, &[1, 5, 8]), with(0, &[1, 5, 8])), (5, 4, 1));
    }

    #[test]
    fn a_large_step_is_followed_only_when_it_is_accepted() {
        for step in [6 * SECOND, 40 * DAY, -40 * DAY] {
            for others in [&[][..], &[0, 0]] {
                let mut time = hearing(0, others);
                (1..2000).for_each(|second| time.adjust(second * SECOND, step, 1 + others.len()));
                assert_eq!(time.origin(), 0);
                time.accept(2000 * SECOND, step - SECOND / 10, step);
                time.learn(HostId(2), Reading { origin: 0, error: 0, elapsed: 2001 * SECOND });
                assert_eq!(time.origin(), step);
            }
        }
    }

    #[test]
    fn a_peer_with_a_wrong_wall_clock_takes_the_accepted_time() {
        let mut time = hearing(0, &[0, 0]);
        time.accept(0, DAY, 365 * DAY);
        assert_eq!(time.origin(), DAY);
    }

    #[test]
    fn a_small_step_is_slewed_but_not_away_from_the_other_peers() {
        let (mut alone, mut with_others) = (hearing(0, &[]), hearing(0, &[0, 0]));
        (1..=100).for_each(|second| alone.adjust(second * SECOND, 2 * SECOND, 1));
        assert_eq!(alone.origin(), SECOND / 10);
        (101..=2100).for_each(|second| alone.adjust(second * SECOND, 2 * SECOND, 1));
        assert_eq!(alone.origin(), 2 * SECOND);
        (1..=590).for_each(|second| with_others.adjust(second * SECOND, 2 * SECOND, 3));
        assert_eq!(with_others.origin(), OFFSET_MAX / 2);
    }

    #[test]
    fn only_a_majority_sets_the_steady_clock() {
        let after = |others: &[i64], members, seconds| {
            let mut time = hearing(DAY, others);
            (0..seconds).for_each(|second| time.adjust(second * SECOND, DAY, members));
            time.steady()
        };
        assert_eq!((after(&[0], 3, 100), after(&[0, 0], 3, 1)), (DAY, 0));
        assert_eq!((after(&[0, 0], 5, 20), after(&[0, 0], 5, 40)), (DAY, 0));
    }
}
