//! The metrics that scenarios measure, by name.

use serde::{Deserialize, Serialize};

macro_rules! measures {
    ($($(#[doc = $doc:literal])+ $variant:ident, $name:literal, $text:literal, $unit:literal;)+) => {
        /// A quantity that a scenario measures. The names match those used in scenario files.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Measure {
            $($(#[doc = $doc])+ #[serde(rename = $name)] $variant,)+
        }

        impl Measure {
            /// The metric name used in scenario files.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// A human-readable description.
            pub fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)+ }
            }

            /// The unit, or an empty string for a dimensionless metric.
            pub fn unit(self) -> &'static str {
                match self { $(Self::$variant => $unit,)+ }
            }
        }
    };
}

measures! {
    /// Relative message redundancy: payloads sent per delivery, minus one. Source: "Epidemic
    /// Broadcast Trees", section 4.1.
    Rmr, "rmr", "relative message redundancy", "";
    /// The time to the last delivery, relative to flooding over the same links, averaged over all
    /// broadcasts.
    LdtOverBound, "ldt_over_bound", "last delivery ÷ bound", "×";
    /// The time to the last delivery, relative to flooding, for the worst broadcast.
    LdtOverBoundMax, "ldt_over_bound_max", "last delivery ÷ bound, worst broadcast", "×";
    /// The maximum hop count of a payload; mean over all broadcasts.
    Hops, "hops", "last delivery hops", "";
    /// The fraction of the expected deliveries that happened.
    Delivered, "delivered", "delivered, of all there should be", "";
    /// Duplicate deliveries.
    Again, "again", "delivered twice", "";
    /// Bytes sent per delivery in addition to the payload.
    ControlBytes, "control_bytes", "bytes per peer and broadcast beyond the payload", "B";
    /// Seconds from the last join until all peers form one component.
    LastIn, "last_in", "last one in after the last join", "s";
    /// The mean path length divided by that of a random graph with the same degrees.
    MeanPathOverRandom, "mean_path_over_random", "mean path ÷ random graph's", "×";
    /// The minimum number of links per peer.
    DegreeMin, "degree_min", "fewest links", "";
    /// The maximum number of links per peer.
    DegreeMax, "degree_max", "most links", "";
    /// Links that exist at one end only.
    OneSided, "one_sided", "links known at one end only", "";
    /// The number of components of the overlay.
    Components, "components", "components", "";
    /// Overlay and tree state per peer.
    StateBytes, "state_bytes", "overlay and tree state per peer", "B";
    /// The growth in overlay and tree state while idle.
    StateGrowth, "state_growth", "growth of that state while idle", "B";
    /// Idle traffic in bytes per peer per second, excluding heartbeats.
    IdleBytes, "idle_bytes", "idle traffic per peer without heartbeats", "B/s";
    /// Idle traffic in bytes per peer per second, including heartbeats.
    IdleBytesWithHeartbeats, "idle_bytes_with_heartbeats", "idle traffic per peer with heartbeats", "B/s";
    /// Seconds from a kill until the survivors form one component.
    OneComponent, "one_component", "survivors in one component", "s";
    /// The fraction of survivors in the largest component at the end.
    Connected, "connected", "survivors in the largest component", "";
    /// The fraction of survivors that could reconnect using the contacts that they knew at the time
    /// of the kill (the largest component of the contact graph). This is an upper bound for any
    /// protocol.
    Acquainted, "acquainted", "survivors whom remembered contacts could connect", "";
    /// Seconds until half of the neighbours of silently killed peers had detected the failure.
    NoticedP50, "noticed_p50", "silent death noticed, median", "s";
    /// Seconds until 99 % of the neighbours of silently killed peers had detected the failure.
    NoticedP99, "noticed_p99", "silent death noticed, 99th percentile", "s";
    /// False positives: links to live peers that were closed as dead during the measurement.
    FalseAlarms, "false_alarms", "links to the living dropped meanwhile", "";
    /// The number of broadcasts it takes before the slow peers stop delaying delivery to other
    /// peers.
    RoutedAround, "routed_around", "slow peers routed around after messages", "";
    /// The fraction of broadcasts that reached every stable peer.
    StableReached, "stable_reached", "broadcasts that reach every stable peer", "";
    /// The fraction of expected deliveries to stable peers that took place.
    StableDelivered, "stable_delivered", "deliveries to stable peers", "";
    /// Messages per join, summed over all peers.
    JoinMessages, "join_messages", "messages per join", "";
    /// Bytes per join, summed over all peers.
    JoinBytes, "join_bytes", "bytes per join", "B";
    /// Seconds from the end of a partition until there is one component.
    Healed, "healed", "one component after a partition", "s";
    /// The size in bytes of one anti-entropy exchange between two peers that are already in sync.
    ExchangeBytes, "exchange_bytes", "anti-entropy exchange when nothing changed", "B";
    /// The node attribute traffic to and from a peer after its isolation ends, divided by the bytes
    /// that it missed.
    CatchUpRatio, "catch_up_ratio", "bytes of catching up ÷ bytes missed", "×";
    /// Seconds until the previously isolated peer has caught up on all the other peers' node
    /// attributes.
    CatchUp, "catch_up", "caught up after", "s";
    /// The fraction of query results that were exactly correct.
    QueryExact, "query_exact", "exact query results", "";
    /// The latency of the worst query, relative to the time that a flood from its initiator would
    /// take to reach all peers.
    QueryOverBound, "query_over_bound", "query latency ÷ bound", "×";
    /// Messages per peer for the worst query.
    QueryMessages, "query_messages", "messages per peer and question", "";
    /// The fraction of survivors counted when peers die during a query.
    QueryCounted, "query_counted", "survivors counted", "";
    /// The number of results that count more peers than exist, or report the wrong sum for the
    /// peers counted.
    QueryFalse, "query_false", "incorrect query results", "";
    /// Events processed per second on one core.
    EventsPerSecond, "events_per_second", "simulated events per second", "";
    /// The peak memory use of the process.
    ProcessMegabytes, "process_megabytes", "peak memory of the simulation", "MB";
}
