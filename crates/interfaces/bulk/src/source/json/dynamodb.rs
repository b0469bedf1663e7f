//! Converts an item of a DynamoDB export to plain JSON, in one pass.
//!
//! `{"Item":{"age":{"N":"41"}}}` becomes `{"age":41}`. Numbers keep their digits, sets become
//! arrays, and binary values remain base64 text.

use crate::json_text::{self, Text, is_number};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// What the next JSON value is.
#[derive(Clone, Copy)]
enum Expected {
    /// `{"Item":…}`.
    Line,
    /// An object of attributes.
    Attributes,
    /// A value in an object whose only member names its type.
    Attribute,
    /// An array of attributes.
    List,
    /// A number in a string.
    Number,
    /// An array of those.
    Numbers,
}

struct Converter<'o> {
    expected: Expected,
    out: &'o mut Vec<u8>,
}

pub fn to_plain(json: &str) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(json.len());
    let mut parser = serde_json::Deserializer::from_str(json);
    Converter { expected: Expected::Line, out: &mut out }
        .deserialize(&mut parser)
        .and_then(|()| parser.end())
        .map_err(|error| format!("not an item of a full DynamoDB export: {}", json_text::message(&error)))?;
    Ok(out)
}

/// Whether a line is an item, though perhaps one with an invalid value.
pub fn is_item(json: &str) -> bool {
    let mut members = Vec::new();
    json_text::for_each_member(json, |name, value| members.push((name, value))).is_ok()
        && matches!(&members[..], [(name, attributes)] if name == "Item" && has_attributes(attributes))
}

/// Whether each member of an object is wrapped in the name of a type.
pub fn has_attributes(json: &str) -> bool {
    const TYPES: [&str; 10] = ["S", "N", "B", "SS", "NS", "BS", "M", "L", "BOOL", "NULL"];
    let mut are_typed = true;
    let visited = json_text::for_each_member(json, |_, value| {
        are_typed &= matches!(json_text::member_names(value).as_deref(), Some([name]) if TYPES.contains(&name.as_str()));
    });
    visited.is_ok() && are_typed
}

impl Converter<'_> {
    fn expect(&mut self, expected: Expected) -> Converter<'_> {
        Converter { expected, out: self.out }
    }

    /// Ends an object or array, each of whose items was followed by a comma.
    fn close(self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for Converter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        match self.expected {
            Expected::Line | Expected::Attributes | Expected::Attribute => parser.deserialize_map(self),
            Expected::List | Expected::Numbers => parser.deserialize_seq(self),
            Expected::Number => parser.deserialize_str(self),
        }
    }
}

impl<'de> Visitor<'de> for Converter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value in DynamoDB JSON")
    }

    fn visit_str<E: Error>(self, digits: &str) -> Result<(), E> {
        if !is_number(digits) {
            return Err(E::custom("invalid number"));
        }
        self.out.extend_from_slice(digits.as_bytes());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        let item =
            if matches!(self.expected, Expected::List) { Expected::Attribute } else { Expected::Number };
        self.out.push(b'[');
        while items.next_element_seed(self.expect(item))?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        if matches!(self.expected, Expected::Attributes) {
            self.out.push(b'{');
            while let Some(Text(name)) = map.next_key()? {
                json_text::push(self.out, &name);
                self.out.push(b':');
                map.next_value_seed(self.expect(Expected::Attribute))?;
                self.out.push(b',');
            }
            self.close(b'}');
            return Ok(());
        }
        let Text(name) = map.next_key()?.ok_or_else(|| A::Error::custom("empty object"))?;
        match (self.expected, &*name) {
            (Expected::Line, "Item") | (Expected::Attribute, "M") => {
                map.next_value_seed(self.expect(Expected::Attributes))?;
            }
            (Expected::Attribute, "L") => map.next_value_seed(self.expect(Expected::List))?,
            (Expected::Attribute, "N") => map.next_value_seed(self.expect(Expected::Number))?,
            (Expected::Attribute, "NS") => map.next_value_seed(self.expect(Expected::Numbers))?,
            (Expected::Attribute, "S" | "B" | "SS" | "BS" | "BOOL") => {
                self.out.extend_from_slice(map.next_value::<&RawValue>()?.get().as_bytes());
            }
            (Expected::Attribute, "NULL") => {
                map.next_value::<bool>()?;
                self.out.extend_from_slice(b"null");
            }
            _ => return Err(A::Error::custom(format_args!("unexpected field {name:?}"))),
        }
        match map.next_key()? {
            Some(Text(name)) => Err(A::Error::custom(format_args!("unexpected field {name:?}"))),
            None => Ok(()),
        }
    }
}
