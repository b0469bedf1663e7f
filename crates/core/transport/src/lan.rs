//! Peer discovery on the local network by UDP multicast.
//!
//! A peer sends a request to a multicast group on each interface. The other peers respond by
//! unicast. A response only provides an address; the handshake determines whether the peers accept
//! each other.

mod packet;

pub use packet::{LanResponse, PACKET_BYTES, Request, fuzz};

use crate::api::Identity;
use crate::secret::{Secret, nonce};
use crate::transport::StartError;
use futures_util::future::{join, join_all};
use packet::AnswerLimit;
use skein_model::{HostId, locked};
use socket2::{Domain, SockRef, Socket, Type};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout_at};

/// The UDP port for discovery requests.
pub const PORT: u16 = 6278;
/// The multicast group for IPv4.
pub const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 62, 78);
/// The IPv6 multicast group. It has site-local scope, so the TTL determines how far a request
/// travels.
pub const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 0x6278);

/// How long a request waits for responses.
const RESPONSES_WITHIN: Duration = Duration::from_millis(500);
/// The interval at which a peer looks for new interfaces.
const JOIN_EVERY: Duration = Duration::from_secs(5);
/// The delay after a receive error.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);

/// One peer's endpoint for multicast discovery.
pub struct Lan {
    me: Identity,
    secret: Secret,
    ttl: u8,
    /// The address on which the peer accepts connections.
    listen: SocketAddr,
    /// The sockets that receive requests. A machine may lack one address family.
    v4: Option<UdpSocket>,
    v6: Option<UdpSocket>,
    limit: Mutex<AnswerLimit>,
}

/// A network interface, with one of its addresses.
struct Interface {
    name: String,
    index: u32,
    ip: IpAddr,
    is_up: bool,
}

/// All addresses of this machine.
fn interfaces() -> io::Result<Vec<Interface>> {
    let interface = |it: if_addrs::Interface| {
        let is_up = it.is_oper_up() || it.is_loopback();
        Interface { ip: it.ip(), index: it.index.unwrap_or(0), is_up, name: it.name }
    };
    Ok(if_addrs::get_if_addrs()?.into_iter().map(interface).collect())
}

/// Whether a peer that listens on `listen` can advertise this local address. An IPv6 link-local
/// address is unusable without its interface.
fn is_usable(ip: IpAddr, listen: IpAddr) -> bool {
    match ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => listen.is_ipv6() && !ip.is_unicast_link_local(),
    }
}

/// An address at which other machines may reach a peer that listens on the wildcard `listen`.
pub fn own_address(listen: IpAddr) -> Option<IpAddr> {
    let usable = interfaces().ok()?.into_iter().filter(|it| !it.ip.is_loopback() && is_usable(it.ip, listen));
    // An interface that is down still counts, because it may be about to come up.
    usable.min_by_key(|it| (!it.is_up, it.ip.is_ipv6())).map(|it| it.ip)
}

/// The wildcard address of the same family, with any port.
fn any_like(ip: IpAddr) -> SocketAddr {
    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, 0)
}

/// Binds a socket that receives only the group's multicast traffic. All peers on a machine share
/// the port.
fn bind_group(group: IpAddr) -> io::Result<UdpSocket> {
    let addr = SocketAddr::new(group, PORT);
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    UdpSocket::from_std(socket.into())
}

impl Lan {
    /// Opens the sockets. `listen` is the address on which the peer accepts connections. A request
    /// can cross up to `ttl - 1` routers. Must be called within a tokio runtime.
    pub fn open(me: Identity, listen: SocketAddr, secret: Secret, ttl: u8) -> Result<Lan, StartError> {
        let (v4, v6) = match (bind_group(GROUP_V4.into()), bind_group(GROUP_V6.into())) {
            (Err(source), v6) if v6.is_err() || source.kind() == io::ErrorKind::AddrInUse => {
                return Err(StartError::Multicast(PORT, source));
            }
            (v4, v6) => (v4.ok(), v6.ok()),
        };
        Ok(Lan { me, secret, ttl, listen, v4, v6, limit: Mutex::default() })
    }

    /// Whether this peer may communicate with an address. A peer that listens on loopback uses only
    /// loopback addresses.
    fn reaches(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || !self.listen.ip().is_loopback()
    }

    /// The interfaces to use, with one entry per interface and address family.
    fn interfaces(&self) -> io::Result<Vec<Interface>> {
        let (mut all, mut seen) = (interfaces()?, BTreeSet::new());
        all.retain(|it| it.is_up && self.reaches(it.ip) && seen.insert((it.index, it.ip.is_ipv4())));
        Ok(all)
    }

