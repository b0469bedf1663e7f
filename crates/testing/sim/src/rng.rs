//! The seeded pseudorandom number generator of a run: SplitMix64, with an independent stream for
//! each component.

/// A stream of random numbers. Each component forks its own named stream, so that its numbers do
/// not depend on what other components do.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a stream from a seed.
    pub fn new(seed: u64) -> Rng {
        // Scramble the seed, so that neighbouring seeds have unrelated states.
        let mut rng = Rng(seed ^ 0x5ee1_c0de_5ee1_c0de);
        Rng(rng.draw())
    }

    /// Forks an independent stream.
    pub fn fork(&self, name: &str, number: u64) -> Rng {
        let mut state = self.0;
        for byte in name.bytes().chain(number.to_le_bytes()) {
            state = Rng(state ^ u64::from(byte)).draw();
        }
        Rng(state)
    }

    /// The next 64 random bits: SplitMix64 by Steele, Lea and Flood (2014).
    pub fn draw(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    /// A number below `n`; 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        match n {
            0 => 0,
            n => self.draw() % n,
        }
    }

    /// A number from `low` to `high`, both inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// True with probability 1/`n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// A random element; `None` if there is none.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        let place = self.below(of.len() as u64);
        of.get(place as usize)
    }

    /// At most `count` random elements, in random order.
    pub fn sample<T: Clone>(&mut self, of: &[T], count: usize) -> Vec<T> {
        let mut left = of.to_vec();
        let mut taken = Vec::new();
        while taken.len() < count && !left.is_empty() {
            taken.push(left.swap_remove(self.below(left.len() as u64) as usize));
        }
        taken
    }
}
