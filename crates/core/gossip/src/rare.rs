//! Lazily allocated state. Rarely used components occupy only a pointer until they are first
//! modified.

use std::ops::{Deref, DerefMut};

/// A type with a static empty value.
pub(crate) trait Empty: Default + 'static {
    /// Equal to `Self::default()`.
    const EMPTY: &'static Self;
}

/// A value that is allocated when it is first changed.
#[derive(Debug, Default)]
pub(crate) struct Rare<T>(Option<Box<T>>);

impl<T> Rare<T> {
    /// Returns a mutable reference to the value, if it has been allocated; never allocates.
    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }
}

impl<T: Empty> Deref for Rare<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for Rare<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Empty for u64 {
        const EMPTY: &'static Self = &0;
    }

    #[test]
    fn a_part_takes_memory_when_it_is_first_changed() {
        let mut part = Rare::<u64>::default();
        assert_eq!((*part, part.get_mut().is_none(), size_of_val(&part)), (0, true, 8));
        *part += 1;
        assert_eq!((*part, part.get_mut().copied()), (1, Some(1)));
    }
}
