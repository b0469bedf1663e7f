//! The encoding of records, changes and settings. Broadcast payloads and exchange results both
//! consist solely of these items.
//!
//! ```text
//! | 0 | host: u64 | addr | incarnation, counter, floor: varints | body: slice |        a whole record
//! | 1 | host: u64 | incarnation, base, counter - base, floor: varints | changes: slice |
//! | 2 | host: u64 | incarnation, counter: varints |                       gone at this version
//! | 3 | key: slice | version: varint | 0, or 1 + length: varint | value |           a setting
//! ```
//!
//! The layout of bodies and changes is in [`super::record`].

use super::record;
use super::version::{COUNTER_MAX, INCARNATION_MAX, Version, bounded};
use crate::addr::Addr;
use crate::wire::{DecodeError, Reader, Writer};
use bytes::Bytes;
use skein_model::HostId;

/// The maximum length of a setting's name, in bytes.
pub const SETTING_KEY_BYTES_MAX: usize = 256;

/// A unit of replication that one peer has and another may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The full record of a peer.
    Whole {
        /// The owner of the record.
        host: HostId,
        /// The address on which the owner accepts gossip.
        addr: Addr,
        /// The record version.
        version: Version,
        /// Retractions up to this counter have been discarded.
        floor: u64,
        /// The entries.
        body: Bytes,
    },
    /// The entries that a peer changed after counter `base` of the same incarnation.
    Changes {
        /// The owner of the record.
        host: HostId,
        /// The version after the changes.
        version: Version,
        /// The counter value that the changes are based on.
        base: u64,
        /// Retractions up to this counter have been discarded; at most `base`.
        floor: u64,
        /// The changed entries.
        changes: Bytes,
    },
    /// A report that a peer has left, or that it is unreachable and has published nothing since
    /// this version.
    Gone {
        /// The peer.
        host: HostId,
        /// The peer's last known version.
        version: Version,
    },
    /// A setting.
    Setting {
        /// The setting name.
        key: Bytes,
        /// The setting version. The higher version wins.
        version: u64,
        /// The value; `None` if the setting was deleted.
        value: Option<Bytes>,
    },
}

/// Encodes the payload of a broadcast.
pub fn encode_items(items: &[Item]) -> Bytes {
    let mut writer = Writer::bare(items.iter().map(Item::bytes_about).sum());
    items.iter().for_each(|item| item.write(&mut writer));
    writer.finish()
}

/// Decodes the payload of a broadcast.
pub fn decode_items(payload: &Bytes) -> Result<Vec<Item>, DecodeError> {
    read_all(&mut Reader::over(payload.clone()), Item::read)
}

/// Reads elements until the end of the input. Each takes at least two bytes, so the allocation is
/// bounded by the message size.
pub(super) fn read_all<T>(
    reader: &mut Reader,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let mut things = Vec::new();
    while reader.remaining() > 0 {
        things.push(read(reader)?);
    }
    Ok(things)
}

impl Item {
    /// A tight upper bound on the encoded size, in bytes.
    pub fn bytes_about(&self) -> usize {
        match self {
            Item::Whole { body, .. } => 60 + body.len(),
            Item::Changes { changes, .. } => 45 + changes.len(),
            Item::Gone { .. } => 28,
            Item::Setting { key, value, .. } => 20 + key.len() + value.as_ref().map_or(0, Bytes::len),
        }
    }

    pub(super) fn write(&self, writer: &mut Writer) {
        match self {
            Item::Whole { host, addr, version, floor, body } => {
                writer.u8(0);
                writer.host(*host);
                writer.addr(*addr);
                version.write(writer);
                writer.varint(*floor);
                writer.slice(body);
            }
            Item::Changes { host, version, base, floor, changes } => {
                writer.u8(1);
                writer.host(*host);
                writer.varint(version.incarnation);
                writer.varint(*base);
                writer.varint(version.counter - base);
                writer.varint(*floor);
                writer.slice(changes);
            }
            Item::Gone { host, version } => {
                writer.u8(2);
                writer.host(*host);
                version.write(writer);
            }
            Item::Setting { key, version, value } => {
                writer.u8(3);
                writer.slice(key);
                writer.varint(*version);
                match value {
                    None => writer.varint(0),
                    Some(value) => {
                        writer.varint(value.len() as u64 + 1);
                        writer.raw(value);
                    }
                }
            }
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("an item")? {
            0 => {
                let (host, addr) = (reader.host("an owner")?, reader.addr("an owner's address")?);
                let version = Version::read_owners(reader)?;
                let floor = bounded(reader.varint("a floor")?, version.counter, "a floor")?;
                let body = reader.slice(usize::MAX, "a record")?;
                record::check(&body, version.counter)?;
                Ok(Item::Whole { host, addr, version, floor, body })
            }
            1 => {
                let host = reader.host("an owner")?;
                let incarnation =
                    bounded(reader.varint("an incarnation")?, INCARNATION_MAX, "an incarnation")?;
                let base = bounded(reader.varint("a counter")?, COUNTER_MAX, "a counter")?;
                let counter = base.saturating_add(reader.varint("a counter")?);
                if counter > COUNTER_MAX || counter == base {
                    return Err(DecodeError::Range("a counter"));
                }
                let floor = bounded(reader.varint("a floor")?, base, "a floor")?;
                let changes = reader.slice(usize::MAX, "changes")?;
                record::check(&changes, counter)?;
                Ok(Item::Changes { host, version: Version { incarnation, counter }, base, floor, changes })
            }
            2 => Ok(Item::Gone { host: reader.host("an owner")?, version: Version::read_owners(reader)? }),
            3 => {
                let key = reader.slice(SETTING_KEY_BYTES_MAX, "invalid setting name")?;
                if key.is_empty() || std::str::from_utf8(&key).is_err() {
                    return Err(DecodeError::Range("invalid setting name"));
                }
                let version = reader.varint("a setting's version")?;
                let value = match reader.varint("a setting's length")?.checked_sub(1) {
                    None => None,
                    Some(length) => {
                        let length =
                            usize::try_from(length).map_err(|_| DecodeError::Range("a setting's length"))?;
                        Some(reader.bytes(length, "a setting's value")?)
                    }
                };
                if version == 0 {
                    return Err(DecodeError::Range("a setting's version"));
                }
                Ok(Item::Setting { key, version, value })
            }
            _ => Err(DecodeError::Range("an item's kind")),
        }
    }
}
