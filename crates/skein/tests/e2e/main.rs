//! End-to-end tests of the binary. `docs/TESTING.md` describes what each module covers.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod cell;
mod cli;
mod client;
mod contract;
mod field;
mod formats;
mod gossip_lab;
mod hostile;
mod import;
mod model;
mod readme_tour;
mod server_url;
mod support;
mod tidy;
mod torture;
