//! Fault injection tests for a cohort: crashes, failures and full disks in the log and storage
//! engine, and clock jumps.
//!
//! Reading order: `machine` (the environment of a cohort), `journal` (what its clients observed),
//! `workload` (what they do), `survive` (the checks after a crash), then the scenarios.
//! `SKEIN_SEEDS` sets the number of seeds for each seeded scenario.
// Allow `unwrap` in test helpers, as in the tests themselves.

mod clocks;
mod closing;
mod crashes;
mod cuts;
mod expiry;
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
