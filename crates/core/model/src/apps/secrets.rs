//! The secrets of an app, such as API keys. Their values are stored only in the catalog.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

const SECRETS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;

/// The value of a secret. Its `Debug` output does not reveal the value.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

impl Secret {
    /// The minimum size. A shorter value would match unrelated text when logs are redacted.
    pub const BYTES_MIN: usize = 8;
    /// The maximum size.
    pub const BYTES_MAX: usize = 4096;

    /// Returns `None` unless the bytes are UTF-8 text of a permitted size.
    pub fn new(bytes: &[u8]) -> Option<Secret> {
        let text = str::from_utf8(bytes).ok()?;
        (Secret::BYTES_MIN..=Secret::BYTES_MAX).contains(&text.len()).then(|| Secret(text.to_owned()))
    }

    /// The value.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

/// Secrets by name. After a restore, a secret has no value until it is set again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets(BTreeMap<String, Option<Secret>>);

impl Secrets {
    /// The value of a secret.
    pub fn get(&self, name: &str) -> Option<&Secret> {
        self.0.get(name)?.as_ref()
    }

    /// All secrets, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Option<&Secret>)> {
        self.0.iter().map(|(name, value)| (&name[..], value.as_ref()))
    }

    pub(super) fn clear_values(&mut self) {
        self.0.values_mut().for_each(|value| *value = None);
    }

    /// Sets or removes a secret. Errors omit an invalid name, which may be a misplaced value.
    pub(super) fn set(&mut self, name: &str, value: Option<Secret>) -> Result<(), String> {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        if name.is_empty() || NAME_BYTES_MAX < name.len() || !name.bytes().all(is_valid) {
            return Err(format!("a secret's name must be 1 to {NAME_BYTES_MAX} letters, digits, _ and -"));
        }
        if value.is_none() {
            return self.0.remove(name).map(drop).ok_or_else(|| format!("the app has no secret {name}"));
        }
        if SECRETS_MAX <= self.0.len() && !self.0.contains_key(name) {
            return Err(format!("an app can have at most {SECRETS_MAX} secrets; remove one first"));
        }
        self.0.insert(name.to_owned(), value);
        Ok(())
    }
}
