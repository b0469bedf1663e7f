//! Reads JSON objects as rows. An object is stored as it is, unless another database wrapped its
//! values in type annotations.

mod dynamodb;
mod mongodb;
mod split;

use super::input::Peekable;
use super::key::{self, KeyFields};
use super::{Format, NAME_ENCODING, Observations, Row, Source, exported, no_key, row};
use crate::complaints::BadLine;
use crate::json_text::{self, member_names, without_white_space};
use crate::options::{FileFormat, ReadOptions};
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use split::{Framing, Splitter};
use std::io::{self, BufReader};
use std::sync::Arc;

/// The program that wrote the objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Other,
    Skein,
    Mongodb,
    Dynamodb,
}

pub struct Objects {
    texts: Splitter<BufReader<Peekable>>,
    options: ReadOptions,
    observed: Arc<Observations>,
    origin: Origin,
    key: KeyFields,
    /// Whether `origin` and `key` are final, which they are from the first valid object on.
    is_settled: bool,
}

impl Objects {
    pub fn open(
        mut text: Peekable,
        options: &ReadOptions,
        observed: &Arc<Observations>,
    ) -> io::Result<Objects> {
        let framing = match options.format {
            Some(FileFormat::Jsonl | FileFormat::Rows) => Framing::Lines,
            Some(FileFormat::Json) => Framing::Brackets,
            _ => framing(text.first_line()?),
        };
        if framing == Framing::Brackets {
            observed.interpret();
        }
        let origin = match options.format {
            Some(FileFormat::Rows) => Origin::Skein,
            Some(FileFormat::Mongodb) => Origin::Mongodb,
            Some(FileFormat::Dynamodb) => Origin::Dynamodb,
            _ => Origin::Other,
        };
        Ok(Objects {
            texts: Splitter::new(BufReader::with_capacity(1 << 16, text), framing),
            options: options.clone(),
            observed: observed.clone(),
            origin,
            key: KeyFields::new(options, &[]),
            is_settled: origin == Origin::Skein,
        })
    }

    /// Decides from the first object how to read the file.
    fn settle(&mut self, object: &str) -> io::Result<()> {
        let Some(mut names) = member_names(object) else { return Ok(()) };
        self.is_settled = true;
        self.key = KeyFields::new(&self.options, &names);
        // A pointer into the annotations shows that the user wants the objects as they are.
        let fields = &self.key.fields;
        if self.options.format.is_none() {
            if exported::is_exported(object) {
                self.origin = Origin::Skein;
            } else if dynamodb::is_item(object) && fields.iter().all(|field| field.name != "Item") {
                self.origin = Origin::Dynamodb;
            } else if names.iter().any(|name| name == "_id")
                && !fields.iter().flat_map(|field| &field.nested).any(|step| step.starts_with('$'))
            {
                self.origin = Origin::Mongodb;
            }
        }
        if self.origin == Origin::Dynamodb {
            let item = dynamodb::to_plain(object).unwrap_or_default();
            names = member_names(str::from_utf8(&item).unwrap_or_default()).unwrap_or_default();
        }
        match &fields[..] {
            _ if self.origin == Origin::Skein => {}
            [] => return Err(no_key("field", &names)),
            [only] if only.name == only.label => {}
            _ => self.observed.interpret(),
        }
        Ok(())
    }

    fn parse(&self, line: u64, bytes: &Bytes, text: &str) -> Result<Row, String> {
        let converted = match self.origin {
            Origin::Skein => return exported::row(line, bytes, text),
            Origin::Other => None,
            Origin::Mongodb => mongodb::to_plain(text),
            Origin::Dynamodb => Some(dynamodb::to_plain(text)?),
        };
        if converted.is_some() {
            self.observed.interpret();
        }
        let converted = converted.map(Bytes::from);
        let (bytes, text) = match &converted {
            Some(plain) => (plain, str::from_utf8(plain).map_err(|error| error.to_string())?),
            None => (bytes, text),
        };
        if !self.is_settled {
            key::member(text, "")?;
        }
        let key = self.key.build("", |_, field| {
            let (json, is_exact) = key::member(text, &field.name)
                .map_err(|reason| reason + &unwrapping_hint(text, &field.name).unwrap_or_default())?;
            if !is_exact {
                self.observed.interpret();
            }
            Ok(json)
        })?;
        let value = match self.texts.framing == Framing::Brackets && text.contains('\n') {
            true => without_white_space(bytes).collect(),
            false => bytes.slice_ref(text.trim_ascii().as_bytes()),
        };
        row(line, key, value)
    }

