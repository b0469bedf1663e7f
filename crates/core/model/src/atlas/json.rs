//! The JSON form of the atlas for administrators: an array with an object for each cohort.
//!
//! ```text
//! [{"state":"settled","hosts":["0x0000000000000001"]}]
//! ```
//!
//! The input is untrusted. The parser splits it into borrowed slices one level at a time, so memory
//! usage stays within a small multiple of the input size and deep nesting cannot overflow the
//! stack.

use super::{Atlas, Cohort, CohortFault, check_targets};
use crate::HostId;
use crate::limits::ATLAS_BYTES_MAX;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeSet;
use std::fmt::Write;

/// Error messages quote at most this many characters of invalid input.
const QUOTE_CHARS_MAX: usize = 40;

/// The reason why a submitted atlas is invalid. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AtlasError {
    /// The text is longer than [`ATLAS_BYTES_MAX`].
    #[error("The atlas is {bytes} bytes, but at most {ATLAS_BYTES_MAX} are allowed.")]
    TooLong {
        /// The input length.
        bytes: usize,
    },
    /// The input is not well-formed JSON. Contains the parser's message, including the line and
    /// column.
    #[error("The atlas is not well-formed JSON: {0}")]
    Json(String),
    /// The text is JSON, but not an array.
    #[error("The atlas must be a JSON array of cohorts.")]
    NotArray,
    /// The number of cohorts is zero or not a power of two.
    #[error("Number of cohorts must be a power of two. There are {cohorts}.")]
    Count {
        /// The number of cohorts in the text.
        cohorts: usize,
    },
    /// A cohort is invalid. Only the first invalid cohort is reported.
    #[error("Cohort {cohort}: {fault}")]
    Cohort {
        /// The zero-based index of the cohort in the array.
        cohort: usize,
        /// The validation error.
        fault: CohortFault,
    },
}

#[derive(Deserialize)]
struct Fields<'a> {
    #[serde(borrow, default)]
    state: Option<&'a RawValue>,
    #[serde(borrow, default)]
    hosts: Option<&'a RawValue>,
    #[serde(borrow, default)]
    origin: Option<&'a RawValue>,
    #[serde(borrow, default)]
    target: Option<&'a RawValue>,
}

impl Atlas {
    /// Parses the cohorts that an administrator submits.
    ///
    /// Hosts are JSON integers or strings in the grammar of [`crate::number`], and host lists are
    /// treated as sets. The state is case-insensitive and defaults to *settled*. Unknown fields are
    /// ignored, so output from a later version of Skein is also accepted. Every returned cohort is
    /// valid and non-empty, and the cohort count is a power of two.
    pub fn parse_targets(json: &[u8]) -> Result<Vec<Cohort>, AtlasError> {
        if ATLAS_BYTES_MAX < json.len() {
            return Err(AtlasError::TooLong { bytes: json.len() });
        }
        let pieces: Vec<&RawValue> = serde_json::from_slice(json).map_err(|error| match error.is_data() {
            true => AtlasError::NotArray,
            false => AtlasError::Json(error.to_string()),
        })?;
        let cohorts = pieces
            .iter()
            .enumerate()
            .map(|(cohort, piece)| parse_cohort(piece).map_err(|fault| AtlasError::Cohort { cohort, fault }))
            .collect::<Result<Vec<_>, _>>()?;
        check_targets(&cohorts)?;
        Ok(cohorts)
    }

    /// Formats the cohorts as compact JSON. Host IDs are sorted, and padded to sixteen hexadecimal
    /// digits.
    pub fn to_json(&self) -> String {
        let mut out = String::from("[");
        for (i, cohort) in self.cohorts.iter().enumerate() {
            out.push_str(if i == 0 { "{" } else { ",{" });
            match cohort {
                Cohort::Empty => out.push_str(r#""state":"empty""#),
                Cohort::Settled { hosts } => {
                    out.push_str(r#""state":"settled""#);
                    push_hosts(&mut out, "hosts", hosts);
                }
                Cohort::Issuing { origin, target } => {
                    out.push_str(r#""state":"issuing""#);
                    push_hosts(&mut out, "origin", origin);
                    push_hosts(&mut out, "target", target);
                }
                Cohort::Moving { origin, target } | Cohort::Returning { hosts: target, from: origin } => {
                    out.push_str(r#""state":"moving""#);
                    push_hosts(&mut out, "origin", origin);
                    push_hosts(&mut out, "target", target);
                }
            }
            out.push('}');
        }
        out.push(']');
        out
    }
}

fn push_hosts(out: &mut String, name: &str, hosts: &BTreeSet<HostId>) {
    // Writing to a `String` cannot fail.
    let _ = write!(out, r#","{name}":["#);
    for (i, host) in hosts.iter().enumerate() {
        let comma = if i == 0 { "" } else { "," };
        let _ = write!(out, r#"{comma}"{host}""#);
    }
    out.push(']');
}

fn parse_cohort(piece: &RawValue) -> Result<Cohort, CohortFault> {
    // Require an object explicitly, because serde would also accept an array and assign the fields
    // by position.
    if !piece.get().starts_with('{') {
        return Err(CohortFault::Malformed);
    }
    let fields: Fields<'_> = serde_json::from_str(piece.get()).map_err(|_| CohortFault::Malformed)?;
    let state = match fields.state {
        None => "settled".to_owned(),
        Some(piece) => serde_json::from_str::<String>(piece.get())
            .map_err(|_| CohortFault::State(quote(piece)))?
            .to_ascii_lowercase(),
    };
    let hosts = parse_hosts(fields.hosts)?;
    let origin = parse_hosts(fields.origin)?;
    let target = parse_hosts(fields.target)?;
    let only_hosts = !hosts.is_empty() && origin.is_empty() && target.is_empty();
    let only_both = hosts.is_empty() && !origin.is_empty() && !target.is_empty();
    match state.as_str() {
        "settled" if only_hosts => Ok(Cohort::Settled { hosts }),
        "settled" => Err(CohortFault::NotSettled),
        "issuing" if only_both => Ok(Cohort::Issuing { origin, target }),
        "issuing" => Err(CohortFault::NotIssuing),
        "moving" if only_both => Ok(Cohort::Moving { origin, target }),
        "moving" => Err(CohortFault::NotMoving),
        "empty" if hosts.is_empty() && origin.is_empty() && target.is_empty() => Ok(Cohort::Empty),
        "empty" => Err(CohortFault::NotEmpty),
        _ => Err(CohortFault::State(fields.state.map(quote).unwrap_or_default())),
    }
}

fn parse_hosts(list: Option<&RawValue>) -> Result<BTreeSet<HostId>, CohortFault> {
    let Some(list) = list else { return Ok(BTreeSet::new()) };
    let pieces: Vec<&RawValue> = serde_json::from_str(list.get()).map_err(|_| CohortFault::Malformed)?;
    pieces.into_iter().map(|piece| parse_host(piece).ok_or_else(|| CohortFault::Host(quote(piece)))).collect()
}

fn parse_host(piece: &RawValue) -> Option<HostId> {
    if piece.get().starts_with('"') {
        serde_json::from_str::<String>(piece.get()).ok()?.parse().ok()
    } else {
        serde_json::from_str::<u64>(piece.get()).ok().map(HostId)
    }
}

/// Truncates a JSON fragment for use in an error message.
fn quote(piece: &RawValue) -> String {
    match piece.get().char_indices().nth(QUOTE_CHARS_MAX) {
        None => piece.get().to_owned(),
        Some((end, _)) => format!("{}…", &piece.get()[..end]),
    }
}
