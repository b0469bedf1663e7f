//! Lossless JSON for the Rust client, the app SDK and the JavaScript worker. The rules are in
//! `clients/vectors/values.json`.
#![forbid(unsafe_code)]

mod finite;
mod numbers;
mod rewrite;
#[cfg(test)]
mod tests;

pub use finite::encode;
pub use numbers::has_long_number;
pub use rewrite::{Reader, rewrite};
