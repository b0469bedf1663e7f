//! Groups of cells of real processes.

mod checks;
mod clients;
mod commands;
mod copies;
mod faults;
mod links;
mod world;
