//! Tests of the client against scripted servers.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod cells;
mod outcomes;
mod peers;
mod stage;
mod vectors;
