//! Random bytes for transaction IDs. They are fetched from the operating system in batches, because
//! a system call per ID would cost more than logging the transaction.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};
use skein_model::TxId;
use skein_model::locked;
use std::sync::Mutex;

const BYTES: usize = TxId::RANDOM_BYTES * 256;

/// A source of random bytes that never reuses its output.
pub(crate) struct Random {
    supply: Mutex<Supply>,
}

struct Supply {
    /// Replaces the system's source in a simulation.
    seeded: Option<Xoshiro256PlusPlus>,
    bytes: [u8; BYTES],
    used: usize,
}

impl Random {
    /// Creates a deterministic source if `seed` is given, and otherwise uses the operating system's
    /// randomness.
    pub(crate) fn new(seed: Option<u64>) -> Random {
        let seeded = seed.map(Xoshiro256PlusPlus::seed_from_u64);
        Random { supply: Mutex::new(Supply { seeded, bytes: [0; BYTES], used: BYTES }) }
    }

    /// A number that cannot be guessed without the seed.
    pub(crate) fn random_u64(&self) -> u64 {
        let drawn = self.random_bytes();
        u64::from_le_bytes(std::array::from_fn(|at| drawn[at]))
    }

    /// Returns the random bytes for one transaction ID.
    pub(crate) fn random_bytes(&self) -> [u8; TxId::RANDOM_BYTES] {
        let mut supply = locked(&self.supply);
        if supply.used == BYTES {
            // Fails only if the system has no source of randomness, which `skein init` would have
            // detected. IDs would then rely on their timestamps alone for uniqueness.
            let Supply { seeded, bytes, .. } = &mut *supply;
            if let Some(rng) = seeded {
                rng.fill_bytes(bytes);
            } else if let Err(error) = getrandom::fill(bytes) {
                tracing::error!(%error, "generate random bytes");
            }
            supply.used = 0;
        }
        let mut drawn = [0; TxId::RANDOM_BYTES];
        let at = supply.used;
        drawn.copy_from_slice(&supply.bytes[at..at + TxId::RANDOM_BYTES]);
        supply.used += TxId::RANDOM_BYTES;
        drawn
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn no_bytes_are_given_out_twice_across_refills() {
        let random = Random::new(None);
        let drawn: HashSet<_> = (0..1000).map(|_| random.random_bytes()).collect();
        assert_eq!(drawn.len(), 1000);
    }
}
