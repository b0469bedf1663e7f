//! Replicas of one cohort that crash, are partitioned, transfer leadership and change members while
//! clients write and read. The tests run on one thread with tokio's paused clock, so a seed always
//! gives the same run.
//!
//! Reading order: `network` (the messages between replicas), `world` (replicas on machines that
//! crash), `clients` (their calls and results), then the scenarios. `SKEIN_SEEDS` sets the number
//! of seeds for each seeded scenario.
// Helpers are not tests themselves, but may unwrap like tests.

mod clients;
mod closed;
mod network;
mod stories;
mod world;
