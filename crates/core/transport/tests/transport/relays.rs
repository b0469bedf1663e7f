//! Tests for connections through a relay.

use crate::support::*;
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use skein_model::HostId;
use skein_transport::cert::make_ca;
use skein_transport::memory::MemoryNetwork;
use skein_transport::{CallError, Io, Listener, Network, Options, Revocation, Secret};
use std::assert_matches;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// A network that rejects connections to one address while it is closed.
struct Firewall {
    network: MemoryNetwork,
    blocked: SocketAddr,
    is_open: Arc<AtomicBool>,
}

impl Network for Firewall {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        match to != self.blocked || self.is_open.load(Ordering::SeqCst) {
            true => self.network.connect(to),
            false => Box::pin(std::future::ready(Err(io::ErrorKind::HostUnreachable.into()))),
        }
    }

    fn listen(&self, on: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.network.listen(on)
    }
}

/// A network on which connections to one address stall at the first large packet.
struct MtuBlackHole {
    network: Arc<dyn Network>,
    to: SocketAddr,
}

impl Network for MtuBlackHole {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let mtu = if to == self.to { 1400 } else { usize::MAX };
        let connecting = self.network.connect(to);
        Box::pin(async move {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let (mut sent, mut received) = tokio::io::split(theirs);
            let (mut incoming, mut outgoing) = tokio::io::split(connecting.await?);
            tokio::spawn(async move { tokio::io::copy(&mut incoming, &mut received).await });
            tokio::spawn(async move {
                let mut packet = vec![0; 1 << 16];
                while let Ok(bytes @ 1..) = sent.read(&mut packet).await {
                    if mtu < bytes || outgoing.write_all(&packet[..bytes]).await.is_err() {
                        break;
                    }
                }
            });
            Ok(Box::new(ours) as Box<dyn Io>)
        })
    }

    fn listen(&self, on: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.network.listen(on)
    }
}

/// Hosts 1 and 2, which cannot connect to each other, and hosts from 3 up, which reach both.
struct Partition {
    a: Peer,
    b: Peer,
    relays: Vec<Peer>,
    is_repaired: Arc<AtomicBool>,
    network: MemoryNetwork,
}

impl Partition {
    async fn start(relays: u64, configure: impl Fn(&mut Options)) -> Partition {
        let (network, is_repaired) = (MemoryNetwork::new(), Arc::<AtomicBool>::default());
        let mut peers = Vec::new();
        for host in 1..=2 + relays {
            let mut options = options(&network, host);
            if host <= 2 {
                let (network, is_open) = (network.clone(), is_repaired.clone());
                options.network = Arc::new(Firewall { network, blocked: addr(3 - host as u16), is_open });
            }
            configure(&mut options);
            peers.push(Peer::start(options).await);
        }
        peers.iter().for_each(|peer| peers.iter().for_each(|other| peer.knows(other)));
        let (a, b) = (peers.remove(0), peers.remove(0));
        for relay in &peers {
            // An ordered message keeps the connection open.
            a.transport.send_ordered(relay.addr(), Bytes::new());
        }
        until("the relays", || a.connected().len() == peers.len()).await;
        Partition { a, b, relays: peers, is_repaired, network }
    }

