//! Atomic read-modify-write operations, which the leader applies to a row's current value: counter
//! updates, JSON merge patch (RFC 7396), JSON Patch (RFC 6902), and appends.
//!
//! Parts of the value that a patch does not touch are preserved byte for byte, including white
//! space, escapes and duplicate field names. If a name is duplicated, the last occurrence is used.
//!
//! Every pass over JSON text, and every allocation whose size depends on the text, is charged to a
//! [`Budget`].

pub(crate) mod reader;

use crate::decimal::Decimal;
use crate::limits::VALUE_BYTES_MAX;
use crate::{Budget, ContentType, Cost, OverBudget, Value};
use bytes::Bytes;
use reader::{
    CHILD_WORK, Child, STRING_WORK, Shape, Unescaped, WHITE_SPACE, for_each_child, for_each_element,
    for_each_field, get, index, shape, tokens,
};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The maximum nesting depth of arrays and objects. It is low enough for common JSON parsers to
/// read the stored values.
pub const JSON_DEPTH_MAX: usize = 128;

/// A modification to a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Patch {
    /// Adds to an integer. A missing field counts as 0, and so does a missing row if `at` is empty.
    Add {
        /// The amount to add.
        by: i64,
        /// The smallest allowed result.
        min: Option<i64>,
        /// The largest allowed result.
        max: Option<i64>,
        /// The JSON Pointer (RFC 6901) of the number; empty for the whole value.
        at: String,
        /// Whether to treat a missing row as an empty object. Otherwise, patching a field in a
        /// missing row fails with [`PatchFault::NoRow`].
        create: bool,
    },
    /// A JSON merge patch for an existing row.
    Merge(Bytes),
    /// A JSON Patch.
    Json(Bytes),
    /// Appends bytes to a non-JSON value. A missing row is created with the given media type.
    Append(Value),
    /// A JSON merge patch for which a missing row counts as an empty object.
    MergeOrCreate(Bytes),
}

/// The reason why a patch was rejected. The value is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum PatchFault {
    /// The patch requires a JSON value.
    #[error("its value is not JSON")]
    NotJson,
    /// Bytes cannot be appended to a JSON value.
    #[error("its value is JSON, and byte operations apply only to non-JSON values")]
    IsJson,
    /// The target of the addition is not a 64-bit integer.
    #[error("the target of the addition is not a 64-bit integer")]
    NotANumber,
    /// The result is outside the allowed range.
    #[error("the result would be out of bounds")]
    OutOfBounds,
    /// A path does not exist in the value.
    #[error("its value has no such field")]
    NoMember,
    /// A JSON Patch `test` operation failed.
    #[error("a test operation in the patch failed")]
    TestFailed,
    /// The patched value would exceed the size or nesting limit.
    #[error("the result would be too large or too deeply nested")]
    TooLarge,
    /// The [`Budget`] is exhausted. This rejects the whole transaction, even if the operation may
    /// be skipped.
    #[error("the transaction exceeds its CPU or memory limit")]
    TooMuchWork,
    /// The result has too many keys for an index.
    #[error("an indexed field would have more than {} distinct elements", crate::limits::INDEX_KEYS_MAX)]
    TooManyIndexKeys,
    /// The new value violates a unique index. Also applies to whole-value writes.
    #[error("another row has the same value in a unique index")]
    Duplicate {
        /// The [number](crate::index::Index::number) of the index.
        index: u32,
    },
    /// The new value is JSON and contains a uniquely indexed field, but has a non-JSON media type
    /// and would bypass the index. Also applies to whole-value writes.
    #[error("a unique index requires JSON values to have the media type application/json")]
    HiddenFromIndex {
        /// The [number](crate::index::Index::number) of the index.
        index: u32,
    },
    /// The patch modifies a field, but the row has no value.
    #[error("it has no value")]
    NoRow,
}

impl PatchFault {
    /// The number of the index that caused the error, if any.
    pub fn index(self) -> Option<u32> {
        match self {
            PatchFault::Duplicate { index } | PatchFault::HiddenFromIndex { index } => Some(index),
            _ => None,
        }
    }

