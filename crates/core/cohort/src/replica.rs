//! Replica state common to leaders and followers.

pub(crate) mod applied;
pub(crate) mod arrivals;
pub(crate) mod backlog;
pub mod change_log;
pub(crate) mod lookups;
pub mod pins;
pub mod recent;
pub(crate) mod replica_id;
pub(crate) mod rows_machine;
pub(crate) mod shared;
pub(crate) mod write_pause;
