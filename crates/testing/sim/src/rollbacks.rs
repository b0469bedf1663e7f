//! Fault scenarios (incidents) in which some peers are rolled back to machine snapshots or are lost
//! permanently. Meanwhile, the peers with the newest writes stay down for a long time.
//!
//! Every incident leaves an intact copy of each acknowledged write, so the usual checkers apply
//! unchanged: nothing may be lost, whether or not an operator must intervene. `nemesis/rollback.rs`
//! stages the incidents.

use super::plan::{Fault, Plan};
use super::rng::Rng;

skein_model::named! {
    /// The kinds of incidents.
    Rollback {
        /// The intact replicas form a majority, and the stale replicas can detect that other peers
        /// were restored from snapshots. The cell must recover without an operator.
        Recognised = "recognised snapshots",
        /// The snapshots were taken after the stale peers had stopped. The stale and restored peers
        /// together form a majority, which cannot detect that it is missing writes.
        Unrecognised = "unrecognised snapshots",
        /// A majority of the peers is restored from snapshots.
        Majority = "snapshots of a majority",
        /// A majority of the disks is lost permanently.
        LostDisks = "lost majority",
    }
}

/// Generates the plan for a seed. The load is light, because most of a run is spent waiting.
pub fn plan(seed: u64) -> Plan {
    let mut rng = Rng::new(seed).fork("rollback", 0);
    let peers = if rng.one_in(4) { 5 } else { 3 };
    let rollback = match seed % 5 {
        0 | 1 => Rollback::Recognised,
        2 => Rollback::Unrecognised,
        3 => Rollback::Majority,
        _ => Rollback::LostDisks,
    };
    Plan {
        peers,
        atlas: vec![(0..peers).collect(); 1 << rng.below(2)],
        clients: 1,
        think_millis: rng.between(150, 300),
        chaos_millis: 0,
        faults: vec![Fault::OlderCopy],
        favoured: Vec::new(),
        tick_millis: rng.between(8, 12),
        rollback: Some(rollback),
        ..Plan::draw(seed)
    }
}
