//! Numbered test peers.

use skein_gossip::Peer;
use skein_model::HostId;
use std::net::SocketAddr;

/// The peer with this number as its ID, in 10.0.0.0/8.
pub fn peer(number: u32) -> Peer {
    let [_, a, b, c] = number.to_be_bytes();
    Peer { id: HostId(u64::from(number)), addr: SocketAddr::from(([10, a, b, c], 7400)).into() }
}
