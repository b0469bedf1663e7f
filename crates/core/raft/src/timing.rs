//! The timing of heartbeats, leases and elections.

use std::time::Duration;

/// Intervals and timeouts between replicas. All replicas of a group use the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Timing {
    /// The interval between the heartbeats of an idle leader.
    pub heartbeat: Duration,
    /// How long a follower refuses to vote for another replica after receiving a message from its
    /// leader. The leader may rely on this period minus `lease_margin`.
    pub lease: Duration,
    /// The safety margin subtracted from the leader's lease. It covers clock drift between the
    /// leader and a follower during one lease period.
    pub lease_margin: Duration,
    /// A follower starts an election at a random moment within this time after the lease has
    /// expired.
    pub campaign_spread: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            // If one heartbeat is lost, the next still arrives before the lease expires.
            heartbeat: Duration::from_millis(400),
            lease: Duration::from_millis(900),
            lease_margin: Duration::from_millis(100),
            campaign_spread: Duration::from_millis(500),
        }
    }
}
