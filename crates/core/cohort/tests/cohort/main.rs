//! Cohort tests: single-replica fault injection, and replication.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod faults;
mod replicas;
