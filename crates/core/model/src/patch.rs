//! Atomic read-modify-write operations, which the leader computes from a row's current value:
//! counters, JSON merge patch (RFC 7396), JSON Patch (RFC 6902), and appended bytes.
//!
//! What a change does not name keeps its bytes. So long numbers survive, which parsing and printing
//! would round.
//!
//! Every pass over JSON text and every allocation that depends on it is charged to a [`Budget`].

pub(crate) mod reader;

use crate::limits::VALUE_BYTES_MAX;
use crate::{Budget, ContentType, Cost, OverBudget, Value};
use bytes::Bytes;
use reader::{CHILD_WORK, STRING_WORK, Shape, for_each_element, for_each_field, get, index, shape, tokens};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// How deeply arrays and objects may nest. Common parsers accept this depth when they read a value
/// back.
pub const JSON_DEPTH_MAX: usize = 128;

/// A change of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Patch {
    /// Adds to a whole number. A missing row or member counts as 0.
    Add {
        /// What to add.
        by: i64,
        /// The smallest allowed result.
        min: Option<i64>,
        /// The largest allowed result.
        max: Option<i64>,
        /// The JSON Pointer (RFC 6901) of the number; empty for the whole value.
        at: String,
    },
    /// A JSON merge patch. A missing row counts as an empty object.
    Merge(Bytes),
    /// A JSON Patch.
    Json(Bytes),
    /// Appends bytes to a value that is not JSON. A missing row gets this type.
    Append(Value),
}

/// Why a change was refused. The value stays as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum PatchFault {
    /// Only JSON has members and numbers.
    #[error("its value is not JSON")]
    NotJson,
    /// Bytes are appended to other values only.
    #[error("its value is JSON, and only other values can be changed as bytes")]
    IsJson,
    /// The place of the number has something else.
    #[error("it has no whole number of 64 bits there")]
    NotANumber,
    /// The result is below the smallest or above the largest allowed number.
    #[error("the result would be out of bounds")]
    OutOfBounds,
    /// A path leads to nothing.
    #[error("it has no such member")]
    NoMember,
    /// A `test` of a JSON Patch failed.
    #[error("a test of the patch failed")]
    TestFailed,
    /// The result exceeds the limits of values.
    #[error("the result would be too long or nest too deeply")]
    TooLarge,
    /// The [`Budget`] is exhausted. This rejects the whole transaction, even if the operation may
    /// be skipped.
    #[error("the transaction exceeds its limit on work or memory")]
    TooMuchWork,
    /// The result does not fit into an index.
    #[error("an indexed member would have more than {} distinct elements", crate::limits::INDEX_KEYS_MAX)]
    TooManyIndexKeys,
    /// A unique index does not allow the new value. This also refuses writes of whole values.
    #[error("another row has the same value in a unique member")]
    Duplicate,
}

impl PatchFault {
    const ALL: [PatchFault; 10] = [
        PatchFault::NotJson,
        PatchFault::IsJson,
        PatchFault::NotANumber,
        PatchFault::OutOfBounds,
        PatchFault::NoMember,
        PatchFault::TestFailed,
        PatchFault::TooLarge,
        PatchFault::TooMuchWork,
        PatchFault::TooManyIndexKeys,
        PatchFault::Duplicate,
    ];

    /// The number that stands for it in stored records.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The fault with this number.
    pub fn of_code(code: u8) -> Option<PatchFault> {
        PatchFault::ALL.get(usize::from(code)).copied()
    }
}

impl From<OverBudget> for PatchFault {
    fn from(OverBudget: OverBudget) -> PatchFault {
        PatchFault::TooMuchWork
    }
}

impl Patch {
    /// The value after the change. Its bytes remain charged to the budget.
    ///
    /// # Errors
    ///
    /// The outer error if the budget is exhausted, and the inner one if the change does not fit the
    /// value.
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
            Patch::Add { by, min, max, at } => add(json()?, *by, [*min, *max], at, budget)?,
            Patch::Merge(patch) => merge(json()?, text(patch)?, budget)?,
            Patch::Json(patch) => apply_steps(json()?.ok_or(PatchFault::NoMember)?, text(patch)?, budget)?,
            Patch::Append(added) => return append(old, added, budget),
        };
        if VALUE_BYTES_MAX < new.len() {
            return Err(PatchFault::TooLarge);
        }
        // The other changes cannot nest more deeply than their inputs.
        if let Patch::Json(_) = self {
            budget.work(new.len())?;
            if too_deep_at(new.as_bytes()).is_some() {
                return Err(PatchFault::TooLarge);
            }
        }
        Ok(Value { content_type: ContentType::Json, bytes: Bytes::from(new) })
    }

    /// The bytes of the change itself.
    pub fn len(&self) -> usize {
        match self {
            Patch::Add { at, .. } => 32 + at.len(),
            Patch::Merge(patch) | Patch::Json(patch) => patch.len(),
            Patch::Append(value) => value.bytes.len(),
        }
    }

    /// Whether the change is without content.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Checks the form of a JSON Patch. The error says what is wrong with which step, counted from 1.
