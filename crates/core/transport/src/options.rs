//! [`Transport`](crate::Transport) options: identity, addresses and limits.

use crate::api::Identity;
use crate::network::{Network, Tcp};
use crate::secret::Secret;
use crate::tls::Tls;
use skein_model::CellVersion;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The oldest wire version that this release supports. Wire versions are cell versions.
pub const VERSION_MIN: u16 = CellVersion::FIRST.0;
/// The newest wire version that this release supports.
pub const VERSION_MAX: u16 = CellVersion::CURRENT.0;

/// Transport options. [`Options::new`] fills in the defaults.
#[derive(Clone)]
pub struct Options {
    /// The identity of this peer.
    pub identity: Identity,
    /// Where to accept connections from peers; port 0 selects any free port.
    pub listen: SocketAddr,
    /// The address to advertise to other peers, if it differs from the one listened on; port 0
    /// stands for the local port. Other peers cannot use an unspecified IP (`0.0.0.0`, `::`),
    /// whether it is given here or taken from `listen`.
    pub advertised: Option<SocketAddr>,
    /// Opens and accepts the connections.
    pub network: Arc<dyn Network>,
    /// If set, every connection uses mutual TLS.
    pub tls: Option<Tls>,
    /// If set, both ends of a connection must prove that they know this secret, and the connection
    /// is encrypted. Ignored if `tls` is set.
    pub secret: Option<Secret>,
    /// Whether to admit peers even if too few others provide their revocation lists.
    pub trusts_unchecked_peers: bool,
    /// The build identifier shown in other peers' logs and status pages. At most
    /// [`BUILD_BYTES_MAX`](crate::hello::BUILD_BYTES_MAX) bytes.
    pub build: Arc<str>,
    /// The supported wire versions. A connection uses the newest one that both ends support.
    pub versions: RangeInclusive<u16>,
    /// A random number generated each time the process starts. Other peers use it to distinguish
    /// this process from another that runs on a copy of its data directory. It also seeds the
    /// jitter.
    pub seed: u64,
    /// Memory limits.
    pub limits: Limits,
    /// Timeouts and delays.
    pub timeouts: Timeouts,
}

impl Options {
    /// Creates options with default values for all other fields.
    pub fn new(identity: Identity, listen: SocketAddr, seed: u64) -> Options {
        Options {
            identity,
            listen,
            advertised: None,
            network: Arc::new(Tcp),
            tls: None,
            secret: None,
            trusts_unchecked_peers: false,
            build: env!("CARGO_PKG_VERSION").into(),
            versions: VERSION_MIN..=VERSION_MAX,
            seed,
            limits: Limits::default(),
            timeouts: Timeouts::default(),
        }
    }
}

/// Limits on the memory that peers can make this process use. Only message bodies count towards the
/// limits; the overhead of frames and tables does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of a request body, response body or stream chunk; 64 KiB to 1 GiB.
    pub body_bytes_max: usize,
    /// The maximum size of an ordered message; 1 KiB to 16 MiB.
    pub ordered_message_bytes_max: usize,
    /// The maximum total size of queued ordered messages per connection. Must fit at least one
    /// message. Excess messages are dropped, and the destination is reported as unreachable.
    pub ordered_queue_bytes_max: usize,
    /// The maximum total size of queued one-way messages (`Transport::send`) per connection. Excess
    /// messages are rejected, unless the queue is empty.
    pub one_way_queue_bytes_max: usize,
    /// The maximum number of concurrent requests and streams per connection and direction; 1 to
    /// 1,000,000. Additional calls wait.
    pub calls_max: usize,
    /// The maximum total size of pending incoming requests and incomplete responses per connection.
    /// Must fit at least one body. Excess requests are rejected.
    pub inbound_bytes_max: usize,
    /// The flow-control window, which limits how far a stream's sender may run ahead of the reader;
    /// 4 KiB to 64 MiB. The last chunk may exceed the window.
    pub stream_window_bytes: u32,
    /// The maximum number of connections with an incomplete handshake; 1 to 65,536. At the limit, a
    /// new connection evicts another.
    pub half_open_max: usize,
    /// Maximum number of connections; 1 to 1,000,000. Additional connections are rejected.
    pub connections_max: usize,
    /// The maximum number of connections that this peer relays between other peers; 0 to 65,536.
    pub tunnels_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            body_bytes_max: 64 << 20,
            ordered_message_bytes_max: 1 << 20,
            ordered_queue_bytes_max: 8 << 20,
            one_way_queue_bytes_max: 64 << 20,
            calls_max: 4096,
            inbound_bytes_max: 256 << 20,
            stream_window_bytes: 1 << 20,
            half_open_max: 128,
            connections_max: 10_000,
            tunnels_max: 64,
        }
    }
}

