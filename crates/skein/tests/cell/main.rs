//! Tests of cells of several real processes, from the view of administrators and applications.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod apps;
mod backups;
mod balance;
mod commands;
mod dashboards;
mod demo;
mod finding;
mod groups;
mod hails;
mod indexes;
mod large;
mod monitoring;
mod moves;
#[allow(dead_code, reason = "these tests cut no links")]
#[path = "../torture/nets.rs"]
mod nets;
mod operations;
mod peers;
mod reshard;
mod restores;
mod s3;
mod tables;
mod tickets;
mod tls;
mod walkthrough;
