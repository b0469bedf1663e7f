//! A streaming JSON reader with JSON Pointer (RFC 6901). It parses one level at a time, returns the
//! text of the children instead of a tree, and charges its work to a [`Budget`].

use super::{JSON_DEPTH_MAX, PatchFault};
use crate::Budget;
use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// The cost of visiting a field or element, in addition to parsing its bytes.
pub(super) const CHILD_WORK: usize = 16;
/// The cost of allocating or hashing a short string.
pub(crate) const STRING_WORK: usize = 64;

/// Resolves a JSON Pointer without keeping the rest of the value in memory.
pub(crate) fn get<'a>(mut json: &'a str, pointer: &str, budget: &mut Budget) -> Result<&'a str, PatchFault> {
    for token in tokens(pointer) {
        let mut found = None;
        if shape(json) == Shape::Object {
            for_each_field(json, budget, |field, _| {
                found = if field.name == token.as_bytes() { Some(field.value) } else { found };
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

/// Resolves a pointer token to an index in an array of `length` elements. `-` denotes the end.
pub(super) fn index(token: &str, length: usize) -> Result<usize, PatchFault> {
    if token == "-" {
        return Ok(length);
    }
    let is_plain =
        token.bytes().all(|byte| byte.is_ascii_digit()) && (token == "0" || !token.starts_with('0'));
    let at = token.parse().ok().filter(|at| is_plain && *at <= length);
    at.ok_or(PatchFault::NoMember)
}

/// Splits a JSON Pointer into tokens. A pointer that is too deep to match any value is truncated to
/// a length that still cannot match.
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

/// The characters that JSON allows between tokens.
pub(super) const WHITE_SPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// The source text of an object field or array element.
pub(super) struct Child<'a> {
    /// The text between the previous value (or the opening bracket) and this value: the comma,
    /// whitespace, and the quoted name with its colon.
    pub(super) lead: &'a str,
    /// The unescaped field name; see [`Unescaped`]. Empty for an array element.
    pub(super) name: Cow<'a, [u8]>,
    /// The value, without surrounding whitespace.
    pub(super) value: &'a str,
}

/// The opening and closing text of an object or array: everything before the first child's `lead`,
/// and everything after the last child's value.
pub(super) type Brackets<'a> = [&'a str; 2];

/// Visits each field. Fails with [`PatchFault::NoMember`] if `json` is not an object.
pub(super) fn for_each_field<'a>(
    json: &'a str,
    budget: &mut Budget,
    mut visit: impl FnMut(Child<'a>, &mut Budget) -> Result<(), PatchFault>,
) -> Result<Brackets<'a>, PatchFault> {
    for_each_child(json, Shape::Object, budget, &mut visit)
}

/// Visits the text of each element. Fails with [`PatchFault::NoMember`] if `json` is not an array.
pub(crate) fn for_each_element<'a>(
    json: &'a str,
    budget: &mut Budget,
    mut visit: impl FnMut(&'a str, &mut Budget) -> Result<(), PatchFault>,
) -> Result<(), PatchFault> {
    for_each_child(json, Shape::Array, budget, &mut |item, budget| visit(item.value, budget)).map(drop)
}

type Visit<'v, 'a> = &'v mut dyn FnMut(Child<'a>, &mut Budget) -> Result<(), PatchFault>;

/// Visits the direct children of a JSON value, and charges the work to the budget. Stops at the
/// first error. Concatenating the returned brackets with each child's `lead` and `value` reproduces
/// `json` exactly.
pub(super) fn for_each_child<'a>(
    json: &'a str,
    expected: Shape,
    budget: &mut Budget,
    visit: Visit<'_, 'a>,
) -> Result<Brackets<'a>, PatchFault> {
    budget.work(STRING_WORK + json.len())?;
    if shape(json) != expected || expected == Shape::Scalar {
        return Err(PatchFault::NoMember);
    }
    let (opening, rest) = json.split_at(json.len() - json.trim_start().len() + 1);
    let mut children = Children { rest, visit, budget, fault: PatchFault::NoMember };
    let parsed = serde_json::Deserializer::from_str(json).deserialize_any(&mut children);
    parsed.map(|()| [opening, children.rest]).map_err(|_| children.fault)
}

/// The bytes of a JSON string. They are not valid UTF-8 if the string contains an unpaired
/// surrogate.
#[derive(Deserialize)]
pub(crate) struct Unescaped<'a>(#[serde(borrow)] pub(crate) Cow<'a, [u8]>);

/// The serde visitor used by [`for_each_child`].
struct Children<'v, 'b, 'a> {
    /// The text after the last value that was visited.
    rest: &'a str,
    visit: Visit<'v, 'a>,
    budget: &'b mut Budget,
    /// The reason why the visit stopped.
    fault: PatchFault,
}

impl<'a> Children<'_, '_, 'a> {
    /// Visits one child, and returns whether parsing should continue.
    fn child(&mut self, name: Cow<'a, [u8]>, value: &'a RawValue) -> bool {
        // The value is a slice of the input, so its offset can be computed from its address.
        let value = value.get();
        let (lead, rest) = self.rest.split_at(value.as_ptr().addr() - self.rest.as_ptr().addr());
        self.rest = &rest[value.len()..];
        let charged = self.budget.work(CHILD_WORK).map_err(PatchFault::from);
        let visited = charged.and_then(|()| (self.visit)(Child { lead, name, value }, self.budget));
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
            if !self.child(name, member) {
                return Err(A::Error::custom("stopped"));
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element::<&'de RawValue>()? {
            if !self.child(Cow::Borrowed(&[]), item) {
                return Err(A::Error::custom("stopped"));
            }
        }
        Ok(())
    }
}
