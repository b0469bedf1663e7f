//! The request and response types of Skein's status and administration API, which the server writes
//! as JSON and the CLI reads. Some also travel between peers in a binary form, so the order of
//! fields and variants is part of the wire format.
//!
//! [`operating`] contains the pure functions that interpret a cell's status. This crate performs no
//! I/O.
#![forbid(unsafe_code)]

pub mod access;
pub mod alerts;
pub mod apps;
pub mod audit;
pub mod format;
pub mod geo;
pub mod jobs;
pub mod leaders;
pub mod load;
pub mod metrics;
pub mod operating;
pub mod peer_names;
pub mod recovery;
pub mod row_json;
pub mod status;
pub mod tables;
