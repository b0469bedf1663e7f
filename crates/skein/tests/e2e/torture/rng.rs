//! Reproducible random numbers from a single seed.

/// A small pseudorandom generator (SplitMix64, Steele et al. 2014).
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed gives the same sequence.
    pub fn of(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Takes the seed from `SKEIN_SEED`, or else the default, and prints it.
    pub fn of_run(default: u64) -> Rng {
        let seed = number_from_environment("SKEIN_SEED").unwrap_or(default);
        eprintln!("SKEIN_SEED={seed}");
        Rng(seed)
    }

    /// Returns a random number.
    pub fn next(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    /// Returns a random number below `end`, which must not be zero.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns true with a probability of `share` percent.
    pub fn percent(&mut self, share: u64) -> bool {
        self.below(100) < share
    }

    /// Creates an independent generator.
    pub fn split(&mut self) -> Rng {
        Rng(self.next())
    }
}

/// Reads a number from an environment variable, if it is set.
pub fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|e| panic!("{name}={text}: {e}")))
}
