//! What a peer does in the background. `cell/startup.rs` starts these tasks; each runs until the
//! peer stops.

pub(crate) mod advertised_addr;
pub(crate) mod catalog_spread;
pub(crate) mod checks;
pub(crate) mod clocks;
pub(crate) mod closed_times;
pub(crate) mod disk_health;
pub(crate) mod disk_space;
pub(crate) mod drive_checks;
pub(crate) mod drive_moves;
pub(crate) mod expiry;
pub(crate) mod facts;
pub(crate) mod hailed_names;
pub(crate) mod handover;
pub(crate) mod leader_tasks;
pub(crate) mod log_reclaim;
pub(crate) mod marks;
pub(crate) mod periodic;
pub(crate) mod rebuild;
pub(crate) mod reclaim;
pub(crate) mod replicas;
pub(crate) mod resharding;
pub(crate) mod retention;
pub(crate) mod tokens;
pub(crate) mod transaction_recovery;
pub(crate) mod transactions;
