//! A cohort's contribution to a *consistent cut*: one timestamp for several cohorts at which a scan
//! of current data is consistent with the real-time order of acknowledged writes.
//!
//! A timestamp at or after the current time of each cohort is not sufficient. Suppose a scan reads
//! at timestamp r. Write T1 in one cohort gets the timestamp t1 > r and is acknowledged. *After
//! that*, write T2 begins in another cohort with a slower clock and gets the timestamp t2 <= r. The
//! scan would show T2 without T1.
//!
//! The scan therefore needs an instant M at which two conditions hold: every cohort has been
//! *raised* to r, so it issues no more timestamps at or below r; and no cohort has *exposed*
//! anything later than r to a client. This rules out the anomaly above, in which T1 was exposed
//! before T2 began. If T1 was exposed before M, then `t1 > r` is impossible. If it was exposed
//! after M, then T2 also began after M, so `t2 <= r` is impossible.
//!
//! The scan raises all leaders to r, and then asks each whether it has exposed anything later. If
//! none has, and each still leads in the same term, both conditions held between the two rounds. If
//! any leader has exposed something later, the scan retries with a new r. Retries are rare, because
//! a write needs a sync and a round trip between receiving its timestamp and being exposed. After
//! repeated failures, the leaders are asked to pause writes briefly, which guarantees success.
//! Correctness does not depend on the pause.

use serde::{Deserialize, Serialize};
use skein_model::{Slice, TxClock};
use std::time::Duration;

mod find;

pub(crate) use find::wait_before_raise;
pub use find::{CutError, find_cut};

/// A request to a leader in the consistent cut protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutRequest {
    /// Requests the leader's current timestamp, without constraining the timestamps of future
    /// writes.
    Present,
    /// Asks the leader to give every later write a timestamp after `at`. See
    /// [`Cohort::raise_to`](crate::Cohort::raise_to).
    Raise {
        /// The timestamp.
        at: TxClock,
        /// How long to pause writes.
        write_pause: Duration,
    },
    /// Asks the leader to confirm that it has exposed nothing later than `at`. See
    /// [`Cohort::has_shown_nothing_after`](crate::Cohort::has_shown_nothing_after).
    Unshown {
        /// The timestamp to which the leader's clock was advanced.
        at: TxClock,
        /// The term in which the clock was advanced.
        term: u64,
        /// Whether some cohorts are not being queried.
        beyond: bool,
        /// The rows to scan.
        about: Slice,
    },
}

/// The response to a [`CutRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutResponse {
    /// The response to [`CutRequest::Present`].
    Present(TxClock),
    /// The response to [`CutRequest::Raise`]: the leader's term.
    Raised(u64),
    /// The response to [`CutRequest::Unshown`].
    Unshown(bool),
}
