//! Whether this peer's disk is healthy enough for leadership, according to the last check by
//! `tasks/disk_health.rs`.

use skein_model::locked;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// The time allowed for other peers to learn that they should avoid this peer. If leadership were
/// transferred any sooner, the new leader would transfer it back.
const REPORT_AFTER: Duration = Duration::from_millis(300);
/// A peer whose disk hangs for longer than this is reported as not ready, even if no other peer is
/// healthier.
const UNREADY_AFTER: Duration = Duration::from_secs(10);

/// The results of the last check, used for leader selection and the health check.
#[derive(Default)]
pub(crate) struct DiskHealth(Mutex<DiskReadings>);

#[derive(Default)]
struct DiskReadings {
    /// When this peer began giving up leadership of its groups.
    aside: Option<Instant>,
    /// How long a write has been hung, and the message for the operator.
    hangs: Option<(Duration, String)>,
}

impl DiskHealth {
    /// Records the result of a check: whether the disk is unfit for leadership, and any hung write.
    pub(crate) fn set(&self, is_bad: bool, hangs: Option<(Duration, String)>) {
        let mut readings = self.readings();
        readings.hangs = hangs;
        readings.aside = is_bad.then(|| readings.aside.unwrap_or_else(Instant::now));
    }

    fn readings(&self) -> MutexGuard<'_, DiskReadings> {
        locked(&self.0)
    }

    /// Whether this peer should give up leadership, and the other peers have been informed.
    pub(crate) fn steps_aside(&self) -> bool {
        self.readings().aside.is_some_and(|since| REPORT_AFTER <= since.elapsed())
    }

    /// Whether a write is hung, which blocks any decision that needs this peer's vote.
    pub(crate) fn hangs(&self) -> bool {
        self.readings().hangs.is_some()
    }

    /// The reason, if any, that load balancers should skip this peer. If no other peer is known to
    /// be healthier, the reason is reported only after a delay, because reads still work.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let readings = self.readings();
        let (waiting, why) = readings.hangs.as_ref()?;
        (readings.aside.is_some() || UNREADY_AFTER <= *waiting).then(|| why.clone())
    }
}
