//! The key distributions of YCSB (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB",
//! SoCC 2010, section 5.3).

use crate::rng::Rng;
use std::collections::BTreeSet;

/// YCSB's Zipfian constant.
const THETA: f64 = 0.99;
/// The number of ranks that YCSB's scrambled distribution hashes onto the keys.
pub(super) const SCRAMBLED_RANKS: u64 = 10_000_000_000;

/// A Zipfian distribution over `0..ranks`, in which rank 0 is the most frequent. The method is from
/// Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (SIGMOD 1994).
#[derive(Clone, Debug)]
pub(super) struct Zipfian {
    ranks: u64,
    zeta_two: f64,
    zeta_all: f64,
    eta: f64,
}

/// The sum of `1 / i^THETA` for `i` in `1..=n`. An integral approximates the tail.
fn zeta(n: u64) -> f64 {
    let exact = n.min(32);
    let integral = |to: u64| (to as f64 + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
    (1..=exact).map(|i| (i as f64).powf(-THETA)).sum::<f64>() + (integral(n) - integral(exact))
}

impl Zipfian {
    /// `ranks` must be at least 1.
    pub(super) fn new(ranks: u64) -> Self {
        let (zeta_two, zeta_all) = (zeta(2), zeta(ranks));
        let eta = (1.0 - (2.0 / ranks as f64).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta_all);
        Zipfian { ranks, zeta_two, zeta_all, eta }
    }

    pub(super) fn sample(&self, rng: &mut Rng) -> u64 {
        let uniform = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        let weight = uniform * self.zeta_all;
        if weight < self.zeta_two {
            return u64::from(weight >= 1.0);
        }
        let fraction = (self.eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA));
        ((self.ranks as f64 * fraction) as u64).min(self.ranks - 1)
    }
}

/// Numbers the inserts of a run, so that clients read only rows whose insert has completed.
#[derive(Debug, Default)]
pub(crate) struct Inserts {
    next: u64,
    pending: BTreeSet<u64>,
}

impl Inserts {
    pub(super) fn begin(&mut self) -> u64 {
        self.pending.insert(self.next);
        self.next += 1;
        self.next - 1
    }

    pub(super) fn complete(&mut self, number: u64) {
        self.pending.remove(&number);
    }

    /// All inserts below this number have completed.
    pub(super) fn completed(&self) -> u64 {
        self.pending.first().copied().unwrap_or(self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeta_matches_the_constant_in_ycsb() {
        assert!((zeta(SCRAMBLED_RANKS) - 26.469_028).abs() < 1e-3);
    }

    #[test]
    fn ranks_follow_zipfs_law() {
        for ranks in [1, 2, 3, 1000, 5_000_000] {
            let (zipfian, mut rng) = (Zipfian::new(ranks), Rng::new(1, 1));
            let samples: Vec<u64> = (0..20_000).map(|_| zipfian.sample(&mut rng)).collect();
            assert!(samples.iter().all(|rank| *rank < ranks));
            for top in [1, 2, 100, 10_000] {
                let share = samples.iter().filter(|rank| **rank < top).count() as f64 / 20_000.0;
                let expected = zeta(ranks.min(top)) / zeta(ranks);
                assert!((share - expected).abs() < 0.03, "top {top} of {ranks}: {share}");
            }
        }
    }

    #[test]
    fn a_pending_insert_hides_all_later_inserts() {
        let mut inserts = Inserts::default();
        let (first, second) = (inserts.begin(), inserts.begin());
        inserts.complete(second);
        assert_eq!(inserts.completed(), 0);
        inserts.complete(first);
        assert_eq!(inserts.completed(), 2);
    }
}
