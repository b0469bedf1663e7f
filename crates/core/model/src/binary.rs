//! Helpers for postcard, the binary format of peer messages and of the catalog.

use crate::{ContentType, Value};
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};

/// Encodes a value after one byte that identifies its format. The result is empty if the value has
/// a sequence of unknown length, which postcard cannot encode.
pub fn encode_tagged(tag: u8, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![tag];
    postcard::to_extend(value, &mut bytes).map(|()| bytes).unwrap_or_default()
}

/// Encodes the value of a row in a system table.
pub fn to_value(record: &impl Serialize) -> Value {
    // Writing to memory cannot fail.
    Value { content_type: ContentType::binary(), bytes: postcard::to_vec(record).unwrap_or_default().into() }
}

/// Decodes a value that occupies all of `bytes`.
///
/// # Errors
///
/// Describes the problem if the input is truncated or invalid, or has trailing bytes.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(format!("{} trailing bytes", rest.len())),
        Err(error) => Err(describe(&error)),
    }
}

/// Describes an error for an operator. postcard itself displays only the name of the variant.
pub fn describe(error: &DeserializerError<UnexpectedEnd, !>) -> String {
    match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => "unexpected end of data".into(),
        DeserializerError::Custom(_) => "unknown variant or invalid value".into(),
        other => format!("invalid encoding ({other})"),
    }
}
