//! The I/O shell around the sans-I/O core: carries out its effects on the log, the network,
//! snapshots and the state machine.

pub(crate) mod applier;
pub(crate) mod engine;
pub(crate) mod health;
pub(crate) mod inbound;
mod log_store;
pub(crate) mod outbound;
mod recovery;
pub(crate) mod retention;
pub(crate) mod rpc;
pub(crate) mod speed;

pub(crate) use log_store::{LogStore, durably};
pub(crate) use recovery::recover;
