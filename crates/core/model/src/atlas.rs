//! The atlas (shard map), which assigns slices of rows to peers, and its state transitions.
//!
//! The atlas is an array of cohorts whose length is a power of two. The cohort at index `row_hash &
//! (length - 1)` owns the row. An administrator submits the target placement, and [`Atlas::next`]
//! derives the next state of each cohort. A cohort whose peers change goes from *settled* to
//! *issuing* (its peers receive the new atlas), to *moving* (its rows are copied), and back to
//! *settled*. When a move is cancelled, the cohort is *returning* until it is confirmed that the
//! former target peers hold no rows and are no longer voters.

mod json;
pub mod spread;
#[cfg(test)]
mod tests;

use crate::{HostId, Slice};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub use json::AtlasError;

static NOBODY: BTreeSet<HostId> = BTreeSet::new();

/// The peers that replicate one slice of rows, and the state of any move in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cohort {
    /// A cohort with no peers, which never has a quorum. A server without an atlas has only this
    /// cohort.
    Empty,
    /// These peers hold the rows, and no change is in progress.
    Settled {
        /// The member peers. The count is odd.
        hosts: BTreeSet<HostId>,
    },
    /// The rows are still on the origin peers. The move starts after the new atlas has been
    /// distributed to the peers.
    Issuing {
        /// The peers that hold the rows. The count is odd.
        origin: BTreeSet<HostId>,
        /// The peers that will hold the rows. The count is odd, and the set differs from `origin`.
        target: BTreeSet<HostId>,
    },
    /// The rows are being copied from the origin to the target.
    Moving {
        /// The peers that hold the rows. The count is odd.
        origin: BTreeSet<HostId>,
        /// The peers that will hold the rows. The count is odd, and the set differs from `origin`.
        target: BTreeSet<HostId>,
    },
    /// A move was cancelled. The rows stay on `hosts`, but the former target peers may hold some
    /// rows and may still be voters. In JSON, this appears as a move in the reverse direction.
    Returning {
        /// The peers that retain the rows. The count is odd.
        hosts: BTreeSet<HostId>,
        /// The target peers of the cancelled move. The count is odd, and the set differs from
        /// `hosts`.
        from: BTreeSet<HostId>,
    },
}

/// The reason why a cohort is not valid in an atlas.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CohortFault {
    /// The cohort is not a JSON object, or one of its lists is not an array.
    #[error("Malformed cohort")]
    Malformed,
    /// The state is not `settled`, `issuing`, `moving` or `empty`.
    #[error("Malformed state: {0}")]
    State(String),
    /// A host is neither a 64-bit JSON integer nor a valid numeric string.
    #[error("Malformed host ID: {0}")]
    Host(String),
    /// A settled cohort has an even number of hosts.
    #[error("The cohort needs an odd number of hosts.")]
    EvenHosts,
    /// The origin of an issuing or moving cohort has an even number of hosts.
    #[error("The origin needs an odd number of hosts.")]
    EvenOrigin,
    /// The target of an issuing or moving cohort has an even number of hosts.
    #[error("The target needs an odd number of hosts.")]
    EvenTarget,
    /// Origin and target are the same, so there is nothing to issue or move.
    #[error("This cohort appears settled.")]
    AppearsSettled,
    /// A settled cohort lacks hosts, or also has an origin or target.
    #[error("A settled cohort should have only hosts")]
    NotSettled,
    /// An issuing cohort lacks its origin or target, or also has hosts.
    #[error("An issuing cohort should have only an origin and target")]
    NotIssuing,
    /// A moving cohort lacks its origin or target, or also has hosts.
    #[error("A moving cohort should have only an origin and target")]
    NotMoving,
    /// A cohort in the `empty` state lists peers.
    #[error("An empty cohort should not have hosts, origin or target")]
    NotEmpty,
    /// The cohort is empty, so no peer would store its rows.
    #[error("A submitted cohort cannot be empty; list the hosts that should store its rows.")]
    Empty,
}

impl Cohort {
    /// The peers that hold the rows now; none for an empty cohort.
    pub fn origin(&self) -> &BTreeSet<HostId> {
        match self {
            Cohort::Empty => &NOBODY,
            Cohort::Settled { hosts } | Cohort::Returning { hosts, .. } => hosts,
            Cohort::Issuing { origin, .. } | Cohort::Moving { origin, .. } => origin,
        }
    }

