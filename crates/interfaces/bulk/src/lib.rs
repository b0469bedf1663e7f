//! The data path of `skein import` and `skein export`: everything that runs once per row. The
//! commands themselves are in `skein-cli`.
//!
//! To follow an import, read the modules in this order: [`source`] parses bytes into rows, [`plan`]
//! groups rows into batches, [`progress`] records the written batches, [`resume`] verifies that
//! their rows still exist, and [`send`] writes batches to the cell through `skein-client`.
//! [`export`] converts a scan response into JSON Lines, and those into CSV or Parquet.
#![forbid(unsafe_code)]

pub mod complaints;
pub mod export;
mod flat;
mod json_text;
pub mod meter;
pub mod options;
pub mod plan;
pub mod progress;
pub mod resume;
mod seen;
pub mod send;
pub mod source;
mod upload;