    /// Sends one request on every interface, and returns the peers that respond, with their
    /// addresses. The error describes why no request could be sent.
    pub async fn ask(&self) -> Result<BTreeSet<(HostId, SocketAddr)>, String> {
        let interfaces = self.interfaces().map_err(|e| format!("cannot list the network interfaces: {e}"))?;
        let asked = join_all(interfaces.iter().map(|interface| self.ask_on(interface))).await;
        if asked.iter().any(Result::is_ok) {
            return Ok(asked.into_iter().flatten().flatten().collect());
        }
        let failed = interfaces.iter().zip(asked);
        let failed: String =
            failed.filter_map(|(on, it)| Some(format!("; {}: {}", on.name, it.err()?))).collect();
        Err(format!("no network interface can send multicast{failed}"))
    }

    async fn ask_on(&self, interface: &Interface) -> io::Result<BTreeSet<(HostId, SocketAddr)>> {
        let socket = UdpSocket::bind(any_like(interface.ip)).await?;
        let group: IpAddr = match interface.ip {
            IpAddr::V4(ip) => {
                SockRef::from(&socket).set_multicast_if_v4(&ip)?;
                socket.set_multicast_ttl_v4(self.ttl.into())?;
                GROUP_V4.into()
            }
            IpAddr::V6(_) => {
                SockRef::from(&socket).set_multicast_if_v6(interface.index)?;
                SockRef::from(&socket).set_multicast_hops_v6(self.ttl.into())?;
                GROUP_V6.into()
            }
        };
        let request = Request { cell: self.me.cell, nonce: nonce()? };
        // This peer also receives its own request, and must not respond to it.
        locked(&self.limit).note(request.nonce);
        socket.send_to(&request.encode(&self.secret), (group, PORT)).await?;
        let (mut found, mut packet) = (BTreeSet::new(), [0; PACKET_BYTES + 1]);
        let deadline = Instant::now() + RESPONSES_WITHIN;
        while Instant::now() < deadline
            && let Ok(Ok(len)) = timeout_at(deadline, socket.recv(&mut packet)).await
        {
            found.extend(
                LanResponse::decode(&packet[..len], &request, &self.secret).map(|it| (it.host, it.addr)),
            );
        }
        Ok(found)
    }

    /// Responds to requests, and never returns. A response normally contains the local address used
    /// to reach the requesting peer. If that address is unusable or `is_fixed` is set, the response
    /// contains `advertised()` instead.
    pub async fn answer(&self, advertised: impl Fn() -> SocketAddr + Sync, is_fixed: bool) {
        let address = |toward: IpAddr| {
            let listen = self.listen.ip();
            match !is_fixed && listen.is_unspecified() && is_usable(toward, listen) {
                true => SocketAddr::new(toward, self.listen.port()),
                false => advertised(),
            }
        };
        let sockets = [&self.v4, &self.v6].into_iter().flatten();
        let answering: Vec<_> = sockets.map(|socket| self.answer_on(socket, &address)).collect();
        join(self.keep_joined(), join_all(answering)).await;
    }

    /// Joins the groups on all interfaces, including those that come up later.
    async fn keep_joined(&self) {
        let mut warned = BTreeSet::new();
        loop {
            for Interface { name, index, ip, .. } in self.interfaces().unwrap_or_default() {
                let joined = match ip {
                    IpAddr::V4(ip) => self.v4.as_ref().map(|it| it.join_multicast_v4(GROUP_V4, ip)),
                    IpAddr::V6(_) => self.v6.as_ref().map(|it| it.join_multicast_v6(&GROUP_V6, index)),
                };
                // `AddrInUse` means that the socket has already joined the group.
                if let Some(Err(error)) = joined
                    && error.kind() != io::ErrorKind::AddrInUse
                    && warned.insert(ip)
                {
                    tracing::warn!(%error, %ip, "peers that use --find lan cannot discover this peer on \
                         {name}");
                }
            }
            sleep(JOIN_EVERY).await;
        }
    }

    async fn answer_on(&self, socket: &UdpSocket, address: &(impl Fn(IpAddr) -> SocketAddr + Sync)) {
        let mut packet = [0; PACKET_BYTES + 1];
        loop {
            let Ok((len, from)) = socket.recv_from(&mut packet).await else {
                sleep(RECEIVE_PAUSE).await;
                continue;
            };
            let Some(request) = Request::decode(&packet[..len], self.me.cell, &self.secret) else {
                tracing::debug!(%from, "ignored a multicast packet from another cell, or with a \
                     different secret");
                continue;
            };
            if !self.reaches(from.ip()) || !locked(&self.limit).admit(request.nonce, Instant::now()) {
                continue;
            }
            let sent = async {
                // Connecting binds the socket to the local address on the route to the requesting
                // peer.
                let socket = UdpSocket::bind(any_like(from.ip())).await?;
                socket.connect(from).await?;
                let addr = address(socket.local_addr()?.ip());
                let answer = LanResponse { host: self.me.host, addr, nonce: nonce()? };
                socket.send(&answer.encode(&request, &self.secret)).await
            };
            if let Err(error) = sent.await {
                tracing::debug!(%from, %error, "cannot respond to a discovery request");
            }
        }
    }
}
