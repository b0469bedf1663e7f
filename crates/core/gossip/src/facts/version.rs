//! Version numbers (an incarnation and a counter) that order a peer's changes, including across
//! restarts.

use crate::wire::{DecodeError, Reader, Writer};

/// The maximum incarnation. This limit and `COUNTER_MAX` exceed any value reached in normal
/// operation, so an owner can always supersede a forged version of its facts.
pub const INCARNATION_MAX: u64 = 1 << 60;

/// The maximum counter; one change per microsecond takes nine years to reach it.
pub const COUNTER_MAX: u64 = 1 << 48;

/// The version of a peer's facts, or of a setting (whose incarnation is 0).
///
/// Versions are ordered by incarnation, which increases each time the owner starts, and then by
/// counter, which increases with each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    /// The owner's incarnation.
    pub incarnation: u64,
    /// The change number within the incarnation, starting at 1.
    pub counter: u64,
}

impl Version {
    /// Lower than every real version; stands for "no data".
    pub const NONE: Version = Version { incarnation: 0, counter: 0 };

    /// The owner's next version. When the counter is exhausted, the incarnation is incremented.
    pub fn next(self) -> Version {
        match self.counter.checked_add(1) {
            Some(counter) if counter <= COUNTER_MAX => Version { counter, ..self },
            _ => Version { incarnation: self.incarnation.saturating_add(1), counter: 1 },
        }
    }

    /// `| incarnation: varint | counter: varint |`
    pub(super) fn write(self, writer: &mut Writer) {
        writer.varint(self.incarnation);
        writer.varint(self.counter);
    }

    /// Reads the version of a record or a setting. The catalog assigns the versions of settings, so
    /// any number is valid.
    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let incarnation = bounded(reader.varint("an incarnation")?, INCARNATION_MAX, "an incarnation")?;
        Ok(Version { incarnation, counter: reader.varint("a counter")? })
    }

    /// Reads the version of a record.
    pub(super) fn read_owners(reader: &mut Reader) -> Result<Self, DecodeError> {
        let version = Version::read(reader)?;
        if version.counter == 0 || version.counter > COUNTER_MAX {
            return Err(DecodeError::Range("a counter"));
        }
        Ok(version)
    }
}

/// Returns the value, or an error if it exceeds the maximum that a valid sender would write.
pub(super) fn bounded(value: u64, max: u64, what: &'static str) -> Result<u64, DecodeError> {
    if value <= max { Ok(value) } else { Err(DecodeError::Range(what)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_go_on_after_the_last_counter() {
        let last = Version { incarnation: 3, counter: COUNTER_MAX };
        assert_eq!(last.next(), Version { incarnation: 4, counter: 1 });
        assert!(last < last.next());
        assert!(Version::NONE < Version::NONE.next());
    }
}
