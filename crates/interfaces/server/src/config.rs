//! Settings of the HTTP server and their defaults.

use skein_cell::MemoryBudget;
use skein_model::access::{SecretHash, TokenId};
use skein_transport::Https;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Who may use a server whose cell has no users. Once there is a user, every request needs one.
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

/// Settings of the HTTP server.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Address of the data port, which serves rows. `127.0.0.1` also stands for `::1`.
    pub http_addr: SocketAddr,
    /// Address of the admin port, with the same meaning.
    pub admin_addr: SocketAddr,
    /// Who may use the server, as long as the cell has no users.
    pub access: Access,
    /// Whether only trusted peers can join the cell: they need certificates, the network is
    /// trusted, or there is no peer port. A cell with users requires it.
    pub trusts_peers: bool,
    /// Whether a proxy in front of this server terminates TLS, so that tokens may arrive in clear
    /// text.
    pub behind_proxy: bool,
    /// The certificate presented to clients. Without it, clients cannot use TLS.
    pub https: Option<Https>,
    /// A token with all permissions, valid only for clients on this machine.
    pub local_key: Option<(TokenId, SecretHash)>,
    /// The token of the first administrator, who has all permissions until the cell has an access
    /// list, and is then added to that list.
    pub first_admin: Option<(TokenId, SecretHash)>,
    /// `host:port` under which clients reach the data port. Web pages from this host may change
    /// rows.
    pub share_http_addr: String,
    /// The advertised address of the admin port, if its host name differs.
    pub share_admin_addr: Option<String>,
    /// The files of the web console, with their paths below `/console/`.
    pub console: &'static [(&'static str, &'static [u8])],
    /// How long a request waits for a quorum before it fails with `timed-out`.
    pub request_timeout: Duration,
    /// Requests that take at least this long are logged, and listed in `/admin/stats`.
    pub slow_request: Duration,
    /// Memory for request bodies, responses and scans in progress. If the cell shares this budget,
    /// requests from other peers also count. Each user gets a share of it.
    pub memory: MemoryBudget,
    /// How long a connection may be idle.
    pub idle_timeout: Duration,
    /// How long the head of a request may take to arrive, from its first byte.
    pub header_timeout: Duration,
    /// How long a request body may stall. The whole body may take this long, plus one second per 64
    /// KiB.
    pub body_timeout: Duration,
    /// How long a client may leave a response unread before its connection is closed.
    pub write_timeout: Duration,
    /// The maximum number of connections on the data port. At the limit, a new connection evicts
    /// one that no user's quota covers. In a cell without users, it evicts the longest-idle
    /// connection; if all were used recently, the new connection gets a 503 and is closed.
    pub connections_max: usize,
    /// The maximum number of connections on the admin port.
    pub admin_connections_max: usize,
    /// How long requests in flight may take to finish when the server stops.
    pub shutdown_grace: Duration,
}

/// The limits of one request.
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
