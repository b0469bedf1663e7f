//! Tests of multi-process cells, from the perspective of administrators and applications.

mod addresses;
mod apps;
mod backup_watch;
pub mod backups;
mod balance;
mod commands;
mod dashboards;
mod demo;
mod finding;
mod geo;
mod hails;
mod indexes;
mod large;
mod leases;
mod memory_budget;
mod monitoring;
mod moves;
mod operations;
mod reshard;
mod restores;
mod revocation;
mod s3;
mod scripting;
mod tables;
mod tickets;
mod tls;
mod walkthrough;
