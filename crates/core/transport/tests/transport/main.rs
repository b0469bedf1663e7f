//! Tests for peer connections.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod calls;
mod handshake;
mod one_way_messages;
mod ordered_messages;
mod relays;
mod streams;
mod support;
mod tls;