    /// Whether a request from host 1 reaches host 2 within a minute of retries.
    async fn connects(&self) -> bool {
        for _ in 0..600 {
            match self.a.ask(&self.b, ECHO, "").await {
                Ok(_) => return true,
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
        false
    }

    /// The relay of the connection between hosts 1 and 2, as each of them sees it.
    fn via(&self) -> [Option<HostId>; 2] {
        [(&self.a, &self.b), (&self.b, &self.a)].map(|(from, to)| {
            from.transport.connected().iter().find(|it| it.identity.host == to.host).unwrap().via
        })
    }
}

async fn carries_all_traffic(configure: impl Fn(&mut Options)) {
    let partition = Partition::start(1, configure).await;
    let Partition { a, b, relays, .. } = &partition;
    assert_matches!(a.ask(b, ECHO, "").await, Err(CallError::NotSent { .. }));
    assert!(partition.connects().await);
    assert_eq!(partition.via(), [Some(HostId(3)); 2]);
    let body = Bytes::from(vec![5; 3 << 20]);
    assert!(b.ask(a, ECHO, body.clone()).await == Ok(body));
    b.transport.send_ordered(a.addr(), Bytes::from("back"));
    until("the message", || a.notes.ordered() == ["back"]).await;
    let chunks: Vec<Bytes> =
        a.transport.stream(b.host, COUNT, count(20, 100_000)).try_collect().await.unwrap();
    assert_eq!(chunks.len(), 20);
    assert_eq!(relays[0].notes.requests.load(Ordering::SeqCst), 0);
    assert_eq!(relays[0].connected(), [a.host], "a tunnel is not a connection of the relay");
}

#[tokio::test(start_paused = true)]
async fn a_relay_carries_all_traffic_with_each_kind_of_authentication() {
    carries_all_traffic(|_| {}).await;
    carries_all_traffic(|options| {
        options.secret = Some(Secret::new(b"a secret that all peers know").unwrap())
    })
    .await;
    let ca = make_ca().unwrap();
    carries_all_traffic(|options| options.tls = Some(tls(&ca, &ca, options.identity.host.0))).await;
}

#[tokio::test(start_paused = true)]
async fn a_direct_connection_takes_over_without_losing_requests_or_reordering_messages() {
    let partition = Partition::start(1, |_| {}).await;
    assert!(partition.connects().await);
    let Partition { a, b, .. } = &partition;
    let messages: Vec<Bytes> = (0..400).map(|number| Bytes::from(number.to_string())).collect();
    let send = async {
        for (index, message) in messages.iter().enumerate() {
            partition.is_repaired.store(100 <= index, Ordering::SeqCst);
            a.transport.send_ordered(b.addr(), message.clone());
            sleep(Duration::from_millis(20)).await;
        }
    };
    let (response, ()) = tokio::join!(a.ask(b, LATE, late(Duration::from_secs(9))), send);
    assert!(response.is_ok(), "{response:?}");
    assert_eq!((partition.via(), b.notes.ordered()), ([None; 2], messages));
    assert!(!a.notes.events().contains(&Event::Down(b.host)));
}

#[tokio::test(start_paused = true)]
async fn a_quiet_tunnel_stays_open_and_another_relay_replaces_a_stopped_one() {
    let partition = Partition::start(2, |_| {}).await;
    assert!(partition.connects().await);
    let Partition { a, b, relays, .. } = &partition;
    a.transport.send_ordered(b.addr(), Bytes::new());
    sleep(Duration::from_secs(120)).await;
    assert!(!a.notes.events().contains(&Event::Down(b.host)));
    let [first, _] = partition.via();
    relays.iter().find(|it| Some(it.host) == first).unwrap().transport.close(Duration::ZERO).await;
    assert!(partition.connects().await);
    let other = relays.iter().map(|it| Some(it.host)).find(|host| *host != first).unwrap();
    assert_eq!(partition.via(), [other; 2]);
}

#[tokio::test(start_paused = true)]
async fn the_only_relay_with_a_free_tunnel_is_found_among_many() {
    let configure =
        |options: &mut Options| options.limits.tunnels_max = usize::from(options.identity.host.0 == 9);
    let partition = Partition::start(12, configure).await;
    assert!(partition.connects().await);
    assert_eq!(partition.via(), [Some(HostId(9)); 2]);
}

#[tokio::test(start_paused = true)]
async fn both_the_relay_and_the_target_must_admit_the_requester() {
    for is_target in [false, true] {
        let partition = Partition::start(1, |_| {}).await;
        let strict = if is_target { &partition.b } else { &partition.relays[0] };
        strict.notes.unwanted.lock().unwrap().push(partition.a.host);
        assert!(!partition.connects().await);
        assert_eq!(partition.b.notes.events(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_closes_the_tunnel_of_a_revoked_peer() {
    let partition = Partition::start(1, |_| {}).await;
    assert!(partition.connects().await);
    partition.relays[0].notes.revoked.lock().unwrap().push(Revocation::Host(partition.a.host));
    sleep(Duration::from_secs(2)).await;
    assert_eq!(partition.b.connected(), []);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reaches_no_voter_directly_gets_the_revocation_list_through_a_relay() {
    let ca = make_ca().unwrap();
    let partition =
        Partition::start(1, |options| options.tls = Some(tls(&ca, &ca, options.identity.host.0))).await;
    let Partition { a, b, relays, .. } = &partition;
    a.notes.voters.lock().unwrap().push([b.host].into());
    // The outsider is reachable, but only host 2 can vouch for it.
    let of_outsider = Options { tls: Some(tls(&ca, &ca, 9)), ..options(&partition.network, 9) };
    let outsider = Peer::start(of_outsider).await;
    outsider.knows(a);
    outsider.ask(a, ECHO, "").await.unwrap();
    assert_eq!(a.connected().len(), relays.len() + 1);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_relay_is_abandoned() {
    let partition = Partition::start(2, |_| {}).await;
    assert!(partition.connects().await);
    let revoked = partition.via()[0].unwrap();
    partition.a.notes.revoked.lock().unwrap().push(Revocation::Host(revoked));
    sleep(Duration::from_secs(2)).await;
    assert!(partition.connects().await);
    assert!(partition.via().iter().all(|via| via.is_some_and(|via| via != revoked)));
}

#[tokio::test(start_paused = true)]
async fn a_link_that_drops_only_large_packets_is_bypassed() {
    let configure = |options: &mut Options| {
        if let host @ ..=2 = options.identity.host.0 as u16 {
            options.network = Arc::new(MtuBlackHole { network: options.network.clone(), to: addr(3 - host) });
        }
    };
    let partition = Partition::start(1, configure).await;
    partition.is_repaired.store(true, Ordering::SeqCst);
    assert!(partition.connects().await);
    let body = Bytes::from(vec![5; 4000]);
    for _ in 0..20 {
        assert_eq!(partition.a.ask(&partition.b, ECHO, body.clone()).await, Ok(body.clone()));
        sleep(Duration::from_secs(1)).await;
    }
}
