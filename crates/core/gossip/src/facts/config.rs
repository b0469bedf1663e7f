//! Configuration and counters for node attributes (facts).

use std::time::Duration;

/// Configuration for [`Facts`](super::Facts). The defaults suit cells of up to about ten thousand
/// peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FactsConfig {
    /// The maximum size of one peer's facts in bytes, including keys and about five bytes of
    /// overhead per fact. Must be the same on all peers. Sensible values: 512 bytes to 16 KiB, and
    /// at least 100 bytes less than `chunk_bytes`.
    pub record_bytes_max: usize,
    /// The maximum number of keys per peer. Must be the same on all peers. Sensible values: 16 to
    /// 256.
    pub keys_max: usize,
    /// The maximum number of peers whose facts are stored; facts from additional peers are
    /// rejected. Sensible value: twice the maximum expected number of peers.
    pub hosts_max: usize,
    /// The maximum total size of all peers' facts, in bytes. Sensible value: `hosts_max` times the
    /// typical record size.
    pub total_bytes_max: usize,
    /// The maximum total size of all settings in bytes, including names. Must be the same on all
    /// peers. Sensible values: up to 1 MiB.
    pub settings_bytes_max: usize,
    /// The maximum number of settings, including deleted settings. Must be the same on all peers.
    /// Sensible values: up to 16,384.
    pub settings_max: usize,
    /// How long a change waits to be batched with others. Sensible values: 0 to 1 s.
    pub coalesce: Duration,
    /// The minimum interval between this peer's broadcasts. Sensible values: 100 ms to 10 s. A
    /// thousand constantly changing peers send a thousand broadcasts per interval.
    pub broadcast_interval: Duration,
    /// The maximum broadcast size, in bytes. Any remainder is sent in the next broadcast. Sensible
    /// values: from `record_bytes_max` + 100 up to the broadcast payload limit.
    pub broadcast_bytes_max: usize,
    /// How often an idle peer compares its state with a random neighbour. Each comparison costs 18
    /// bytes. Sensible values: 10 s to 5 min.
    pub exchange_every: Duration,
    /// The delay before repeating a comparison that found differences. It doubles each time, up to
    /// `exchange_every`. Sensible values: 1 to 10 s.
    pub retry: Duration,
    /// The delay between chunk fetches. Together with `chunk_bytes`, it limits the load caused by a
    /// peer that is catching up. Sensible values: 10 ms to 1 s.
    pub next_chunk: Duration,
    /// The maximum total size of the items in one response, in bytes. Sensible values: 8 to 128
    /// KiB.
    pub chunk_bytes: usize,
    /// During an exchange, a range with at most this many elements is listed in full, and a larger
    /// range is split into subranges. Sensible values: 2 to 16.
    pub list_max: usize,
    /// The bandwidth limit for exchanges with one neighbour, in bytes per second, counting both
    /// directions. Bursts of four times this amount are allowed. Sensible values: 256 KiB to 16
    /// MiB.
    pub link_bytes_per_second: u32,
    /// The interval between round-robin probes of other peers. On average each peer is probed once
    /// per interval, regardless of cell size. Sensible values: 1 to 30 min.
    pub probe_every: Duration,
    /// How long to wait for the response to a probe. Sensible values: 1 to 30 s.
    pub probe_timeout: Duration,
    /// The time allowed for a peer to refute a report that it is gone. Sensible values: 10 s to 10
    /// min.
    pub grace: Duration,
    /// How long a departed peer's tombstone is kept. A peer that has been isolated for longer
    /// discards its facts about other peers, to avoid resurrecting departed peers. Sensible values:
    /// an hour to a week.
    pub horizon: Duration,
    /// The maximum number of tombstones for departed peers. The oldest are evicted first. Sensible
    /// values: at least `hosts_max` / 8.
    pub tombstones_max: usize,
    /// The maximum number of peers that can be suspected of having left at any one time. Sensible
    /// value: the number of peers that may fail together. With a lower limit, the remaining reports
    /// spread more slowly, through anti-entropy.
    pub doubts_max: usize,
    /// The largest plausible increase over a peer's last known incarnation. Sensible values: 2^50
    /// (35 years in microseconds) if incarnations are timestamps, or less if they count restarts.
    pub incarnation_leap_max: u64,
    /// The largest plausible increase over a peer's last known counter. Sensible values: at least
    /// 2^24.
    pub counter_leap_max: u64,
    /// Whether the application receives an event for every change to a fact or setting.
    pub report_changes: bool,
}

impl Default for FactsConfig {
    fn default() -> Self {
        Self {
            record_bytes_max: 4 << 10,
            keys_max: 64,
            hosts_max: 1 << 17,
            total_bytes_max: 64 << 20,
            settings_bytes_max: 256 << 10,
            settings_max: 4 << 10,
            coalesce: Duration::from_millis(50),
            broadcast_interval: Duration::from_secs(1),
            broadcast_bytes_max: 8 << 10,
            exchange_every: Duration::from_secs(30),
            retry: Duration::from_secs(2),
            next_chunk: Duration::from_millis(100),
            chunk_bytes: 32 << 10,
            list_max: 6,
            link_bytes_per_second: 1 << 20,
            probe_every: Duration::from_secs(300),
            probe_timeout: Duration::from_secs(5),
            grace: Duration::from_secs(60),
            horizon: Duration::from_secs(24 * 3600),
            tombstones_max: 1 << 14,
            doubts_max: 1 << 12,
            incarnation_leap_max: 1 << 50,
            counter_leap_max: 1 << 24,
            report_changes: true,
        }
    }
}

/// Counters for node attribute replication since startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct FactsCounters {
    /// Exchanges that this peer started.
    pub opened: u64,
    /// Exchanges that found no differences, regardless of which side started them.
    pub same: u64,
    /// Messages sent.
    pub messages_out: u64,
    /// The total size of the messages sent, in bytes.
    pub bytes_out: u64,
    /// Messages accepted.
    pub messages_in: u64,
    /// The total size of the items sent in exchanges, in bytes.
    pub item_bytes_out: u64,
    /// Items that were new to this peer.
    pub applied: u64,
    /// Items that were duplicates or out of date.
    pub stale: u64,
    /// Deltas whose base version was missing and had to be requested.
    pub gaps: u64,
    /// Payloads passed to the broadcast layer.
    pub broadcasts: u64,
    /// Peers dropped because they left or cannot be reached.
    pub gone: u64,
    /// The number of times that this peer republished its facts because other peers held a forged
    /// or older version.
    pub outbid: u64,
    /// Probes sent.
    pub probes: u64,
    /// Messages rejected because they could not be decoded.
    pub malformed: u64,
    /// Messages rejected because the sender was not a neighbour.
    pub strangers: u64,
    /// Messages rejected because they contradicted known state or exceeded a limit.
    pub implausible: u64,
    /// Messages rejected because the sender exceeded its rate limit.
    pub floods: u64,
}