    /// All error kinds, ordered by error code. The order is part of the storage format.
    fn all(index: u32) -> [PatchFault; 12] {
        [
            PatchFault::NotJson,
            PatchFault::IsJson,
            PatchFault::NotANumber,
            PatchFault::OutOfBounds,
            PatchFault::NoMember,
            PatchFault::TestFailed,
            PatchFault::TooLarge,
            PatchFault::TooMuchWork,
            PatchFault::TooManyIndexKeys,
            PatchFault::Duplicate { index },
            PatchFault::HiddenFromIndex { index },
            PatchFault::NoRow,
        ]
    }

    /// The error code used in stored records: the error kind in the lowest byte, and the index
    /// number in the higher bytes.
    pub fn code(self) -> u64 {
        let index = self.index().unwrap_or_default();
        let kind = PatchFault::all(index).iter().take_while(|fault| **fault != self).count();
        u64::from(index) << 8 | kind as u64
    }

    /// The fault with this [code](PatchFault::code), if there is one.
    pub fn of_code(code: u64) -> Option<PatchFault> {
        let fault = *PatchFault::all((code >> 8) as u32).get(code as u8 as usize)?;
        (fault.code() == code).then_some(fault)
    }
}

impl From<OverBudget> for PatchFault {
    fn from(OverBudget: OverBudget) -> PatchFault {
        PatchFault::TooMuchWork
    }
}

impl Patch {
    /// Applies the patch and returns the new value, whose memory remains charged to the budget.
    ///
    /// # Errors
    ///
    /// Returns the outer error if the budget is exhausted, and the inner error if the patch cannot
    /// be applied to the value.
    pub fn apply(
        &self,
        old: Option<&Value>,
        budget: &mut Budget,
    ) -> Result<Result<Value, PatchFault>, OverBudget> {
        match budget.temporarily(|budget| self.compute(old, budget)) {
            Ok(new) => budget.allocate(new.bytes.len()).map(|()| Ok(new)),
            Err(PatchFault::TooMuchWork) => Err(OverBudget),
            Err(fault) => Ok(Err(fault)),
        }
    }

    fn compute(&self, old: Option<&Value>, budget: &mut Budget) -> Result<Value, PatchFault> {
        let old_bytes = old.map_or(0, |old| old.bytes.len());
        budget.allocate(old_bytes)?;
        budget.copy(old_bytes + self.len())?;
        let json = || match old {
            None => Ok(None),
            Some(Value { content_type: ContentType::Json, bytes }) => text(bytes).map(Some),
            Some(_) => Err(PatchFault::NotJson),
        };
        let new = match self {
            Patch::Add { at, create: false, .. } if old.is_none() && !at.is_empty() => {
                return Err(PatchFault::NoRow);
            }
            Patch::Add { by, min, max, at, .. } => add(json()?, *by, [*min, *max], at, budget)?,
            Patch::Merge(patch) => merge(Some(json()?.ok_or(PatchFault::NoRow)?), text(patch)?, budget)?,
            Patch::MergeOrCreate(patch) => merge(json()?, text(patch)?, budget)?,
            Patch::Json(patch) => apply_steps(json()?.ok_or(PatchFault::NoRow)?, text(patch)?, budget)?,
            Patch::Append(added) => return append(old, added, budget),
        };
        if VALUE_BYTES_MAX < new.len() {
            return Err(PatchFault::TooLarge);
        }
        // Only a JSON Patch needs a depth check, because other patch types cannot produce deeper
        // nesting than their inputs.
        if let Patch::Json(_) = self {
            budget.work(new.len())?;
            if too_deep_at(new.as_bytes()).is_some() {
                return Err(PatchFault::TooLarge);
            }
        }
        Ok(Value { content_type: ContentType::Json, bytes: Bytes::from(new) })
    }

    /// The size of the patch itself, in bytes.
    pub fn len(&self) -> usize {
        match self {
            Patch::Add { at, .. } => 32 + at.len(),
            Patch::Merge(patch) | Patch::MergeOrCreate(patch) | Patch::Json(patch) => patch.len(),
            Patch::Append(value) => value.bytes.len(),
        }
    }

