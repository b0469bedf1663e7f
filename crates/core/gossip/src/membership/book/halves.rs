//! A list of 32-bit integers with dictionary-encoded upper halves. It is compact when there are few
//! distinct upper halves, as with addresses in a single network.

/// After this many removals, the list checks whether it can use narrower indexes.
const REMOVALS: u8 = 255;

/// The number of elements compared at a time during a search.
const TOGETHER: usize = 64;

/// The sub-block size used to search a block that contains a match.
const FEW: usize = 8;

/// A list of 32-bit integers. Each uses two bytes for its lower half, plus enough bits to index the
/// dictionary of upper halves.
///
/// | upper halves | bits for each number |
/// | --- | --- |
/// | 1; 2; 3 to 4; 5 to 16; 17 to 256 | 16; 17; 18; 20; 24, and two bytes for each upper half |
/// | more | 32 |
#[derive(Clone, Debug, Default)]
pub(super) struct Halves {
    lower: Vec<u16>,
    /// The distinct upper halves, including some that no longer occur; empty if `width` is 16.
    uppers: Vec<u16>,
    /// For each number, a `width`-bit index into `uppers`. If `width` is 16, the upper half is
    /// stored directly instead.
    names: Vec<u16>,
    /// The index width in bits: 0, 1, 2, 4, 8 or 16, so that no index straddles two words.
    width: u8,
    removed: u8,
}

impl Halves {
    pub(super) fn len(&self) -> usize {
        self.lower.len()
    }

    /// Bits per element, excluding the dictionary.
    pub(super) fn bits_each(&self) -> usize {
        16 + usize::from(self.width)
    }

    pub(super) fn get(&self, at: usize) -> u32 {
        let name = self.name_at(at);
        let upper = if self.width == 16 { name } else { self.uppers[usize::from(name)] };
        u32::from(upper) << 16 | u32::from(self.lower[at])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        (0..self.len()).map(|at| self.get(at))
    }

    /// The position of the number.
    pub(super) fn position(&self, number: u32) -> Option<usize> {
        let (upper, lower) = halves(number);
        let name = self.name_of(upper)?;
        // Compare whole blocks without branching, because a message can carry dozens of contacts
        // and each is looked up among hundreds.
        let (blocks, rest) = self.lower.as_chunks();
        for (block, from) in blocks.iter().zip((0..).step_by(TOGETHER)) {
            if has::<TOGETHER>(block, lower)
                && let Some(at) = self.among(from, block, lower, name)
            {
                return Some(at);
            }
        }
        // The remainder is searched as one full block that overlaps the previous one.
        match self.lower.last_chunk::<TOGETHER>() {
            Some(last) if !has(last, lower) => None,
            Some(last) => self.among(self.len() - TOGETHER, last, lower, name),
            None => self.among(0, rest, lower, name),
        }
    }

    /// Searches `known`, a slice that starts at position `from`, for the number with this lower
    /// half and dictionary index. Returns the number's position.
    fn among(&self, from: usize, known: &[u16], lower: u16, name: u16) -> Option<usize> {
        let is = |at: &usize| self.lower[*at] == lower && self.name_at(*at) == name;
        let (few, rest) = known.as_chunks();
        let found = few.iter().zip((from..).step_by(FEW)).filter(|(few, _)| has::<FEW>(few, lower));
        let end = from + known.len();
        found
            .into_iter()
            .find_map(|(_, at)| (at..at + FEW).find(is))
            .or_else(|| (end - rest.len()..end).find(is))
    }

    /// Appends a number. If the list is full, reserves room for `spare` more numbers, because the
    /// usual doubling would waste memory permanently.
    pub(super) fn push(&mut self, number: u32, spare: usize) {
        let (upper, lower) = halves(number);
        let name = match self.name_of(upper) {
            Some(name) => name,
            None => self.add_name(upper),
        };
        let at = self.lower.len();
        if self.lower.capacity() == at {
            self.lower.reserve_exact(spare.max(1));
        }
        self.lower.push(lower);
        self.make_room(self.lower.capacity());
        self.set_name(at, name);
    }

    pub(super) fn swap(&mut self, one: usize, other: usize) {
        self.lower.swap(one, other);
        let (first, second) = (self.name_at(one), self.name_at(other));
        self.set_name(one, second);
        self.set_name(other, first);
    }

    /// Removes and returns the number at a position; the last number takes its place.
    pub(super) fn swap_remove(&mut self, at: usize) -> u32 {
        let number = self.get(at);
        let last = self.len() - 1;
        self.swap(at, last);
        self.lower.pop();
        if self.width > 0 {
            self.removed += 1;
            if self.removed == REMOVALS {
                self.removed = 0;
                self.recode(None);
            }
        }
        number
    }

    /// Releases unused memory.
    pub(super) fn shrink(&mut self) {
        self.lower.shrink_to_fit();
        self.recode(None);
    }

    /// Prefetches each cache line that a search needs; see
    /// [`GossipNode::touch`](crate::GossipNode::touch).
    pub(super) fn touch(&self) -> u64 {
        self.lower.iter().step_by(32).fold(0, |sum, lower| sum ^ u64::from(*lower))
    }

