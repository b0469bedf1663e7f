//! A structural merge that restores what decoding and encoding a value has lost: the fields that
//! its type ignores, the digits that a double lacks, and the spelling of instants.
//!
//! A stored field that the new value lacks was either removed or never decoded. The first merge
//! lists these fields, [`Reader`] tells them apart, and a second merge restores the ignored ones.

use crate::{Reader, has_long_number};
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Returns `new`, completed with the parts of `stored` that none of the `readers` could see.
///
/// # Errors
///
/// A message for the programmer, if such a part belongs to an array element that may have been
/// either changed or removed.
pub fn rewrite<'a>(stored: &'a str, new: &'a str, readers: &[Reader]) -> Result<Cow<'a, str>, String> {
    if readers.is_empty() || readers.iter().any(|it| it.is_raw()) {
        return Ok(new.into());
    }
    let (stored, new, mut merge) = (stored.trim(), new.trim(), Merge::default());
    let merged = merge.value(stored, new, "", 0)?;
    for reader in readers {
        if !merge.missing.is_empty() {
            merge.missing = reader.ignored(stored, merge.missing);
        }
    }
    if merge.missing.is_empty() {
        return Ok(merged);
    }
    Merge { ignored: merge.missing, ..Merge::default() }.value(stored, new, "", 0)
}

/// The fields of an object in their order, with their JSON text.
pub(crate) struct Fields<'a, K>(pub(crate) Vec<(K, &'a str)>);

impl<'de, K: Deserialize<'de>> Deserialize<'de> for Fields<'de, K> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(Fields(Vec::new()))
    }
}

impl<'de, K: Deserialize<'de>> Visitor<'de> for Fields<'de, K> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = fields.next_entry::<K, &RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(self)
    }
}

/// Two values of the same kind, split into their parts.
enum Pair<'a> {
    Objects(Vec<(String, &'a str)>, Vec<(String, &'a str)>),
    Arrays(Vec<&'a str>, Vec<&'a str>),
    Other,
}

impl<'a> Pair<'a> {
    /// `serde_json` decodes no deeper than this.
    const DEPTH_MAX: usize = 128;

    fn of(old: &'a str, new: &'a str, depth: usize) -> Pair<'a> {
        let fields = |json: &'a str| serde_json::from_str::<Fields<'a, String>>(json).ok().map(|it| it.0);
        let elements = |json: &'a str| {
            let elements = serde_json::from_str::<Vec<&'a RawValue>>(json).ok()?;
            Some(elements.into_iter().map(RawValue::get).collect::<Vec<_>>())
        };
        let pair = match old.as_bytes().first().filter(|_| depth < Pair::DEPTH_MAX) {
            Some(b'{') => fields(old).zip(fields(new)).map(|(old, new)| Pair::Objects(old, new)),
            Some(b'[') => elements(old).zip(elements(new)).map(|(old, new)| Pair::Arrays(old, new)),
            _ => None,
        };
        pair.unwrap_or(Pair::Other)
    }
}

/// Whether `new` is what a double, or a library's time type, makes of the scalar `old`.
fn is_respelled(old: &str, new: &str) -> bool {
    fn instant(json: &str) -> Option<(&str, &str)> {
        let text = json.strip_suffix("Z\"").or_else(|| json.strip_suffix("+00:00\""))?;
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        (seconds.len() == 20 && seconds.as_bytes()[11] == b'T')
            .then(|| (seconds, fraction.trim_end_matches('0')))
    }
    if old.starts_with('"') {
        return old.len() == r#""2027-01-01T12:00:00.000000Z""#.len()
            && instant(old).is_some_and(|it| Some(it) == instant(new));
    }
    serde_json::from_str::<f64>(old).and_then(|it| serde_json::to_string(&it)).is_ok_and(|it| it == new)
}

/// Whether two values agree in all the fields that both have.
fn agree(old: &str, new: &str, depth: usize) -> bool {
    old == new
        || match Pair::of(old, new, depth) {
            Pair::Objects(old, new) => {
                let new = BTreeMap::from_iter(new);
                old.iter().all(|(name, old)| new.get(name).is_none_or(|new| agree(old, new, depth + 1)))
            }
            Pair::Arrays(old, new) => {
                old.len() == new.len() && old.iter().zip(new).all(|(old, new)| agree(old, new, depth + 1))
            }
            Pair::Other => is_respelled(old, new),
        }
}

