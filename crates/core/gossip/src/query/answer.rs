//! The final result of a query.

use super::exact::ExactSum;
use super::message::Question;
use super::tally::{Found, Tally};
use skein_model::HostId;
use std::fmt;
use std::time::Duration;

/// The maximum number of missing peers listed in a result.
pub const MISSING_NAMED_MAX: usize = 64;

/// Which peers a result covers. Every peer that the initiator knows, or that any peer reports as
/// unresponsive, is either counted or missing.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Coverage {
    /// The number of peers whose node attributes are in the result.
    pub counted: usize,
    /// The number of peers known when the result was produced, including those counted and those
    /// that did not respond.
    pub known: usize,
    /// `known - counted`.
    pub missing: usize,
    /// The first [`MISSING_NAMED_MAX`] missing peers, in ascending ID order.
    pub missing_named: Vec<HostId>,
    /// The number of counted peers that were unknown to the initiator.
    pub unheard_of: usize,
    /// The number of partial results discarded because they overlapped with peers already counted
    /// or exceeded the capacity.
    pub left_out: usize,
    /// Whether the query timed out while more results could still have arrived.
    pub cut_off: bool,
}

impl Coverage {
    /// Whether all known peers are counted.
    pub fn is_complete(&self) -> bool {
        self.missing == 0 && !self.cut_off
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_complete() {
            return write!(f, "complete: {} of {} known peers", self.counted, self.known);
        }
        write!(f, "partial: {} of {} known peers", self.counted, self.known)?;
        if let Some((first, others)) = self.missing_named.split_first() {
            write!(f, "; no response from {first}")?;
            match (others.first(), self.missing) {
                (None, _) => {}
                (Some(second), 2) => write!(f, " and {second}")?,
                (Some(second), missing) => write!(f, ", {second} and {} more", missing - 2)?,
            }
        }
        f.write_str(if self.cut_off { "; cut off by the deadline" } else { "" })
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The value that the caller supplied in [`Input::Ask`](crate::io::Input::Ask).
    pub ticket: u64,
    /// The query.
    pub question: Question,
    /// The aggregate over the counted peers.
    pub tally: Tally,
    /// Which peers are counted and which are missing.
    pub coverage: Coverage,
    /// The time since the query started.
    pub took: Duration,
}

impl Answer {
    /// The sum, rounded once to the nearest `f64`, or `None` if the aggregate is not a sum.
    pub fn sum(&self) -> Option<f64> {
        let Found::Sum { ints, floats } = &self.tally.found else { return None };
        let mut sum: ExactSum = floats.clone();
        sum.add_int(*ints);
        Some(sum.to_f64())
    }

    /// The mean, or `None` if the aggregate is not a sum or no peer has a value.
    pub fn mean(&self) -> Option<f64> {
        self.sum().filter(|_| self.tally.valued > 0).map(|sum| sum / self.tally.valued as f64)
    }

    /// The number of matching peers omitted from the list.
    pub fn more(&self) -> u64 {
        match &self.tally.found {
            Found::List(hosts) => self.tally.matched.saturating_sub(hosts.len() as u64),
            _ => 0,
        }
    }
}
