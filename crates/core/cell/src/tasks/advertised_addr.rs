//! Chooses the address that this peer advertises to other peers, if the operator did not specify
//! one and the peer listens on a wildcard address.
//!
//! The machine cannot know which of its addresses other peers can reach. A good guess is the source
//! address of its own packets to another peer, because that peer can respond to it.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// The timeout for resolving a name. Startup waits for the lookup.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(2);
/// The interval between attempts to look up this peer's own name.
const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// Addresses reserved for documentation (RFC 5737, RFC 3849), used to look up the default route. No
/// packets are sent to them.
const ANYWHERE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The address advertised to peers, and how it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AdvertisedAddr {
    pub(crate) ip: IpAddr,
    pub(crate) reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The source address used to reach this seed peer.
    Toward(IpAddr),
    /// The source address of the default route.
    Default,
    /// The address of a local interface on whose network multicast may discover peers. Used when
    /// there is no default route.
    Interface,
    /// There is no route to another machine.
    Nowhere,
}

/// Resolves a name to an address.
pub(crate) async fn look_up(addr: &str) -> Result<SocketAddr, String> {
    if let Ok(addr) = addr.parse() {
        return Ok(addr);
    }
    let found = tokio::time::timeout(LOOK_UP_WITHIN, tokio::net::lookup_host(addr)).await;
    let mut found =
        found.map_err(|_| "the DNS lookup timed out".to_owned())?.map_err(|error| error.to_string())?;
    found.next().ok_or_else(|| "the name does not resolve to any address".to_owned())
}

/// The alert message for when this peer's own name cannot be resolved.
pub(crate) fn unresolved(why: &str) -> String {
    format!(
        "the name set with --advertise-peer-addr cannot be resolved: {why}; in the meantime, this peer \
         advertises the address of its network interface; retrying every {LOOK_AGAIN:?}"
    )
}

/// The job `resolve-own-address`.
pub(crate) struct ResolveOwnAddress;

impl Job for ResolveOwnAddress {
    const NAME: &str = "resolve-own-address";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let Some(name) = &peer.options.share_peer_addr else { return Ok(Next::Done) };
        match (look_up(name).await, peer.client.transport()) {
            (Ok(addr), Some(transport)) => {
                if transport.advertised_addr() != addr {
                    tracing::info!("{name} now resolves to {addr}; advertising the new address");
                    peer.gossip.moved(addr).await;
                }
                peer.alerts.clear(AlertKind::AddressUnresolved, name);
                return Ok(Next::Done);
            }
            (Ok(_), None) => {}
            (Err(why), _) => peer.alerts.raise(AlertKind::AddressUnresolved, name, unresolved(&why)),
        }
        Ok(Next::Every(LOOK_AGAIN))
    }
}

/// Chooses the address to advertise when listening on the wildcard address `listen`. `finds`
/// indicates whether multicast discovery is enabled.
pub(crate) async fn choose(listen: IpAddr, hail: &[String], finds: bool) -> AdvertisedAddr {
    let found = hail.iter().map(|name| async {
        // Skip names that do not resolve yet. They are looked up again later.
        let found = tokio::time::timeout(LOOK_UP_WITHIN, skein_transport::addresses_of(name)).await;
        found.into_iter().flatten().flatten().map(|addr| addr.ip()).collect::<Vec<_>>()
    });
    let hailed = futures_util::future::join_all(found).await.concat();
    let chosen = choose_by(listen, &hailed, source_toward);
    if finds
        && chosen.reason == Reason::Nowhere
        && let Some(ip) = skein_transport::lan::own_address(listen)
    {
        return AdvertisedAddr { ip, reason: Reason::Interface };
    }
    chosen
}

/// Like [`choose`], with the addresses of the hailed hosts, and a function that returns the source
/// address for a destination.
fn choose_by(listen: IpAddr, hailed: &[IpAddr], source: impl Fn(IpAddr) -> Option<IpAddr>) -> AdvertisedAddr {
    // A peer that listens on IPv4 only cannot be reached by IPv6. One that listens on `::` can be
    // reached by both.
    let fits = |ip: &IpAddr| listen.is_ipv6() || ip.is_ipv4();
    let ways: Vec<(IpAddr, IpAddr)> =
        hailed.iter().filter_map(|to| Some((*to, source(*to).filter(fits)?))).collect();
    // Prefer a non-loopback address, so that peers on other machines can also connect.
    let abroad = ways.iter().find(|(_, ip)| !ip.is_loopback());
    if let Some((host, ip)) = abroad.or_else(|| ways.first()) {
        return AdvertisedAddr { ip: *ip, reason: Reason::Toward(*host) };
    }
    let abroad = ANYWHERE.into_iter().filter_map(source).find(|ip| fits(ip) && !ip.is_loopback());
    if let Some(ip) = abroad {
        return AdvertisedAddr { ip, reason: Reason::Default };
    }
    let ip = if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    AdvertisedAddr { ip, reason: Reason::Nowhere }
}

