//! The leader's write path: validates transactions and proposes Raft entries.

pub(crate) mod lock_queue;
pub(crate) mod memory_tables;
pub(crate) mod proposer;
pub mod sequencer;