    /// Adds the position or the likely cause to the reason for rejecting an object.
    fn explain(&self, line: u64, text: &str, reason: String) -> BadLine {
        let Err(error) = serde_json::from_str::<IgnoredAny>(text) else { return BadLine { line, reason } };
        let cause = likely_cause(text, &error).map(|cause| format!("; {cause}")).unwrap_or_default();
        let (line, message) = match self.texts.framing {
            Framing::Brackets => (line + (error.line() as u64).saturating_sub(1), json_text::message(&error)),
            Framing::Lines => (line, json_text::describe(&error)),
        };
        BadLine { line, reason: message + &cause }
    }
}

/// Says how to extract the rows from an object such as `{"data":[…]}`.
fn unwrapping_hint(object: &str, key: &str) -> Option<String> {
    let mut members = Vec::new();
    json_text::for_each_member(object, |name, value| members.push((name, value))).ok()?;
    members.into_iter().find_map(|(name, value)| {
        let first = serde_json::from_str::<Vec<&RawValue>>(value).ok()?.first().copied()?.get();
        key::member(first, key).ok()?;
        let is_word = name.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
        let rows = if is_word { format!(".{name}[]") } else { format!(".{name:?}[]") };
        let filter = if dynamodb::has_attributes(first) { format!("{{Item: {rows}}}") } else { rows };
        Some(format!("; if the rows are in {name:?}, pipe the file through jq -c '{filter}'"))
    })
}

/// Recognises the usual reasons why text is not JSON.
fn likely_cause(text: &str, error: &serde_json::Error) -> Option<&'static str> {
    let line = text.split('\n').nth(error.line().checked_sub(1)?)?;
    let (before, rest) = line.split_at_checked(error.column().checked_sub(1)?)?;
    let begins = |starts: &[&str]| starts.iter().any(|start| rest.starts_with(start));
    Some(match before.trim_ascii_end() {
        _ if text.contains('\0') => "if the file is UTF-16, add --encoding utf-16le",
        _ if before.ends_with("}\r") => "the file's lines end in a lone CR, so add --format json",
        _ if rest.trim_ascii_end() == "," => "if commas separate the objects, add --format json",
        _ if begins(&["NaN", "Infinity"]) => "JSON has no NaN or Infinity",
        _ if begins(&["/", "#"]) => "JSON has no comments",
        _ if begins(&["```"]) => "this is a Markdown code fence",
        _ if begins(&["'"]) => "JSON strings need double quotes",
        before if before.ends_with(',') && begins(&["}", "]"]) => "JSON allows no comma after the last item",
        _ => return None,
    })
}

/// Recognises an array of objects, and an object that continues on the next line.
fn framing(first_line: &[u8]) -> Framing {
    let mut tokens = first_line.iter().filter(|byte| !byte.is_ascii_whitespace());
    match (tokens.next(), tokens.next()) {
        (Some(b'['), None | Some(b'{' | b']')) | (Some(b'{'), None) => Framing::Brackets,
        _ => Framing::Lines,
    }
}

impl Source for Objects {
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>> {
        let (line, bytes) = match self.texts.next()? {
            Some(Ok((line, bytes))) => (line, Bytes::from(bytes)),
            Some(Err(bad)) => return Ok(Some(Err(bad))),
            None => return Ok(None),
        };
        if self.texts.has_marked_line {
            self.observed.interpret();
        }
        let text = match str::from_utf8(&bytes) {
            Ok(text) => text,
            Err(error) => {
                let line = line + memchr::memchr_iter(b'\n', &bytes[..error.valid_up_to()]).count() as u64;
                let reason = match self.origin {
                    // Such bytes are a binary value, which another encoding would corrupt.
                    Origin::Skein => "the line is not valid UTF-8".to_owned(),
                    _ => format!("the line is not valid UTF-8; {NAME_ENCODING}"),
                };
                return Ok(Some(Err(BadLine { line, reason })));
            }
        };
        if !self.is_settled {
            self.settle(text)?;
        }
        Ok(Some(self.parse(line, &bytes, text).map_err(|reason| self.explain(line, text, reason))))
    }

    fn format(&self) -> Format {
        if self.origin == Origin::Skein { Format::Rows } else { Format::Jsonl }
    }
}
