//! The encoding of values and keys in the messages between an app and its worker.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Refused;

/// A value that is not JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bytes {
    /// The raw bytes.
    pub data: Vec<u8>,
    /// The media type, such as `image/png`.
    pub content_type: Option<String>,
}

/// Types that a handler can write, emit and return: [`Bytes`], and anything that serde can
/// serialise as JSON.
pub trait Pack {
    /// Encodes the value as a JSON object with either a `value` or a `base64` field.
    fn pack(&self) -> Result<Value, Refused>;
}

impl<T: Serialize + ?Sized> Pack for T {
    fn pack(&self) -> Result<Value, Refused> {
        let mut message = json!({});
        message["value"] = serde_json::to_value(self).map_err(Refused::error)?;
        Ok(message)
    }
}

impl Pack for Bytes {
    fn pack(&self) -> Result<Value, Refused> {
        let mut message = json!({ "base64": BASE64_STANDARD.encode(&self.data) });
        if let Some(content_type) = &self.content_type {
            message["contentType"] = json!(content_type);
        }
        Ok(message)
    }
}

/// Types that a handler can read or accept as input: [`Bytes`], and anything that serde can
/// deserialise from JSON.
pub trait Unpack: Sized {
    /// Decodes the `value` or `base64` field of a JSON object.
    fn unpack(message: &Value) -> Result<Self, Refused>;
}

impl<T: DeserializeOwned> Unpack for T {
    fn unpack(message: &Value) -> Result<T, Refused> {
        if message["base64"].as_str().is_some_and(|bytes| !bytes.is_empty()) {
            return Err(Refused::error("the value is bytes, not JSON"));
        }
        T::deserialize(&message["value"]).map_err(Refused::error)
    }
}

/// If the value is JSON, the bytes contain its serialised text.
impl Unpack for Bytes {
    fn unpack(message: &Value) -> Result<Bytes, Refused> {
        let (data, content_type) = match (message["base64"].as_str(), message.get("value")) {
            (Some(bytes), _) => {
                (BASE64_STANDARD.decode(bytes).map_err(Refused::error)?, message["contentType"].as_str())
            }
            (None, Some(value)) => (value.to_string().into_bytes(), Some("application/json")),
            (None, None) => (Vec::new(), None),
        };
        Ok(Bytes { data, content_type: content_type.map(str::to_owned) })
    }
}

pub fn with_key(mut message: Value, key: &[u8]) -> Value {
    match str::from_utf8(key) {
        Ok(text) => message["key"] = json!(text),
        Err(_) => message["keyBase64"] = json!(BASE64_STANDARD.encode(key)),
    }
    message
}

pub fn key_of(message: &Value) -> Option<Vec<u8>> {
    match message["key"].as_str() {
        Some(text) => Some(text.into()),
        None => BASE64_STANDARD.decode(message["keyBase64"].as_str()?).ok(),
    }
}
