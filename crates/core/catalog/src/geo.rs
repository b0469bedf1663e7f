//! The catalog's metadata for geo-replication (replication between cells): which tables are shared
//! with which cells, and which cell writes them. This module performs no I/O.
//! `crates/features/geo/README.md` describes the protocol.

pub mod epochs;
pub mod group;
mod ranges;
pub mod restrictions;
pub mod state;
pub mod watermarks;
