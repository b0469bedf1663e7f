//! The load generator behind `skein-tools bench`. It measures database throughput and latency for a
//! given number of clients, along with raw disk and network baselines.
//!
//! It shares the machine with the server under test, so it is designed to use little CPU time:
//!
//! * Each client is a task, with its own connection or a shared one ([`shared`]). One thread runs
//!   many clients.
//! * Requests are written directly into a reused buffer ([`request`]). A small parser reads the
//!   responses without allocating ([`response`]).
//! * Workloads are data ([`workload`]), and random numbers come from a seed ([`rng`]).
//!
//! Requests are sent either in a closed loop, each as soon as the previous response has arrived, or
//! on a fixed schedule ([`schedule`]). On a schedule, latency counts from the scheduled time. As a
//! result, a server that stalls cannot hide the stall by delaying the following requests. Each
//! thread counts its results in a [`tally`]. The output is a table and JSON ([`report`]).
//!
//! [`drive`] is independent of HTTP and works with any [`Target`]. [`http`] targets a Skein server,
//! and [`cell`] targets a whole cell through the Rust client. [`limits`] provides the hardware
//! baselines: an echo, a fixed response and a raw `fdatasync`. `bench-compare` adds targets for
//! other databases.
#![forbid(unsafe_code)]

pub mod args;
pub mod cell;
pub mod drive;
pub mod error;
mod fill;
pub mod http;
pub mod limits;
pub mod report;
pub mod request;
pub mod response;
pub mod rng;
mod run;
pub mod schedule;
pub mod shared;
pub mod tally;
pub mod workload;

pub use args::{BenchArgs, LoadArgs};
pub use drive::{Client, Target};
pub use error::BenchError;
pub use report::Report;
pub use run::{run, run_load};
pub use tally::{Failure, Outcome, Tally};
pub use workload::{Op, Values, Workload};