    /// The peers that will hold the rows once any move completes; none for an empty cohort.
    pub fn target(&self) -> &BTreeSet<HostId> {
        match self {
            Cohort::Empty => &NOBODY,
            Cohort::Settled { hosts } | Cohort::Returning { hosts, .. } => hosts,
            Cohort::Issuing { target, .. } | Cohort::Moving { target, .. } => target,
        }
    }

    /// Other peers that may hold rows: the target of a cancelled move.
    pub fn left_behind(&self) -> &BTreeSet<HostId> {
        match self {
            Cohort::Returning { from, .. } => from,
            _ => &NOBODY,
        }
    }

    /// All peers that can serve the cohort's rows: the origin, the target, and the target of any
    /// cancelled move. The IDs are in ascending order, without duplicates.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> {
        let (some, others) = match self {
            Cohort::Returning { hosts, from } => (hosts, from),
            _ => (self.origin(), self.target()),
        };
        some.union(others).copied()
    }

    /// Whether the cohort has peers and no change is in progress.
    pub fn is_settled(&self) -> bool {
        matches!(self, Cohort::Settled { .. })
    }

    /// Whether the peers in `responded` form a quorum: a majority of the hosts or, while the cohort
    /// is issuing or moving, a majority of the origin and a majority of the target. Peers outside
    /// the cohort do not count.
    pub fn has_quorum(&self, responded: &BTreeSet<HostId>) -> bool {
        is_majority(self.origin(), responded) && is_majority(self.target(), responded)
    }

    /// Validates a submitted cohort. It must not be empty, its peer counts must be odd, and its
    /// origin must differ from its target.
    pub fn check(&self) -> Result<(), CohortFault> {
        let odd = |hosts: &BTreeSet<HostId>| hosts.len() % 2 == 1;
        match self {
            Cohort::Empty => Err(CohortFault::Empty),
            Cohort::Settled { hosts } if !odd(hosts) => Err(CohortFault::EvenHosts),
            Cohort::Settled { .. } => Ok(()),
            Cohort::Issuing { origin, target } | Cohort::Moving { origin, target } => {
                if !odd(origin) {
                    Err(CohortFault::EvenOrigin)
                } else if !odd(target) {
                    Err(CohortFault::EvenTarget)
                } else if origin == target {
                    Err(CohortFault::AppearsSettled)
                } else {
                    Ok(())
                }
            }
            Cohort::Returning { hosts, from } if !odd(hosts) || !odd(from) => Err(CohortFault::EvenTarget),
            Cohort::Returning { hosts, from } if hosts == from => Err(CohortFault::AppearsSettled),
            Cohort::Returning { .. } => Ok(()),
        }
    }

    /// Returns the cohort's next state for a new `target`.
    fn toward(&self, target: &BTreeSet<HostId>) -> Cohort {
        if let Cohort::Empty = self {
            // An empty cohort has no rows to move, so it is settled immediately.
            return Cohort::Settled { hosts: target.clone() };
        }
        if self.target() == target {
            return self.clone();
        }
        if self.origin() == target {
            // The move is cancelled. The origin still has every row, but the cohort cannot be
            // settled yet: some target peers may already be voters, and only the cohort leader
            // knows which.
            return Cohort::Returning { hosts: target.clone(), from: self.target().clone() };
        }
        Cohort::Issuing { origin: self.origin().clone(), target: target.clone() }
    }
}

fn is_majority(hosts: &BTreeSet<HostId>, responded: &BTreeSet<HostId>) -> bool {
    hosts.len() < 2 * hosts.intersection(responded).count()
}

/// The versioned array of cohorts; its length is a power of two. The binary form is for peers; the
/// human-readable form is [`Atlas::to_json`]. Decoding performs no validation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Atlas {
    /// The number of changes so far; 0 before the first one.
    pub version: u64,
    /// The cohorts, indexed by the low bits of a row's hash.
    pub cohorts: Vec<Cohort>,
}

impl Atlas {
    /// The atlas before the first submission: one empty cohort, version 0.
    pub fn empty() -> Atlas {
        Atlas { version: 0, cohorts: vec![Cohort::Empty] }
    }