pub fn check_json_patch(patch: &str) -> Result<(), String> {
    let (mut number, mut error) = (0, None);
    let checked = for_each_element(patch, &mut Budget::new(Cost::UNLIMITED), |step, _| {
        number += 1;
        Step::parse(step).map(drop).map_err(|why| {
            error = Some(format!("{why} (operation {number} of the patch)"));
            PatchFault::NoMember
        })
    });
    checked.map_err(|_| error.unwrap_or_else(|| "a JSON Patch is an array of operations".to_owned()))
}

/// Whether this is a JSON Pointer.
pub fn is_pointer(text: &str) -> bool {
    let is_escape = |rest: &str| rest.starts_with(['0', '1']);
    (text.is_empty() || text.starts_with('/')) && text.split('~').skip(1).all(is_escape)
}

/// The member of a JSON value that a pointer names.
pub fn member<'a>(json: &'a str, pointer: &str) -> Option<&'a str> {
    get(json, pointer, &mut Budget::new(Cost::UNLIMITED)).ok()
}

/// The byte at which JSON nests more deeply than [`JSON_DEPTH_MAX`], if it does.
pub fn too_deep_at(json: &[u8]) -> Option<usize> {
    // A value with fewer opening brackets than this cannot nest too deeply, even if strings count.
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
            number.trim().parse().map_err(|_| PatchFault::NotANumber)?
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
    let fits = |out: &String, more: usize| match out.len() + more <= VALUE_BYTES_MAX {
        true => Ok(()),
        false => Err(PatchFault::TooLarge),
    };
    if shape(patch) != Shape::Object {
        return fits(out, patch.len()).map(|()| out.push_str(patch));
    }
    budget.temporarily(|budget| {
        let changes = UniqueFields::parse(patch, budget)?;
        let old = old.filter(|old| shape(old) == Shape::Object);
        let old = old.map_or_else(|| Ok(UniqueFields::default()), |old| UniqueFields::parse(old, budget))?;
        let kept = old.list.iter().map(|(name, value)| (name, Some(*value), changes.get(name)));
        let added = changes.list.iter().filter(|(name, _)| old.get(name).is_none());
        let fields = kept.chain(added.map(|(name, change)| (name, None, Some(*change))));
        out.push('{');
        for (number, (name, value, change)) in fields.filter(|field| field.2 != Some("null")).enumerate() {
            fits(out, name_len(name))?;
            push_name(out, number, name);
            match (change, value.unwrap_or_default()) {
                (Some(change), _) => merge_into(out, value, change, budget)?,
                (None, value) => fits(out, value.len()).map(|()| out.push_str(value))?,
            }
        }
        out.push('}');
        Ok(())
    })
}

/// The fields of an object, in their order. Of repeated names, only the last value counts.
#[derive(Default)]
struct UniqueFields<'a> {
    list: Vec<(Cow<'a, str>, &'a str)>,
    positions: HashMap<Cow<'a, str>, usize>,
}

impl<'a> UniqueFields<'a> {
    /// The memory of one field in the list and in the map, including their spare capacity.
    const FIELD_BYTES: usize = 160;

