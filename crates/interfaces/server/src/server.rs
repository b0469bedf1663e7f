//! The server's lifecycle: binds the ports, and runs until the last response is sent.

use crate::config::ServerConfig;
use crate::connection::accept::accept;
use crate::connection::limits::TICK;
use crate::connection::quota::CONNECTION_BYTES;
use crate::dispatch::Dispatcher;
use crate::http::route::Port;
use crate::state::State;
use crate::state::extensions::Extensions;
use crate::state::listeners::{Listener, ListenerHandler};
use crate::state::metrics::MetricsHandle;
use crate::state::routes::Routes;
use futures_util::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skein_cell::Cell;
use std::io;
use std::mem::take;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

/// The number of sweeps between metrics upkeep calls, chosen so that upkeep runs once per second.
const SWEEPS_PER_UPKEEP: u32 = 4;

/// A port could not be bound, so the server did not start.
#[derive(Debug, thiserror::Error)]
#[error(
    "listen on {addr} for {what}; set another address with {flag}, or check which process is using this \
     address"
)]
pub struct BindError {
    /// The address that was configured.
    pub addr: SocketAddr,
    /// What the port serves.
    pub what: &'static str,
    /// The flag that sets the address.
    pub flag: &'static str,
    /// The underlying OS error.
    #[source]
    pub source: io::Error,
}

/// The number of file descriptors reserved for uses other than connections, such as the store.
const OPEN_FILES_FOR_OTHERS: usize = 512;
/// The minimum connection limit, even if the open file limit is very low.
const CONNECTIONS_MIN: usize = 64;
/// The listen backlog. When it overflows, a client must wait a second for its operating system to
/// retry.
const BACKLOG: u32 = 4096;

/// A port for a server that starts later. While this value exists, Linux does not assign the port
/// to a socket that requests port 0, but a server in any process can listen on it.
pub struct ReservedPort {
    /// The address, with the actual port.
    pub addr: SocketAddr,
    _socket: Option<TcpSocket>,
}

impl ReservedPort {
    /// Reserves the port of `addr`, or any free port if it is 0.
    ///
    /// # Errors
    ///
    /// The system's error if the address cannot be bound.
    pub fn new(addr: SocketAddr) -> io::Result<ReservedPort> {
        let socket = bind_socket(addr)?;
        // On macOS and the BSDs, an open socket would prevent the server from binding the address.
        Ok(ReservedPort { addr: socket.local_addr()?, _socket: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// The sockets of a port, and its handler if it belongs to a feature.
type BoundPort = (Vec<TcpListener>, Option<ListenerHandler>);

/// An HTTP server that has bound its ports but is not yet serving requests.
pub struct Server {
    state: Arc<State>,
    /// The data port, and the ports of features.
    data: Vec<BoundPort>,
    admin: BoundPort,
    http_addr: SocketAddr,
    admin_addr: SocketAddr,
}

impl Server {
    /// Binds the ports. Clients can connect immediately, and are served once the server runs.
    /// Requires a tokio runtime.
    ///
    /// Raises the process's open file limit as far as permitted. If it is still too low, the server
    /// reduces its connection limit to leave enough file descriptors for the store. Idle
    /// connections may use at most as much memory as requests.
    pub fn bind(
        mut config: ServerConfig,
        cell: Cell,
        mut extensions: Extensions,
        metrics: MetricsHandle,
    ) -> Result<Server, BindError> {
        let affordable = (config.memory.limit() / CONNECTION_BYTES).max(CONNECTIONS_MIN);
        config.connections_max = config.connections_max.min(affordable);
        fit_connections(&mut config, raise_open_files());
        let (data, http_addr) = listen(config.http_addr, "rows", "--http-addr")?;
        let (admin, admin_addr) = listen(config.admin_addr, "the admin API and console", "--admin-addr")?;
        let (mut data, admin) = (vec![(data, None)], (admin, None));
        for Listener { addr, what, flag, handler } in take(&mut extensions.listeners) {
            data.push((listen(addr, what, flag)?.0, Some(handler)));
        }
        // Record the actual ports, in case port 0 was configured.
        (config.http_addr, config.admin_addr) = (http_addr, admin_addr);
        let (routes, on_start) = (take(&mut extensions.routes), take(&mut extensions.on_start));
        let state = Arc::new(State::new(config, cell, Routes::with(routes), extensions, metrics));
        on_start.into_iter().for_each(|start| start(Arc::downgrade(&state)));
        Ok(Server { state, data, admin, http_addr, admin_addr })
    }

    /// The data port's bound address. If port 0 was configured, this contains the port assigned by
    /// the OS.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// The admin port's bound address. If port 0 was configured, this contains the port assigned by
    /// the OS.
    pub fn admin_addr(&self) -> SocketAddr {
        self.admin_addr
    }

    /// Serves until `shutdown` completes. Then `/health/ready` returns 503 and the data port stops
    /// accepting connections. Requests in flight may finish within the grace period, after which
    /// they are aborted. The admin port keeps serving until the data port has no connections left.
    pub fn run(self, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
        // Without boxing, every calling crate would recompile all the handlers.
        Box::pin(self.serve_until(shutdown))
    }

    async fn serve_until(self, shutdown: BoxFuture<'_, ()>) {
        let Server { state, data, admin, .. } = self;
        let (stop_data, data_stopped) = watch::channel(());
        let (stop_admin, admin_stopped) = watch::channel(());
        let accept_all = |ports: Vec<BoundPort>, port, stopped: watch::Receiver<()>| {
            let mut tasks = JoinSet::new();
            for (listeners, feature) in ports {
                let dispatcher = Arc::new(Dispatcher { state: state.clone(), feature });
                for listener in listeners {
                    tasks.spawn(accept(
                        dispatcher.clone(),
                        state.connections.clone(),
                        state.config.https.clone(),
                        listener,
                        port,
                        stopped.clone(),
                    ));
                }
            }
            tasks
        };
        let data = accept_all(data, Port::Data, data_stopped);
        let admin = accept_all(vec![admin], Port::Admin, admin_stopped);
        let sweeper = tokio::spawn(sweep(state.clone()));
        shutdown.await;
        state.stop();
        let _ = stop_data.send(());
        join(data).await;
        state.connections.drain(Port::Data, state.config.shutdown_grace).await;
        state.stop_features();
        let _ = stop_admin.send(());
        join(admin).await;
        state.connections.drain(Port::Admin, TICK).await;
        sweeper.abort();
    }
}

/// Raises the open file limit as far as permitted, and returns the resulting limit.
fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    }
}

/// Lowers `connections_max` to leave enough file descriptors for the store. An `open_files` of
/// `None` means unlimited.
fn fit_connections(config: &mut ServerConfig, open_files: Option<u64>) {
    let Some(files) = open_files.and_then(|n| usize::try_from(n).ok()) else { return };
    let room =
        files.saturating_sub(OPEN_FILES_FOR_OTHERS + config.admin_connections_max).max(CONNECTIONS_MIN);
    if room < config.connections_max {
        tracing::warn!(
            open_files = files,
            wanted = config.connections_max,
            taken = room,
            "the open file limit reduces the maximum number of connections; raise the limit with `ulimit \
             -n`"
        );
        config.connections_max = room;
    }
}

/// Waits for all tasks. If one panicked, the panic hook has logged why.
async fn join(mut tasks: JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            tracing::error!(%error, "a task that accepts connections failed");
        }
    }
}

