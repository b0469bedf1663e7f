//! Relayed connections, which mask partial network partitions (as in Alfatafta et al., "Toward a
//! Generic Fault Tolerance Technique for Partial Network Partitioning", OSDI 2020).
//!
//! A peer that cannot connect to a host opens a tunnel through a third peer, the *relay*. The relay
//! authenticates the requester, connects to the host, and copies bytes in both directions. The two
//! ends then run the usual handshake inside the tunnel, so TLS and admission remain end-to-end.
//! Both ends keep trying to connect directly, and a direct connection replaces the relayed one.

use crate::conn::{Conn, Origin};
use crate::connections::{Connections, State};
use crate::dial::backoff;
use crate::greet::{self, Greeted};
use crate::hello::Route;
use crate::network::Io;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok, try_join};
use skein_model::planted::{self, Bug};
use skein_model::{HostId, splitmix};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout};

/// The maximum number of relays that one attempt tries.
const CANDIDATES_MAX: usize = 4;
/// The delay between the candidates of one attempt. The first one usually succeeds within it.
const STAGGER: Duration = Duration::from_millis(250);
/// The size of a relay's buffer for each direction of a tunnel, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// The state of the attempts to reach one address through a relay.
#[derive(Default)]
pub(crate) struct RelayAttempts {
    is_running: bool,
    /// The number of recent attempts. Successful ones count too, so that a connection that ends at
    /// once does not cause a busy loop.
    count: u32,
    /// The end of the backoff after the last attempt.
    not_before: Option<Instant>,
}

/// A relayed connection that has completed its handshake.
struct Relayed {
    conn: Arc<Conn>,
    greeted: Greeted,
    /// The enclosing connection to the relay. It is never run, but holds the relay's credentials.
    tunnel: Arc<Conn>,
}

impl State {
    /// A random sample of the directly connected peers other than `target`.
    fn relay_candidates(&mut self, target: HostId) -> Vec<(HostId, SocketAddr)> {
        let direct = self
            .peers
            .iter()
            .filter(|(host, peer)| **host != target && peer.current().is_some_and(|conn| !conn.is_relayed()));
        let mut all: Vec<_> = direct.filter_map(|(host, _)| Some((*host, *self.book.get(host)?))).collect();
        let mut sample = Vec::new();
        while sample.len() < CANDIDATES_MAX && !all.is_empty() {
            let index = splitmix::next(&mut self.rng_state) % all.len() as u64;
            sample.push(all.swap_remove(index as usize));
        }
        sample
    }
}

impl Connections {
    /// Starts a background attempt to reach a host through a relay, if the network failed during
    /// the last attempt to connect to its address. Callers do not wait for it, because the host is
    /// usually down.
    pub(crate) fn try_relays(self: &Arc<Connections>, state: &mut State, host: HostId, addr: SocketAddr) {
        let now = Instant::now();
        let Some(dial) = state.dials.get_mut(&addr).filter(|dial| dial.has_network_failure) else { return };
        let attempts = &mut dial.relay;
        if attempts.is_running || attempts.not_before.is_some_and(|it| now < it) || planted::is(Bug::NoRelay)
        {
            return;
        }
        if attempts.not_before.is_some_and(|it| it + self.options.timeouts.backoff_max < now) {
            attempts.count = 0;
        }
        attempts.is_running = true;
        let candidates = state.relay_candidates(host);
        self.runtime.spawn(self.clone().dial_through_relay(host, addr, candidates).boxed());
    }

    /// Makes one attempt, and runs the connection if it succeeds.
    async fn dial_through_relay(
        self: Arc<Connections>,
        host: HostId,
        addr: SocketAddr,
        candidates: Vec<(HostId, SocketAddr)>,
    ) {
        let mut stopped = self.stopped.subscribe();
        let opened = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            opened = self.open_through_any(host, candidates) => opened,
        };
        let registered = opened.filter(|it| self.register(&it.conn).is_ok());
        self.end_relay_attempt(addr);
        let Some(Relayed { conn, greeted, tunnel }) = registered else { return };
        // A relay can delay or drop traffic, so stop using it once it is no longer trusted.
        let guard = async {
            if let Some(handler) = self.handler() {
                tunnel.guard(&*handler, &self).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.run(&conn, greeted) => {}
            () = guard => {}
        }
    }

    fn end_relay_attempt(&self, addr: SocketAddr) {
        let (state, timeouts) = (&mut *self.state(), &self.options.timeouts);
        let Some(attempts) = state.dials.get_mut(&addr).map(|dial| &mut dial.relay) else { return };
        let count = attempts.count.saturating_add(1);
        let wait = backoff(count, timeouts.backoff_min, timeouts.backoff_max, &mut state.rng_state);
        *attempts = RelayAttempts { is_running: false, count, not_before: Some(Instant::now() + wait) };
    }

