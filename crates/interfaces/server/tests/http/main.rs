//! The server over HTTP, in this process.

#![allow(clippy::unwrap_used)]

mod rows;
mod server;
mod support;
