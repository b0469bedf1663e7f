//! The data path of `skein import` and `skein export`: everything that runs once per row. The
//! commands themselves are in the `skein` crate, which the release profile does not optimise.
//!
//! For imports, read [`source`] (bytes to rows), [`plan`] (rows to batches), [`progress`] (which
//! batches are written), [`resume`] (whether they are still there), then [`send`] (batches to the
//! cell, through `skein-client`). [`export`] turns the response to a scan into JSON Lines.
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