/// Listens on an address. For `127.0.0.1`, also listens on `::1`, because clients may resolve
/// `localhost` to either. Also returns the bound address, including any OS-assigned port.
fn listen(
    addr: SocketAddr,
    what: &'static str,
    flag: &'static str,
) -> Result<(Vec<TcpListener>, SocketAddr), BindError> {
    let (listener, bound) = listen_on(addr).map_err(|source| BindError { addr, what, flag, source })?;
    let mut listeners = vec![listener];
    if bound.ip() == Ipv4Addr::LOCALHOST {
        let other = SocketAddr::from((Ipv6Addr::LOCALHOST, bound.port()));
        match listen_on(other) {
            Ok((listener, _)) => listeners.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                tracing::warn!(addr = %other,
                    "another process is listening on this address, so requests to localhost may reach that \
                     process instead");
            }
            // IPv6 is not available on this machine.
            Err(_) => {}
        }
    }
    Ok((listeners, bound))
}

fn bind_socket(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Allow the port to be bound while it is reserved, or while connections of a previous process
    // linger.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    Ok(socket)
}

fn listen_on(addr: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = bind_socket(addr)?.listen(BACKLOG)?;
    let bound = listener.local_addr()?;
    Ok((listener, bound))
}

/// Periodically advances the connection clock and performs metrics upkeep.
async fn sweep(state: Arc<State>) {
    let mut interval = tokio::time::interval(TICK);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for count in (0..SWEEPS_PER_UPKEEP).cycle() {
        interval.tick().await;
        state.sweep_connections();
        if count == 0 {
            state.metrics.upkeep();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_reserved_port_is_available_only_to_a_server() {
        let mut reserved = std::collections::BTreeMap::new();
        for _ in 0..200 {
            let port = ReservedPort::new("127.0.0.1:0".parse().unwrap()).unwrap();
            let addr = port.addr;
            assert!(reserved.insert(addr, port).is_none(), "{addr} was assigned twice");
            assert!(TcpSocket::new_v4().unwrap().bind(addr).is_err(), "{addr} is free");
            listen_on(addr).unwrap();
        }
    }

    #[test]
    fn connections_leave_open_files_to_the_store() {
        let fitted = |files| {
            let mut config =
                ServerConfig { connections_max: 4096, admin_connections_max: 256, ..Default::default() };
            fit_connections(&mut config, files);
            config.connections_max
        };
        assert_eq!(fitted(None), 4096);
        assert_eq!(fitted(Some(1 << 20)), 4096);
        assert_eq!(fitted(Some(1024)), 256);
        assert_eq!(fitted(Some(100)), 64);
    }
}
