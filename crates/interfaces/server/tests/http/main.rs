//! HTTP tests against an in-process server.

#![allow(clippy::unwrap_used)]

mod rows;
mod server;
mod support;
