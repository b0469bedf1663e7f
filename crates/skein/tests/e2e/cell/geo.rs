//! Groups of cells of real processes.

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