    /// Whether the patch is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Validates the syntax of a JSON Patch. The error describes the problem and names the step,
/// counted from 1.
pub fn check_json_patch(patch: &str) -> Result<(), String> {
    let (mut number, mut error) = (0, None);
    let checked = for_each_element(patch, &mut Budget::new(Cost::UNLIMITED), |step, _| {
        number += 1;
        Step::parse(step).map(drop).map_err(|why| {
            error = Some(format!("{why} (operation {number} of the patch)"));
            PatchFault::NoMember
        })
    });
    checked.map_err(|_| error.unwrap_or_else(|| "a JSON Patch must be an array of operations".to_owned()))
}

/// Whether a merge patch may have been intended as a JSON Patch or a replacement value. This is the
/// case if it is not an object, or is a single valid JSON Patch operation.
pub fn is_doubtful_merge_patch(json: &str) -> bool {
    shape(json) != Shape::Object || Step::parse(json).is_ok()
}

/// Whether this is a JSON Pointer.
pub fn is_pointer(text: &str) -> bool {
    let is_escape = |rest: &str| rest.starts_with(['0', '1']);
    (text.is_empty() || text.starts_with('/')) && text.split('~').skip(1).all(is_escape)
}

/// Resolves a JSON Pointer within a JSON value.
pub fn member<'a>(json: &'a str, pointer: &str) -> Option<&'a str> {
    get(json, pointer, &mut Budget::new(Cost::UNLIMITED)).ok()
}

/// The byte offset at which the nesting depth first exceeds [`JSON_DEPTH_MAX`], or `None` if it
/// never does.
pub fn too_deep_at(json: &[u8]) -> Option<usize> {
    // Fast path: if the total number of opening brackets, including those inside strings, is within
    // the limit, then so is the depth.
    json.iter().filter(|byte| matches!(byte, b'[' | b'{')).nth(JSON_DEPTH_MAX)?;
    let (mut depth, mut in_string, mut escaped) = (0usize, false, false);
    for (offset, byte) in json.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => {
                depth += 1;
                if JSON_DEPTH_MAX < depth {
                    return Some(offset);
                }
            }
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    None
}

fn text(json: &Bytes) -> Result<&str, PatchFault> {
    std::str::from_utf8(json).map_err(|_| PatchFault::NotJson)
}

fn append(old: Option<&Value>, added: &Value, budget: &mut Budget) -> Result<Value, PatchFault> {
    let Some(old) = old else { return Ok(added.clone()) };
    if old.content_type == ContentType::Json {
        return Err(PatchFault::IsJson);
    }
    if old.large_size().is_some() || VALUE_BYTES_MAX < old.bytes.len() + added.bytes.len() {
        return Err(PatchFault::TooLarge);
    }
    budget.allocate(old.bytes.len() + added.bytes.len())?;
    let bytes = [&old.bytes[..], &added.bytes[..]].concat().into();
    Ok(Value { content_type: old.content_type.clone(), bytes })
}

fn add(
    old: Option<&str>,
    by: i64,
    [min, max]: [Option<i64>; 2],
    at: &str,
    budget: &mut Budget,
) -> Result<String, PatchFault> {
    budget.work(at.len())?;
    let tokens = tokens(at);
    let mut tree = Tree::Text(old.unwrap_or(if tokens.is_empty() { "0" } else { "{}" }).into());
    let number = match tree.at(&tokens, budget) {
        Ok(Tree::Text(number)) => {
            budget.work(number.len())?;
            let number = number.trim();
            number.parse().ok().or_else(|| Decimal::parse(number)?.to_i64()).ok_or(PatchFault::NotANumber)?
        }
        Ok(_) => return Err(PatchFault::NotANumber),
        Err(PatchFault::NoMember) => 0i64,
        Err(fault) => return Err(fault),
    };
    let sum = number.checked_add(by).ok_or(PatchFault::OutOfBounds)?;
    if min.is_some_and(|min| sum < min) || max.is_some_and(|max| max < sum) {
        return Err(PatchFault::OutOfBounds);
    }
    tree.edit(&tokens, Edit::Set(sum.to_string().into()), budget)?;
    tree.print(budget)
}

