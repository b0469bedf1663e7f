//! The index for range-based set reconciliation. It orders elements by a hash of their names, and
//! provides the sum of their fingerprints over any range.
//!
//! Two peers find their differences by comparing the sums of sixteen subranges, then recursing into
//! each subrange that differs. The ranges follow Meyer, "Range-Based Set Reconciliation" (2023).
//! The incremental sums follow Bellare and Micciancio, "Incremental Cryptographic Hashing" (1997),
//! but are not resistant to attacks. The total is always maintained incrementally. Above
//! [`BUCKETS_FROM`] elements, so are the sums of 256 ranges. Sums of narrower ranges are computed
//! on demand, which visits at most about 1/256 of the elements.

use super::item::Item;
use super::version::Version;
use skein_model::HostId;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The element count above which the sums of 256 ranges are maintained incrementally. These sums
/// use 2 KiB.
const BUCKETS_FROM: usize = 256;

/// The position in the hash space (*place*) of a peer's record: a bijective hash of its ID (the
/// finaliser of Appleby's MurmurHash3, public domain). It spreads adjacent IDs over all ranges, and
/// no two peers share a place.
pub fn place_of(host: HostId) -> u64 {
    mix(host.0)
}

/// The finaliser of MurmurHash3: a bijection in which each input bit flips half of the output bits
/// on average.
pub fn mix(mut x: u64) -> u64 {
    x ^= x >> 33;
    x = x.wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    x ^= x >> 33;
    x = x.wrapping_mul(0xC4CE_B9FE_1A85_EC53);
    x ^ (x >> 33)
}

/// A salted three-byte digest of a sum or fingerprint. If two different sums collide in one
/// exchange (one chance in 16 million), the next exchange tells them apart.
pub fn short(sum: u64, salt: u16) -> u32 {
    (mix(sum ^ u64::from(salt).wrapping_mul(0x9E37_79B9_7F4A_7C15)) >> 40) as u32
}

/// A range of the hash space: all positions that start with the same nibbles. Depth 0 covers the
/// whole space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix {
    /// The prefix, in the most significant nibbles. The remaining bits are zero.
    pub bits: u64,
    /// The number of nibbles, at most [`DEPTH_MAX`].
    pub depth: u8,
}

/// The maximum depth of a range.
pub const DEPTH_MAX: u8 = 12;

impl Prefix {
    /// The whole hash space.
    pub const ALL: Prefix = Prefix { bits: 0, depth: 0 };

    /// Returns the subrange with index `at` (out of sixteen), or `None` at the maximum depth.
    pub fn child(self, at: usize) -> Option<Prefix> {
        (self.depth < DEPTH_MAX).then(|| Prefix {
            bits: self.bits | ((at as u64 & 15) << (60 - 4 * u32::from(self.depth))),
            depth: self.depth + 1,
        })
    }

    /// The mask of the bits below the prefix.
    pub fn below(self) -> u64 {
        match self.depth {
            0 => u64::MAX,
            depth => u64::MAX >> (4 * u32::from(depth)),
        }
    }

    /// The first and last hash position of the range.
    pub fn range(self) -> RangeInclusive<u64> {
        self.bits..=(self.bits | self.below())
    }
}

/// An element of a [`Forest`].
pub trait Element {
    /// A hash of all state that must match across peers; never 0.
    fn fingerprint(&self) -> u64;
    /// The version; the newer of two elements wins.
    fn version(&self) -> Version;
    /// The delta needed by a peer that has version `since`, or the whole element for
    /// [`Version::NONE`].
    fn item(&self, since: Version) -> Item;
    /// Heap usage, in bytes.
    fn heap_bytes(&self) -> usize;
}

/// Elements indexed by hash position, and their sums.
#[derive(Debug)]
pub struct Forest<V> {
    elements: BTreeMap<u64, V>,
    /// One sum for each value of the hash position's first byte; empty while there are few
    /// elements.
    buckets: Vec<u64>,
    sum: u64,
}

impl<V> Default for Forest<V> {
    fn default() -> Self {
        Self { elements: BTreeMap::new(), buckets: Vec::new(), sum: 0 }
    }
}

impl<V: Element> Forest<V> {
    /// The sum of all fingerprints; 0 when empty.
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// The element at a hash position.
    pub fn get(&self, place: u64) -> Option<&V> {
        self.elements.get(&place)
    }

    /// Inserts an element and returns the previous one at this hash position.
    pub fn insert(&mut self, place: u64, element: V) -> Option<V> {
        let fingerprint = element.fingerprint();
        let old = self.elements.insert(place, element);
        let less = old.as_ref().map_or(0, V::fingerprint);
        self.add(place, fingerprint.wrapping_sub(less));
        if self.buckets.is_empty() && self.elements.len() > BUCKETS_FROM {
            self.buckets = vec![0; 256];
            for (place, element) in &self.elements {
                let bucket = &mut self.buckets[(place >> 56) as usize];
                *bucket = bucket.wrapping_add(element.fingerprint());
            }
        }
        old
    }

