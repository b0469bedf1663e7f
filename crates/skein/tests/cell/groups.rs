//! Groups of cells of real processes.

mod commands;
mod world;
