//! Runs several peers' catalogs in one process, with network and disk fault injection. Time is
//! simulated and advances only when all tasks are idle, so the tests never wait in real time.
#![allow(clippy::unwrap_used, reason = "a helper of a test that cannot go on says where")]

mod bootstrap;
mod keys;
mod members;
mod world;
