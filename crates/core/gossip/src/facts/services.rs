//! Service discovery: the peers that offer each service, with their addresses and health. Services
//! are published as ordinary facts.

use super::Facts;
use crate::addr::Addr;
use crate::io::{Cx, Refused};
use crate::wire::{Reader, Writer};
use bytes::Bytes;
use skein_model::HostId;

/// The key prefix for service facts. It is followed by the service name.
pub const SERVICE_PREFIX: &str = "service/";

/// The health of a peer, as determined by [`crate::health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Standing {
    /// No failures are known.
    Healthy,
    /// The peer is unreachable from some other peers.
    Suspected,
    /// The peer temporarily receives no requests, because enough other peers have failed to reach
    /// it.
    Avoided,
}

/// A peer that offers a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offer {
    /// The health of the peer; healthy peers sort first.
    pub standing: Standing,
    /// The peer.
    pub host: HostId,
    /// The address of the service.
    pub addr: Addr,
}

impl Facts {
    /// Advertises a service on this peer at the given address.
    ///
    /// # Errors
    ///
    /// Returns any error from [`Facts::publish`].
    pub fn offer(&mut self, name: &str, addr: Addr, cx: &mut Cx<'_>) -> Result<(), Refused> {
        let mut value = Writer::bare(19);
        value.addr(addr);
        self.publish(&[SERVICE_PREFIX, name].concat(), &value.finish(), cx)
    }

    /// Stops advertising a service on this peer.
    ///
    /// # Errors
    ///
    /// Returns any error from [`Facts::retract`].
    pub fn withdraw(&mut self, name: &str, cx: &mut Cx<'_>) -> Result<(), Refused> {
        self.retract(&[SERVICE_PREFIX, name].concat(), cx)
    }

    /// The peers that offer a service: healthy ones first, then by ascending ID. `standing` returns
    /// the health of a peer. Scans the facts of all peers.
    pub fn offers(&self, name: &str, standing: impl Fn(HostId) -> Standing) -> Vec<Offer> {
        let key = [SERVICE_PREFIX, name].concat();
        let mut offers: Vec<Offer> = self
            .records
            .iter()
            .filter_map(|(_, record)| {
                let addr = read_addr(record.get(&key)?)?;
                Some(Offer { standing: standing(record.host), host: record.host, addr })
            })
            .collect();
        offers.sort_unstable();
        offers
    }

    /// The names of all services that any peer offers, in ascending order.
    pub fn services(&self) -> Vec<&str> {
        let facts = self.records.iter().flat_map(|(_, record)| record.facts());
        let mut names: Vec<&str> = facts.filter_map(|(key, _)| key.strip_prefix(SERVICE_PREFIX)).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// Parses a service address. Returns `None` for any other value, so that a peer that uses a
/// different format cannot corrupt the service directory.
fn read_addr(value: &[u8]) -> Option<Addr> {
    let mut reader = Reader::over(Bytes::copy_from_slice(value));
    let addr = reader.addr("a service's address").ok()?;
    reader.end().ok().map(|()| addr)
}