    /// Removes an element.
    pub fn remove(&mut self, place: u64) -> Option<V> {
        let old = self.elements.remove(&place)?;
        self.add(place, old.fingerprint().wrapping_neg());
        if self.elements.len() < BUCKETS_FROM / 2 {
            self.buckets = Vec::new();
        }
        Some(old)
    }

    fn add(&mut self, place: u64, amount: u64) {
        self.sum = self.sum.wrapping_add(amount);
        if let Some(bucket) = self.buckets.get_mut((place >> 56) as usize) {
            *bucket = bucket.wrapping_add(amount);
        }
    }

    /// The sums of a range's sixteen subranges.
    pub fn subranges(&self, prefix: Prefix) -> [u64; 16] {
        let mut subranges = [0_u64; 16];
        if prefix.depth < 2 && !self.buckets.is_empty() {
            let first = (prefix.bits >> 56) as usize;
            let (count, shift) = if prefix.depth == 0 { (256, 4) } else { (16, 0) };
            for (at, sum) in self.buckets[first..first + count].iter().enumerate() {
                subranges[at >> shift] = subranges[at >> shift].wrapping_add(*sum);
            }
            return subranges;
        }
        let shift = 60 - 4 * u32::from(prefix.depth);
        for (place, element) in self.elements.range(prefix.range()) {
            let part = &mut subranges[(place >> shift & 15) as usize];
            *part = part.wrapping_add(element.fingerprint());
        }
        subranges
    }

    /// The elements of a range, in ascending order of hash position.
    pub fn range(&self, prefix: Prefix) -> impl Iterator<Item = (u64, &V)> {
        self.elements.range(prefix.range()).map(|(place, element)| (*place, element))
    }

    /// Whether a range holds at most `max` elements.
    pub fn at_most(&self, prefix: Prefix, max: usize) -> bool {
        self.elements.range(prefix.range()).nth(max).is_none()
    }

    /// The first element at or after a hash position; wraps around at the end.
    pub fn from(&self, place: u64) -> Option<&V> {
        self.elements
            .range(place..)
            .next()
            .or_else(|| self.elements.first_key_value())
            .map(|(_, element)| element)
    }

    /// All elements, in ascending order of hash position.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        self.elements.iter().map(|(place, element)| (*place, element))
    }

    /// Heap usage in bytes, including about a third extra for partially filled tree nodes.
    pub fn heap_bytes(&self) -> usize {
        let each = size_of::<V>() + size_of::<u64>();
        let nodes = (self.elements.len() * each).div_ceil(3) * 4;
        nodes + 8 * self.buckets.capacity() + self.elements.values().map(V::heap_bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    struct Number(u64);

    impl Element for Number {
        fn fingerprint(&self) -> u64 {
            mix(self.0) | 1
        }
        fn version(&self) -> Version {
            Version { incarnation: 0, counter: self.0 }
        }
        fn item(&self, _: Version) -> Item {
            Item::Gone { host: HostId(self.0), version: self.version() }
        }
        fn heap_bytes(&self) -> usize {
            0
        }
    }

    proptest! {
        #[test]
        fn sums_kept_by_step_are_those_added_up_anew(
            steps in prop::collection::vec((0_u64..700, 0_u64..3), 0..1500),
            depth in 0_u8..4, somewhere: u64,
        ) {
            let mut forest = Forest::default();
            for (name, value) in steps {
                match value {
                    0 => drop(forest.remove(mix(name))),
                    value => drop(forest.insert(mix(name), Number(value))),
                }
            }
            let all = forest.iter().fold(0_u64, |sum, (_, it)| sum.wrapping_add(it.fingerprint()));
            prop_assert_eq!(forest.sum(), all);
            let mut prefix = Prefix::ALL;
            for at in 0..depth {
                prefix = prefix.child((somewhere >> (4 * at) & 15) as usize).unwrap();
            }
            let subranges = forest.subranges(prefix);
            for (at, part) in subranges.into_iter().enumerate() {
                let child = prefix.child(at).unwrap();
                let sum = forest.range(child).fold(0_u64, |sum, (_, it)| sum.wrapping_add(it.fingerprint()));
                prop_assert_eq!(part, sum, "part {} of {:?}", at, prefix);
            }
        }
    }

    #[test]
    fn every_place_is_in_exactly_one_part_of_a_range() {
        let parent = Prefix::ALL.child(7).and_then(|it| it.child(3)).unwrap();
        let place = 0x73C5_0000_0000_0001;
        let inside: Vec<_> =
            (0..16).filter(|at| parent.child(*at).unwrap().range().contains(&place)).collect();
        assert_eq!(inside, [0xC]);
    }
}