/// Timeouts and delays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for opening a network connection. Must be non-zero.
    pub connect: Duration,
    /// The handshake timeout, including TLS. Must be non-zero.
    pub handshake: Duration,
    /// A keepalive ping is sent after nothing has been received for this long. Must be non-zero.
    pub ping: Duration,
    /// A connection is considered dead after nothing has been received for this long. Must be at
    /// least twice `ping`. Measured in ticks of `ping / 2`, so that a suspended process does not
    /// mistake its own pause for unresponsive peers.
    pub dead: Duration,
    /// Delay after the first failure to connect. It doubles with each further failure, and up to
    /// 50% jitter is added.
    pub backoff_min: Duration,
    /// The maximum delay after a failed connection attempt. Must be at least `backoff_min`.
    pub backoff_max: Duration,
    /// How long an unused connection stays open.
    pub linger: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            connect: Duration::from_secs(3),
            handshake: Duration::from_secs(3),
            ping: Duration::from_secs(2),
            dead: Duration::from_secs(6),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
            linger: Duration::from_secs(30),
        }
    }
}

impl Options {
    /// Checks the options. The error names the option, its value and the valid range.
    pub(crate) fn check(&self) -> Result<(), String> {
        fn within(name: &str, value: usize, range: RangeInclusive<usize>) -> Result<(), String> {
            if range.contains(&value) {
                return Ok(());
            }
            Err(format!("{name} is {value}; it must be from {} to {}", range.start(), range.end()))
        }
        let (limits, timeouts) = (&self.limits, &self.timeouts);
        within("body_bytes_max", limits.body_bytes_max, 64 << 10..=1 << 30)?;
        within("post_bytes_max", limits.ordered_message_bytes_max, 1 << 10..=16 << 20)?;
        within(
            "posts_bytes_max",
            limits.ordered_queue_bytes_max,
            limits.ordered_message_bytes_max..=1 << 30,
        )?;
        within("calls_max", limits.calls_max, 1..=1_000_000)?;
        within("inbound_bytes_max", limits.inbound_bytes_max, limits.body_bytes_max..=1 << 40)?;
        within("stream_window_bytes", limits.stream_window_bytes as usize, 4 << 10..=64 << 20)?;
        within("half_open_max", limits.half_open_max, 1..=65_536)?;
        within("connections_max", limits.connections_max, 1..=1_000_000)?;
        within("tunnels_max", limits.tunnels_max, 0..=65_536)?;
        within("length of build", self.build.len(), 0..=crate::hello::BUILD_BYTES_MAX)?;
        if self.versions.is_empty() {
            return Err(format!("`versions` is empty ({:?})", self.versions));
        }
        for (name, value) in [
            ("connect", timeouts.connect),
            ("handshake", timeouts.handshake),
            ("ping", timeouts.ping),
            ("backoff_min", timeouts.backoff_min),
        ] {
            if value < Duration::from_millis(1) {
                return Err(format!("{name} is {value:?}; it must be at least 1 ms"));
            }
        }
        if timeouts.dead < 2 * timeouts.ping {
            return Err(format!(
                "`dead` is {:?}; it must be at least twice `ping` ({:?}), or a single lost response \
                 would close a connection",
                timeouts.dead, timeouts.ping
            ));
        }
        if timeouts.backoff_max < timeouts.backoff_min {
            return Err(format!(
                "backoff_max is {:?}; it must be at least backoff_min, {:?}",
                timeouts.backoff_max, timeouts.backoff_min
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{CellId, HostId, StoreId};

    fn options() -> Options {
        let identity = Identity { cell: CellId(1), host: HostId(2), store: StoreId(3) };
        Options::new(identity, SocketAddr::from(([127, 0, 0, 1], 0)), 4)
    }

    #[test]
    fn defaults_are_sound() {
        assert_eq!(options().check(), Ok(()));
    }

    #[test]
    fn what_is_out_of_range_is_named_with_what_would_do() {
        let mut wrong = options();
        wrong.timeouts.dead = Duration::from_secs(3);
        assert!(wrong.check().unwrap_err().contains("at least twice `ping` (2s)"));
        let mut wrong = options();
        wrong.limits.calls_max = 0;
        assert_eq!(wrong.check().unwrap_err(), "calls_max is 0; it must be from 1 to 1000000");
        let mut wrong = options();
        wrong.versions = RangeInclusive::new(3, 2);
        assert!(wrong.check().is_err());
    }
}