    /// Whether no cohort has any peers.
    pub fn is_empty(&self) -> bool {
        self.cohorts.iter().all(|c| *c == Cohort::Empty)
    }

    /// Whether no change is in progress in any cohort.
    pub fn is_settled(&self) -> bool {
        self.cohorts.iter().all(Cohort::is_settled)
    }

    /// The position in [`Atlas::cohorts`] of the cohort that owns the rows with this
    /// [`crate::row_hash`].
    pub fn cohort_for(&self, hash: u32) -> usize {
        hash as usize & self.mask()
    }

    /// For each peer, counts how many of its cohorts hold rows in `slice`. The result is sorted by
    /// peer ID and omits zero counts. For a cohort in transition, both origin and target peers are
    /// counted.
    pub fn slice_weights(&self, slice: Slice) -> Vec<(HostId, u32)> {
        let first = slice.slice() as usize & self.mask();
        let mut weights = BTreeMap::new();
        for cohort in self.cohorts.iter().skip(first).step_by(slice.nslices() as usize) {
            for host in cohort.hosts() {
                *weights.entry(host).or_insert(0) += 1;
            }
        }
        weights.into_iter().collect()
    }

    /// Computes the next atlas from the cohorts submitted by an administrator. Returns `None` if
    /// nothing changes or the cohorts are invalid; [`Atlas::parse_targets`] reports validation
    /// errors.
    ///
    /// The first atlas is accepted as submitted. In later submissions, only each cohort's target
    /// peers are used. A cohort keeps its state if the target is unchanged, cancels its move if the
    /// target equals the origin, and otherwise starts a move from the peers that currently hold its
    /// rows.
    ///
    /// If the number of cohorts changes, the shorter of the old and new arrays is repeated to match
    /// the longer one, and the atlas keeps that length until all cohorts are settled.
    /// [`Atlas::shrunk_to`] then truncates it to the submitted length; this method does so
    /// immediately if no rows need to move. An `Atlas` does not store the submitted length, so the
    /// caller must save `submitted.len()` separately, even if the result is `None`.
    ///
    /// This differs from TreodeDB's design in two ways. First, TreodeDB settles a cancelled move
    /// immediately, whereas here peers that have left the atlas may still be voters. Second,
    /// TreodeDB merges cohorts that become identical. Skein keeps the submitted number, because
    /// each cohort orders its writes independently, which makes several cohorts on the same peers
    /// useful.
    pub fn next(&self, submitted: &[Cohort]) -> Option<Atlas> {
        if check_targets(submitted).is_err() {
            return None;
        }
        let cohorts = if self.is_empty() {
            submitted.to_vec()
        } else {
            let size = self.cohorts.len().max(submitted.len());
            let wanted = submitted.iter().map(Cohort::target).cycle();
            self.cohorts.iter().cycle().zip(wanted).take(size).map(|(now, then)| now.toward(then)).collect()
        };
        let next = Atlas { version: self.version.checked_add(1)?, cohorts }.shrunk_to(submitted.len());
        (next.cohorts != self.cohorts).then_some(next)
    }

    /// Completes a reduction in the number of cohorts. Truncates the atlas to `count` cohorts if it
    /// is settled and consists of copies of its first `count` cohorts, and otherwise returns it
    /// unchanged. The version does not change.
    pub fn shrunk_to(mut self, count: usize) -> Atlas {
        if count.is_power_of_two()
            && count < self.cohorts.len()
            && self.is_settled()
            && self.cohorts.iter().skip(count).eq(self.cohorts.iter().take(self.cohorts.len() - count))
        {
            self.cohorts.truncate(count);
        }
        self
    }

    fn mask(&self) -> usize {
        debug_assert!(self.cohorts.len().is_power_of_two());
        self.cohorts.len().saturating_sub(1)
    }
}

/// Checks that every submitted cohort is valid and that the cohort count is a power of two.
fn check_targets(cohorts: &[Cohort]) -> Result<(), AtlasError> {
    if !cohorts.len().is_power_of_two() {
        return Err(AtlasError::Count { cohorts: cohorts.len() });
    }
    for (cohort, found) in cohorts.iter().enumerate() {
        found.check().map_err(|fault| AtlasError::Cohort { cohort, fault })?;
    }
    Ok(())
}
