//! Multi-replica group tests in virtual time, with message loss, delays, network partitions and
//! disk crashes.
//!
//! Reading order: `machine` (the replicated state: a list of all commands), `net` (the network),
//! `cluster` (starting, killing, waiting, and the checks that always apply), then the scenarios.
//! `SKEIN_SEEDS` sets the number of seeds for each seeded scenario.
// Allow `unwrap` in test helpers, as in the tests themselves.
#![allow(clippy::unwrap_used)]

mod cluster;
mod elections;
mod lagging;
mod machine;
mod members;
mod net;
mod snapshots;
mod storms;
