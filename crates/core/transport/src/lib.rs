//! RPC between the peers of a cell: messages, requests and streams, multiplexed over one connection
//! to each peer.
//!
//! [`Transport`] is the interface for the owner, and calls the owner's [`Handler`]. A simulator
//! also provides a [`Network`].
//!
//! In reading order: `hello`, `greet` and `challenges` (handshake), `wire` (frames), `send_queues`
//! (outgoing data and running calls), `conn` (the task of a connection), `arrivals` and `serve`
//! (incoming frames and requests), `call` (outgoing requests), `connections` (the connected peers),
//! `dial` and `accept` (opening and accepting connections), `relay` (connections through a third
//! peer). [`lan`] and `srv` find the addresses of peers.
#![forbid(unsafe_code)]

mod accept;
mod anonymous_tls;
mod api;
mod arrivals;
mod call;
pub mod cert;
mod challenges;
mod conn;
mod connections;
mod dial;
mod greet;
pub mod hello;
mod https;
pub mod lan;
pub mod memory;
mod network;
mod options;
mod refusal;
mod relay;
mod revocations;
mod secret;
mod send_queues;
mod serve;
mod srv;
mod tls;
mod transport;
pub mod wire;

pub use api::{
    CallError, Chunks, ClockReading, Failure, Handler, Identity, Mark, PeerInfo, Revocation, SendError,
    Unreachable,
};
pub use https::{ClientCertificate, HANDSHAKE_BYTE, Https};
pub use network::{Io, Listener, Network, Tcp};
pub use options::{Limits, Options, Timeouts, VERSION_MAX, VERSION_MIN};
pub use refusal::{DuplicateHost, Reason};
pub use secret::{Nonce, Proof, Secret};
pub use serve::HANDLER_BROKE;
pub use srv::{addresses_of, is_service_name};
pub use tls::{Tls, TlsError, host_name};
pub use transport::{StartError, Transport};
