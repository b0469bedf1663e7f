//! Failure detector configuration and counters.

use std::time::Duration;

/// Failure detector thresholds and timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthConfig {
    /// How many distinct peers must accuse a peer before it is suspected; 2 to 8. A quorum of 1
    /// would let any single peer cause another to be avoided. In an overlay of fewer than `quorum +
    /// 1` peers, no peer is ever suspected, so the application must detect failures from its own
    /// requests.
    pub quorum: usize,
    /// How long an accusation remains valid; 10 s to 2 min.
    pub window: Duration,
    /// How long a suspected peer has to send a refutation; 2 s to 30 s. It should be several times
    /// the broadcast latency.
    pub suspected_for: Duration,
    /// How long a peer is avoided the first time; 5 s to 1 min. The period doubles each time the
    /// peer is avoided again.
    pub avoid_first: Duration,
    /// The maximum time for which a peer is avoided; 1 min to 1 h.
    pub avoid_max: Duration,
    /// How long a peer stays on probation; 10 s to 2 min. A peer that is not accused during this
    /// period becomes healthy.
    pub try_for: Duration,
    /// How long a peer must be healthy before its past failures and refutations are forgotten; 2
    /// min to 1 h.
    pub forgive_after: Duration,
    /// How many refutations are accepted from a peer; 1 to 10. Later ones are ignored until the
    /// peer's failure history is reset.
    pub refutations_max: u8,
    /// The minimum time between a peer's own refutations; 1 s to 1 min.
    pub refute_every: Duration,
    /// The minimum interval between a peer's health broadcasts; 500 ms to 10 s.
    pub every: Duration,
    /// The slot length for the random delay before an accusation; 100 ms to 1 s. It should match
    /// the time that a broadcast takes to reach most peers.
    pub slot: Duration,
    /// After this many health broadcasts within [`HealthConfig::window`], a peer delays its own
    /// accusations; 20 to 1,000.
    pub heard_max: u32,
    /// The maximum number of tracked hosts; 64 to 4,096. Each uses up to about 250 bytes.
    pub hosts_max: usize,
    /// The maximum number of accusations stored per host; from [`HealthConfig::quorum`] to 16.
    pub accusers_max: usize,
    /// The maximum number of hosts that one peer can accuse at a time; 8 to `hosts_max / 4`.
    pub each_max: usize,
}

impl Default for HealthConfig {
    fn default() -> Self {
        Self {
            quorum: 3,
            window: Duration::from_secs(30),
            suspected_for: Duration::from_secs(5),
            avoid_first: Duration::from_secs(10),
            avoid_max: Duration::from_secs(600),
            try_for: Duration::from_secs(30),
            forgive_after: Duration::from_secs(600),
            refutations_max: 3,
            refute_every: Duration::from_secs(5),
            every: Duration::from_secs(1),
            slot: Duration::from_millis(400),
            heard_max: 100,
            hosts_max: 256,
            accusers_max: 6,
            each_max: 32,
        }
    }
}

/// Health counters since startup. They saturate instead of wrapping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthCounters {
    /// Valid accusations received.
    pub accused: u32,
    /// Broadcasts that this peer requested.
    pub published: u32,
    /// Accusations that this peer skipped, because others had made them first.
    pub spared: u32,
    /// Refutations by this peer.
    pub refuted: u32,
    /// Peers that became suspected in this peer's view.
    pub suspected: u32,
    /// Payloads that could not be decoded.
    pub malformed: u32,
    /// Items that the sender was not allowed to send, such as a refutation for another peer.
    pub implausible: u32,
    /// Accusations that had expired or already been refuted.
    pub stale: u32,
    /// Accusations that exceeded the accuser's quota or the limit on tracked hosts.
    pub flooded: u32,
}

pub(super) fn bump(counter: &mut u32) {
    *counter = counter.saturating_add(1);
}
