//! Tests of cells of several real processes, from the view of administrators and applications.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod backups;
mod commands;
mod dashboards;
mod demo;
mod hails;
mod monitoring;
mod moves;
mod operations;
mod peers;
mod reshard;
mod restores;
mod s3;
mod tables;
mod tickets;
mod tls;
mod walkthrough;
