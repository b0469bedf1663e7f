//! Membership configuration. The defaults are the values that performed best in measurements.

use super::HOPS_MAX;
use super::book::Limits;
use crate::links::LINKS_MAX;
use std::sync::Arc;
use std::time::Duration;

/// Membership protocol configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct MembershipConfig {
    /// The target number of links, 3 to 12. A peer may temporarily hold one extra link. With too
    /// few links the overlay can become disconnected, but each link adds heartbeat traffic.
    pub active: usize,
    /// The size of the passive view, 10 to 100. It should be well below `contacts`.
    pub passive: usize,
    /// The size of the address book, including the passive view, 50 to 4,000. With 128 contacts,
    /// the survivors reconnect after 95% of peers fail; with 600, after 99% fail.
    ///
    /// A contact takes 2 bytes if all contacts are in one network (the same IPv4 /16 prefix and
    /// this peer's port), and 3 bytes with up to 256 networks. With more networks it takes 4 bytes,
    /// and capacity drops to three quarters. Each IPv6 network (fourteen-byte prefix) or network
    /// with a different port takes an additional 17 bytes.
    pub contacts: usize,
    /// The number of hops that a join request travels before splitting into separate walks, 0 to 6.
    pub spread_hops: u8,
    /// The length in hops of each random walk that looks for links (ARWL in the paper), 4 to 16. To
    /// end at a random peer, a walk needs `log(peers) / log(active - 1)` hops.
    pub walk_hops: u8,
    /// The number of contacts sent with a new link, 0 to 32. When many peers join at once, a higher
    /// value makes early joiners more widely known.
    pub link_known: usize,
    /// The heartbeat interval on an otherwise idle link, 0.2 to 5 s.
    pub beat: Duration,
    /// A peer probes a neighbour that has been silent for this long. 1.3 to 2 times `beat`.
    pub probe: Duration,
    /// A neighbour that has been silent for this long is considered dead. Must exceed `probe` plus
    /// the round-trip time of a slow link.
    pub dead: Duration,
    /// The delay between dialling rounds, 0.1 to 1 s. It should roughly match the time needed to
    /// establish a connection.
    pub dial_wait: Duration,
    /// The maximum number of dials in one round. 4 to 64.
    pub dials: usize,
    /// How long to wait for walks to produce links, and for a contact to respond to a join, 0.5 to
    /// 5 s. It should exceed the time needed for `walk_hops` + `spread_hops` hops.
    pub walk_wait: Duration,
    /// The maximum backoff before all contacts are retried when none has responded, 5 to 120 s. The
    /// initial backoff is 1/64 of this value.
    pub retry_wait: Duration,
    /// The interval between attempts to reach doubtful contacts, 2 to 60 s.
    pub mend_wait: Duration,
    /// How many times a peer moves within the overlay if it admitted other peers while it was still
    /// joining, 0 to 20. Moves are `mend_wait` apart. About half of all peers move after a
    /// simultaneous start. When 10,000 peers start at once, the mean path length relative to a
    /// random graph is 1.02 with eight moves, 1.07 with five, and 2.8 with none.
    pub moves: u8,
    /// The shuffle interval while the address book is not full, and after a neighbour fails, 2 to
    /// 30 s.
    pub shuffle_young_wait: Duration,
    /// The steady-state shuffle interval, 10 to 600 s.
    pub shuffle_wait: Duration,
    /// The number of hops per shuffle when the address book is full, 2 to 10.
    pub shuffle_hops: u8,
    /// The number of hops per shuffle while the address book is not full, 2 to 24. Each hop
    /// advertises this peer to one more peer, regardless of when that peer joined.
    pub shuffle_young_hops: u8,
    /// The number of contacts exchanged per shuffle while the address book is not full, up to
    /// [`ADDRS_MAX`](super::ADDRS_MAX).
    pub shuffle_young: u8,
    /// The number of contacts exchanged per shuffle when the address book is full, 4 to 16.
    pub shuffle_count: u8,
    /// The per-second rate limit for relayed messages and messages from non-neighbours, 1,000 to
    /// 100,000. The limit is doubled for all senders except the neighbour that sent the majority of
    /// these messages.
    pub flood: u32,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            active: 5,
            passive: 30,
            contacts: 600,
            spread_hops: 3,
            walk_hops: 7,
            link_known: 1,
            beat: Duration::from_millis(1000),
            probe: Duration::from_millis(1500),
            dead: Duration::from_millis(2750),
            dial_wait: Duration::from_millis(250),
            dials: 32,
            walk_wait: Duration::from_millis(1200),
            retry_wait: Duration::from_secs(32),
            mend_wait: Duration::from_secs(10),
            moves: 8,
            shuffle_young_wait: Duration::from_secs(10),
            shuffle_wait: Duration::from_secs(90),
            shuffle_hops: 5,
            shuffle_young_hops: 16,
            shuffle_young: 48,
            shuffle_count: 8,
            flood: 20_000,
        }
    }
}

impl MembershipConfig {
    /// Clamps values that would break the protocol: more links than there are slots, walks that
    /// every receiver rejects, and zero intervals.
    pub(super) fn within_bounds(self: Arc<Self>) -> Arc<Self> {
        let moment = Duration::from_millis(10);
        let bounded = Self {
            active: self.active.clamp(1, LINKS_MAX - 2),
            spread_hops: self.spread_hops.min(HOPS_MAX),
            walk_hops: self.walk_hops.min(HOPS_MAX),
            shuffle_hops: self.shuffle_hops.min(HOPS_MAX),
            shuffle_young_hops: self.shuffle_young_hops.min(HOPS_MAX),
            beat: self.beat.max(moment),
            dead: self.dead.max(self.probe),
            dial_wait: self.dial_wait.max(moment),
            walk_wait: self.walk_wait.max(moment),
            retry_wait: self.retry_wait.max(moment * 64),
            mend_wait: self.mend_wait.max(moment),
            shuffle_young_wait: self.shuffle_young_wait.max(moment),
            shuffle_wait: self.shuffle_wait.max(moment),
            ..(*self).clone()
        };
        // If nothing was clamped, keep sharing the configuration between all peers in the process.
        if bounded == *self { self } else { Arc::new(bounded) }
    }

    pub(super) fn limits(&self) -> Limits {
        Limits {
            contacts: self.contacts.clamp(8, 4_000),
            passive: self.passive.min(self.contacts / 2),
            doubtful: self.contacts / 2,
        }
    }
}
