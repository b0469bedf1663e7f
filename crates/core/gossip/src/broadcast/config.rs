//! Broadcast configuration. The defaults are the values that performed best in measurements.

use std::time::Duration;

/// Broadcast configuration.
#[derive(Clone, Debug)]
pub struct BroadcastConfig {
    /// The number of hops over which a broadcast without a tree is pushed to every neighbour, 0
    /// to 4. Duplicates are rare there: with five links per peer, four hops reach about 400 peers.
    ///
    /// Beyond these hops, short announcements (*scouts*) travel ahead of the payload over every
    /// link, and each peer grafts itself to the first neighbour that announces the broadcast. The
    /// tree of fastest paths is therefore in place when the payload arrives, one round trip later.
    pub eager_hops: u8,
    /// The maximum number of trees, 16 to 1024, at 16 bytes each.
    pub trees_max: usize,
    /// The maximum number of origin incarnations whose past broadcasts are remembered, 256 to 65
    /// 536, at 44 bytes each. If more origins than this are active within
    /// [`BroadcastConfig::keep_for`], a late duplicate may cause a broadcast to be delivered twice.
    pub origins_max: usize,
    /// How long an announcement waits to be batched with others, 0 to 100 ms.
    pub announce_after: Duration,
    /// How long to wait for the parent to deliver an announced message before grafting to an
    /// announcer, 50 ms to 1 s. It must exceed the normal latency difference between paths. With a
    /// value of 200 ms, some peers downstream of a peer that adds 500 ms of latency do not find a
    /// faster path during the first broadcast, so the second broadcast is also delayed.
    pub graft_after: Duration,
    /// How long to wait for a graft response before trying the next announcer, 100 ms to 3 s. It
    /// should exceed the round-trip time, and doubles after each pass through all announcers.
    pub graft_again: Duration,
    /// How long to keep asking for a message, 5 s to 5 min.
    pub give_up_after: Duration,
    /// The margin by which another link must beat the parent to count as faster, 1 to 100 ms.
    pub quicker_by: Duration,
    /// How many consecutive times a link must be faster before it becomes the parent, 1 to 10.
    pub quicker_times: u8,
    /// The margin by which another link must beat the parent to take over immediately, 10 to 500
    /// ms. The margin should exceed the link jitter.
    pub much_quicker_by: Duration,
    /// The maximum total size of the payloads retained for grafts, in bytes. It should hold at
    /// least a few maximum-size payloads (256 KiB or more).
    pub keep_bytes_max: usize,
    /// The maximum number of payloads retained for grafts, 64 to 4096.
    pub keep_count_max: usize,
    /// How long payloads are retained for grafts, 10 s to 5 min. After a partition of at most this
    /// length, the two sides still exchange what they missed.
    pub keep_for: Duration,
    /// The maximum number of announced messages awaited at once, 256 to 16 384; each takes 40 bytes
    /// while it is pending.
    pub wanted_max: usize,
    /// The per-neighbour limit on messages that have been announced but not received. Each message
    /// counts against the neighbour that announced it first. Use 25% to 100% of `wanted_max`.
    pub wanted_share: usize,
}

impl Default for BroadcastConfig {
    fn default() -> Self {
        Self {
            eager_hops: 2,
            trees_max: 64,
            origins_max: 1024,
            announce_after: Duration::from_millis(20),
            graft_after: Duration::from_millis(100),
            graft_again: Duration::from_millis(400),
            give_up_after: Duration::from_secs(30),
            quicker_by: Duration::from_millis(8),
            quicker_times: 2,
            much_quicker_by: Duration::from_millis(40),
            keep_bytes_max: 4 << 20,
            keep_count_max: 1024,
            keep_for: Duration::from_secs(60),
            wanted_max: 4096,
            wanted_share: 2048,
        }
    }
}
