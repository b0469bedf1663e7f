//! Asynchronous replication of tables between cells, with last-writer-wins, full sync and
//! anti-entropy. `crates/features/geo/README.md` describes how it works.
//!
//! `rules` contains the I/O-free decision logic and messages. `runtime` runs that logic on a cell,
//! and `api` exposes it over HTTP. A group's replicated state is stored in the catalog, and
//! determines whether each write is accepted or rejected.
#![forbid(unsafe_code)]

mod api;
#[doc(hidden)]
pub mod fuzzing;
mod rules;
mod runtime;

pub use api::install;
pub use rules::copies::{Arrival, CopiesReport, CopiesWanted, CopyState};
pub use rules::messages::{Links, QUESTION_BYTES_MAX, RESPONSE_BYTES_MAX, is_refusal};
pub use runtime::{CopiesPlan, Geo, GeoError};
