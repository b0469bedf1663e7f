//! The transitions of a [resharding](crate::state::resharding): begin, advance and cancel.

use crate::command::{Refusal, ReshardStep, Subject};
use crate::content::{check_cohorts, check_version};
use crate::state::resharding::{NewCohort, ReshardPhase, Resharding};
use crate::state::{CatalogState, CohortFacts, decide};
use skein_model::{Atlas, Cohort, HostId, RaftGroupId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Begins a resharding, or changes the target of one in progress. `None` if nothing changes.
///
/// If the number of cohorts stays the same and no resharding is in progress, the caller uses
/// [`Atlas::next`] instead.
pub(crate) fn put(
    before: &CatalogState,
    index: u64,
    targets: &[Cohort],
    if_version: Option<u64>,
) -> Result<Option<CatalogState>, Refusal> {
    check_version(Subject::Atlas, before.atlas.version, if_version)?;
    check_cohorts(targets)?;
    let known = |host: &HostId| {
        before.members.contains_key(host)
            || before.atlas.cohorts.iter().any(|it| it.hosts().any(|h| h == *host))
    };
    let unknown: BTreeSet<HostId> =
        targets.iter().flat_map(Cohort::target).copied().filter(|host| !known(host)).collect();
    if !unknown.is_empty() {
        return Err(Refusal::UnknownHosts { hosts: unknown });
    }
    let Some(change) = &before.resharding else {
        if before.atlas.is_settled() {
            return begin(before, index, targets).map(Some);
        }
        // First cancel any moves between hosts.
        let stay = before.atlas.cohorts.iter().map(|it| Cohort::Settled { hosts: it.origin().clone() });
        let stay: Vec<Cohort> = stay.collect();
        let calmed = crate::content::put_hosts(before, index, &stay)?.unwrap_or_else(|| before.clone());
        let then = Some(targets.to_vec());
        let next = CatalogState { then, ..calmed };
        return Ok((next != *before).then_some(next));
    };
    let goes_there = change.cohorts.iter().map(|it| &it.hosts).eq(targets.iter().map(Cohort::target));
    let came_from = before.atlas.cohorts.iter().map(Cohort::origin).eq(targets.iter().map(Cohort::target));
    let mut next = change.clone();
    // Determine which target, if any, to queue. A cancelled resharding cannot be restarted, because
    // a new cohort does not import rows again after dropping them. Instead, another resharding
    // starts once all new cohorts have dropped their rows.
    let then = match change.phase {
        ReshardPhase::Cancelled => (!came_from).then(|| targets.to_vec()),
        _ if goes_there => None,
        _ if came_from && change.opened.is_empty() => None,
        _ => Some(targets.to_vec()),
    };
    if next.phase == ReshardPhase::Issuing && !goes_there {
        // No cohort has imported anything yet, so the resharding can be abandoned immediately.
        let mut state = CatalogState { then, ..before.clone() };
        state.resharding = None;
        state.cohorts_wanted = u32::try_from(state.cohorts.len()).unwrap_or(u32::MAX);
        return Ok(Some(go_on(touched(state), index)));
    }
    if next.phase != ReshardPhase::Cancelled && !goes_there && next.opened.is_empty() {
        next.phase = ReshardPhase::Cancelled;
        next.since = index;
    }
    if next == *change && then == before.then {
        return Ok(None);
    }
    let mut state = CatalogState { then, ..before.clone() };
    state.cohorts_wanted = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    state.resharding = Some(next);
    Ok(Some(touched(state)))
}

fn begin(before: &CatalogState, index: u64, targets: &[Cohort]) -> Result<CatalogState, Refusal> {
    let mut state = before.clone();
    let mut cohorts = Vec::with_capacity(targets.len());
    for target in targets {
        let hosts = target.target().clone();
        let founders: BTreeMap<HostId, StoreId> =
            hosts.iter().filter_map(|host| Some((*host, *before.members.get(host)?))).collect();
        let lost: BTreeSet<HostId> =
            hosts.iter().copied().filter(|host| !founders.contains_key(host)).collect();
        if !lost.is_empty() {
            return Err(Refusal::UnknownHosts { hosts: lost });
        }
        cohorts.push(NewCohort { group: state.next_group, hosts, founders, begun: false });
        state.next_group = RaftGroupId(state.next_group.0 + 1);
    }
    state.cohorts_wanted = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    state.resharding = Some(Resharding {
        since: index,
        phase: ReshardPhase::Issuing,
        cohorts,
        opened: BTreeSet::new(),
        dropped: BTreeSet::new(),
    });
    state.then = None;
    Ok(touched(state))
}

/// Records that a former member's directory is lost, which may leave a new cohort without a
/// majority.
///
/// If the cohort has no other host and no rows are moving yet, it gets a new Raft group, which is
/// initialised when the host joins with another directory. If the resharding was cancelled, the
/// cohort is considered lost, and the old cohorts serve their rows again. If the lost cohort had
/// taken over a slice but not yet reported this, writes to that slice are lost with the directory;
/// `skein forget` warns about this. In all other cases, the directory is still needed, and the
/// cohort's position is returned as the error.
pub(crate) fn loses(state: &mut CatalogState, host: HostId) -> Result<(), usize> {
    let left: BTreeSet<HostId> = state.members.keys().copied().collect();
    let Some(change) = &mut state.resharding else { return Ok(()) };
    for (number, new) in change.cohorts.iter_mut().enumerate() {
        if !new.hosts.contains(&host) || decide(&new.hosts, &left) {
            continue;
        }
        match change.phase {
            ReshardPhase::Issuing if new.hosts.len() == 1 => new.begin_anew(&mut state.next_group),
            ReshardPhase::Cancelled => new.founders.clear(),
            ReshardPhase::Issuing | ReshardPhase::Moving => return Err(number),
        }
    }
    Ok(())
}

/// Records a host's new directory. If the host is a new cohort's only initial member, the cohort is
/// initialised in that directory.
pub(crate) fn joins(state: &mut CatalogState, host: HostId, store: StoreId) {
    let Some(change) = state.resharding.as_mut().filter(|change| change.phase == ReshardPhase::Issuing)
    else {
        return;
    };
    for new in change.cohorts.iter_mut().filter(|new| new.hosts.iter().eq([&host])) {
        new.founders = BTreeMap::from([(host, store)]);
        new.begin_anew(&mut state.next_group);
    }
}

/// Gives a new cohort another Raft group, unless it may already hold rows. `None` if nothing
/// changes.
pub(crate) fn replace_group(before: &CatalogState, group: RaftGroupId) -> Option<CatalogState> {
    let mut state = before.clone();
    let change = state.resharding.as_mut().filter(|change| change.phase == ReshardPhase::Issuing)?;
    let new = change.cohorts.iter_mut().find(|new| new.group == group)?;
    new.begin_anew(&mut state.next_group);
    // A host may have rejoined with another directory.
    new.founders.extend(new.hosts.iter().filter_map(|host| Some((*host, *before.members.get(host)?))));
    Some(state)
}

/// Increments the atlas version, because the atlas shown to users has changed.
fn touched(mut state: CatalogState) -> CatalogState {
    let mut atlas = Atlas::clone(&state.atlas);
    atlas.version += 1;
    state.atlas = Arc::new(atlas);
    state
}

/// Advances the resharding as far as the reported progress allows.
pub(crate) fn advance(
    before: &CatalogState,
    index: u64,
    step: &ReshardStep,
) -> Result<CatalogState, Refusal> {
    let Some(change) = &before.resharding else { return Err(Refusal::NothingToAdvance) };
    let mut next = change.clone();
    for cohort in &mut next.cohorts {
        cohort.begun |= step.begun.contains(&cohort.group);
    }
    // Taking over a slice is irreversible, so accept such a report even if it was sent in an
    // earlier phase. The issuing phase is an exception: no slice can have been taken over yet, so
    // the report must belong to the previous resharding.
    let slice_count = change.slice_count(before);
    let is_new = |slice: u32| !change.cohorts[slice as usize % change.cohorts.len()].is_lost();
    if change.phase != ReshardPhase::Issuing {
        next.opened
            .extend(step.opened.iter().copied().filter(|slice| *slice < slice_count && is_new(*slice)));
    }
    if step.since == change.since {
        match change.phase {
            ReshardPhase::Issuing if step.known && next.cohorts.iter().all(|it| it.begun) => {
                next.phase = ReshardPhase::Moving;
                next.since = index;
            }
            ReshardPhase::Cancelled => {
                let groups = next.cohorts.iter().map(|it| it.group);
                next.dropped.extend(groups.filter(|group| step.dropped.contains(group)));
            }
            ReshardPhase::Issuing | ReshardPhase::Moving => {}
        }
    }
    if next.phase == ReshardPhase::Cancelled && !next.opened.is_empty() {
        // Some rows have moved, so the resharding must be completed.
        next.phase = ReshardPhase::Moving;
        next.since = index;
        next.dropped = BTreeSet::new();
    }
    if next == *change {
        return Err(Refusal::NothingToAdvance);
    }
    let mut state = before.clone();
    if change.phase == ReshardPhase::Cancelled && next.phase == ReshardPhase::Moving && state.then.is_none() {
        // The administrator asked to keep the old cohorts, but the cancellation came too late.
        // Queue another resharding to return to them.
        state.then = Some(before.atlas.cohorts.clone());
    }
    if next.opened != change.opened {
        state.division = index;
    }
    let done = next.opened.len() == slice_count as usize;
    let given_up = next.phase == ReshardPhase::Cancelled && next.dropped.len() == next.cohorts.len();
    if done {
        let settled = |it: &NewCohort| Cohort::Settled { hosts: it.hosts.clone() };
        let mut cohorts: Vec<Cohort> = next.cohorts.iter().map(settled).collect();
        // The catalog must still move to the hosts of the new cohort 0, so mark that cohort as
        // moving if its hosts have changed.
        if let (Some(first), Some(old)) = (cohorts.first_mut(), before.atlas.cohorts.first())
            && first.target() != old.origin()
        {
            *first = Cohort::Moving { origin: old.origin().clone(), target: first.target().clone() };
        }
        state.atlas = Arc::new(Atlas { version: before.atlas.version, cohorts });
        let facts = |it: NewCohort| CohortFacts {
            group: it.group,
            since: index,
            founders: it.founders,
            opened: true,
            lingering_voters: BTreeSet::new(),
        };
        state.cohorts = next.cohorts.into_iter().map(facts).collect();
        while EARLIER_GROUPS_MAX < state.ended.len() {
            state.ended.pop_first();
        }
        state.ended.extend(before.cohorts.iter().map(|it| (it.group, None)));
        state.resharding = None;
    } else if given_up {
        state.resharding = None;
    } else {
        let differs = (next.phase, &next.opened) != (change.phase, &change.opened);
        state.resharding = Some(next);
        return Ok(if differs { touched(state) } else { state });
    }
    state.cohorts_wanted = u32::try_from(state.cohorts.len()).unwrap_or(u32::MAX);
    state = touched(state);
    Ok(go_on(state, index))
}

/// The maximum number of Raft groups from earlier reshardings retained in [`CatalogState::ended`].
const EARLIER_GROUPS_MAX: usize = 256;

/// Records the first lineage that is reported for each replaced group. `None` if nothing changes.
pub(crate) fn record_lineages(
    before: &CatalogState,
    lineages: &std::collections::BTreeMap<RaftGroupId, skein_raft::Lineage>,
) -> Option<CatalogState> {
    let mut state = before.clone();
    for (group, recorded) in state.ended.iter_mut().filter(|(_, recorded)| recorded.is_none()) {
        *recorded = lineages.get(group).cloned();
    }
    (state.ended != before.ended).then_some(state)
}

/// Starts the change to the queued target atlas once no other change is in progress, unless one of
/// the target's hosts has been forgotten in the meantime.
pub(crate) fn go_on(mut state: CatalogState, index: u64) -> CatalogState {
    if !state.atlas.is_settled() || state.resharding.is_some() {
        return state;
    }
    let Some(targets) = state.then.take() else { return state };
    let begun = match targets.len() == state.atlas.cohorts.len() {
        true => crate::content::put_hosts(&state, index, &targets),
        false => begin(&state, index, &targets).map(Some),
    };
    begun.ok().flatten().unwrap_or(state)
}

#[cfg(test)]
mod tests;
