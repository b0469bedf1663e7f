//! A fingerprint index that stores one byte of each row's key. A search scans one contiguous block
//! of memory and then almost always reads only the matching row.

/// The number of fingerprints stored inline, which covers the active origins in most overlays.
const INLINE: usize = 24;

/// One byte of the key of each row.
#[derive(Debug, Default)]
pub struct Index {
    first: [u8; INLINE],
    /// The key bytes of the rows that do not fit inline.
    #[expect(clippy::box_collection, reason = "few peers outgrow the inline array")]
    rest: Option<Box<Vec<u8>>>,
}

impl Index {
    /// Searches the first `len` rows and returns those that may match this key, in ascending order.
    /// There are no false negatives.
    #[inline]
    pub fn places(&self, key: u32, len: usize) -> impl Iterator<Item = usize> {
        let byte = key as u8;
        let mut same = 0_u32;
        for (at, first) in self.first.iter().enumerate() {
            same |= u32::from(*first == byte) << at;
        }
        same &= u32::MAX >> (32 - len.min(INLINE)).min(31);
        if len == 0 {
            same = 0;
        }
        let first = std::iter::from_fn(move || {
            let at = (same != 0).then(|| same.trailing_zeros() as usize);
            same &= same.wrapping_sub(1);
            at
        });
        let rest = self.rest.iter().flat_map(|rest| rest.iter()).zip(INLINE..len);
        first.chain(rest.filter(move |(one, _)| **one == byte).map(|(_, at)| at))
    }

    /// Sets the key of the row at this index, which may be the first unused index.
    pub fn set(&mut self, at: usize, key: u32) {
        match self.first.get_mut(at) {
            Some(byte) => *byte = key as u8,
            None => {
                let rest = self.rest.get_or_insert_default();
                match rest.get_mut(at - INLINE) {
                    Some(byte) => *byte = key as u8,
                    None => {
                        super::grow(rest);
                        rest.push(key as u8);
                    }
                }
            }
        }
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.rest.as_ref().map_or(0, |rest| size_of::<Vec<u8>>() + rest.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_key_is_found_where_it_was_put(keys in prop::collection::vec(any::<u16>(), 1..90), again in 0_usize..90) {
            let (mut index, mut rows) = (Index::default(), Vec::new());
            for key in keys {
                let key = u32::from(key);
                // Occasionally change an existing row's key.
                let at = if rows.len() > again { again } else { rows.len() };
                index.set(at, key);
                if at == rows.len() { rows.push(key) } else { rows[at] = key }
                for wanted in rows.iter().chain(&[7]) {
                    let found = index.places(*wanted, rows.len()).find(|at| rows[*at] == *wanted);
                    prop_assert_eq!(found, rows.iter().position(|row| row == wanted));
                }
                prop_assert_eq!(index.places(key, 0).next(), None);
            }
        }
    }
}
