//! The replicated state of replication between cells: which tables are shared with which cells, and
//! who writes them. Pure. `docs/internals/groups.md` describes the protocol.

pub mod epochs;
pub mod group;
pub mod state;
pub mod watermarks;