    fn parse(object: &'a str, budget: &mut Budget) -> Result<UniqueFields<'a>, PatchFault> {
        let UniqueFields { mut list, mut positions } = UniqueFields::default();
        for_each_field(object, budget, |name, value, budget| {
            budget.work(STRING_WORK + name.len())?;
            match positions.entry(name) {
                Entry::Occupied(entry) => list[*entry.get()].1 = value,
                Entry::Vacant(entry) => {
                    budget.allocate(UniqueFields::FIELD_BYTES + 2 * entry.key().len())?;
                    list.push((entry.key().clone(), value));
                    entry.insert(list.len() - 1);
                }
            }
            Ok(())
        })?;
        Ok(UniqueFields { list, positions })
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.positions.get(name).map(|position| self.list[*position].1)
    }
}

/// One operation of a JSON Patch.
enum Step<'a> {
    Edit(Vec<String>, Edit<'a>),
    Move { from: Vec<String>, to: Vec<String> },
    Copy { from: Vec<String>, to: Vec<String> },
    Test(Vec<String>, &'a str),
}

impl<'a> Step<'a> {
    fn parse(step: &'a str) -> Result<Step<'a>, &'static str> {
        const NAMES: [&str; 4] = ["op", "path", "from", "value"];
        let mut fields = [None; NAMES.len()];
        let position = |name: &str| NAMES.iter().position(|it| *it == name);
        // The caller has charged for the whole step.
        let parsed = for_each_field(step, &mut Budget::new(Cost::UNLIMITED), |name, value, _| {
            if let Some(position) = position(&name) {
                fields[position] = Some(value);
            }
            Ok(())
        });
        parsed.map_err(|_| "it is not an object")?;
        let raw = |name| fields[position(name)?];
        let text = |name| raw(name).and_then(|member| serde_json::from_str::<String>(member).ok());
        let pointer = |name| text(name).filter(|text| is_pointer(text)).map(|text| tokens(&text));
        let path = pointer("path").ok_or("its path is not a JSON Pointer, such as /a/0")?;
        let value = raw("value").ok_or("it has no value");
        let from = pointer("from").ok_or("its from is not a JSON Pointer, such as /a/0");
        Ok(match text("op").as_deref() {
            Some("add") => Step::Edit(path, Edit::Add(value?.into())),
            Some("replace") => Step::Edit(path, Edit::Replace(value?.into())),
            Some("remove") => Step::Edit(path, Edit::Remove),
            Some("move") => Step::Move { from: from?, to: path },
            Some("copy") => Step::Copy { from: from?, to: path },
            Some("test") => Step::Test(path, value?),
            _ => return Err("its op is none of add, remove, replace, move, copy and test"),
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

/// A change of one member.
enum Edit<'a> {
    /// Sets a member, or inserts an element.
    Add(Cow<'a, str>),
    /// Sets a member or an element.
    Set(Cow<'a, str>),
    /// Sets what exists.
    Replace(Cow<'a, str>),
    Remove,
}

/// A JSON value of which only the levels that a patch has entered are taken apart.
enum Tree<'a> {
    Text(Cow<'a, str>),
    Object(Vec<(Cow<'a, str>, Tree<'a>)>),
    Array(Vec<Tree<'a>>),
}

impl<'a> Tree<'a> {
    /// The memory of one field or element, including the spare capacity of its parent.
    const NODE_BYTES: usize = 96;

    /// Parses one level. `keep` converts the names and children, which borrow from `json`.
    fn parse<'b>(
        json: &'b str,
        keep: impl Fn(Cow<'b, str>) -> Cow<'a, str>,
        budget: &mut Budget,
    ) -> Result<Tree<'a>, PatchFault> {
        if shape(json) == Shape::Object {
            let mut members = Vec::new();
            for_each_field(json, budget, |name, member, budget| {
                budget.allocate(Tree::NODE_BYTES + name.len())?;
                members.push((keep(name), Tree::Text(keep(member.into()))));
                Ok(())
            })?;
            return Ok(Tree::Object(members));
        }
        let mut items = Vec::new();
        for_each_element(json, budget, |item, budget| {
            budget.allocate(Tree::NODE_BYTES)?;
            items.push(Tree::Text(keep(item.into())));
            Ok(())
        })?;
        Ok(Tree::Array(items))
    }

    /// Takes one level apart.
    fn open(&mut self, budget: &mut Budget) -> Result<(), PatchFault> {
        *self = match self {
            Tree::Text(Cow::Borrowed(text)) => Tree::parse(text, |text| text, budget)?,
            Tree::Text(Cow::Owned(text)) => {
                budget.allocate(text.len())?;
                Tree::parse(text, |text| text.into_owned().into(), budget)?
            }
            Tree::Object(_) | Tree::Array(_) => return Ok(()),
        };
        Ok(())
    }

    fn at(&mut self, path: &[String], budget: &mut Budget) -> Result<&mut Tree<'a>, PatchFault> {
        // Each level is one call when the tree is printed.
        if JSON_DEPTH_MAX < path.len() {
            return Err(PatchFault::TooLarge);
        }
        let mut tree = self;
        for name in path {
            tree.open(budget)?;
            tree = match tree {
                Tree::Object(members) => {
                    budget.work(search_work(members.len(), name))?;
                    let found = members.iter_mut().rev().find(|(it, _)| it == name);
                    &mut found.ok_or(PatchFault::NoMember)?.1
                }
                Tree::Array(items) => {
                    let at = index(name, items.len())?;
                    items.get_mut(at).ok_or(PatchFault::NoMember)?
                }
                Tree::Text(_) => return Err(PatchFault::NoMember),
            };
        }
        Ok(tree)
    }

    fn edit(&mut self, path: &[String], change: Edit<'a>, budget: &mut Budget) -> Result<(), PatchFault> {
        let Some((name, parents)) = path.split_last() else {
            let (Edit::Add(value) | Edit::Set(value) | Edit::Replace(value)) = change else {
                return Err(PatchFault::NoMember);
            };
            *self = Tree::Text(value);
            return Ok(());
        };
        budget.allocate(Tree::NODE_BYTES + name.len())?;
        let parent = self.at(parents, budget)?;
        parent.open(budget)?;
        match parent {
            Tree::Object(members) => {
                budget.work(search_work(members.len(), name))?;
                let place = members.iter().rposition(|(it, _)| it == name);
                match (place, change) {
                    (Some(at), Edit::Add(value) | Edit::Set(value) | Edit::Replace(value)) => {
                        members[at].1 = Tree::Text(value);
                    }
                    (Some(_), Edit::Remove) => members.retain(|(it, _)| it != name),
                    (None, Edit::Add(value) | Edit::Set(value)) => {
                        members.push((name.clone().into(), Tree::Text(value)));
                    }
                    (None, _) => return Err(PatchFault::NoMember),
                }
            }
            Tree::Array(items) => {
                let at = index(name, items.len())?;
                if matches!(change, Edit::Add(_) | Edit::Remove) {
                    budget.work(4 * (items.len() - at))?;
                }
                match change {
                    Edit::Add(value) => items.insert(at, Tree::Text(value)),
                    _ if at == items.len() => return Err(PatchFault::NoMember),
                    Edit::Set(value) | Edit::Replace(value) => items[at] = Tree::Text(value),
                    Edit::Remove => _ = items.remove(at),
                }
            }
            Tree::Text(_) => return Err(PatchFault::NoMember),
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

    /// The length of the text, with a comma after every field and element.
    fn printed_len(&self, budget: &mut Budget) -> Result<usize, OverBudget> {
        budget.work(CHILD_WORK)?;
        match self {
            Tree::Text(text) => Ok(text.len()),
            Tree::Object(members) => members.iter().try_fold(2, |len, (name, member)| {
                budget.work(name.len())?;
                Ok(len + name_len(name) + member.printed_len(budget)?)
            }),
            Tree::Array(items) => {
                items.iter().try_fold(2, |len, item| Ok(len + 1 + item.printed_len(budget)?))
            }
        }
    }

    fn print_to(&self, out: &mut String) {
        match self {
            Tree::Text(text) => out.push_str(text),
            Tree::Object(members) => {
                out.push('{');
                for (number, (name, member)) in members.iter().enumerate() {
                    push_name(out, number, name);
                    member.print_to(out);
                }
                out.push('}');
            }
            Tree::Array(items) => {
                out.push('[');
                for (number, item) in items.iter().enumerate() {
                    if 0 < number {
                        out.push(',');
                    }
                    item.print_to(out);
                }
                out.push(']');
            }
        }
    }
}

/// The work of comparing a name with the names of so many fields.
fn search_work(fields: usize, name: &str) -> usize {
    fields.saturating_mul(4 + name.len() / 8)
}

/// The most bytes that [`push_name`] appends.
fn name_len(name: &str) -> usize {
    let escaped = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        ..0x20 => 6,
        _ => 1,
    };
    4 + name.bytes().map(escaped).sum::<usize>()
}

/// Appends the name of a member, and what stands before and after it.
fn push_name(out: &mut String, number: usize, name: &str) {
    if 0 < number {
        out.push(',');
    }
    // Text always has a JSON form.
    out.push_str(&serde_json::to_string(name).unwrap_or_default());
    out.push(':');
}

/// Whether two JSON values mean the same.
fn is_same(a: &str, b: &str, budget: &mut Budget) -> Result<bool, PatchFault> {
    budget.temporarily(|budget| match (shape(a), shape(b)) {
        (Shape::Object, Shape::Object) => {
            let (a, b) = (UniqueFields::parse(a, budget)?, UniqueFields::parse(b, budget)?);
            for (name, value) in &a.list {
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
    let string = |json: &str| json.starts_with('"').then(|| serde_json::from_str::<String>(json).ok())?;
    let is_whole = |json: &str| !json.contains(['.', 'e', 'E']);
    a == b
        || match (string(a), string(b)) {
            (Some(a), Some(b)) => a == b,
            (None, None) if is_whole(a) && is_whole(b) => false,
            (None, None) => a.parse::<f64>().is_ok_and(|a| b.parse() == Ok(a)),
            _ => false,
        }
}

#[cfg(test)]
mod tests;
