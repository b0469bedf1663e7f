//! The data path of `skein import` and `skein export`: everything that runs once per row. The
//! commands themselves are in the `skein` crate, which the release profile does not optimise.
//!
//! To follow an import, read the modules in this order: [`source`] parses bytes into rows, [`plan`]
//! groups rows into batches, [`progress`] records the written batches, [`resume`] verifies that
//! their rows still exist, and [`send`] writes batches to the cell through `skein-client`.
//! [`export`] converts a scan response into JSON Lines.
#![forbid(unsafe_code)]

pub mod complaints;
mod counted;
pub mod export;
pub mod meter;
pub mod plan;
pub mod progress;
mod quotes;
pub mod resume;
mod seen;
pub mod send;
pub mod source;
