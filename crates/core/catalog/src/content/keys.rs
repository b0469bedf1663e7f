//! The catalog's small replicated key-value store for users: text keys, and values with a media
//! type and a version.

use crate::command::{KEY_BYTES_MAX, KEYS_BYTES_MAX, KEYS_MAX, KeyExpect, Refusal, Subject, VALUE_BYTES_MAX};
use crate::content::history::CatalogHistory;
use serde::{Deserialize, Serialize};
use skein_model::limits::CONTENT_TYPE_BYTES_MAX;
use skein_model::{ContentType, Value, binary};
use std::collections::BTreeMap;
use std::ops::Bound;

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// The index of the log entry that wrote the value. Versions always increase, even across a
    /// deletion.
    pub version: u64,
    /// The value.
    pub value: Value,
}

/// The stored keys. Deletions do not leave tombstones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, KeyEntry>", into = "BTreeMap<String, KeyEntry>")]
pub struct Keys {
    entries: BTreeMap<String, KeyEntry>,
    /// The total size of all keys, values and media types.
    bytes: usize,
    /// It is encoded as the value of the empty key, which users cannot have.
    pub(crate) history: CatalogHistory,
}

impl From<BTreeMap<String, KeyEntry>> for Keys {
    fn from(mut entries: BTreeMap<String, KeyEntry>) -> Keys {
        let history = entries.remove("").and_then(|entry| binary::decode(&entry.value.bytes).ok());
        let bytes = entries.iter().map(|(key, entry)| weight(key, &entry.value)).sum();
        Keys { entries, bytes, history: history.unwrap_or_default() }
    }
}

impl From<Keys> for BTreeMap<String, KeyEntry> {
    fn from(mut keys: Keys) -> BTreeMap<String, KeyEntry> {
        if keys.history != CatalogHistory::default() {
            keys.entries
                .insert(String::new(), KeyEntry { version: 0, value: binary::to_value(&keys.history) });
        }
        keys.entries
    }
}

impl Keys {
    /// Returns a key's value, or `None` if the key is absent.
    pub fn get(&self, key: &str) -> Option<&KeyEntry> {
        self.entries.get(key)
    }

    /// Lists up to `max` keys that begin with `prefix` and sort after `after`, in byte order.
    pub fn list<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        max: usize,
    ) -> impl Iterator<Item = (&'a str, &'a KeyEntry)> {
        let from = match after {
            Some(after) if prefix <= after => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        self.entries
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(prefix))
            .take(max)
            .map(|(key, entry)| (key.as_str(), entry))
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The total size of all keys, values and media types, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Writes a key. Returns its version, and whether anything changed.
    pub(crate) fn put(
        &mut self,
        index: u64,
        key: &str,
        value: &Value,
        expect: KeyExpect,
    ) -> Result<(u64, bool), Refusal> {
        check_key(key)?;
        check_value(value)?;
        self.check(key, expect)?;
        let old = self.entries.get(key).map(|entry| weight(key, &entry.value));
        let bytes = self.bytes - old.unwrap_or(0) + weight(key, value);
        if KEYS_BYTES_MAX < bytes {
            return Err(Refusal::Full { bytes });
        }
        if old.is_none() && KEYS_MAX <= self.entries.len() {
            return Err(Refusal::TooManyKeys);
        }
        self.bytes = bytes;
        self.entries.insert(key.to_owned(), KeyEntry { version: index, value: own(value) });
        Ok((index, true))
    }

    /// Removes a key. Returns version 0, and whether the key existed.
    pub(crate) fn delete(&mut self, key: &str, expect: KeyExpect) -> Result<(u64, bool), Refusal> {
        check_key(key)?;
        self.check(key, expect)?;
        let Some(entry) = self.entries.remove(key) else { return Ok((0, false)) };
        self.bytes -= weight(key, &entry.value);
        Ok((0, true))
    }

    fn check(&self, key: &str, expect: KeyExpect) -> Result<(), Refusal> {
        let current = self.entries.get(key).map(|entry| entry.version);
        match (expect, current) {
            (KeyExpect::Anything, _) | (KeyExpect::Absent, None) | (KeyExpect::Present, Some(_)) => Ok(()),
            (KeyExpect::Absent, Some(version)) => Err(Refusal::Exists { key: key.to_owned(), version }),
            (KeyExpect::Present, None) => Err(Refusal::Missing { key: key.to_owned() }),
            (KeyExpect::Version(expected), current) if current == Some(expected) => Ok(()),
            (KeyExpect::Version(expected), current) => Err(Refusal::Stale {
                subject: Subject::Key(key.to_owned()),
                current: current.unwrap_or(0),
                expected,
            }),
        }
    }
}

/// Checks the length of a key.
pub fn check_key(key: &str) -> Result<(), Refusal> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(Refusal::KeyLength { bytes }),
    }
}

/// Checks the lengths of a value and of its media type.
pub fn check_value(value: &Value) -> Result<(), Refusal> {
    if VALUE_BYTES_MAX < value.bytes.len() {
        return Err(Refusal::ValueTooLong { bytes: value.bytes.len() });
    }
    match &value.content_type {
        ContentType::Other(name) if CONTENT_TYPE_BYTES_MAX < name.len() => {
            Err(Refusal::ContentTypeTooLong { bytes: name.len() })
        }
        _ => Ok(()),
    }
}

pub(super) fn weight(key: &str, value: &Value) -> usize {
    let content_type = match &value.content_type {
        ContentType::Json => 0,
        ContentType::Other(name) | ContentType::Large(name) => name.len(),
    };
    key.len() + value.bytes.len() + content_type
}

/// Copies the value. A received value may be a slice of a large buffer, so storing it directly
/// would keep the whole buffer in memory.
fn own(value: &Value) -> Value {
    Value { content_type: value.content_type.clone(), bytes: bytes::Bytes::copy_from_slice(&value.bytes) }
}