/// The source address of packets to `to`, from the system's routing table. Nothing is sent.
fn source_toward(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // Connecting the socket sets its local address. The port does not matter.
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical()).filter(|ip| !ip.is_unspecified())
}

impl AdvertisedAddr {
    /// Logs the chosen address, and what to do if it is wrong.
    pub(crate) fn log(&self, port: u16) {
        let addr = SocketAddr::new(self.ip, port);
        let ask = "if other peers cannot reach that address, set --advertise-peer-addr HOST:PORT";
        match self.reason {
            Reason::Toward(host) if self.ip.is_loopback() => tracing::info!(
                "this peer advertises {addr}, because the seed peer {host} is on this machine; to let \
                 peers on other machines connect, set --advertise-peer-addr HOST:PORT"
            ),
            Reason::Toward(host) => {
                tracing::info!("this peer advertises {addr}, its address on the route to {host}; {ask}")
            }
            Reason::Default => {
                tracing::info!("this peer advertises {addr}, its address on the default route; {ask}")
            }
            Reason::Interface => {
                tracing::info!("this peer advertises {addr}, the address of its first interface; {ask}")
            }
            Reason::Nowhere => tracing::warn!(
                "this peer advertises {addr}, because this machine has no route to other machines; only \
                 local peers can connect unless you set --advertise-peer-addr HOST:PORT"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    const ALL: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A machine with a private network, a default route, and IPv6 only in the private network.
    fn routes(to: IpAddr) -> Option<IpAddr> {
        match to {
            to if to.is_loopback() => Some(to),
            IpAddr::V4(v4) if v4.octets()[0] == 10 => Some(ip("10.0.0.7")),
            IpAddr::V4(_) => Some(ip("198.51.100.7")),
            IpAddr::V6(v6) if v6.segments()[0] == 0xfd00 => Some(ip("fd00::7")),
            IpAddr::V6(_) => None,
        }
    }

    #[test]
    fn the_way_toward_a_hailed_peer_decides() {
        let shared = choose_by(ALL, &[ip("10.0.0.3")], routes);
        assert_eq!(shared, AdvertisedAddr { ip: ip("10.0.0.7"), reason: Reason::Toward(ip("10.0.0.3")) });
    }

    #[test]
    fn of_several_hailed_one_on_another_machine_counts_more() {
        let hailed = [ip("127.0.0.1"), ip("10.0.0.3")];
        assert_eq!(choose_by(ALL, &hailed, routes).ip, ip("10.0.0.7"));
        let here = choose_by(ALL, &hailed[..1], routes);
        assert_eq!(here, AdvertisedAddr { ip: ip("127.0.0.1"), reason: Reason::Toward(ip("127.0.0.1")) });
    }

    #[test]
    fn who_hails_nobody_tells_where_other_machines_are_reached_from() {
        let shared = choose_by(ALL_V4, &[], routes);
        assert_eq!(shared, AdvertisedAddr { ip: ip("198.51.100.7"), reason: Reason::Default });
    }

    #[test]
    fn an_address_of_the_other_family_is_of_no_use_to_who_does_not_listen_there() {
        let hailed = [ip("fd00::1")];
        assert_eq!(choose_by(ALL, &hailed, routes).ip, ip("fd00::7"));
        assert_eq!(choose_by(ALL_V4, &hailed, routes).ip, ip("198.51.100.7"));
    }

    #[test]
    fn a_machine_without_any_way_out_tells_its_own_address_and_says_so() {
        for (listen, expected) in [(ALL_V4, "127.0.0.1"), (ALL, "::1")] {
            let shared = choose_by(listen, &[ip("10.0.0.3")], |_| None);
            assert_eq!(shared, AdvertisedAddr { ip: ip(expected), reason: Reason::Nowhere });
        }
    }

    #[tokio::test]
    async fn the_system_is_asked_for_the_way_to_this_machine_and_a_name_that_is_unknown_is_passed_over() {
        let hail = ["no-such-host.invalid:6278".to_owned(), "127.0.0.1:6278".to_owned()];
        let shared = choose(ALL_V4, &hail[1..], false).await;
        assert_eq!(shared, AdvertisedAddr { ip: ip("127.0.0.1"), reason: Reason::Toward(ip("127.0.0.1")) });
        assert_ne!(choose(ALL_V4, &hail[..1], false).await.reason, Reason::Toward(ip("127.0.0.1")));
    }
}
