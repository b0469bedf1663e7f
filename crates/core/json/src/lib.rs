//! Lossless JSON for the Rust client, the app SDK and the JavaScript worker. The rules are in
//! `clients/vectors/values.json`.
#![forbid(unsafe_code)]

mod finite;
mod numbers;
mod probe;
mod rewrite;
#[cfg(test)]
mod tests;

pub use finite::encode;
pub use numbers::has_long_number;
pub use probe::Reader;
pub use rewrite::rewrite;
