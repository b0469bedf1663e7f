//! Messages for replicating facts and settings, and their wire format.
//!
//! ```text
//! 0x30 Digest   | sum of the records: u64 | sum of the settings: u64 |
//! 0x31 Same     |
//! 0x32 Ranges   | set: u8 | salt: u16 | ranges |
//!      range    | prefix | which parts are not empty: u16 | 3 bytes of the sum of each of them |
//! 0x33 Listing  | set: u8 | salt: u16 | lists |
//!      list     | prefix | count: varint | elements in ascending order of places |
//!      element  | place without the prefix's whole bytes: 2 to 8, be | 3 bytes of fingerprint |
//! 0x34 Have     | set: u8, +2 if the fingerprints differ | elements |
//!      element  | place: u64 be | incarnation: varint | counter: varint |
//! 0x35 Items    | 1 if there is more to come, else 0: u8 | items, see [`super::item`] |
//! 0x36 Probe    |
//! 0x37 Answer   |
//! prefix        | depth in nibbles: u8 | the nibbles, padded with zeros to whole bytes |
//! ```
//!
//! `set` is 0 for records and 1 for settings. The ranges in a message are in ascending order and do
//! not overlap.

use super::forest::{DEPTH_MAX, Prefix};
use super::item::{Item, read_all};
use super::version::Version;
use crate::wire::{DecodeError, Reader, Writer};
use bytes::Bytes;

/// Message tags.
pub mod tag {
    /// The tag for [`super::FactsMessage::Digest`]. The other tags are also named after their
    /// variants.
    pub const DIGEST: u8 = 0x30;
    /// Reports that the sums match.
    pub const SAME: u8 = 0x31;
    /// Carries subrange sums.
    pub const RANGES: u8 = 0x32;
    /// Lists all elements in the given ranges.
    pub const LISTING: u8 = 0x33;
    /// The versions that the sender has.
    pub const HAVE: u8 = 0x34;
    /// Records, changes and settings.
    pub const ITEMS: u8 = 0x35;
    /// A liveness probe for a peer that may have left.
    pub const PROBE: u8 = 0x36;
    /// The response to a probe.
    pub const ANSWER: u8 = 0x37;
}

/// The two replicated sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Set {
    /// The records of all peers.
    Records,
    /// The settings.
    Settings,
}

/// A range and the sums of its sixteen subranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// The range.
    pub prefix: Prefix,
    /// A three-byte digest of each subrange's sum; `None` for an empty subrange.
    pub subranges: [Option<u32>; 16],
}

/// All elements that one peer has in a range: hash positions in ascending order, each with three
/// bytes of its fingerprint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The range.
    pub prefix: Prefix,
    /// The elements.
    pub elements: Vec<(u64, u32)>,
}

/// An anti-entropy or probe message. See the module documentation for the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FactsMessage {
    /// Starts an exchange.
    Digest {
        /// The sum of the fingerprints of all records.
        records: u64,
        /// The sum of the fingerprints of all settings.
        settings: u64,
    },
    /// Both sums are equal.
    Same,
    /// Subrange sums for the ranges in which the two sides differ.
    Ranges {
        /// The set being compared.
        set: Set,
        /// The salt used to shorten the sums to digests.
        salt: u16,
        /// The ranges.
        ranges: Vec<Range>,
    },
    /// All of the sender's elements in the ranges where the two sides differ.
    Listing {
        /// The set being compared.
        set: Set,
        /// The salt used to shorten the fingerprints to digests.
        salt: u16,
        /// The ranges.
        lists: Vec<List>,
    },
    /// The versions that the sender has.
    Have {
        /// The set being compared.
        set: Set,
        /// Whether the fingerprints differ. If so, the receiver must send its element even if the
        /// versions are equal.
        differ: bool,
        /// Hash positions and versions.
        elements: Vec<(u64, Version)>,
    },
    /// Some or all of the items that the receiver lacks.
    Items {
        /// There are more items: the receiver should start another exchange after applying these.
        more: bool,
        /// The items.
        items: Vec<Item>,
    },
    /// A liveness probe for a peer that may have left.
    Probe,
    /// The response to a probe.
    Answer,
}