fn merge(old: Option<&str>, patch: &str, budget: &mut Budget) -> Result<String, PatchFault> {
    let capacity = VALUE_BYTES_MAX.min(old.map_or(0, str::len) + patch.len());
    budget.allocate(capacity)?;
    let mut out = String::with_capacity(capacity);
    merge_into(&mut out, old, patch, budget)?;
    out.shrink_to_fit();
    Ok(out)
}

fn merge_into(
    out: &mut String,
    old: Option<&str>,
    patch: &str,
    budget: &mut Budget,
) -> Result<(), PatchFault> {
    let push = |out: &mut String, pieces: &[&str]| {
        let fits = out.len() + pieces.iter().map(|it| it.len()).sum::<usize>() <= VALUE_BYTES_MAX;
        fits.then(|| out.extend(pieces.iter().copied())).ok_or(PatchFault::TooLarge)
    };
    if shape(patch) != Shape::Object {
        return push(out, &[patch]);
    }
    budget.temporarily(|budget| {
        let changes = UniqueFields::parse(patch, budget)?;
        // For each field in the patch, `targets` holds the position of the last existing field with
        // the same name.
        let (mut fields, mut targets) = (Vec::new(), vec![None; changes.list.len()]);
        let old = old.filter(|old| shape(old) == Shape::Object).unwrap_or("{}");
        let [opening, closing] = for_each_field(old, budget, |field, budget| {
            budget.work(STRING_WORK + field.name.len())?;
            let change = changes.positions.get(&field.name).copied();
            if let Some(change) = change {
                targets[change] = Some(fields.len());
            }
            budget.allocate(2 * size_of::<(&str, &str, Option<usize>)>())?;
            fields.push((field.lead, field.value, change));
            Ok(())
        })?;
        push(out, &[opening])?;
        let start = out.len();
        for (position, (lead, value, change)) in fields.into_iter().enumerate() {
            let lead = separated(lead, out.len() == start);
            match change.map(|change| (changes.list[change].value, targets[change])) {
                Some(("null", _)) => {}
                Some((change, target)) if target == Some(position) => {
                    push(out, &lead)?;
                    merge_into(out, Some(value), change, budget)?;
                }
                _ => push(out, &lead).and_then(|()| push(out, &[value]))?,
            }
        }
        for (change, target) in changes.list.iter().zip(targets) {
            if target.is_none() && change.value != "null" {
                let quoted =
                    change.lead.trim_matches(|it| matches!(it, ',' | ':') || WHITE_SPACE.contains(&it));
                let [comma, quoted] = separated(quoted, out.len() == start);
                push(out, &[comma, quoted, ":"])?;
                merge_into(out, None, change.value, budget)?;
            }
        }
        push(out, &[closing])
    })
}

/// Adjusts the [text before a child](Child::lead) so that it has a separating comma unless the
/// child is now first. Returns two strings to concatenate.
fn separated(lead: &str, is_first: bool) -> [&str; 2] {
    match (lead.trim_start_matches(WHITE_SPACE).strip_prefix(','), is_first) {
        (Some(after_comma), true) => ["", after_comma],
        (None, false) => [",", lead],
        _ => ["", lead],
    }
}

/// An object's fields in source order. For duplicate names, only the last value is used.
#[derive(Default)]
struct UniqueFields<'a> {
    list: Vec<Child<'a>>,
    positions: HashMap<Cow<'a, [u8]>, usize>,
}

impl<'a> UniqueFields<'a> {
    /// The memory used per field by the list and the map, including spare capacity.
    const FIELD_BYTES: usize = 208;

    fn parse(object: &'a str, budget: &mut Budget) -> Result<UniqueFields<'a>, PatchFault> {
        let UniqueFields { mut list, mut positions } = UniqueFields::default();
        for_each_field(object, budget, |field, budget| {
            budget.work(STRING_WORK + field.name.len())?;
            match positions.entry(field.name.clone()) {
                Entry::Occupied(entry) => list[*entry.get()] = field,
                Entry::Vacant(entry) => {
                    budget.allocate(UniqueFields::FIELD_BYTES + 2 * field.name.len())?;
                    entry.insert(list.len());
                    list.push(field);
                }
            }
            Ok(())
        })?;
        Ok(UniqueFields { list, positions })
    }

    fn get(&self, name: &[u8]) -> Option<&'a str> {
        self.positions.get(name).map(|position| self.list[*position].value)
    }
}

