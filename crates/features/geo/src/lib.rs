//! Asynchronous replication of tables between cells, with last-writer-wins, full sync and
//! anti-entropy. `docs/internals/groups.md` describes how it works.
//!
//! `rules` has the decisions and messages, without I/O. `runtime` runs them on a cell, and `api`
//! serves them over HTTP. The
//! replicated state of a group is in the catalog, which admits or rejects each write by it.
#![forbid(unsafe_code)]

mod api;
mod rules;
mod runtime;

pub use api::install;
pub use rules::copies::{Arrival, CopiesReport, CopiesWanted, CopyState};
pub use rules::messages::{ANSWER_BYTES_MAX, Links, QUESTION_BYTES_MAX, is_refusal};
pub use runtime::{CopiesPlan, Geo, GeoError};
