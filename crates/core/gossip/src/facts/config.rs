//! Configuration and counters for node attributes (facts).

use std::time::Duration;

/// Configuration of [`Facts`](super::Facts). The defaults suit cells of up to about ten thousand
/// peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FactsConfig {
    /// The maximum size of one peer's facts in bytes, including keys and about five bytes per fact.
    /// It must be the same at all peers. Sensible values: 512 to 16 Ki, and at least 100 less than
    /// `chunk_bytes`.
    pub record_bytes_max: usize,
    /// The maximum number of keys per peer; must be the same at all peers. Sensible values: 16 to
    /// 256.
    pub keys_max: usize,
    /// The maximum number of peers whose facts are stored; more are rejected. Sensible value: twice
    /// the largest number of peers ever expected.
    pub hosts_max: usize,
    /// The maximum size of all peers' facts together, in bytes. Sensible value: `hosts_max` times a
    /// typical record.
    pub total_bytes_max: usize,
    /// The maximum size of all settings together in bytes, names included; must be the same at all
    /// peers. Sensible values: up to 1 Mi.
    pub settings_bytes_max: usize,
    /// The maximum number of settings, including deleted ones; must be the same at all peers.
    /// Sensible values: up to 16 Ki.
    pub settings_max: usize,
    /// How long a change waits to be batched with others. Sensible values: 0 to 1 s.
    pub coalesce: Duration,
    /// The minimum time between two broadcasts of this peer. Sensible values: 100 ms to 10 s. A
    /// thousand peers that change constantly send a thousand broadcasts per interval.
    pub broadcast_interval: Duration,
    /// The maximum size of one broadcast in bytes; the rest goes with the next. Sensible values:
    /// from `record_bytes_max` + 100 up to the limit of a broadcast.
    pub broadcast_bytes_max: usize,
    /// How often a peer compares its state with a random neighbour when nothing changes. Sensible
    /// values: 10 s to 5 min; each costs 18 bytes.
    pub exchange_every: Duration,
    /// The wait before repeating a comparison that found differences; doubles up to
    /// `exchange_every`. Sensible values: 1 to 10 s.
    pub retry: Duration,
    /// The wait before fetching the next chunk while there is more. With `chunk_bytes` it limits
    /// the load that a peer causes while it catches up. Sensible values: 10 ms to 1 s.
    pub next_chunk: Duration,
    /// The maximum size of items in one response, in bytes. Sensible values: 8 Ki to 128 Ki.
    pub chunk_bytes: usize,
    /// Ranges with at most this many elements are listed, larger ones are split. Sensible values: 2
    /// to 16.
    pub list_max: usize,
    /// The bytes per second that exchanges with one neighbour may take, in both directions; bursts
    /// of four times as many are allowed. Sensible values: 256 Ki to 16 Mi.
    pub link_bytes_per_second: u32,
    /// How often a peer probes another one, in turn. On average each peer is probed once per
    /// interval, whatever the size of the cell. Sensible values: 1 to 30 min.
    pub probe_every: Duration,
    /// How long to wait for the response to a probe. Sensible values: 1 to 30 s.
    pub probe_timeout: Duration,
    /// How long a peer that was reported as gone has to refute the report. Sensible values: 10 s to
    /// 10 min.
    pub grace: Duration,
    /// How long a departed peer is remembered as such. A peer that was isolated for longer discards
    /// its facts about others, because it could revive departed peers. Sensible values: an hour to
    /// a week.
    pub horizon: Duration,
    /// The maximum number of departed peers remembered; the oldest are evicted first. Sensible
    /// values: `hosts_max` / 8 and more.
    pub tombstones_max: usize,
    /// The maximum number of peers that can be suspected of having left at the same time. Sensible
    /// value: as many as may fail together; with fewer, the remaining reports spread by exchanges,
    /// which takes longer.
    pub doubts_max: usize,
    /// The maximum plausible growth of a peer's incarnation from the last known one. Sensible
    /// values: 2^50 (35 years in microseconds) if incarnations are timestamps; less if they count
    /// starts.
    pub incarnation_leap_max: u64,
    /// The maximum plausible growth of a peer's counter from the last known one. Sensible values:
    /// 2^24 and more.
    pub counter_leap_max: u64,
    /// Whether the owner of the node gets an event for every change of a fact or setting.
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
    /// Exchanges that found no difference, started by either side.
    pub same: u64,
    /// Messages sent.
    pub messages_out: u64,
    /// Bytes of those messages.
    pub bytes_out: u64,
    /// Messages accepted.
    pub messages_in: u64,
    /// Bytes of items sent in exchanges.
    pub item_bytes_out: u64,
    /// Items that were new to this peer.
    pub applied: u64,
    /// Items that were known, or older than known ones.
    pub stale: u64,
    /// Changes whose base was missing; it was requested.
    pub gaps: u64,
    /// Payloads handed to the broadcast.
    pub broadcasts: u64,
    /// Peers dropped because they left or cannot be reached.
    pub gone: u64,
    /// Times this peer published its facts again because others had a forged or older version.
    pub outbid: u64,
    /// Probes sent.
    pub probes: u64,
    /// Rejected: the message does not decode.
    pub malformed: u64,
    /// Rejected: the sender is not a neighbour.
    pub strangers: u64,
    /// Rejected: the message contradicts what is known, or exceeds a limit.
    pub implausible: u64,
    /// Rejected: the sender exceeds its rate limit.
    pub floods: u64,
}
