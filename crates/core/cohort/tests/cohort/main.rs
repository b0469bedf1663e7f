//! Tests of a cohort: alone under faults, and replicated.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod faults;
mod replicas;
