//! Builds a row's key from the fields that `--key` names, directly or by JSON Pointer (RFC 6901).

use super::{clip, some};
use crate::json_text::{self, describe, for_each_member, member_names};
use crate::options::ReadOptions;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use std::borrow::Cow;

/// The key's fields, and the text between them.
#[derive(Debug, Clone)]
pub struct KeyFields {
    pub fields: Vec<KeyField>,
    separator: String,
}

/// One part of a key.
#[derive(Debug, Clone)]
pub struct KeyField {
    /// The field as the user wrote it.
    pub label: String,
    /// The top-level field or the column.
    pub name: String,
    /// The rest of a pointer.
    pub nested: Vec<String>,
}

/// Whether two names differ at most in letter case.
pub fn is_same_name(one: &str, other: &str) -> bool {
    one.chars().flat_map(char::to_lowercase).eq(other.chars().flat_map(char::to_lowercase))
}

/// The position of the name or, failing that, of the only one that differs just in letter case.
pub fn position(names: &[String], wanted: &str) -> Option<usize> {
    names.iter().position(|name| name == wanted).or_else(|| {
        let mut similar = (0..names.len()).filter(|at| is_same_name(&names[*at], wanted));
        similar.next().filter(|_| similar.next().is_none())
    })
}

impl KeyFields {
    /// Interprets `--key`. A value that is one of the file's `names` is that field, even if it has
    /// a comma or looks like a pointer.
    pub fn new(options: &ReadOptions, names: &[String]) -> KeyFields {
        let is_name = |text: &str| names.iter().any(|name| name == text);
        let field = |label: &str| {
            let (name, nested) = match label.strip_prefix('/').filter(|_| !is_name(label)) {
                Some(pointer) => {
                    let mut steps = pointer.split('/').map(|step| step.replace("~1", "/").replace("~0", "~"));
                    (steps.next().unwrap_or_default(), steps.collect())
                }
                None => (label.to_owned(), Vec::new()),
            };
            KeyField { label: label.to_owned(), name, nested }
        };
        let mut fields = Vec::new();
        for key in &options.key {
            match is_name(key) {
                true => fields.push(field(key)),
                false => fields.extend(key.split(',').map(str::trim).map(field)),
            }
        }
        KeyFields { fields, separator: options.key_separator.clone().unwrap_or_else(|| "/".to_owned()) }
    }

    /// Builds a key. `top_level` returns the JSON of a field's column or top-level member, and
    /// `noun` precedes the field's name in an error.
    pub fn build<'a>(
        &self,
        noun: &str,
        mut top_level: impl FnMut(usize, &KeyField) -> Result<&'a str, String>,
    ) -> Result<String, String> {
        let mut key = String::new();
        for (at, field) in self.fields.iter().enumerate() {
            let label = &field.label;
            let json = field.nested.iter().try_fold(top_level(at, field)?, |json, step| child(json, step));
            let json = json.ok_or_else(|| format!("the pointer {label:?} selects nothing"))?;
            let text = match json.as_bytes().first() {
                Some(b'"') => {
                    json_text::string(json).ok_or_else(|| format!("{label:?} is not valid text"))?
                }
                Some(b'-' | b'0'..=b'9') => Cow::Borrowed(json),
                Some(b'n') if !noun.is_empty() => Cow::Borrowed(""),
                _ => return Err(not_scalar(field, json)),
            };
            if text.is_empty() {
                return Err(format!("{noun}{label:?} is empty"));
            }
            key.push_str(&text);
            if at + 1 < self.fields.len() {
                let separator = &self.separator;
                if !separator.is_empty() && text.contains(separator) {
                    return Err(format!(
                        "{noun}{label:?} contains {separator:?}, so different rows could get the same key; \
                         choose another --key-separator"
                    ));
                }
                key.push_str(separator);
            }
        }
        Ok(key)
    }
}

fn not_scalar(field: &KeyField, json: &str) -> String {
    let label = &field.label;
    let hint = member_names(json).and_then(|names| names.into_iter().next()).map(|first| {
        let slash = if label.starts_with('/') { "" } else { "/" };
        format!("; select a nested field with a pointer, as in --key '{slash}{label}/{}'", clip(&first))
    });
    format!("{label:?} is neither a string nor a number{}", hint.unwrap_or_default())
}

/// One step of a pointer.
fn child<'a>(json: &'a str, step: &str) -> Option<&'a str> {
    if json.starts_with('[') {
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return Some(elements.get(step.parse::<usize>().ok()?)?.get());
    }
    let mut found = None;
    for_each_member(json, |name, value| found = found.or((name == step).then_some(value))).ok()?;
    found
}

/// Validates an object, and returns one member's JSON and whether its name matched exactly.
pub fn member<'a>(object: &'a str, wanted: &str) -> Result<(&'a str, bool), String> {
    if !object.trim_ascii_start().starts_with('{') {
        serde_json::from_str::<IgnoredAny>(object).map_err(|error| describe(&error))?;
        return Err("the line is not a JSON object".to_owned());
    }
    for is_exact in [true, false] {
        let (mut found, mut count) = (None, 0);
        let visited = for_each_member(object, |name, value| {
            if if is_exact { name == wanted } else { is_same_name(&name, wanted) } {
                (found, count) = (Some(value), count + 1);
            }
        });
        visited.map_err(|error| describe(&error))?;
        match found {
            Some(_) if 1 < count => return Err(format!("duplicate field {wanted:?}")),
            Some(value) => return Ok((value, is_exact)),
            None => {}
        }
    }
    let names = member_names(object).unwrap_or_default();
    let has = if names.is_empty() { "no fields".to_owned() } else { some(&names) };
    Err(format!("missing field {wanted:?}; the object has {has}"))
}
