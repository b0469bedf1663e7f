//! A cohort's contribution to a *consistent cut*: one timestamp for several cohorts at which a scan
//! of current data is consistent with the real-time order of acknowledged writes.
//!
//! A timestamp at or after the current time of each cohort is not sufficient. Suppose a scan reads
//! at timestamp r. Write T1 in one cohort gets the timestamp t1 > r and is acknowledged. *After
//! that*, write T2 begins in another cohort with a slower clock and gets the timestamp t2 <= r. The
//! scan would show T2 without T1.
//!
//! The scan therefore needs a moment with two properties: every cohort is already *raised* to r, so
//! it issues no more timestamps at or below r; and no cohort has *exposed* anything later than r to
//! a client. T1 was exposed before T2 began. If that was before the moment, it contradicts t1 > r.
//! If it was after the moment, T2 began later still, which contradicts t2 <= r.
//!
//! The scan raises all leaders to r, and then asks each whether it has exposed anything later. A
//! leader that has not, and that is still the leader in the same term, had also exposed nothing
//! later at the moment between the two rounds. If any leader has exposed something, the scan
//! retries with a new r. This is unusual, because a write is exposed only after a sync and a round
//! trip following the issue of its timestamp. After repeated failures, the leaders are asked to
//! pause writes briefly, which guarantees success. Correctness does not depend on the pause.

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
    /// Asks whether the leader has exposed nothing later than `at`. See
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