    /// Heap usage, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        (self.lower.capacity() + self.uppers.capacity() + self.names.capacity()) * size_of::<u16>()
    }

    /// The dictionary index for an upper half, if present.
    fn name_of(&self, upper: u16) -> Option<u16> {
        if self.width == 16 {
            return Some(upper);
        }
        self.uppers.iter().position(|it| *it == upper).map(|at| at as u16)
    }

    fn add_name(&mut self, upper: u16) -> u16 {
        if self.width < 16 && self.uppers.len() < 1 << self.width {
            self.uppers.reserve_exact(1);
            self.uppers.push(upper);
        } else {
            self.recode(Some(upper));
        }
        self.name_of(upper).unwrap_or_default()
    }

    /// Rebuilds the dictionary from the upper halves still in use, plus `more`.
    fn recode(&mut self, more: Option<u16>) {
        let all: Vec<u16> = self.iter().map(|number| halves(number).0).collect();
        let mut uppers: Vec<u16> = all.iter().copied().chain(more).collect();
        uppers.sort_unstable();
        uppers.dedup();
        uppers.shrink_to_fit();
        self.width = match uppers.len() {
            0..=1 => 0,
            2 => 1,
            3..=4 => 2,
            5..=16 => 4,
            17..=256 => 8,
            _ => 16,
        };
        self.uppers = if self.width == 16 { Vec::new() } else { uppers };
        self.names = Vec::new();
        self.make_room(self.lower.capacity());
        for (at, upper) in all.into_iter().enumerate() {
            if let Some(name) = self.name_of(upper) {
                self.set_name(at, name);
            }
        }
    }

    /// Makes room for the indexes of `count` numbers.
    fn make_room(&mut self, count: usize) {
        let words = (count * usize::from(self.width)).div_ceil(16);
        if self.names.len() < words {
            self.names.reserve_exact(words - self.names.len());
            self.names.resize(words, 0);
        }
    }

    fn name_at(&self, at: usize) -> u16 {
        if self.width == 0 {
            return 0;
        }
        let bit = at * usize::from(self.width);
        self.names[bit / 16] >> (bit % 16) & self.mask()
    }

    fn set_name(&mut self, at: usize, name: u16) {
        if self.width > 0 {
            let (bit, mask) = (at * usize::from(self.width), self.mask());
            let word = &mut self.names[bit / 16];
            *word = *word & !(mask << (bit % 16)) | name << (bit % 16);
        }
    }

    fn mask(&self) -> u16 {
        u16::MAX >> (16 - self.width)
    }
}

/// Whether `known` contains the number.
#[inline]
fn has<const N: usize>(known: &[u16; N], number: u16) -> bool {
    known.iter().fold(0, |found, known| found | u16::from(*known == number)) != 0
}

fn halves(number: u32) -> (u16, u16) {
    ((number >> 16) as u16, number as u16)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn numbers_of_few_networks_take_little_more_than_two_bytes_each() {
        for (networks, bits) in [(1, 16), (2, 17), (4, 18), (16, 20), (256, 24), (257, 32)] {
            let mut halves = Halves::default();
            (0..600_u32).for_each(|at| halves.push((at % networks) << 16 | at, 600 - at as usize));
            assert_eq!(halves.bits_each(), bits);
            let names = if bits < 32 { 2 * networks as usize } else { 0 };
            assert_eq!(halves.heap_bytes(), (600 * bits).div_ceil(16) * 2 + names, "{networks} networks");
        }
    }

    #[test]
    fn networks_that_occur_no_more_take_no_bits() {
        let mut halves = Halves::default();
        (0..600_u32).for_each(|at| halves.push(at << 16, 600));
        (0..600_u32).for_each(|at| halves.push(at, 600));
        while halves.len() > 600 {
            halves.swap_remove(0);
            let place = halves.iter().position(|number| number > 0xFFFF).unwrap_or(0);
            halves.swap(0, place);
        }
        halves.shrink();
        assert_eq!((halves.bits_each(), halves.heap_bytes()), (16, 600 * 2 + 2));
    }

    proptest! {
        /// Checks the list against a plain `Vec`.
        #[test]
        fn it_is_a_list_of_numbers(
            networks in prop::sample::select(vec![1_u32, 2, 3, 5, 17, 300]),
            steps in prop::collection::vec((0_u8..8, any::<u32>(), any::<u32>()), 0..800),
        ) {
            let (mut halves, mut list) = (Halves::default(), Vec::new());
            for (what, one, other) in steps {
                let number = ((one % networks) << 16) | (other % 50);
                match what {
                    0..=4 => {
                        halves.push(number, other as usize % 20);
                        list.push(number);
                    }
                    5 if !list.is_empty() => {
                        let (one, other) = (one as usize % list.len(), other as usize % list.len());
                        halves.swap(one, other);
                        list.swap(one, other);
                    }
                    6 if !list.is_empty() => {
                        let at = one as usize % list.len();
                        prop_assert_eq!(halves.swap_remove(at), list.swap_remove(at));
                    }
                    7 if one % 20 == 0 => halves.shrink(),
                    _ => {}
                }
                let place = halves.position(number);
                prop_assert_eq!(place, list.iter().position(|it| *it == number));
            }
            prop_assert_eq!(halves.iter().collect::<Vec<_>>(), list);
        }
    }
}