/// A single JSON Patch operation.
enum Step<'a> {
    Edit(Vec<String>, Edit<'a>),
    Move { from: Vec<String>, to: Vec<String> },
    Copy { from: Vec<String>, to: Vec<String> },
    Test(Vec<String>, &'a str),
}

impl<'a> Step<'a> {
    fn parse(step: &'a str) -> Result<Step<'a>, &'static str> {
        const NAMES: [&str; 4] = ["op", "path", "from", "value"];
        let (mut fields, mut is_ambiguous) = ([None; NAMES.len()], false);
        let position = |name: &[u8]| NAMES.iter().position(|it| it.as_bytes() == name);
        // Use an unlimited budget, because the caller has already charged for parsing this
        // operation.
        let parsed = for_each_field(step, &mut Budget::new(Cost::UNLIMITED), |field, _| {
            if let Some(position) = position(&field.name) {
                is_ambiguous |= fields[position].replace(field.value).is_some();
            }
            Ok(())
        });
        parsed.map_err(|_| "the operation is not an object")?;
        if is_ambiguous {
            return Err("the operation repeats `op`, `path`, `from` or `value`");
        }
        let raw = |name: &str| fields[position(name.as_bytes())?];
        let text = |name| raw(name).and_then(|member| serde_json::from_str::<String>(member).ok());
        let pointer = |name| text(name).filter(|text| is_pointer(text)).map(|text| tokens(&text));
        let path = pointer("path").ok_or("`path` must be a JSON Pointer, such as /a/0")?;
        let value = raw("value").ok_or("it has no value");
        let from = pointer("from").ok_or("`from` must be a JSON Pointer, such as /a/0");
        Ok(match text("op").as_deref() {
            Some("add") => Step::Edit(path, Edit::Add(value?.into())),
            Some("replace") => Step::Edit(path, Edit::Replace(value?.into())),
            Some("remove") => Step::Edit(path, Edit::Remove),
            Some("move") => match from? {
                from if from.len() < path.len() && path.starts_with(&from) => {
                    return Err("a value cannot be moved into one of its own children");
                }
                from => Step::Move { from, to: path },
            },
            Some("copy") => Step::Copy { from: from?, to: path },
            Some("test") => Step::Test(path, value?),
            _ => return Err("`op` must be add, remove, replace, move, copy or test"),
        })
    }
}

fn apply_steps(old: &str, patch: &str, budget: &mut Budget) -> Result<String, PatchFault> {
    let mut tree = Tree::Text(old.into());
    for_each_element(patch, budget, |step, budget| {
        budget.work(4 * STRING_WORK + 3 * step.len())?;
        match Step::parse(step).map_err(|_| PatchFault::NoMember)? {
            Step::Edit(path, change) => tree.edit(&path, change, budget),
            Step::Copy { from, to } => {
                let copy = tree.at(&from, budget)?.print(budget)?;
                tree.edit(&to, Edit::Add(copy.into()), budget)
            }
            Step::Move { from, to } if from == to => tree.at(&from, budget).map(drop),
            Step::Move { from, to } => {
                let moved = tree.at(&from, budget)?.print(budget)?;
                tree.edit(&from, Edit::Remove, budget)?;
                tree.edit(&to, Edit::Add(moved.into()), budget)
            }
            Step::Test(path, value) => {
                let found = tree.at(&path, budget)?;
                let same = budget.temporarily(|budget| is_same(&found.print(budget)?, value, budget))?;
                if same { Ok(()) } else { Err(PatchFault::TestFailed) }
            }
        }
    })?;
    tree.print(budget)
}

/// A change to a single field.
enum Edit<'a> {
    /// Sets a field, or inserts an element.
    Add(Cow<'a, str>),
    /// Sets a field or an element.
    Set(Cow<'a, str>),
    /// Replaces an existing field or element.
    Replace(Cow<'a, str>),
    Remove,
}

/// A lazily parsed JSON value: only the levels that a patch has entered are parsed.
enum Tree<'a> {
    Text(Cow<'a, str>),
    Open(Box<Level<'a>>),
}

/// An object or an array that has been parsed into its children.
struct Level<'a> {
    is_object: bool,
    brackets: [Cow<'a, str>; 2],
    nodes: Vec<Node<'a>>,
}

/// A mutable [`Child`].
struct Node<'a> {
    lead: Cow<'a, str>,
    name: Cow<'a, [u8]>,
    value: Tree<'a>,
}

/// The memory used per field or element, including spare capacity in its parent.
const NODE_BYTES: usize = 2 * size_of::<Node<'_>>();

impl<'a> Level<'a> {
    /// Parses one nesting level. `keep` converts each slice of `json` into the form that the tree
    /// stores.
    fn parse<'b>(
        json: &'b str,
        keep: impl Fn(&'b str) -> Cow<'a, str>,
        budget: &mut Budget,
    ) -> Result<Level<'a>, PatchFault> {
        let mut nodes = Vec::new();
        // Charge for one extra node, because a vector's first allocation has room for four
        // elements.
        budget.allocate(size_of::<Level<'_>>() + NODE_BYTES)?;
        let brackets = for_each_child(json, shape(json), budget, &mut |child, budget| {
            budget.allocate(NODE_BYTES + child.name.len())?;
            let name = child.name.into_owned().into();
            nodes.push(Node { lead: keep(child.lead), name, value: Tree::Text(keep(child.value)) });
            Ok(())
        })?;
        Ok(Level { is_object: shape(json) == Shape::Object, brackets: brackets.map(keep), nodes })
    }

    /// Resolves a pointer token to a child index. Returns the end position if the child is missing.
    fn position(&self, token: &str, budget: &mut Budget) -> Result<usize, PatchFault> {
        if !self.is_object {
            return index(token, self.nodes.len());
        }
        budget.work(search_work(self.nodes.len(), token))?;
        Ok(self.nodes.iter().rposition(|node| node.name == token.as_bytes()).unwrap_or(self.nodes.len()))
    }
}

impl<'a> Tree<'a> {
    /// Parses one level, unless it is already parsed.
    fn open(&mut self, budget: &mut Budget) -> Result<&mut Level<'a>, PatchFault> {
        let level = match self {
            Tree::Text(Cow::Borrowed(text)) => Level::parse(text, Cow::Borrowed, budget)?,
            Tree::Text(Cow::Owned(text)) => {
                budget.allocate(text.len())?;
                Level::parse(text, |text| text.to_owned().into(), budget)?
            }
            Tree::Open(level) => return Ok(level),
        };
        *self = Tree::Open(Box::new(level));
        self.open(budget)
    }

    fn at(&mut self, path: &[String], budget: &mut Budget) -> Result<&mut Tree<'a>, PatchFault> {
        // Limit the depth, because serialising the tree recurses once per level.
        if JSON_DEPTH_MAX < path.len() {
            return Err(PatchFault::TooLarge);
        }
        let mut tree = self;
        for token in path {
            let level = tree.open(budget)?;
            let position = level.position(token, budget)?;
            tree = &mut level.nodes.get_mut(position).ok_or(PatchFault::NoMember)?.value;
        }
        Ok(tree)
    }

    fn edit(&mut self, path: &[String], change: Edit<'a>, budget: &mut Budget) -> Result<(), PatchFault> {
        let Some((token, parents)) = path.split_last() else {
            let (Edit::Add(value) | Edit::Set(value) | Edit::Replace(value)) = change else {
                return Err(PatchFault::NoMember);
            };
            *self = Tree::Text(value);
            return Ok(());
        };
        let level = self.at(parents, budget)?.open(budget)?;
        let position = level.position(token, budget)?;
        let Level { is_object, nodes, .. } = level;
        if !*is_object && matches!(change, Edit::Add(_) | Edit::Remove) {
            budget.work(4 * (nodes.len() - position))?;
        }
        match change {
            Edit::Add(value) if !*is_object => {
                budget.allocate(NODE_BYTES)?;
                nodes.insert(
                    position,
                    Node { lead: "".into(), name: Cow::default(), value: Tree::Text(value) },
                );
            }
            Edit::Add(value) | Edit::Set(value) if *is_object && position == nodes.len() => {
                // Charge for the worst case, in which each byte of the name becomes a six-byte JSON
                // escape.
                budget.allocate(NODE_BYTES + 13 * token.len())?;
                // Serialising a string cannot fail.
                let lead = (serde_json::to_string(token).unwrap_or_default() + ":").into();
                nodes.push(Node { lead, name: token.as_bytes().to_vec().into(), value: Tree::Text(value) });
            }
            _ if position == nodes.len() => return Err(PatchFault::NoMember),
            Edit::Add(value) | Edit::Set(value) | Edit::Replace(value) => {
                nodes[position].value = Tree::Text(value);
            }
            Edit::Remove if *is_object => nodes.retain(|node| node.name != token.as_bytes()),
            Edit::Remove => _ = nodes.remove(position),
        }
        Ok(())
    }

    fn print(&self, budget: &mut Budget) -> Result<String, PatchFault> {
        let len = self.printed_len(budget)?;
        budget.allocate(len)?;
        budget.copy(len)?;
        let mut out = String::with_capacity(len);
        self.print_to(&mut out);
        Ok(out)
    }

    /// A tight upper bound on the serialised length.
    fn printed_len(&self, budget: &mut Budget) -> Result<usize, OverBudget> {
        budget.work(CHILD_WORK)?;
        match self {
            Tree::Text(text) => Ok(text.len()),
            Tree::Open(level) => {
                let brackets = level.brackets.iter().map(|it| it.len()).sum();
                level.nodes.iter().try_fold(brackets, |len: usize, node| {
                    budget.work(node.lead.len())?;
                    Ok(len + 1 + node.lead.len() + node.value.printed_len(budget)?)
                })
            }
        }
    }

    fn print_to(&self, out: &mut String) {
        match self {
            Tree::Text(text) => out.push_str(text),
            Tree::Open(level) => {
                out.push_str(&level.brackets[0]);
                for (position, node) in level.nodes.iter().enumerate() {
                    out.extend(separated(&node.lead, position == 0));
                    node.value.print_to(out);
                }
                out.push_str(&level.brackets[1]);
            }
        }
    }
}

/// The cost of comparing `name` with `fields` field names.
fn search_work(fields: usize, name: &str) -> usize {
    fields.saturating_mul(4 + name.len() / 8)
}

/// Whether two JSON values are semantically equal.
fn is_same(a: &str, b: &str, budget: &mut Budget) -> Result<bool, PatchFault> {
    budget.temporarily(|budget| match (shape(a), shape(b)) {
        (Shape::Object, Shape::Object) => {
            let (a, b) = (UniqueFields::parse(a, budget)?, UniqueFields::parse(b, budget)?);
            for Child { name, value, .. } in &a.list {
                if !b.get(name).map_or(Ok(false), |other| is_same(value, other, budget))? {
                    return Ok(false);
                }
            }
            Ok(a.list.len() == b.list.len())
        }
        (Shape::Array, Shape::Array) => {
            let mut items = Vec::new();
            for_each_element(a, budget, |item, budget| {
                budget.allocate(2 * size_of::<&str>())?;
                items.push(item);
                Ok(())
            })?;
            let (mut items, mut same) = (items.into_iter(), true);
            for_each_element(b, budget, |other, budget| {
                same = same && items.next().map_or(Ok(false), |item| is_same(item, other, budget))?;
                Ok(())
            })?;
            Ok(same && items.next().is_none())
        }
        (Shape::Scalar, Shape::Scalar) => {
            budget.work(2 * STRING_WORK + a.len() + b.len())?;
            budget.allocate(a.len() + b.len())?;
            Ok(is_same_scalar(a.trim(), b.trim()))
        }
        _ => Ok(false),
    })
}

fn is_same_scalar(a: &str, b: &str) -> bool {
    fn string(json: &str) -> Option<Cow<'_, [u8]>> {
        serde_json::from_str(json).ok().map(|Unescaped(text)| text)
    }
    a == b
        || Decimal::parse(a).is_some_and(|a| Decimal::parse(b) == Some(a))
        || string(a).is_some_and(|a| string(b) == Some(a))
}

#[cfg(test)]
mod tests;
