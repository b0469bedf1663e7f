//! The catalog's record of an online resharding, which changes the number of cohorts.
//!
//! While the number changes from n to m, the rows are divided into max(n, m) numbered *slices*.
//! Each slice moves independently from an old cohort to a new one. [`skein_cohort::ownership`]
//! explains why two cohorts never serve the same row. The old cohorts stay in the atlas, settled,
//! until all slices have moved, and then the new cohorts replace them all at once. The hosts of the
//! new cohorts initialise their Raft groups when the resharding begins.
//!
//! * *issuing*: the resharding is announced to a majority of every old and new cohort, so that they
//!   can find rows after they move.
//! * *moving*: rows are imported.
//! * *cancelled*: an administrator set a different target. The new cohorts stop importing, and the
//!   old ones resume serving the frozen slices. If no new cohort has taken over a slice, the
//!   resharding ends without effect. Otherwise it must be completed, because those rows have moved.
//!   The latest target is applied afterwards.

use super::{CatalogState, StateFault};
use serde::{Deserialize, Serialize};
use skein_model::{Atlas, Cohort, HostId, RaftGroupId, Slice, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The phases of a resharding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReshardPhase {
    /// The resharding is being announced to the peers.
    Issuing,
    /// Rows are being imported.
    Moving,
    /// The resharding was cancelled. The old cohorts keep the slices that have not moved.
    Cancelled,
}

/// A cohort that a resharding creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCohort {
    /// The cohort's Raft group.
    pub group: RaftGroupId,
    /// The hosts that will hold the cohort's rows.
    pub hosts: BTreeSet<HostId>,
    /// The group's initial members. Empty if a majority of their directories was lost after the
    /// resharding was cancelled.
    pub founders: BTreeMap<HostId, StoreId>,
    /// Whether the group has been initialised.
    pub begun: bool,
}

impl NewCohort {
    /// Whether the group has permanently lost its majority. If so, the leader of an old cohort must
    /// reclaim the slices that were frozen for it.
    pub fn is_lost(&self) -> bool {
        self.founders.is_empty()
    }

    /// Switches to a new, uninitialised Raft group. Reports about the previous group are then
    /// ignored.
    pub(crate) fn begin_anew(&mut self, next_group: &mut RaftGroupId) {
        self.group = *next_group;
        self.begun = false;
        next_group.0 += 1;
    }
}

/// A change in the number of cohorts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resharding {
    /// The catalog version at which this phase began.
    pub since: u64,
    /// The phase.
    pub phase: ReshardPhase,
    /// The new cohorts, in the order of the new atlas.
    pub cohorts: Vec<NewCohort>,
    /// The slices that their new cohorts have taken over.
    pub opened: BTreeSet<u32>,
    /// After a cancellation, the groups that have stopped importing and handed back all their
    /// slices.
    pub dropped: BTreeSet<RaftGroupId>,
}

impl Resharding {
    /// The number of slices used to reshard a cell in the given state.
    pub(crate) fn slice_count(&self, state: &CatalogState) -> u32 {
        state.cohorts.len().max(self.cohorts.len()) as u32
    }
}

/// The move of one slice between cohorts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SliceMove {
    /// The slice number.
    pub number: u32,
    /// The rows being moved.
    pub slice: Slice,
    /// All rows in the source cohort.
    pub of: Slice,
    /// The source Raft group.
    pub from: RaftGroupId,
    /// The destination Raft group.
    pub to: RaftGroupId,
    /// Whether the destination has taken over the slice.
    pub opened: bool,
}

impl CatalogState {
    /// The slices of the current resharding, in order. Empty if there is none.
    pub fn slice_moves(&self) -> Vec<SliceMove> {
        let Some(change) = &self.resharding else { return Vec::new() };
        let (old, new, all) = (self.cohorts.len(), change.cohorts.len(), change.slice_count(self) as usize);
        let slice = |number: usize, count: usize| {
            Slice::new((number % count) as i64, count as i64).unwrap_or(Slice::ALL)
        };
        let slice_move = |number: usize| SliceMove {
            number: number as u32,
            slice: slice(number, all),
            of: slice(number, old),
            from: self.cohorts[number % old].group,
            to: change.cohorts[number % new].group,
            opened: change.opened.contains(&(number as u32)),
        };
        (0..all).map(slice_move).collect()
    }

    /// Looks up a new cohort by its Raft group during a resharding.
    pub fn new_cohort(&self, group: RaftGroupId) -> Option<&NewCohort> {
        self.resharding.as_ref()?.cohorts.iter().find(|it| it.group == group)
    }

    /// The atlas in the form that users see. During a resharding it has one cohort for each slice,
    /// which is settled once the slice has moved.
    pub fn shown_atlas(&self) -> Arc<Atlas> {
        let Some(change) = &self.resharding else { return self.atlas.clone() };
        let shown = |slice_move: SliceMove| {
            let number = slice_move.number as usize;
            let origin = self.atlas.cohorts[number % self.cohorts.len()].origin();
            let target = &change.cohorts[number % change.cohorts.len()].hosts;
            if slice_move.opened {
                return Cohort::Settled { hosts: target.clone() };
            }
            let (origin, target) = (origin.clone(), target.clone());
            match change.phase {
                ReshardPhase::Issuing => Cohort::Issuing { origin, target },
                ReshardPhase::Moving => Cohort::Moving { origin, target },
                ReshardPhase::Cancelled => Cohort::Returning { hosts: origin, from: target },
            }
        };
        let cohorts = self.slice_moves().into_iter().map(shown).collect();
        Arc::new(Atlas { version: self.atlas.version, cohorts })
    }
}

/// Validates the invariants of a resharding, for states read from disk or received from another
/// peer.
pub(super) fn check(state: &CatalogState, change: &Resharding) -> Result<(), StateFault> {
    let new = change.cohorts.len();
    if !new.is_power_of_two() || !state.atlas.is_settled() {
        return Err(StateFault("invalid number of target cohorts"));
    }
    let groups: BTreeSet<RaftGroupId> = change.cohorts.iter().map(|it| it.group).collect();
    let is_new = |group: &RaftGroupId| {
        RaftGroupId::FIRST <= *group && *group < state.next_group && state.position(*group).is_none()
    };
    if groups.len() != new || !groups.iter().all(is_new) || !change.dropped.is_subset(&groups) {
        return Err(StateFault("invalid Raft group IDs for the target cohorts"));
    }
    let may_be_lost = change.phase != ReshardPhase::Issuing;
    let bootstrapped = |it: &NewCohort| it.founders.keys().eq(it.hosts.iter()) || may_be_lost && it.is_lost();
    let sound = |it: &NewCohort| it.hosts.len() % 2 == 1 && bootstrapped(it);
    if !change.cohorts.iter().all(sound) || state.version < change.since {
        return Err(StateFault("invalid target cohort"));
    }
    let slice_count = change.slice_count(state);
    if change.opened.iter().any(|slice| slice_count <= *slice) || slice_count as usize <= change.opened.len()
    {
        return Err(StateFault("invalid list of imported slices"));
    }
    Ok(())
}
