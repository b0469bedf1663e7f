//! A streaming JSON reader with JSON Pointer (RFC 6901). It parses one level at a time, returns the
//! text of the children instead of a tree, and charges its work to a [`Budget`].

use super::{JSON_DEPTH_MAX, PatchFault};
use crate::Budget;
use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// The work of visiting one field or element, in addition to parsing its bytes.
pub(super) const CHILD_WORK: usize = 16;
/// The work of allocating or hashing a short string.
pub(crate) const STRING_WORK: usize = 64;

/// The part of a JSON value that a pointer names. Keeps nothing of the other parts in memory.
pub(crate) fn get<'a>(mut json: &'a str, pointer: &str, budget: &mut Budget) -> Result<&'a str, PatchFault> {
    for token in tokens(pointer) {
        let mut found = None;
        if shape(json) == Shape::Object {
            for_each_field(json, budget, |name, value, _| {
                found = if name == token { Some(value) } else { found };
                Ok(())
            })?;
        } else {
            let (wanted, mut position) = (index(&token, usize::MAX)?, 0);
            for_each_element(json, budget, |item, _| {
                found = if position == wanted { Some(item) } else { found };
                position += 1;
                Ok(())
            })?;
        }
        json = found.ok_or(PatchFault::NoMember)?;
    }
    Ok(json)
}

/// The position that a token names in an array of this length; `-` is the end.
pub(super) fn index(token: &str, length: usize) -> Result<usize, PatchFault> {
    if token == "-" {
        return Ok(length);
    }
    let is_plain =
        token.bytes().all(|byte| byte.is_ascii_digit()) && (token == "0" || !token.starts_with('0'));
    let at = token.parse().ok().filter(|at| is_plain && *at <= length);
    at.ok_or(PatchFault::NoMember)
}

/// The tokens of a JSON Pointer. A pointer that is too long for any value is truncated, and remains
/// too long.
pub(super) fn tokens(pointer: &str) -> Vec<String> {
    let tokens = pointer.split('/').skip(1).take(JSON_DEPTH_MAX + 2);
    tokens.map(|token| token.replace("~1", "/").replace("~0", "~")).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Object,
    Array,
    /// A string, number, `true`, `false` or `null`.
    Scalar,
}

pub(super) fn shape(json: &str) -> Shape {
    match json.trim_start().as_bytes().first() {
        Some(b'{') => Shape::Object,
        Some(b'[') => Shape::Array,
        _ => Shape::Scalar,
    }
}

/// Visits the name and the text of each field. Fails with [`PatchFault::NoMember`] if `json` is not
/// an object.
pub(super) fn for_each_field<'a>(
    json: &'a str,
    budget: &mut Budget,
    mut visit: impl FnMut(Cow<'a, str>, &'a str, &mut Budget) -> Result<(), PatchFault>,
) -> Result<(), PatchFault> {
    for_each_child(json, Shape::Object, budget, &mut visit)
}

/// Visits the text of each element. Fails with [`PatchFault::NoMember`] if `json` is not an array.
pub(crate) fn for_each_element<'a>(
    json: &'a str,
    budget: &mut Budget,
    mut visit: impl FnMut(&'a str, &mut Budget) -> Result<(), PatchFault>,
) -> Result<(), PatchFault> {
    for_each_child(json, Shape::Array, budget, &mut |_, item, budget| visit(item, budget))
}

/// Receives the name and the text of a child. The elements of an array have empty names.
type Visit<'v, 'a> = &'v mut dyn FnMut(Cow<'a, str>, &'a str, &mut Budget) -> Result<(), PatchFault>;

/// Parses one level of a JSON value as a stream, and charges for it. Stops at the first error.
fn for_each_child<'a>(
    json: &'a str,
    expected: Shape,
    budget: &mut Budget,
    visit: Visit<'_, 'a>,
) -> Result<(), PatchFault> {
    budget.work(STRING_WORK + json.len())?;
    if shape(json) != expected {
        return Err(PatchFault::NoMember);
    }
    let mut children = Children { visit, budget, fault: PatchFault::NoMember };
    let parsed = serde_json::Deserializer::from_str(json).deserialize_any(&mut children);
    parsed.map_err(|_| children.fault)
}

/// The bytes of a JSON string. They are not UTF-8 if it has half of a surrogate pair.
#[derive(Deserialize)]
pub(crate) struct Unescaped<'a>(#[serde(borrow)] pub(crate) Cow<'a, [u8]>);

/// The serde visitor of [`for_each_child`].
struct Children<'v, 'b, 'a> {
    visit: Visit<'v, 'a>,
    budget: &'b mut Budget,
    /// Why the visit stopped.
    fault: PatchFault,
}

impl<'a> Children<'_, '_, 'a> {
    /// Returns whether to continue.
    fn child(&mut self, name: Cow<'a, str>, child: &'a RawValue) -> bool {
        let charged = self.budget.work(CHILD_WORK).map_err(PatchFault::from);
        let visited = charged.and_then(|()| (self.visit)(name, child.get(), self.budget));
        visited.map_err(|fault| self.fault = fault).is_ok()
    }
}

impl<'de> Visitor<'de> for &mut Children<'_, '_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((Unescaped(name), member)) = map.next_entry::<Unescaped<'de>, &'de RawValue>()? {
            let name = match name {
                Cow::Borrowed(name) => String::from_utf8_lossy(name),
                Cow::Owned(name) => String::from_utf8_lossy(&name).into_owned().into(),
            };
            if !self.child(name, member) {
                return Err(A::Error::custom("stopped"));
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element::<&'de RawValue>()? {
            if !self.child("".into(), item) {
                return Err(A::Error::custom("stopped"));
            }
        }
        Ok(())
    }
}
