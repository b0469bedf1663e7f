//! Torture tests, which run the real binary on a real disk. They kill it under load, corrupt its
//! data at rest, and fill its disk.
//!
//! Each test has a short form, which runs by default, and a long one, described in
//! `docs/TESTING.md`. All random numbers come from `SKEIN_SEED`, which a failing test prints. The
//! exact moment of a kill still depends on the machine.

mod cell;
mod damage;
#[cfg(target_os = "linux")]
mod disk;
mod disk_full;
mod history;
mod kill;
mod ledger;
mod load;
#[cfg(target_os = "linux")]
mod mounted;
mod rng;
