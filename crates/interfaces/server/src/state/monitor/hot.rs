//! Hot-key detection by adaptive sampling: estimates the hottest rows and the load of each cohort
//! from the rows that this server's clients read and write.
//!
//! One in `n` accesses is sampled and given a weight of `n`. `n` adapts to the load, so that each
//! window holds a few thousand samples. An unsampled access costs one atomic load and one step of a
//! random number generator.

use skein_api::load::{Load, RowRates, SeenRow, hottest};
use skein_model::{TableId, locked};
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

/// After this many samples in a window, the sampling rate is halved.
const SAMPLES_PER_STAGE: u32 = 2048;
/// The minimum number of samples needed for a row to count as hot when the sampling rate is
/// reduced. A lower count could occur by chance under uniform load.
const SAMPLES_MIN: u32 = 3;

/// The samples in the current window. The rate fields hold totals until the window ends.
#[derive(Default)]
struct OpenWindow {
    samples: u32,
    cohorts: BTreeMap<usize, RowRates>,
    /// For each sampled row: its cohort, its sample count, and its access totals.
    rows: HashMap<SeenRow, (usize, u32, RowRates)>,
}

/// Samples accesses to rows.
pub struct HotRows {
    /// The sampling mask, `n - 1`. One in `n` accesses is sampled, and `n` is a power of two.
    mask: AtomicU32,
    open: Mutex<OpenWindow>,
    finished: Mutex<Arc<Load>>,
}

/// An xorshift generator. Sampling with a counter could consistently miss rows in a periodic access
/// pattern.
fn draw() -> u32 {
    thread_local! {
        static STATE: Cell<u64> = const { Cell::new(0) };
    }
    let mut state = STATE.get();
    if state == 0 {
        state = RandomState::new().hash_one(0) | 1;
    }
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    STATE.set(state);
    (state >> 32) as u32
}

impl HotRows {
    pub(crate) fn new() -> HotRows {
        HotRows { mask: AtomicU32::new(0), open: Mutex::default(), finished: Mutex::default() }
    }

    /// Records an access. `cohort` is called only if the access is sampled.
    #[inline]
    pub(crate) fn note(
        &self,
        table: TableId,
        key: &[u8],
        writes: bool,
        cohort: impl FnOnce() -> Option<usize>,
    ) {
        let mask = self.mask.load(Ordering::Relaxed);
        if draw() & mask == 0
            && let Some(cohort) = cohort()
        {
            self.sample(cohort, SeenRow::new(table, key), writes, f64::from(mask) + 1.0);
        }
    }

    #[cold]
    fn sample(&self, cohort: usize, row: SeenRow, writes: bool, weight: f64) {
        let (reads, writes) = if writes { (0.0, weight) } else { (weight, 0.0) };
        let mut open = locked(&self.open);
        open.cohorts.entry(cohort).or_default().add(RowRates { reads, writes });
        let (_, samples, totals) = open.rows.entry(row).or_insert((cohort, 0, RowRates::default()));
        *samples += 1;
        totals.add(RowRates { reads, writes });
        open.samples += 1;
        if open.samples.is_multiple_of(SAMPLES_PER_STAGE) {
            self.mask.store(self.mask.load(Ordering::Relaxed) << 1 | 1, Ordering::Relaxed);
        }
    }

    /// Ends the window, which lasted `seconds`, and returns its load.
    pub fn finish_window(&self, seconds: f64) -> Arc<Load> {
        let (window, was_thinned) = {
            let mut open = locked(&self.open);
            let accesses: f64 = open.cohorts.values().map(|it| it.total()).sum();
            let one_in = (accesses / f64::from(SAMPLES_PER_STAGE)).ceil().min(f64::from(1u32 << 30)) as u32;
            let mask = self.mask.swap(one_in.next_power_of_two() - 1, Ordering::Relaxed);
            (std::mem::take(&mut *open), mask != 0)
        };
        let rows =
            window.rows.into_iter().filter(|(_, (_, samples, _))| !was_thinned || SAMPLES_MIN <= *samples);
        let load = Arc::new(Load {
            cohorts: window
                .cohorts
                .into_iter()
                .map(|(cohort, totals)| (cohort, totals.over(seconds)))
                .collect(),
            rows: hottest(
                rows.map(|(row, (cohort, _, totals))| (cohort, row, totals.over(seconds))).collect(),
            ),
        });
        *locked(&self.finished) = load.clone();
        load
    }

    /// The load during the last completed window.
    pub fn last(&self) -> Load {
        Load::clone(&locked(&self.finished))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_api::load::ROWS_PER_COHORT;

    #[test]
    fn a_row_with_three_tenths_of_the_load_is_first_and_few_accesses_are_sampled() {
        let hot = HotRows::new();
        for window in 0..2 {
            let mut sampled = 0;
            for access in 0..100_000u32 {
                let key = if access % 10 < 3 { b"hot!" } else { &access.to_be_bytes() };
                hot.note(TableId(1), key, access % 2 == 0, || {
                    sampled += 1;
                    Some(0)
                });
            }
            let load = hot.finish_window(10.0);
            assert_eq!(load.rows.len(), 1, "rows that were seen once are not hot");
            assert_eq!(load.rows[0].1.key, b"hot!");
            assert!((2200.0..3800.0).contains(&load.rows[0].2.total()), "{load:?}");
            assert!((8500.0..11_500.0).contains(&load.cohorts[&0].total()), "{load:?}");
            assert!(sampled < if window == 0 { 14_000 } else { 2500 }, "{sampled}");
        }
        assert_eq!(*hot.finish_window(10.0), Load::default());
    }

    #[test]
    fn each_cohort_keeps_its_own_hottest_rows_also_when_peers_are_added() {
        let hot = HotRows::new();
        for row in 0..200u8 {
            hot.note(TableId(1), &[row], true, || Some(usize::from(row < 10)));
        }
        hot.finish_window(1.0);
        let mut load = hot.last();
        load.merge(hot.last());
        assert_eq!(load.rows.len(), 10 + ROWS_PER_COHORT);
        assert_eq!((load.rows[0].2.writes, load.cohorts[&0].writes), (2.0, 380.0));
    }
}
