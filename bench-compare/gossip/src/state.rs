//! Measures the memory used by a peer's state. Measuring at the allocator treats both protocols
//! equally, and includes memory that a protocol does not report.

use skein_gossip_sim::cluster::Cluster;
use skein_gossip_sim::{Death, Subject};

/// Bytes per live peer: the heap memory freed when the states are dropped, plus the size of the
/// structs.
pub fn of<P: Subject>(mut cluster: Cluster<P>, allocated: impl Fn() -> usize) -> f64 {
    let live = cluster.live();
    let mut peers: Vec<P> = Vec::with_capacity(live.len());
    peers.extend(live.iter().filter_map(|node| cluster.sim.kill(*node, Death::Silent)));
    let inline = live.len() * size_of::<P>();
    let held = allocated();
    peers.clear();
    (held - allocated() + inline) as f64 / live.len().max(1) as f64
}
