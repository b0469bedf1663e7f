//! A blocked Bloom filter that tracks the keys seen in a file, using bounded memory. False
//! positives are possible, but false negatives are not.

use std::hash::Hasher as _;

/// The maximum filter size, which is enough for about 30 million keys. Beyond that, the false
/// positive rate increases.
const BYTES_MAX: u64 = 64 << 20;
const BYTES_MIN: u64 = 64 << 10;

/// A Bloom filter that uses three bits of one word for each key.
#[derive(Debug)]
pub struct SeenKeys {
    /// The filter's bit array. Its length is a power of two.
    words: Vec<u64>,
}

impl SeenKeys {
    /// Creates a filter sized for a file of `file_bytes` bytes. Pass 0 if the size is unknown.
    pub fn new(file_bytes: u64) -> SeenKeys {
        // A row occupies roughly 32 bytes or more, and 16 bits per row keeps the false positive
        // rate low.
        let bytes = if file_bytes == 0 { BYTES_MAX } else { (file_bytes / 16).clamp(BYTES_MIN, BYTES_MAX) };
        // The operating system allocates zeroed pages lazily, so untouched parts of the filter use
        // no memory.
        SeenKeys { words: vec![0; (bytes / 8).next_power_of_two() as usize] }
    }

    /// Adds a key. Returns whether it may have been added before.
    pub fn add(&mut self, key: &[u8]) -> bool {
        let mut hasher = std::hash::DefaultHasher::new();
        hasher.write(key);
        let hash = hasher.finish();
        let bits = 1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63);
        let at = (hash >> 32) as usize & (self.words.len() - 1);
        let seen = self.words[at] & bits == bits;
        self.words[at] |= bits;
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_was_added_is_known_and_few_others_seem_to_be() {
        let mut seen = SeenKeys::new(32 * 100_000);
        let mistaken = (0..100_000u32).filter(|key| seen.add(&key.to_be_bytes())).count();
        assert!(mistaken < 2_000, "{mistaken}");
        assert!((0..100_000u32).all(|key| seen.add(&key.to_be_bytes())));
    }
}
