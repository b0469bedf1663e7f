//! The leader's part: it judges transactions and proposes entries.

pub(crate) mod lock_queue;
pub(crate) mod memory_tables;
pub(crate) mod proposer;
pub mod sequencer;
