//! Simulation counters.

/// The number and size of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of messages.
    pub messages: u64,
    /// The total size in bytes, including framing.
    pub bytes: u64,
}

/// Counters since the start of the simulation.
#[derive(Clone, Debug)]
pub struct Counters {
    /// Events delivered to peers: starts, messages, failures, deadlines.
    pub events: u64,
    /// Sent messages, by [`Protocol::kind`](super::Protocol::kind).
    pub sent: [Tally; 256],
    /// Dials started.
    pub dials: u64,
    /// Dials that were refused or timed out.
    pub failed_dials: u64,
    /// Messages that never arrived.
    pub lost: u64,
}

impl Counters {
    /// Sums the counters for the message kinds that match `which`.
    pub fn sum(&self, which: impl Fn(u8) -> bool) -> Tally {
        let mut sum = Tally::default();
        for (_, tally) in self.sent.iter().enumerate().filter(|(kind, _)| which(*kind as u8)) {
            sum.messages += tally.messages;
            sum.bytes += tally.bytes;
        }
        sum
    }

    /// The difference from an earlier state.
    pub fn since(&self, earlier: &Counters) -> Counters {
        let mut diff = self.clone();
        diff.events -= earlier.events;
        diff.dials -= earlier.dials;
        diff.failed_dials -= earlier.failed_dials;
        diff.lost -= earlier.lost;
        for (tally, before) in diff.sent.iter_mut().zip(&earlier.sent) {
            tally.messages -= before.messages;
            tally.bytes -= before.bytes;
        }
        diff
    }
}