    /// Returns the first connection that completes its handshake, and cancels the others.
    async fn open_through_any(&self, host: HostId, candidates: Vec<(HostId, SocketAddr)>) -> Option<Relayed> {
        if candidates.is_empty() {
            return None;
        }
        let limit = self.options.timeouts.connect + self.options.timeouts.handshake;
        let attempts = candidates.into_iter().zip(0..).map(|((relay, addr), index)| {
            Box::pin(async move {
                sleep(STAGGER * index).await;
                let opened = timeout(limit, self.open_through(host, relay, addr)).await;
                let opened = opened.unwrap_or_else(|_| Err("timed out".to_owned()));
                opened.inspect_err(
                    |why| tracing::debug!(%host, %relay, "cannot connect through a relay: {why}"),
                )
            })
        });
        select_ok(attempts).await.ok().map(|(opened, _)| opened)
    }

    async fn open_through(
        &self,
        host: HostId,
        relay: HostId,
        relay_addr: SocketAddr,
    ) -> Result<Relayed, String> {
        let (io, tunnel) = self.open_tunnel(host, relay, relay_addr).await?;
        let greeted = greet::connect(self, io, tunnel.origin.number, Some(host), Route::Via(relay)).await;
        let greeted = greeted.map_err(|refused| refused.text)?;
        Ok(Relayed { conn: greeted.conn(self, tunnel.origin, 0), greeted, tunnel })
    }

    /// Returns a byte stream to `host`, and the enclosing connection to the relay.
    async fn open_tunnel(
        &self,
        host: HostId,
        relay: HostId,
        relay_addr: SocketAddr,
    ) -> Result<(Box<dyn Io>, Arc<Conn>), String> {
        let io = self.options.network.connect(relay_addr).await.map_err(|error| error.to_string())?;
        let number = self.next_id();
        let origin = Origin { opener: self.options.identity.host, number, dialled: None };
        let outer = greet::connect(self, io, number, Some(relay), Route::TunnelTo(host)).await;
        let outer = outer.map_err(|refused| refused.text)?;
        let (tunnel, Greeted { mut io, first, .. }) = (outer.conn(self, origin, 0), outer);
        io.write_all(&first).await.map_err(|error| error.to_string())?;
        Ok((io, tunnel))
    }

    /// Opens a byte stream to `host` through a random relay, after the delay in which a direct
    /// attempt usually succeeds. The future is boxed because handshakes call this function.
    pub(crate) fn tunnel_to(&self, host: HostId) -> BoxFuture<'_, Option<Box<dyn Io>>> {
        Box::pin(async move {
            sleep(STAGGER).await;
            let (relay, addr) = self.state().relay_candidates(host).pop()?;
            Some(self.open_tunnel(host, relay, addr).await.ok()?.0)
        })
    }

    /// Acts as the relay between an admitted peer and `target`, until either end closes the tunnel.
    /// On failure the tunnel is simply closed, and the requester tries another relay.
    pub(crate) async fn serve_tunnel(&self, greeted: Greeted, target: HostId) {
        let requester = greeted.conn(self, greeted.accepted(), 0);
        let Some(handler) = self.handler() else { return };
        let mut stopped = self.stopped.subscribe();
        let result = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            end = requester.guard(&*handler, self) => Err(io::Error::other(end)),
            result = self.splice(greeted.io, requester.peer.identity.host, target) => result,
        };
        if let Err(error) = result {
            tracing::debug!(from = %requester.peer.identity.host, to = %target, %error, "a tunnel ended");
        }
    }

    async fn splice(&self, requester: Box<dyn Io>, from: HostId, to: HostId) -> io::Result<()> {
        let _permit = self.tunnels.try_acquire().map_err(|_| io::Error::other("too many tunnels"))?;
        // The requester names only a host, so it cannot make this peer connect to any address.
        let addr = self.state().book.get(&to).copied();
        let addr = addr.ok_or_else(|| io::Error::other("the target's address is unknown"))?;
        let timeouts = &self.options.timeouts;
        let target = timeout(timeouts.connect, self.options.network.connect(addr)).await??;
        tracing::info!(%from, %to, "relaying a connection between two peers");
        let (from_requester, to_requester) = tokio::io::split(requester);
        let (from_target, to_target) = tokio::io::split(target);
        // The ends exchange keepalive pings, so they have given up on a tunnel that is this quiet.
        let stall_max = 2 * timeouts.dead;
        let both =
            try_join(copy(from_requester, to_target, stall_max), copy(from_target, to_requester, stall_max));
        both.await.map(drop)
    }
}

/// Copies one direction of a tunnel to its end. Fails if it makes no progress for `stall_max`.
async fn copy(
    mut from: ReadHalf<Box<dyn Io>>,
    mut to: WriteHalf<Box<dyn Io>>,
    stall_max: Duration,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let step = async {
            let bytes = from.read(&mut buffer).await?;
            to.write_all(&buffer[..bytes]).await?;
            if bytes == 0 { to.shutdown().await } else { to.flush().await }.map(|()| bytes)
        };
        if timeout(stall_max, step).await?? == 0 {
            return Ok(());
        }
    }
}
