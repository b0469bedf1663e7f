//! Problems that users of comparable databases have reported, tested with the real binary. Each
//! test fails without its fix.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]
#![allow(dead_code, reason = "each test uses some of the helpers")]

#[path = "../torture/nets.rs"]
mod nets;
#[path = "../cell/peers.rs"]
mod peers;
#[path = "../support/mod.rs"]
mod support;

mod alerts;
mod clocks;
mod consensus;
mod cuts;
mod directory;
mod disks;
mod drives;
mod http;
mod imports;
mod load;
mod operations;
mod regions;
mod space;
