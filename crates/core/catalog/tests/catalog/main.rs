//! Catalogs of several peers in one process, with a network and disks that fail on request. Time is
//! simulated and stands still while there is work, so the tests take no longer than the work.
#![allow(clippy::unwrap_used, reason = "a helper of a test that cannot go on says where")]

mod bootstrap;
mod keys;
mod members;
mod world;
