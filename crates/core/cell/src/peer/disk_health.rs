//! Whether this peer's disk is good enough for it to lead, as `tasks/disk_health.rs` last found.

use skein_model::locked;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// The time until other peers know that this one is to be avoided. A new leader would return a
/// leadership that it received earlier.
const REPORT_AFTER: Duration = Duration::from_millis(300);
/// A peer whose disk hangs longer than this is not ready, even if no other peer is better.
const UNREADY_AFTER: Duration = Duration::from_secs(10);

/// The results of the last check, for the choice of leaders and for the health check.
#[derive(Default)]
pub(crate) struct DiskHealth(Mutex<DiskReadings>);

#[derive(Default)]
struct DiskReadings {
    /// When this peer began giving up its leaderships.
    aside: Option<Instant>,
    /// How long a write has been hanging, and the text for the operator.
    hangs: Option<(Duration, String)>,
}

impl DiskHealth {
    /// Records a check: whether the disk is too bad for a leader, and the write that hangs, if
    /// there is one.
    pub(crate) fn set(&self, is_bad: bool, hangs: Option<(Duration, String)>) {
        let mut readings = self.readings();
        readings.hangs = hangs;
        readings.aside = is_bad.then(|| readings.aside.unwrap_or_else(Instant::now));
    }

    fn readings(&self) -> MutexGuard<'_, DiskReadings> {
        locked(&self.0)
    }

    /// Whether this peer should lead nothing, and the others know that.
    pub(crate) fn steps_aside(&self) -> bool {
        self.readings().aside.is_some_and(|since| REPORT_AFTER <= since.elapsed())
    }

    /// Whether a write hangs. Nothing that needs this peer's vote can be decided then.
    pub(crate) fn hangs(&self) -> bool {
        self.readings().hangs.is_some()
    }

    /// Why load balancers should skip this peer. Reads still work, so this is reported only after a
    /// delay if no other peer is known to be healthier.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let readings = self.readings();
        let (waiting, why) = readings.hangs.as_ref()?;
        (readings.aside.is_some() || UNREADY_AFTER <= *waiting).then(|| why.clone())
    }
}
