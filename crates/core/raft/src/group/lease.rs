//! Leader leases: a leader may serve reads without contacting a quorum while the quorum has
//! promised not to vote for another replica.
//!
//! A follower that receives a message from its leader does not vote for another replica for
//! [`Timing::lease`](super::Timing::lease). After a restart it withholds its vote for the same
//! period, because it may have made such a promise before the restart. The leader measures its
//! lease from when it *sent* the message that a quorum has acknowledged. It subtracts a margin for
//! clock drift, so its lease ends before the followers' promises do. A leadership transfer allows
//! an immediate election, and the transfer message may arrive late, so a transfer invalidates the
//! lease for the rest of the term.

use super::{Group, SuspendClock};
use crate::machine::Machine;
use crate::timing::Timing;
use skein_model::locked;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The shortest suspension to detect. Smaller differences are ignored, because two clocks never
/// agree exactly.
const SUSPENDED_MIN: Duration = Duration::from_millis(20);

/// Detects that the machine was suspended. The clock that measures leases does not advance during a
/// suspension.
pub(super) struct Suspended {
    clock: Option<SuspendClock>,
    /// The total suspended time at the last check, and when a suspension was last noticed.
    seen: Mutex<(Duration, Option<Instant>)>,
}

impl Suspended {
    pub(super) fn new(clock: Option<SuspendClock>) -> Suspended {
        let now = clock.as_ref().map_or(Duration::ZERO, |clock| clock());
        Suspended { clock, seen: Mutex::new((now, None)) }
    }

    /// Whether the machine has been awake since `moment`.
    fn awake_since(&self, moment: Instant) -> bool {
        let Some(clock) = &self.clock else { return true };
        let total = clock();
        let mut seen = locked(&self.seen);
        if seen.0 + SUSPENDED_MIN < total {
            *seen = (total, Some(Instant::now()));
        }
        seen.1.is_none_or(|woken| woken < moment)
    }
}

impl<M: Machine> Group<M> {
    /// Waits until this replica has had no response from a quorum for a whole lease period.
    /// Proposals then cannot commit until other replicas become reachable again.
    pub async fn without_quorum(&self) {
        let Timing { heartbeat, lease, .. } = self.inner.timing;
        // Measure from the first failed check, because this process may have been paused before it.
        let mut missing_since = None;
        loop {
            if self.has_quorum() {
                missing_since = None;
            } else if lease <= missing_since.get_or_insert_with(Instant::now).elapsed() {
                return;
            }
            tokio::time::sleep(heartbeat / 4).await;
        }
    }

    /// Whether leases are in use; see
    /// [`GroupOptions::confirm_reads`](super::GroupOptions::confirm_reads).
    pub fn has_leases(&self) -> bool {
        !self.inner.confirm_reads
    }

    /// Whether the kernel has reported no suspension of the machine since `moment`.
    pub fn awake_since(&self, moment: Instant) -> bool {
        self.inner.suspended.awake_since(moment)
    }

    /// Whether this replica is the leader for `term` and no other replica can be the leader of a
    /// later term. If so, its applied state is current.
    ///
    /// The result holds only at the time of the call. A reader must therefore choose its read
    /// timestamp first and call this afterwards. The call is cheap.
    pub fn lease_valid(&self, term: u64) -> bool {
        let inner = &*self.inner;
        let role = *inner.role.borrow();
        if !role.leading || role.term != term {
            return false;
        }
        match inner.engine.look(|core| core.lease(term, Instant::now())) {
            // This replica is the only voter, so a suspension does not matter.
            Some(None) => true,
            Some(Some(since)) => self.has_leases() && inner.suspended.awake_since(since),
            None => false,
        }
    }
}
