//! Peer addresses and identities.

use skein_model::HostId;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The address on which a peer accepts gossip. It takes 18 bytes in memory, because IPv4 addresses
/// are stored in IPv4-mapped IPv6 form so that all addresses can be compared directly. On the wire,
/// an IPv4 address takes 7 bytes and an IPv6 address takes 19.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Addr {
    ip: [u8; 16],
    port: [u8; 2],
}

impl Addr {
    /// A placeholder that no peer can have.
    pub(crate) const NOWHERE: Self = Self { ip: [0; 16], port: [0; 2] };

    /// Creates an address from a numeric IPv4 address and a port.
    #[inline]
    pub(crate) fn of_v4(ip: u32, port: u16) -> Self {
        let [a, b, c, d] = ip.to_be_bytes();
        Self { ip: [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF, a, b, c, d], port: port.to_be_bytes() }
    }

    /// The IP address; an IPv4-mapped address is returned as IPv4.
    pub fn ip(self) -> IpAddr {
        IpAddr::V6(Ipv6Addr::from(self.ip)).to_canonical()
    }

    /// All eighteen bytes: the IP address as IPv6, then the port, both big-endian.
    #[inline]
    pub fn octets(self) -> [u8; 18] {
        let mut octets = [0; 18];
        octets[..16].copy_from_slice(&self.ip);
        octets[16..].copy_from_slice(&self.port);
        octets
    }

    /// The IPv4 address as a number; `None` for IPv6.
    #[inline]
    pub fn v4(self) -> Option<u32> {
        let [prefix @ .., a, b, c, d] = self.ip;
        (prefix == [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF]).then_some(u32::from_be_bytes([a, b, c, d]))
    }

    /// The TCP port.
    #[inline]
    pub fn port(self) -> u16 {
        u16::from_be_bytes(self.port)
    }
}

impl From<SocketAddr> for Addr {
    fn from(addr: SocketAddr) -> Self {
        let ip = match addr.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        Self { ip: ip.octets(), port: addr.port().to_be_bytes() }
    }
}

impl From<Addr> for SocketAddr {
    fn from(addr: Addr) -> Self {
        SocketAddr::new(addr.ip(), addr.port())
    }
}

impl fmt::Display for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        SocketAddr::from(*self).fmt(f)
    }
}

impl fmt::Debug for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A peer's identity from the transport handshake: its ID and advertised listen address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// The host ID, which is stable across address changes.
    pub id: HostId,
    /// The address on which the peer accepts gossip.
    pub addr: Addr,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.id, self.addr)
    }
}
