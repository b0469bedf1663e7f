//! Write concern across cells: which cells have acknowledged a write, and whether they satisfy the
//! requested quorum.

use serde::{Deserialize, Serialize};
use skein_catalog::geo::group::{GeoGroup, GeoRange, WriterChange};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::{Origin, SiteId, TxClock};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The cells that must commit a write before it is acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopiesWanted {
    /// More than half of the group's cells.
    Quorum,
    /// Every cell in the group.
    All,
    /// The given number of cells, including the cell that accepts the write.
    Count(usize),
    /// The named cells.
    Cells(BTreeSet<String>),
}

/// Whether one cell has a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyState {
    /// The cell has committed the write.
    Written,
    /// The cell has not confirmed the write yet.
    Behind {
        /// The cell's replication lag as of its last response, if known.
        lag: Option<Duration>,
    },
    /// The cell is not responding.
    Unreachable,
    /// The cell has been unreachable for longer than the group retains history.
    BeyondRetention,
    /// A failover has excluded the write, so it is not valid in that cell.
    Divergent,
}

/// The replication status of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopiesReport {
    /// Whether the required cells have the write.
    pub reached: bool,
    /// The state of each cell in the group, keyed by cell name.
    pub cells: BTreeMap<String, CopyState>,
}

/// Whether a given write, made in any cell, has reached this cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// Reads return the write or a later version.
    Here,
    /// The write has not arrived yet.
    Behind,
    /// A failover has excluded the write, so it will not arrive.
    Divergent,
}

impl CopiesWanted {
    /// Fails if the group can never satisfy this requirement.
    pub(crate) fn check(&self, group: &GeoGroup) -> Result<(), String> {
        let cells = &group.document.cells;
        let wrong = match self {
            CopiesWanted::Count(count) if !(1..=cells.len()).contains(count) => format!("{count} cells"),
            CopiesWanted::Cells(names) => match names.iter().find(|name| !cells.contains_key(*name)) {
                Some(name) => format!("the cell {name}"),
                None => return Ok(()),
            },
            _ => return Ok(()),
        };
        let names: Vec<&str> = cells.keys().map(String::as_str).collect();
        Err(format!(
            "The Copies header requires {wrong}, but group {} has these cells: {}",
            group.name,
            names.join(", ")
        ))
    }

    /// Evaluates the states of all cells. A write that any cell reports as divergent never
    /// satisfies the requirement.
    pub(crate) fn report(&self, cells: BTreeMap<String, CopyState>) -> CopiesReport {
        let written = cells.values().filter(|state| **state == CopyState::Written).count();
        let suffices = match self {
            CopiesWanted::Quorum => cells.len() < 2 * written,
            CopiesWanted::All => cells.len() == written,
            CopiesWanted::Count(count) => *count <= written,
            CopiesWanted::Cells(names) => names.iter().all(|it| cells.get(it) == Some(&CopyState::Written)),
        };
        CopiesReport { reached: suffices && !cells.values().any(|it| *it == CopyState::Divergent), cells }
    }
}

/// A cell's acknowledgement of one site's writes in one range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// The cell has committed all writes up to this timestamp, except for divergent writes.
    pub(crate) until: TxClock,
    /// The time spans that contain divergent writes, as (exclusive start, inclusive end).
    divergent_writes: Vec<(TxClock, TxClock)>,
}

impl Receipt {
    /// Builds a receipt for a settled group. `marks` must be older than `group`, so that any
    /// failover not yet reflected in `group` preserves all writes up to those watermarks.
    pub(crate) fn of(group: &GeoGroup, range: &GeoRange, marks: &Watermarks, site: SiteId) -> Receipt {
        if range.cleaning.is_some() || matches!(range.pending, Some(WriterChange::TakeOver { .. })) {
            return Receipt::default();
        }
        let spans =
            range.divergent_spans().into_iter().filter(|span| group.sites.get(&site) == Some(&span.cell));
        Receipt {
            until: marks.of(site),
            divergent_writes: spans.map(|span| (span.after, span.until)).collect(),
        }
    }

    /// The status of a write according to this receipt. A write counts as divergent only if it is
    /// also below the watermark, because the acknowledging cell may not know yet that the
    /// originating site has become the writer again.
    pub(crate) fn arrival(&self, time: TxClock) -> Arrival {
        if self.until < time {
            Arrival::Behind
        } else if self.divergent_writes.iter().any(|(after, until)| *after < time && time <= *until) {
            Arrival::Divergent
        } else {
            Arrival::Here
        }
    }
}

impl Arrival {
    /// Combines the per-range statuses of a write that spans several ranges.
    pub(crate) fn of_all(arrivals: impl IntoIterator<Item = Arrival>) -> Arrival {
        arrivals.into_iter().fold(Arrival::Here, |all, one| match (all, one) {
            (Arrival::Divergent, _) | (_, Arrival::Here) => all,
            _ => one,
        })
    }
}

/// Whether a failover of the range has excluded this write. A switchover also excludes a time span,
/// but that span never contains writes.
pub(crate) fn has_left_out(group: &GeoGroup, range: &GeoRange, write: Origin) -> bool {
    range
        .epochs
        .as_ref()
        .is_some_and(|it| it.was_taken_over() && group.is_divergent(&it.divergent_spans(), write))
}

#[cfg(test)]
mod tests {
    use super::*;
    use CopyState::{BeyondRetention, Divergent, Unreachable, Written};

    #[test]
    fn all_cells_count_for_a_quorum_and_a_divergent_write_reaches_nothing() {
        let reached = |wanted: CopiesWanted, states: &[CopyState]| {
            wanted.report(["a", "b", "c", "d"].map(String::from).into_iter().zip(states.to_vec()).collect())
        };
        assert!(reached(CopiesWanted::Quorum, &[Written, Written, BeyondRetention]).reached);
        assert!(
            !reached(CopiesWanted::Quorum, &[Written, Written, BeyondRetention, BeyondRetention]).reached
        );
        assert!(!reached(CopiesWanted::All, &[Written, Written, BeyondRetention]).reached);
        assert!(!reached(CopiesWanted::Count(2), &[Written, Written, Divergent]).reached);
        let named = |name: &str| CopiesWanted::Cells([name.to_owned()].into());
        assert!(reached(named("b"), &[Written, Written, Unreachable]).reached);
        assert!(!reached(named("c"), &[Written, Written, Unreachable]).reached);
    }

    #[test]
    fn a_watermark_that_has_passed_over_a_write_does_not_vouch_for_it() {
        let receipt = Receipt { until: TxClock(9), divergent_writes: vec![(TxClock(5), TxClock::MAX)] };
        let arrivals = [5, 6, 9, 10].map(|time| receipt.arrival(TxClock(time)));
        assert_eq!(arrivals, [Arrival::Here, Arrival::Divergent, Arrival::Divergent, Arrival::Behind]);
        assert_eq!(Arrival::of_all(arrivals), Arrival::Divergent);
        assert_eq!(Arrival::of_all([Arrival::Behind, Arrival::Here]), Arrival::Behind);
    }
}
