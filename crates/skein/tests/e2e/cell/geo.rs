//! Tests of replication groups whose cells are real processes.

mod apps;
mod checks;
mod clients;
mod commands;
mod copies;
mod damage;
mod data;
mod faults;
mod links;
mod peers;
mod timestamps;
mod world;
