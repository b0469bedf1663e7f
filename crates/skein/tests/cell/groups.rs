//! Groups of cells of real processes.

mod clients;
mod commands;
mod copies;
mod faults;
mod links;
mod world;
