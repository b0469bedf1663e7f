//! An in-memory network with fault injection, for tests. Connections are pipes that a test can cut,
//! pause or refuse by address.

use crate::network::{Io, Listener, Network};
use futures_util::future::BoxFuture;
use skein_model::locked;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;

/// A connection's buffer capacity in each direction, in bytes.
const PIPE_BYTES: usize = 256 << 10;

/// An in-memory network; clones share it.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    state: Arc<Mutex<MemoryState>>,
    /// The ID by which a test disconnects this handle (see `plug`), or 0 if the handle cannot be
    /// disconnected.
    plug: u64,
}

/// The listener's end of a connection, and the address of the connecting end.
type Arrived = (Box<dyn Io>, SocketAddr);

/// A listener, and the ID of the network handle that created it.
type Listening = (mpsc::UnboundedSender<Arrived>, u64);

#[derive(Default)]
struct MemoryState {
    listeners: BTreeMap<SocketAddr, Listening>,
    last_port: u16,
    last_plug: u64,
    pulled: BTreeSet<u64>,
    /// The addresses whose traffic is paused, in both directions.
    silent: BTreeSet<SocketAddr>,
    /// Tasks to wake when the network state changes.
    waiting: Vec<Waker>,
    /// The number of calls to `cut` so far. A connection is broken if it was opened before the most
    /// recent cut of its address.
    cuts: u64,
    cut: BTreeMap<SocketAddr, u64>,
}

impl MemoryNetwork {
    /// Creates an empty network.
    pub fn new() -> MemoryNetwork {
        MemoryNetwork::default()
    }

    /// Returns a handle to the same network that can be disconnected separately (a *plug*), for a
    /// process that the test will kill.
    pub fn plug(&self) -> MemoryNetwork {
        let mut state = self.state();
        state.last_plug += 1;
        MemoryNetwork { state: self.state.clone(), plug: state.last_plug }
    }

    /// Permanently breaks all connections that were opened or accepted through this handle.
    /// Anything sent through it afterwards is lost.
    pub fn pull(&self) {
        let mut state = self.state();
        state.pulled.insert(self.plug);
        state.listeners.retain(|_, (_, plug)| *plug != self.plug);
        state.wake();
    }

    /// Breaks all existing connections to this address, as if one end had crashed. New connections
    /// are unaffected.
    pub fn cut(&self, addr: SocketAddr) {
        let mut state = self.state();
        state.cuts += 1;
        let cuts = state.cuts;
        state.cut.insert(addr, cuts);
        state.wake();
    }

    /// Pauses or resumes all traffic on connections to this address, in both directions. Nothing is
    /// lost, and new connections wait.
    pub fn silence(&self, addr: SocketAddr, silent: bool) {
        let mut state = self.state();
        if silent {
            state.silent.insert(addr)
        } else {
            state.silent.remove(&addr)
        };
        state.wake();
    }

    fn state(&self) -> MutexGuard<'_, MemoryState> {
        locked(&self.state)
    }
}

impl MemoryState {
    fn wake(&mut self) {
        for waker in std::mem::take(&mut self.waiting) {
            waker.wake();
        }
    }
}

impl Network for MemoryNetwork {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let network = self.clone();
        Box::pin(async move {
            std::future::poll_fn(|cx| {
                let mut state = network.state();
                if !state.silent.contains(&to) {
                    return Poll::Ready(());
                }
                state.waiting.push(cx.waker().clone());
                Poll::Pending
            })
            .await;
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let mut state = network.state();
            if state.pulled.contains(&network.plug) {
                return Err(io::ErrorKind::NetworkDown.into());
            }
            state.last_port += 1;
            let from = SocketAddr::new([127, 0, 0, 1].into(), state.last_port);
            let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
            let since = state.cuts;
            let (listener, plug) = state.listeners.get(&to).ok_or_else(refused)?;
            let end = |io| Pipe { network: network.clone(), to, plugs: [network.plug, *plug], since, io };
            let (ours, theirs) = (end(ours), end(theirs));
            listener.send((Box::new(theirs), from)).map_err(|_| refused())?;
            Ok(Box::new(ours) as Box<dyn Io>)
        })
    }

    fn listen(&self, on: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let network = self.clone();
        Box::pin(async move {
            let mut state = network.state();
            if state.pulled.contains(&network.plug) {
                return Err(io::ErrorKind::NetworkDown.into());
            }
            let mut addr = on;
            while addr.port() == 0 || (on.port() == 0 && state.listeners.contains_key(&addr)) {
                state.last_port += 1;
                addr.set_port(30_000 + state.last_port % 30_000);
            }
            let (sender, arrivals) = mpsc::unbounded_channel();
            if state.listeners.get(&addr).is_some_and(|(listener, _)| !listener.is_closed()) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            state.listeners.insert(addr, (sender, network.plug));
            Ok(Box::new(MemoryListener { addr, arrivals }) as Box<dyn Listener>)
        })
    }
}

struct MemoryListener {
    addr: SocketAddr,
    arrivals: mpsc::UnboundedReceiver<Arrived>,
}

impl Listener for MemoryListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Io>, SocketAddr)>> {
        Box::pin(async move { self.arrivals.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }
}

/// One end of a connection.
struct Pipe {
    network: MemoryNetwork,
    /// The address that the connection was made to.
    to: SocketAddr,
    /// The IDs of the network handles at both ends.
    plugs: [u64; 2],
    /// The value of the network's `cuts` counter when the connection was opened.
    since: u64,
    io: DuplexStream,
}

impl Pipe {
    /// Ready while traffic may pass; an error if the connection is broken.
    fn poll_open(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.network.state();
        let cut = state.cut.get(&self.to).is_some_and(|cut| self.since < *cut);
        if cut || self.plugs.iter().any(|plug| state.pulled.contains(plug)) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        state.waiting.retain(|waker| !waker.will_wake(cx.waker()));
        state.waiting.push(cx.waker().clone());
        if state.silent.contains(&self.to) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.poll_open(cx))?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        std::task::ready!(self.poll_open(cx))?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