#[derive(Default)]
struct Merge {
    /// The addresses of the stored fields that are to be restored.
    ignored: BTreeSet<usize>,
    /// The addresses of the other stored fields that the new value lacks.
    missing: BTreeSet<usize>,
    /// The number of fields and long numbers that have been restored.
    restored: usize,
}

impl Merge {
    /// The number of elements that are compared with an element to find where it has moved.
    const SEARCH_MAX: usize = 256;

    /// `old` is a slice of the stored text.
    fn value<'a>(
        &mut self,
        old: &'a str,
        new: &'a str,
        path: &str,
        depth: usize,
    ) -> Result<Cow<'a, str>, String> {
        if old == new {
            return Ok(new.into());
        }
        Ok(match Pair::of(old, new, depth) {
            Pair::Objects(old, new) => {
                format!("{{{}}}", self.fields(old, new, path, depth)?.join(",")).into()
            }
            Pair::Arrays(old, new) => {
                format!("[{}]", self.elements(&old, &new, path, depth)?.join(",")).into()
            }
            Pair::Other if is_respelled(old, new) => {
                self.restored += usize::from(has_long_number(old.as_bytes()));
                old.into()
            }
            Pair::Other => new.into(),
        })
    }

    fn fields<'a>(
        &mut self,
        old: Vec<(String, &'a str)>,
        new: Vec<(String, &'a str)>,
        path: &str,
        depth: usize,
    ) -> Result<Vec<String>, String> {
        let field = |name: &str, json: &str| format!("{}:{json}", serde_json::Value::from(name));
        let given: BTreeMap<&str, &str> = new.iter().map(|(name, json)| (name.as_str(), *json)).collect();
        let mut merged = Vec::new();
        for (name, old) in &old {
            let path = format!("{path}/{name}");
            match given.get(name.as_str()) {
                Some(new) => merged.push(field(name, &self.value(old, new, &path, depth + 1)?)),
                None if self.ignored.contains(&old.as_ptr().addr()) => {
                    self.restored += 1;
                    merged.push(field(name, old));
                }
                None => _ = self.missing.insert(old.as_ptr().addr()),
            }
        }
        let stored: BTreeSet<&String> = old.iter().map(|(name, _)| name).collect();
        merged.extend(new.iter().filter(|it| !stored.contains(&it.0)).map(|(name, json)| field(name, json)));
        Ok(merged)
    }

    /// Pairs each new element with an unchanged old one. If the array has the same length, the rest
    /// were changed in place.
    fn elements<'a>(
        &mut self,
        old: &[&'a str],
        new: &[&'a str],
        path: &str,
        depth: usize,
    ) -> Result<Vec<Cow<'a, str>>, String> {
        let is_in_place = |at: usize| old.len() == new.len() && agree(old[at], new[at], depth + 1);
        let mut sources: Vec<_> = (0..new.len()).map(|at| is_in_place(at).then_some(at)).collect();
        let mut unpaired: BTreeSet<_> =
            (0..old.len()).filter(|at| sources.get(*at).is_none_or(Option::is_none)).collect();
        let mut last = 0;
        for (source, new) in sources.iter_mut().zip(new).filter(|it| it.0.is_none()) {
            let candidates = unpaired.range(last..).chain(unpaired.range(..last));
            *source = candidates.take(Self::SEARCH_MAX).copied().find(|at| agree(old[*at], new, depth + 1));
            if let Some(at) = *source {
                unpaired.remove(&at);
                last = at;
            }
        }
        let has_moved =
            old.len() != new.len() || sources.iter().zip(0..).any(|(it, at)| it.is_some_and(|it| it != at));
        let (elements, mut merged) = (format!("{path}/*"), Vec::new());
        let mut doubtful = Vec::from_iter(unpaired);
        for (at, (source, new)) in sources.into_iter().zip(new).enumerate() {
            if let Some(source) = source.or((!has_moved).then_some(at)) {
                merged.push(self.value(old[source], new, &elements, depth + 1)?);
                continue;
            }
            for source in doubtful.drain(..) {
                let restored = self.restored;
                self.value(old[source], new, &elements, depth + 1)?;
                if restored < self.restored {
                    return Err(format!(
                        "element {source} of the array at \"{path}\" has data that the decoded type lacks, and \
                         may have been either changed or removed; decode it with all its fields, or change \
                         it separately from adding, removing or moving elements"
                    ));
                }
            }
            merged.push((*new).into());
        }
        Ok(merged)
    }
}
