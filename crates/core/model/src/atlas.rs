//! The atlas (shard map): which peers replicate which slice of the rows, and the rules by which
//! that changes.
//!
//! The atlas is an array of cohorts whose length is a power of two. The cohort at index `row_hash &
//! (length - 1)` owns the row. An administrator submits the target cohorts, and [`Atlas::next`]
//! turns them into states. A cohort that must change goes from *settled* to *issuing* (its peers
//! receive the new atlas), to *moving* (its rows are copied), to *settled* again. When a move is
//! cancelled, the cohort is *returning* until it is certain that the move's target neither holds
//! rows nor votes.

mod json;
pub mod spread;
#[cfg(test)]
mod tests;

use crate::{HostId, Slice};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub use json::AtlasError;

static NOBODY: BTreeSet<HostId> = BTreeSet::new();

/// The peers that replicate one slice of the rows, and the state of a change between peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cohort {
    /// No peers: the only cohort of a server without an atlas. It never has a quorum.
    Empty,
    /// These peers hold the rows, and no change is in progress.
    Settled {
        /// The peers; an odd number.
        hosts: BTreeSet<HostId>,
    },
    /// The origin holds the rows, and they are about to move. The peers are receiving the new
    /// atlas.
    Issuing {
        /// The peers that hold the rows; an odd number.
        origin: BTreeSet<HostId>,
        /// The peers that will hold the rows; an odd number, and not the same set.
        target: BTreeSet<HostId>,
    },
    /// The rows are being copied from the origin to the target.
    Moving {
        /// The peers that hold the rows; an odd number.
        origin: BTreeSet<HostId>,
        /// The peers that will hold the rows; an odd number, and not the same set.
        target: BTreeSet<HostId>,
    },
    /// A move was cancelled. The rows stay with these hosts, but the cancelled target may hold some
    /// of them and may still have votes. The JSON form shows a cohort that moves back.
    Returning {
        /// The peers that hold the rows and keep them; an odd number.
        hosts: BTreeSet<HostId>,
        /// The target of the cancelled move; an odd number, and not the same set.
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
    /// The state is none of settled, issuing, moving and empty.
    #[error("Malformed state: {0}")]
    State(String),
    /// A host is neither a JSON integer of 64 bits nor a string in the number grammar.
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
    /// An empty cohort names peers.
    #[error("An empty cohort should not have hosts, origin or target")]
    NotEmpty,
    /// The cohort is empty, so its rows would have no peer.
    #[error("A submitted cohort cannot be empty; name the hosts that shall hold its rows.")]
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

    /// The peers that will hold the rows in the end; none for an empty cohort.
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

    /// All peers that can serve the cohort's rows: origin, target and the target of a cancelled
    /// move, ascending and without duplicates.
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

    /// Whether the peers in `answered` form a quorum: a majority of the hosts or, while the cohort
    /// is issuing or moving, a majority of the origin and a majority of the target. Peers outside
    /// the cohort do not count.
    pub fn has_quorum(&self, answered: &BTreeSet<HostId>) -> bool {
        is_majority(self.origin(), answered) && is_majority(self.target(), answered)
    }

    /// Checks the rules for a submitted cohort: odd numbers of peers, an origin that differs from
    /// the target, and not empty.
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

    /// The state that follows when `target` becomes the target of this cohort.
    fn toward(&self, target: &BTreeSet<HostId>) -> Cohort {
        if let Cohort::Empty = self {
            // There are no rows to move yet.
            return Cohort::Settled { hosts: target.clone() };
        }
        if self.target() == target {
            return self.clone();
        }
        if self.origin() == target {
            // The origin has every row. Only the cohort's leader knows which other peers have votes
            // by now.
            return Cohort::Returning { hosts: target.clone(), from: self.target().clone() };
        }
        Cohort::Issuing { origin: self.origin().clone(), target: target.clone() }
    }
}

fn is_majority(hosts: &BTreeSet<HostId>, answered: &BTreeSet<HostId>) -> bool {
    hosts.len() < 2 * hosts.intersection(answered).count()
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

    /// For each peer, by ascending ID, the number of its cohorts that hold rows of the slice; peers
    /// without such a cohort are left out. In a cohort that is changing, both origin and target
    /// count.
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

    /// The atlas that follows when an administrator submits these cohorts. `None` if nothing
    /// changes, or if they break the rules, which [`Atlas::parse_targets`] reports.
    ///
    /// The first atlas is taken as submitted. After that only the targets of the submitted cohorts
    /// matter. Each cohort then continues (the target is unchanged), returns (the target is the
    /// origin, which cancels the move) or starts a move from where its rows are.
    ///
    /// If the number of cohorts changes, the array has the larger of the two lengths until
    /// everything is settled, with the shorter side repeated to fill it. Then [`Atlas::shrunk_to`]
    /// truncates it to the submitted number; this happens here if no rows have to move. An `Atlas`
    /// does not store that number: its owner keeps `submitted.len()` beside it, even if the result
    /// is `None`.
    ///
    /// This differs from the original design in two ways. First, in the original a cancelled move
    /// is settled at once, although peers that are no longer in the atlas may still have votes.
    /// Second, in the original cohorts that become equal are merged. Here several cohorts on the
    /// same peers are useful, because each is its own sequence of writes, so the number stays as
    /// submitted.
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

    /// Truncates the atlas to `count` cohorts, if it has more, is settled, and repeats itself with
    /// that period. This is the end of a change to fewer cohorts. Otherwise returns the atlas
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

/// Checks the rules for every submitted atlas: a power-of-two number of valid cohorts.
fn check_targets(cohorts: &[Cohort]) -> Result<(), AtlasError> {
    if !cohorts.len().is_power_of_two() {
        return Err(AtlasError::Count { cohorts: cohorts.len() });
    }
    for (cohort, found) in cohorts.iter().enumerate() {
        found.check().map_err(|fault| AtlasError::Cohort { cohort, fault })?;
    }
    Ok(())
}
