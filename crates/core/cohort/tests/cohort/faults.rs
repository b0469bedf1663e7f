//! A cohort whose disk and engine crash, fail and fill up, and whose clocks jump.
//!
//! Reading order: `machine` (the environment of a cohort), `journal` (what its clients observed),
//! `workload` (what they do), `survive` (the checks after a crash), then the scenarios.
//! `SKEIN_SEEDS` sets the number of seeds for each seeded scenario.
// Helpers are not tests themselves, but may unwrap like tests.

mod clocks;
mod closing;
mod crashes;
mod cuts;
mod fsync;
mod handoff;
mod journal;
mod machine;
mod order;
mod purges;
mod retention;
mod space;
mod survive;
mod waiting;
mod workload;
