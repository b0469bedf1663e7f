//! Groups of several replicas in virtual time, with a network that loses and delays messages and is
//! partitioned, and with disks that crash.
//!
//! Reading order: `machine` (the replicated state: a list of all commands), `net` (the network),
//! `cluster` (starting, killing, waiting, and the checks that always apply), then the scenarios.
//! `SKEIN_SEEDS` sets the number of seeds for each seeded scenario.
// Helpers are not tests themselves, but may unwrap like tests.
#![allow(clippy::unwrap_used)]

mod cluster;
mod elections;
mod lagging;
mod machine;
mod members;
mod net;
mod snapshots;
mod storms;
