//! SplitMix64, after Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators"
//! (2014). It gives the same sequence on every machine, and is not cryptographically secure.

const GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;

/// A bijective mixing function in which each output bit depends on all input bits. It must not
/// change, because stored IDs and gossip messages depend on its results.
#[inline]
pub fn mix(value: u64) -> u64 {
    let z = value.wrapping_add(GAMMA);
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Advances the state, and returns 64 pseudorandom bits.
#[inline]
pub fn next(state: &mut u64) -> u64 {
    mix(std::mem::replace(state, state.wrapping_add(GAMMA)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_sequence_is_that_of_the_reference_implementation() {
        let mut state = 0;
        let first = [(); 2].map(|()| super::next(&mut state));
        assert_eq!(first, [0xE220_A839_7B1D_CDAF, 0x6E78_9E6A_A1B9_65F4]);
    }
}
