//! The SplitMix64 pseudorandom number generator used by workloads. Each client has its own
//! generator, derived from the run's seed.

/// SplitMix64: eight bytes of state, a few instructions per number, and the same sequence on every
/// machine.
///
/// Source: Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators" (2014).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from `seed` and a `stream` number, such as the client number.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = Rng(seed ^ stream.wrapping_mul(0xD1B5_4A32_D192_ED03));
        // Advance once, so that neighbouring streams do not start in neighbouring states.
        rng.0 = rng.next_u64();
        rng
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    /// Returns an almost uniformly distributed number below `bound`, or 0 if `bound` is 0.
    ///
    /// Uses multiply and shift. The bias is at most `bound / 2^64`, which is irrelevant for a
    /// workload.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_and_stream_draw_the_same_numbers() {
        let (mut a, mut b) = (Rng::new(7, 3), Rng::new(7, 3));
        for _ in 0..100 {
            assert_eq!(a.next_u64(), b.next_u64());
        }
    }

    #[test]
    fn another_stream_draws_other_numbers() {
        let draws = |stream| {
            let mut rng = Rng::new(7, stream);
            [rng.next_u64(), rng.next_u64()]
        };
        assert_ne!(draws(0), draws(1));
        assert_ne!(draws(1), draws(2));
    }

    #[test]
    fn below_reaches_every_number_under_its_bound_and_none_other() {
        let mut rng = Rng::new(1, 1);
        let mut seen = [false; 10];
        for _ in 0..1000 {
            seen[rng.below(10) as usize] = true;
        }
        assert_eq!(seen, [true; 10]);
        assert_eq!(rng.below(1), 0);
        assert_eq!(rng.below(0), 0);
    }
}
