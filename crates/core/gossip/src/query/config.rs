//! Query configuration and counters.

use crate::links::LINKS_MAX;
use crate::rare::Empty;
use bytes::Bytes;
use std::time::Duration;

/// Query configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryConfig {
    /// The maximum number of concurrent queries that a peer participates in; 8 to 1,000. At most
    /// half may come from one neighbour. The peer declines additional queries immediately and is
    /// reported as missing from their results.
    pub running_max: usize,
    /// The maximum number of concurrent queries per initiator; 1 to 100. Both the initiator and the
    /// peers that serve its queries enforce this limit.
    pub asking_max: usize,
    /// The minimum query timeout; 50 ms to 1 s.
    pub within_min: Duration,
    /// The maximum query timeout; 10 s to 5 min. A peer retains a query and its partial result for
    /// this long.
    pub within_max: Duration,
    /// The number of hops across which the query timeout is divided; 8 to 60. See
    /// [`Asked::share`](super::Asked::share). Should be slightly greater than the tree depth (8 to
    /// 9 hops for 10,000 peers with five links each).
    pub depth: u8,
    /// How long the initiator waits if known peers are missing from the result but the tree has not
    /// reported any peer as unresponsive; 200 ms to 5 s. The missing peers may have received the
    /// query late, or may have failed without being detected. Should match the time that a
    /// broadcast repair takes.
    pub late: Duration,
    /// How long the initiator waits after the last direct response if peers were lost; 1 s to 10 s.
    /// Should be slightly longer than the time to detect a peer that died without closing its
    /// connections.
    pub silent: Duration,
    /// The maximum number of direct responses kept per query; 1,000 to 100,000.
    pub strays_max: usize,
    /// The maximum total number of peers across all direct responses, at 8 bytes each; 10,000 to 10
    /// million.
    pub stray_peers_max: usize,
    /// The maximum number of direct responses from one peer, including those it forwards for its
    /// children; more than [`LINKS_MAX`].
    pub strays_each_max: u8,
}

impl Default for QueryConfig {
    fn default() -> Self {
        Self {
            running_max: 64,
            asking_max: 16,
            within_min: Duration::from_millis(100),
            within_max: Duration::from_secs(60),
            depth: 20,
            late: Duration::from_secs(1),
            silent: Duration::from_secs(4),
            strays_max: 16_384,
            stray_peers_max: 1 << 20,
            strays_each_max: 2 * LINKS_MAX as u8,
        }
    }
}

/// Query counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueryCounters {
    /// Queries to which this peer responded, completely or partially.
    pub questions: u64,
    /// Queries declined because too many were already running.
    pub busy: u64,
    /// Queries started by this peer that produced a result.
    pub asked: u64,
    /// Partial results received from children.
    pub partials_in: u64,
    /// Partial results sent to parents.
    pub partials_out: u64,
    /// Direct responses received as the initiator.
    pub strays_in: u64,
    /// Direct responses sent to initiators, including responses forwarded for children.
    pub strays_out: u64,
    /// Total size of the query messages sent, in bytes.
    pub bytes_out: u64,
    /// Messages that failed to decode.
    pub malformed: u64,
    /// Partial results from peers that are not children.
    pub strangers: u64,
    /// Duplicate messages, and messages for completed queries.
    pub stale: u64,
    /// Messages that contradict themselves or the query.
    pub implausible: u64,
    /// Direct responses that exceeded the initiator's limits.
    pub flooded: u64,
}

impl Empty for QueryCounters {
    const EMPTY: &'static Self = &Self {
        questions: 0,
        busy: 0,
        asked: 0,
        partials_in: 0,
        partials_out: 0,
        strays_in: 0,
        strays_out: 0,
        bytes_out: 0,
        malformed: 0,
        strangers: 0,
        stale: 0,
        implausible: 0,
        flooded: 0,
    };
}

impl QueryCounters {
    pub(super) fn sent(&mut self, bytes: &Bytes, stray: bool) {
        self.bytes_out += bytes.len() as u64;
        if stray {
            self.strays_out += 1;
        } else {
            self.partials_out += 1;
        }
    }
}
