//! The payload format for health broadcasts.

use crate::wire::{DecodeError, Reader, Writer};
use bytes::Bytes;
use skein_model::HostId;
use std::time::Duration;

/// The maximum number of items in one payload.
pub const ITEMS_MAX: usize = 32;

/// The format version, stored in the first byte of the payload.
const FORM: u8 = 1;

/// The resolution of encoded ages.
const AGE_STEP: Duration = Duration::from_millis(100);

/// Orders a peer's refutations, including across restarts. A refutation invalidates all refutations
/// and accusations with lower numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct RefutationNumber {
    /// The peer's incarnation.
    pub incarnation: u64,
    /// The refutation count within the incarnation; 0 before the first refutation.
    pub counter: u32,
}

/// A statement about a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// The sender cannot reach the host.
    Accused,
    /// The sender can reach the host again.
    Withdrawn,
    /// The sender is the host itself and refutes the accusations.
    Refuted,
}

/// A statement in a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HealthItem {
    /// The host that the statement refers to.
    pub host: HostId,
    /// The kind of statement.
    pub notice: Notice,
    /// The host's latest refutation number known to the sender. In a refutation, this is the new
    /// number.
    pub number: RefutationNumber,
    /// The time between the observation and the broadcast; encoded in steps of 100 ms.
    pub age: Duration,
}

/// `| form: u8 = 1 | count: varint | (notice: u8 | host: u64 le | incarnation: varint | counter:
/// varint | age: varint) each |`
pub fn encode_items(items: &[HealthItem]) -> Bytes {
    let mut writer = Writer::new(FORM, 2 + 16 * items.len());
    writer.varint(items.len() as u64);
    for item in items {
        writer.u8(item.notice as u8);
        writer.host(item.host);
        writer.varint(item.number.incarnation);
        writer.varint(item.number.counter.into());
        writer.varint((item.age.as_millis() / AGE_STEP.as_millis()) as u64);
    }
    writer.finish()
}

/// Decodes a payload.
pub fn decode_items(payload: &Bytes) -> Result<Vec<HealthItem>, DecodeError> {
    let (form, mut reader) = Reader::new(payload)?;
    if form != FORM {
        return Err(DecodeError::Tag(form));
    }
    let count = reader.count(12, "items")?;
    if count > ITEMS_MAX {
        return Err(DecodeError::Range("items"));
    }
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        let notice = match reader.u8("notice")? {
            0 => Notice::Accused,
            1 => Notice::Withdrawn,
            2 => Notice::Refuted,
            _ => return Err(DecodeError::Range("notice")),
        };
        let host = reader.host("host")?;
        let incarnation = reader.varint("incarnation")?;
        let counter = u32::try_from(reader.varint("counter")?).map_err(|_| DecodeError::Range("counter"))?;
        let steps = u32::try_from(reader.varint("age")?).map_err(|_| DecodeError::Range("age"))?;
        items.push(HealthItem {
            host,
            notice,
            number: RefutationNumber { incarnation, counter },
            age: AGE_STEP * steps,
        });
    }
    reader.end()?;
    Ok(items)
}
