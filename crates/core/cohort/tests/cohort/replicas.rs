//! Tests a replicated cohort under crashes, partitions, leadership transfers and membership changes
//! while clients read and write. The tests run on one thread with tokio's clock paused, so each
//! seed is deterministic.
//!
//! Reading order: `network` (the messages between replicas), `world` (replicas on machines that
//! crash), `clients` (their calls and results), then the scenarios. `SKEIN_SEEDS` sets the number
//! of seeds for each seeded scenario.
// Allow `unwrap` in test helpers, as in the tests themselves.

mod clients;
mod closed;
mod network;
mod stories;
mod world;