impl FactsMessage {
    /// Encodes the message, tag first.
    pub fn encode(&self) -> Bytes {
        let writer = match self {
            FactsMessage::Digest { records, settings } => {
                let mut writer = Writer::new(tag::DIGEST, 17);
                writer.u64(*records);
                writer.u64(*settings);
                writer
            }
            FactsMessage::Same => Writer::new(tag::SAME, 1),
            FactsMessage::Ranges { set, salt, ranges } => {
                let mut writer = salted(tag::RANGES, *set, *salt, 58 * ranges.len());
                ranges.iter().for_each(|range| range.write(&mut writer));
                writer
            }
            FactsMessage::Listing { set, salt, lists } => {
                let mut writer = salted(tag::LISTING, *set, *salt, 64 * lists.len());
                lists.iter().for_each(|list| list.write(&mut writer));
                writer
            }
            FactsMessage::Have { set, differ, elements } => {
                let mut writer = Writer::new(tag::HAVE, 2 + 20 * elements.len());
                writer.u8(set.byte() | u8::from(*differ) << 1);
                for (place, version) in elements {
                    writer.raw(&place.to_be_bytes());
                    version.write(&mut writer);
                }
                writer
            }
            FactsMessage::Items { more, items } => {
                let mut writer =
                    Writer::new(tag::ITEMS, 2 + items.iter().map(Item::bytes_about).sum::<usize>());
                writer.u8(u8::from(*more));
                items.iter().for_each(|item| item.write(&mut writer));
                writer
            }
            FactsMessage::Probe => Writer::new(tag::PROBE, 1),
            FactsMessage::Answer => Writer::new(tag::ANSWER, 1),
        };
        writer.finish()
    }

    /// Decodes the message with this tag. Returns [`DecodeError`] for input that this protocol
    /// version would never produce.
    pub fn decode(tag: u8, mut reader: Reader) -> Result<Self, DecodeError> {
        let message = match tag {
            tag::DIGEST => {
                FactsMessage::Digest { records: reader.u64("a sum")?, settings: reader.u64("a sum")? }
            }
            tag::SAME => FactsMessage::Same,
            tag::RANGES => {
                let (set, salt) = (Set::read(&mut reader)?, read_salt(&mut reader)?);
                let ranges = read_all(&mut reader, Range::read)?;
                in_order(ranges.iter().map(|range| range.prefix))?;
                FactsMessage::Ranges { set, salt, ranges }
            }
            tag::LISTING => {
                let (set, salt) = (Set::read(&mut reader)?, read_salt(&mut reader)?);
                let lists = read_all(&mut reader, List::read)?;
                in_order(lists.iter().map(|list| list.prefix))?;
                FactsMessage::Listing { set, salt, lists }
            }
            tag::HAVE => {
                let byte = reader.u8("a set")?;
                let set = Set::from_byte(byte & !2)?;
                let elements = read_all(&mut reader, |reader| {
                    Ok((u64::from_be_bytes(reader.array("a place")?), Version::read(reader)?))
                })?;
                FactsMessage::Have { set, differ: byte & 2 != 0, elements }
            }
            tag::ITEMS => {
                let more = match reader.u8("the continuation flag")? {
                    0 => false,
                    1 => true,
                    _ => return Err(DecodeError::Range("the continuation flag")),
                };
                FactsMessage::Items { more, items: read_all(&mut reader, Item::read)? }
            }
            tag::PROBE => FactsMessage::Probe,
            tag::ANSWER => FactsMessage::Answer,
            tag => return Err(DecodeError::Tag(tag)),
        };
        reader.end()?;
        Ok(message)
    }
}

/// Checks that ranges are in ascending order and do not overlap, so that handling a message visits
/// each element at most once.
fn in_order(prefixes: impl Iterator<Item = Prefix>) -> Result<(), DecodeError> {
    let mut last = None;
    for prefix in prefixes {
        if last.is_some_and(|last| prefix.bits <= last) {
            return Err(DecodeError::Range("a prefix"));
        }
        last = Some(*prefix.range().end());
    }
    Ok(())
}

