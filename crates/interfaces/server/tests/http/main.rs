//! HTTP tests against an in-process server.

#![allow(clippy::unwrap_used)]

mod http2;
mod rows;
mod server;
mod support;
