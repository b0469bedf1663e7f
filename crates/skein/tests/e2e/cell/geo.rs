//! Tests of replication groups whose cells are real processes.

mod checks;
mod clients;
mod commands;
mod copies;
mod damage;
mod data;
mod faults;
mod links;
mod peers;
mod world;
