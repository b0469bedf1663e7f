//! Baseline benchmarks for the limits of the machine, measured with the same clients and clocks as
//! the databases: a fixed HTTP response, a TCP echo, and a synced append.

pub mod echo;
pub mod fsync;
pub mod hello;
