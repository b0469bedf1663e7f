//! HTTP server configuration and defaults.

mod origins;

pub use origins::AllowedOrigins;
use skein_cell::MemoryBudget;
use skein_model::access::{SecretHash, TokenId};
use skein_transport::Https;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// The access policy for a cell that has no users. Once a user exists, every request must be
/// authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Any client on this machine. The server rejects requests that reach it through a proxy or
    /// under a foreign host name; see [`crate::http::origin`].
    ThisMachine,
    /// Any client that can reach the server.
    Everybody,
    /// Only clients with the local key, until a user is created.
    Users,
}

/// HTTP server configuration.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The listen address for the data port, which serves rows. `127.0.0.1` also binds `::1`.
    pub http_addr: SocketAddr,
    /// The listen address for the admin port. `127.0.0.1` also binds `::1`.
    pub admin_addr: SocketAddr,
    /// The access policy that applies while the cell has no users.
    pub access: Access,
    /// Whether only trusted peers can join the cell, because peer certificates are required, the
    /// network is trusted, or there is no peer port. Must be true for a cell with users.
    pub trusts_peers: bool,
    /// Whether a proxy in front of this server terminates TLS, so that tokens may arrive in clear
    /// text.
    pub behind_proxy: bool,
    /// The web pages of other origins that may use the data port.
    pub allowed_origins: AllowedOrigins,
    /// The certificate presented to clients. Without it, clients cannot use TLS.
    pub https: Option<Https>,
    /// A token with all permissions, valid only for clients on this machine.
    pub local_key: Option<(TokenId, SecretHash)>,
    /// The initial administrator's token. This user has all permissions until the cell has an
    /// access list, and is then added to that list.
    pub first_admin: Option<(TokenId, SecretHash)>,
    /// The advertised `host:port` of the data port. Web pages served from this host may modify
    /// rows.
    pub share_http_addr: String,
    /// The advertised address of the admin port, if its host name differs from that of the data
    /// port.
    pub share_admin_addr: Option<String>,
    /// The web console's files, with their paths relative to `/console/`.
    pub console: &'static [(&'static str, &'static [u8])],
    /// How long a request waits for a quorum before it fails with `timed-out`.
    pub request_timeout: Duration,
    /// Requests that take at least this long are logged, and listed in `/admin/stats`.
    pub slow_request: Duration,
    /// The memory budget for request bodies, responses and scans in progress. If the cell shares
    /// this budget, requests from other peers also count towards it. Each user gets a share of the
    /// budget.
    pub memory: MemoryBudget,
    /// How long a connection may be idle.
    pub idle_timeout: Duration,
    /// The timeout for receiving a request's headers, measured from the first byte.
    pub header_timeout: Duration,
    /// How long a request body may stall. The whole body may take this long, plus one second per 64
    /// KiB.
    pub body_timeout: Duration,
    /// How long a client may leave a response unread before its connection is closed.
    pub write_timeout: Duration,
    /// The maximum number of connections on the data port. At the limit, a new connection evicts a
    /// connection that is not covered by a user's quota. In a cell without users, it evicts the
    /// longest-idle connection; if all were used recently, the new connection receives a 503 and is
    /// closed.
    pub connections_max: usize,
    /// The maximum number of connections on the admin port.
    pub admin_connections_max: usize,
    /// How long requests in flight may take to finish when the server stops.
    pub shutdown_grace: Duration,
}

/// Per-request limits.
#[derive(Clone, Copy)]
pub struct RequestConfig<'a> {
    /// The requester's share of [`ServerConfig::memory`].
    pub memory: &'a MemoryBudget,
    /// See [`ServerConfig::body_timeout`].
    pub(crate) body_timeout: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            http_addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 7070)),
            admin_addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 9990)),
            access: Access::ThisMachine,
            trusts_peers: true,
            behind_proxy: false,
            allowed_origins: AllowedOrigins::default(),
            https: None,
            local_key: None,
            first_admin: None,
            share_http_addr: "localhost:7070".to_owned(),
            share_admin_addr: None,
            console: &[],
            request_timeout: Duration::from_secs(5),
            slow_request: Duration::from_secs(1),
            memory: MemoryBudget::new(64 << 20),
            idle_timeout: Duration::from_secs(120),
            header_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(15),
            write_timeout: Duration::from_secs(60),
            connections_max: 16_384,
            admin_connections_max: 256,
            shutdown_grace: Duration::from_secs(10),
        }
    }
}
