//! Tracks the seed hosts given to `--hail`, and schedules attempts to reach them.

use skein_model::HostId;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The delay between attempts to find missing hosts. A name may resolve to a different address by
/// then.
const PERIOD: Duration = Duration::from_secs(5);
/// The maximum number of addresses to try per name.
pub(crate) const ADDRS_MAX: usize = 8;

/// The seed hosts that have not been discovered yet.
#[derive(Default)]
pub(super) struct Missing {
    /// The hosts that have an IP address.
    pub(super) addrs: Vec<(HostId, SocketAddr)>,
    /// The hosts whose name must be resolved.
    pub(super) names: Vec<(HostId, String)>,
}

/// The seed hosts given to `--hail`.
pub(super) struct Hails {
    me: HostId,
    wanted: Vec<(HostId, String)>,
    due: Instant,
}

impl Hails {
    pub(super) fn new(wanted: Vec<(HostId, String)>, me: HostId) -> Hails {
        Hails { me, wanted, due: Instant::now() }
    }

    /// When to call [`Hails::next`].
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Returns the seed hosts that have not been discovered yet. A seed with this peer's own ID is
    /// returned once, so that the handshake can detect another peer using the same ID at that
    /// address.
    pub(super) fn next(&mut self, now: Instant, known: impl Fn(HostId) -> bool) -> Missing {
        self.due = now + PERIOD;
        let mut missing = Missing::default();
        for (host, name) in self.wanted.iter().filter(|(host, _)| !known(*host)) {
            match name.parse() {
                Ok(addr) => missing.addrs.push((*host, addr)),
                Err(_) => missing.names.push((*host, name.clone())),
            }
        }
        self.wanted.retain(|(host, _)| *host != self.me);
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_those_not_known_are_looked_for_and_the_own_id_once() {
        let wanted = [(1, "10.0.0.1:6278"), (2, "two.example:6278"), (3, "10.0.0.3:6278")];
        let wanted = wanted.map(|(host, name)| (HostId(host), name.to_owned()));
        let mut hails = Hails::new(wanted.to_vec(), HostId(1));
        let Missing { addrs, names } = hails.next(Instant::now(), |_| false);
        let [first, third] = ["10.0.0.1:6278", "10.0.0.3:6278"].map(|addr| addr.parse().unwrap());
        assert_eq!(addrs, [(HostId(1), first), (HostId(3), third)]);
        assert_eq!(names, [(HostId(2), "two.example:6278".to_owned())]);
        assert_eq!(hails.due(), Instant::now() + PERIOD);
        let Missing { addrs, names } = hails.next(Instant::now(), |host| host == HostId(3));
        assert!(addrs.is_empty() && names.len() == 1);
        assert_eq!(hails.next(Instant::now(), |_| false).addrs, [(HostId(3), third)]);
    }
}
