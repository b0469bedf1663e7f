//! Changes that the leader computes from a row's present value: counters, JSON merge patch (RFC
//! 7396), JSON Patch (RFC 6902), and appended bytes.
//!
//! What a change does not name keeps its bytes. So long numbers survive, which parsing and printing
//! would round.

use crate::limits::VALUE_BYTES_MAX;
use crate::{ContentType, Value};
use bytes::Bytes;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;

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
    /// The patch would take too long.
    #[error("the patch has too many steps for a value of this size")]
    TooMuchWork,
    /// The result does not fit into an index.
    #[error("an indexed member would have more than {} distinct elements", crate::index::TERMS_MAX)]
    TooManyTerms,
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
        PatchFault::TooManyTerms,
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

impl Patch {
    /// The value after the change.
    pub fn apply(&self, old: Option<&Value>) -> Result<Value, PatchFault> {
        let json = || match old {
            None => Ok(None),
            Some(Value { content_type: ContentType::Json, bytes }) => {
                std::str::from_utf8(bytes).map(Some).map_err(|_| PatchFault::NotJson)
            }
            Some(_) => Err(PatchFault::NotJson),
        };
        let new = match self {
            Patch::Add { by, min, max, at } => add(json()?, *by, [*min, *max], at)?,
            Patch::Merge(patch) => merge(json()?, text(patch)?),
            Patch::Json(patch) => apply_steps(json()?.ok_or(PatchFault::NoMember)?, text(patch)?)?,
            Patch::Append(added) => return append(old, added),
        };
        if VALUE_BYTES_MAX < new.len() || too_deep_at(new.as_bytes()).is_some() {
            return Err(PatchFault::TooLarge);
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
    let Node::Array(steps) = node(patch) else {
        return Err("a JSON Patch is an array of operations".to_owned());
    };
    for (number, step) in steps.into_iter().enumerate() {
        Step::parse(step).map_err(|why| format!("{why} (operation {} of the patch)", number + 1))?;
    }
    Ok(())
}

/// Whether this is a JSON Pointer.
pub fn is_pointer(text: &str) -> bool {
    let is_escape = |rest: &str| rest.starts_with(['0', '1']);
    (text.is_empty() || text.starts_with('/')) && text.split('~').skip(1).all(is_escape)
}

/// The member of a JSON value that a pointer names.
pub fn member<'a>(json: &'a str, pointer: &str) -> Option<&'a str> {
    get(json, &tokens(pointer)).ok()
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

fn text(patch: &Bytes) -> Result<&str, PatchFault> {
    // Requests with other patches are refused.
    std::str::from_utf8(patch).map_err(|_| PatchFault::NotJson)
}

fn append(old: Option<&Value>, added: &Value) -> Result<Value, PatchFault> {
    let Some(old) = old else { return Ok(added.clone()) };
    if old.content_type == ContentType::Json {
        return Err(PatchFault::IsJson);
    }
    if old.large_size().is_some() || VALUE_BYTES_MAX < old.bytes.len() + added.bytes.len() {
        return Err(PatchFault::TooLarge);
    }
    let bytes = [&old.bytes[..], &added.bytes[..]].concat().into();
    Ok(Value { content_type: old.content_type.clone(), bytes })
}

fn add(old: Option<&str>, by: i64, [min, max]: [Option<i64>; 2], at: &str) -> Result<String, PatchFault> {
    let tokens = tokens(at);
    let old = old.unwrap_or(if tokens.is_empty() { "0" } else { "{}" });
    let number = match get(old, &tokens) {
        Ok(number) => number.trim().parse().map_err(|_| PatchFault::NotANumber)?,
        Err(_) => 0i64,
    };
    let sum = number.checked_add(by).ok_or(PatchFault::OutOfBounds)?;
    if min.is_some_and(|min| sum < min) || max.is_some_and(|max| max < sum) {
        return Err(PatchFault::OutOfBounds);
    }
    let sum = sum.to_string();
    let mut tree = Tree::Text(old.into());
    tree.edit(&tokens, Edit::Set((&sum).into()), &mut Work::default())?;
    Ok(tree.print())
}

fn merge(old: Option<&str>, patch: &str) -> String {
    let Node::Object(changes) = node(patch) else { return patch.to_owned() };
    let mut members: Vec<(Cow<'_, str>, Option<Cow<'_, str>>)> = match old.map(node) {
        Some(Node::Object(members)) => {
            members.into_iter().map(|(name, member)| (name, Some(member.into()))).collect()
        }
        _ => Vec::new(),
    };
    let mut places: HashMap<String, usize> = HashMap::new();
    for at in 0..members.len() {
        // Of repeated names only the last one counts.
        if let Some(earlier) = places.insert(members[at].0.clone().into_owned(), at) {
            members[earlier].1 = None;
        }
    }
    for (name, change) in changes {
        let place = places.get(&*name).copied();
        let merged = match change {
            "null" => None,
            change => {
                let old = place.and_then(|at| members[at].1.as_deref());
                Some(merge(old, change).into())
            }
        };
        match place {
            Some(at) => members[at].1 = merged,
            None if merged.is_none() => {}
            None => {
                places.insert(name.clone().into_owned(), members.len());
                members.push((name, merged));
            }
        }
    }
    print(members.iter().filter_map(|(name, member)| Some((&**name, member.as_deref()?))))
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
        let Node::Object(members) = node(step) else { return Err("it is not an object") };
        let raw = |name| members.iter().rev().find(|(it, _)| it == name).map(|(_, member)| *member);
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

fn apply_steps(old: &str, patch: &str) -> Result<String, PatchFault> {
    let Node::Array(steps) = node(patch) else { return Err(PatchFault::NoMember) };
    let (mut tree, mut work) = (Tree::Text(old.into()), Work::default());
    for step in steps {
        match Step::parse(step).map_err(|_| PatchFault::NoMember)? {
            Step::Edit(path, change) => tree.edit(&path, change, &mut work)?,
            Step::Copy { from, to } => {
                let copy = tree.at(&from, &mut work)?.print();
                work.copy(copy.len())?;
                tree.edit(&to, Edit::Add(copy.into()), &mut work)?;
            }
            Step::Move { from, to } => {
                let moved = tree.at(&from, &mut work)?.print();
                work.copy(moved.len())?;
                if from != to {
                    tree.edit(&from, Edit::Remove, &mut work)?;
                    tree.edit(&to, Edit::Add(moved.into()), &mut work)?;
                }
            }
            Step::Test(path, value) => {
                let found = tree.at(&path, &mut work)?.print();
                work.copy(found.len())?;
                if !is_same(&found, value) {
                    return Err(PatchFault::TestFailed);
                }
            }
        }
    }
    Ok(tree.print())
}

/// What a patch has cost so far: members that were passed or moved, and copied bytes.
#[derive(Default)]
struct Work(usize);

impl Work {
    /// About a tenth of a second.
    const MAX: usize = 20_000_000;

    fn pass(&mut self, members: usize) -> Result<(), PatchFault> {
        self.0 = self.0.saturating_add(members);
        if Work::MAX < self.0 { Err(PatchFault::TooMuchWork) } else { Ok(()) }
    }

    fn copy(&mut self, bytes: usize) -> Result<(), PatchFault> {
        self.pass(bytes / 4)
    }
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
    fn of_node(node: Node<'a>) -> Option<Tree<'a>> {
        let text = |text: &'a str| Tree::Text(text.into());
        match node {
            Node::Object(members) => {
                Some(Tree::Object(members.into_iter().map(|(name, member)| (name, text(member))).collect()))
            }
            Node::Array(items) => Some(Tree::Array(items.into_iter().map(text).collect())),
            Node::Other => None,
        }
    }

    /// The same without references.
    fn into_owned(self) -> Tree<'static> {
        match self {
            Tree::Text(text) => Tree::Text(text.into_owned().into()),
            Tree::Array(items) => Tree::Array(items.into_iter().map(Tree::into_owned).collect()),
            Tree::Object(members) => {
                let owned = |(name, member): (Cow<'_, str>, Tree<'_>)| {
                    (name.into_owned().into(), member.into_owned())
                };
                Tree::Object(members.into_iter().map(owned).collect())
            }
        }
    }

    /// Takes one level apart.
    fn open(&mut self, work: &mut Work) -> Result<(), PatchFault> {
        let Tree::Text(text) = self else { return Ok(()) };
        work.copy(text.len())?;
        let opened = match text {
            Cow::Borrowed(text) => Tree::of_node(node(text)),
            Cow::Owned(text) => Tree::of_node(node(text)).map(Tree::into_owned),
        };
        *self = opened.ok_or(PatchFault::NoMember)?;
        Ok(())
    }

    fn at(&mut self, path: &[String], work: &mut Work) -> Result<&mut Tree<'a>, PatchFault> {
        // Each level is one call when the tree is printed.
        if JSON_DEPTH_MAX < path.len() {
            return Err(PatchFault::TooLarge);
        }
        let mut tree = self;
        for name in path {
            tree.open(work)?;
            tree = match tree {
                Tree::Object(members) => {
                    work.pass(members.len())?;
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

    fn edit(&mut self, path: &[String], change: Edit<'a>, work: &mut Work) -> Result<(), PatchFault> {
        let Some((name, parents)) = path.split_last() else {
            let (Edit::Add(value) | Edit::Set(value) | Edit::Replace(value)) = change else {
                return Err(PatchFault::NoMember);
            };
            *self = Tree::Text(value);
            return Ok(());
        };
        let parent = self.at(parents, work)?;
        parent.open(work)?;
        match parent {
            Tree::Object(members) => {
                work.pass(members.len())?;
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
                    work.pass(items.len() - at)?;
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

    fn print(&self) -> String {
        let mut out = String::new();
        self.print_to(&mut out);
        out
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

/// Appends the name of a member, and what stands before and after it.
fn push_name(out: &mut String, number: usize, name: &str) {
    if 0 < number {
        out.push(',');
    }
    // Text always has a JSON form.
    out.push_str(&serde_json::to_string(name).unwrap_or_default());
    out.push(':');
}

fn get<'a>(json: &'a str, path: &[String]) -> Result<&'a str, PatchFault> {
    let mut json = json;
    for name in path {
        json = match node(json) {
            Node::Object(members) => {
                let found = members.into_iter().rev().find(|(it, _)| it == name);
                found.ok_or(PatchFault::NoMember)?.1
            }
            Node::Array(items) => *items.get(index(name, items.len())?).ok_or(PatchFault::NoMember)?,
            Node::Other => return Err(PatchFault::NoMember),
        };
    }
    Ok(json)
}

/// The position that a token names in an array of this length; `-` is the end.
fn index(token: &str, length: usize) -> Result<usize, PatchFault> {
    if token == "-" {
        return Ok(length);
    }
    let is_plain =
        token.bytes().all(|byte| byte.is_ascii_digit()) && (token == "0" || !token.starts_with('0'));
    let at = token.parse().ok().filter(|at| is_plain && *at <= length);
    at.ok_or(PatchFault::NoMember)
}

fn tokens(pointer: &str) -> Vec<String> {
    pointer.split('/').skip(1).map(|token| token.replace("~1", "/").replace("~0", "~")).collect()
}

/// Whether two JSON values mean the same.
fn is_same(a: &str, b: &str) -> bool {
    match (node(a), node(b)) {
        (Node::Object(a), Node::Object(b)) => {
            // Of repeated names the last one counts.
            let (a, b): (HashMap<_, _>, HashMap<_, _>) = (a.into_iter().collect(), b.into_iter().collect());
            let is_in_b =
                |(name, member): (&Cow<'_, str>, &&str)| b.get(name).is_some_and(|it| is_same(member, it));
            a.len() == b.len() && a.iter().all(is_in_b)
        }
        (Node::Array(a), Node::Array(b)) => {
            a.len() == b.len() && a.iter().zip(&b).all(|(a, b)| is_same(a, b))
        }
        (Node::Other, Node::Other) => {
            let (a, b) = (a.trim(), b.trim());
            let string = |json| serde_json::from_str::<String>(json).ok();
            let is_whole = |json: &str| !json.contains(['.', 'e', 'E']);
            match (string(a), string(b)) {
                (Some(a), Some(b)) => a == b,
                (None, None) if a == b => true,
                (None, None) if is_whole(a) && is_whole(b) => false,
                (None, None) => a.parse::<f64>().is_ok_and(|a| b.parse() == Ok(a)),
                _ => false,
            }
        }
        _ => false,
    }
}

fn print<'a>(members: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut out = String::from("{");
    for (number, (name, member)) in members.enumerate() {
        push_name(&mut out, number, name);
        out.push_str(member);
    }
    out.push('}');
    out
}

/// One level of a JSON value. What is below stays text.
enum Node<'a> {
    Object(Vec<(Cow<'a, str>, &'a str)>),
    Array(Vec<&'a str>),
    /// A text, number, `true`, `false` or `null`.
    Other,
}

fn node(json: &str) -> Node<'_> {
    match json.trim_start().as_bytes().first() {
        Some(b'{') => {
            serde_json::from_str(json).map_or(Node::Other, |Members(members)| Node::Object(members))
        }
        Some(b'[') => match serde_json::from_str::<Vec<&RawValue>>(json) {
            Ok(items) => Node::Array(items.into_iter().map(RawValue::get).collect()),
            Err(_) => Node::Other,
        },
        _ => Node::Other,
    }
}

/// The members of an object, in their order.
struct Members<'a>(Vec<(Cow<'a, str>, &'a str)>);

/// The bytes of a JSON string. They are not UTF-8 if it has half of a surrogate pair.
#[derive(Deserialize)]
pub(crate) struct Unescaped<'a>(#[serde(borrow)] pub(crate) Cow<'a, [u8]>);

impl<'de: 'a, 'a> Deserialize<'de> for Members<'a> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Members<'a>, D::Error> {
        from.deserialize_map(MembersVisitor)
    }
}

struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Members<'de>, A::Error> {
        let mut members = Vec::new();
        while let Some((Unescaped(name), member)) = map.next_entry::<Unescaped<'de>, &'de RawValue>()? {
            let name = match name {
                Cow::Borrowed(name) => String::from_utf8_lossy(name),
                Cow::Owned(name) => String::from_utf8_lossy(&name).into_owned().into(),
            };
            members.push((name, member.get()));
        }
        Ok(Members(members))
    }
}

#[cfg(test)]
mod tests;