fn salted(tag: u8, set: Set, salt: u16, room: usize) -> Writer {
    let mut writer = Writer::new(tag, 4 + room);
    writer.u8(set.byte());
    writer.raw(&salt.to_le_bytes());
    writer
}

fn read_salt(reader: &mut Reader) -> Result<u16, DecodeError> {
    reader.array("a salt").map(u16::from_le_bytes)
}

fn write_three(value: u32, writer: &mut Writer) {
    writer.raw(&value.to_le_bytes()[..3]);
}

fn read_three(reader: &mut Reader) -> Result<u32, DecodeError> {
    let [a, b, c] = reader.array("a shortened sum")?;
    Ok(u32::from_le_bytes([a, b, c, 0]))
}

impl Set {
    fn byte(self) -> u8 {
        match self {
            Set::Records => 0,
            Set::Settings => 1,
        }
    }

    fn from_byte(byte: u8) -> Result<Self, DecodeError> {
        match byte {
            0 => Ok(Set::Records),
            1 => Ok(Set::Settings),
            _ => Err(DecodeError::Range("a set")),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Set::from_byte(reader.u8("a set")?)
    }
}

impl Prefix {
    fn write(self, writer: &mut Writer) {
        writer.u8(self.depth);
        writer.raw(&self.bits.to_be_bytes()[..usize::from(self.depth).div_ceil(2)]);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let depth = reader.u8("a depth")?;
        if depth > DEPTH_MAX {
            return Err(DecodeError::Range("a depth"));
        }
        let mut bits = [0; 8];
        for byte in &mut bits[..usize::from(depth).div_ceil(2)] {
            *byte = reader.u8("a prefix")?;
        }
        let prefix = Prefix { bits: u64::from_be_bytes(bits), depth };
        if prefix.bits & prefix.below() != 0 {
            return Err(DecodeError::Range("a prefix"));
        }
        Ok(prefix)
    }

    /// The number of leading bytes that all hash positions in the range share.
    fn whole_bytes(self) -> usize {
        usize::from(self.depth) / 2
    }
}

impl Range {
    fn write(&self, writer: &mut Writer) {
        self.prefix.write(writer);
        let present =
            self.subranges.iter().enumerate().fold(0, |mask, (at, it)| mask | u16::from(it.is_some()) << at);
        writer.raw(&present.to_le_bytes());
        self.subranges.iter().flatten().for_each(|sum| write_three(*sum, writer));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let prefix = Prefix::read(reader)?;
        if prefix.depth == DEPTH_MAX {
            return Err(DecodeError::Range("a depth"));
        }
        let present = u16::from_le_bytes(reader.array("the bitmap of parts")?);
        let mut subranges = [None; 16];
        for (at, part) in subranges.iter_mut().enumerate() {
            if present & 1 << at != 0 {
                *part = Some(read_three(reader)?);
            }
        }
        Ok(Range { prefix, subranges })
    }
}

impl List {
    fn write(&self, writer: &mut Writer) {
        self.prefix.write(writer);
        writer.varint(self.elements.len() as u64);
        for (place, sum) in &self.elements {
            writer.raw(&place.to_be_bytes()[self.prefix.whole_bytes()..]);
            write_three(*sum, writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let prefix = Prefix::read(reader)?;
        let same = prefix.whole_bytes();
        let count = reader.count(8 - same + 3, "the elements of a list")?;
        let mut elements: Vec<(u64, u32)> = Vec::with_capacity(count);
        for _ in 0..count {
            let mut place = prefix.bits.to_be_bytes();
            for byte in &mut place[same..] {
                *byte = reader.u8("a place")?;
            }
            let place = u64::from_be_bytes(place);
            if !prefix.range().contains(&place) || elements.last().is_some_and(|(last, _)| place <= *last) {
                return Err(DecodeError::Range("a place"));
            }
            elements.push((place, read_three(reader)?));
        }
        Ok(List { prefix, elements })
    }
}

#[cfg(test)]
mod tests;
