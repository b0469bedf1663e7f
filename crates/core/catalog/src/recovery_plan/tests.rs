use super::*;
use skein_api::recovery::RecoveryAction::{Discard, Force, NoCopy, Undecided};
use skein_api::recovery::ReplicaCondition::{Damaged, Discarded, Diverged, RolledBack, Sound};
use skein_api::recovery::TERM_GAP;
use skein_model::ReplicaId;
use skein_raft::Lineage;

const COHORT: RaftGroupId = RaftGroupId::FIRST;
/// Test logs, given as the number of entries in each term. `ORIGINAL` and `FORK` both extend `OLD`.
const OLD: &[(u64, u64)] = &[(1, 10)];
const ORIGINAL: &[(u64, u64)] = &[(1, 20)];
const FORK: &[(u64, u64)] = &[(1, 10), (2, 30)];

type Replica = (u64, ReplicaCondition, &'static [(u64, u64)]);

/// Plans recovery for a group on hosts 1, 2 and 3, where only `replicas` are reachable.
fn planned(group: RaftGroupId, replicas: &[Replica], keep: Option<u64>) -> RecoveryPlan {
    let hosts: BTreeSet<HostId> = [1, 2, 3].map(HostId).into();
    let expected = [ExpectedGroup { group, name: "a group".into(), hosts: hosts.clone() }];
    plan(&expected, &hosts, &reports(group, replicas), keep.map(HostId).as_slice())
}

fn reports(group: RaftGroupId, replicas: &[Replica]) -> ReplicaReports {
    let hosts: BTreeSet<HostId> = [1, 2, 3].map(HostId).into();
    let report = |(host, condition, log): &Replica| {
        let committed = Lineage::of_terms(log);
        let summary = log.last().map(|(term, _)| ReplicaSummary {
            replica_id: ReplicaId(*host),
            term: *term,
            last: (*term, committed.end()),
            committed,
            voters: vec![[1, 2, 3].map(ReplicaId).into()],
            hosts: hosts.clone(),
        });
        (HostId(*host), [(group, ReplicaReport { condition: *condition, summary, ceiling: None })].into())
    };
    replicas.iter().map(report).collect()
}

/// The action, the discarded hosts and the excluded hosts.
fn decisions(plan: &RecoveryPlan) -> (RecoveryAction, Vec<u64>, Vec<u64>) {
    let discarded = plan.groups[0].discarded().map(|host| host.0).collect();
    (plan.groups[0].action, discarded, plan.excluded.iter().map(|host| host.0).collect())
}

fn force(source: u64) -> RecoveryAction {
    Force { source: HostId(source) }
}

#[test]
fn a_group_with_a_sound_majority_is_left_alone() {
    for replicas in [
        &[(1, Sound, ORIGINAL), (2, Sound, OLD)][..],
        &[(1, Sound, ORIGINAL), (2, Sound, OLD), (3, RolledBack, OLD)],
        &[(1, Discarded, ORIGINAL), (2, Sound, FORK), (3, Sound, FORK)],
    ] {
        let plan = planned(COHORT, replicas, Some(1));
        assert!(plan.groups.is_empty() && plan.excluded.is_empty() && plan.obstacle().is_none(), "{plan:?}");
    }
}

#[test]
fn the_most_complete_replica_continues_and_unreachable_hosts_are_excluded() {
    let plan = planned(COHORT, &[(2, Sound, OLD)], None);
    assert_eq!(decisions(&plan), (force(2), vec![], vec![1, 3]));
    let plan = planned(COHORT, &[(2, Sound, OLD), (3, RolledBack, ORIGINAL)], None);
    assert_eq!(decisions(&plan), (force(3), vec![], vec![1]));
    assert_eq!((plan.obstacle(), plan.groups[0].forced_term()), (None, 1 + TERM_GAP));
}

#[test]
fn a_damaged_replica_continues_only_on_request_or_as_the_last_one() {
    let replicas = [(1, Damaged, ORIGINAL), (2, Sound, OLD)];
    assert_eq!(decisions(&planned(COHORT, &replicas, None)), (force(2), vec![1], vec![3]));
    assert_eq!(decisions(&planned(COHORT, &replicas, Some(1))), (force(1), vec![], vec![3]));
    assert_eq!(decisions(&planned(COHORT, &replicas[..1], None)).0, force(1));
    let unreadable = planned(COHORT, &[(1, Damaged, &[])], None);
    assert_eq!(decisions(&unreadable), (NoCopy, vec![], vec![]));
    assert!(unreadable.obstacle().is_some());
}

#[test]
fn the_operator_chooses_between_conflicting_writes() {
    let replicas = [(1, Diverged, ORIGINAL), (2, Sound, FORK), (3, Sound, FORK)];
    for keep in [None, Some(9)] {
        let plan = planned(COHORT, &replicas, keep);
        assert_eq!(decisions(&plan), (Undecided, vec![], vec![]));
        assert!(plan.obstacle().unwrap().contains("--keep"));
    }
    assert_eq!(decisions(&planned(COHORT, &replicas, Some(1))), (force(1), vec![2, 3], vec![]));
    assert_eq!(decisions(&planned(COHORT, &replicas, Some(3))), (Discard, vec![1], vec![]));
    assert_eq!(decisions(&planned(RaftGroupId::CATALOG, &replicas, Some(3))), (force(2), vec![1, 3], vec![]));
}

#[test]
fn a_conflict_is_found_before_any_replica_has_noticed_it() {
    let replicas = [(1, Sound, ORIGINAL), (2, RolledBack, FORK), (3, RolledBack, OLD)];
    assert_eq!(decisions(&planned(COHORT, &replicas, None)).0, Undecided);
    assert_eq!(decisions(&planned(COHORT, &replicas, Some(3))).0, Undecided, "it is on neither side");
    assert_eq!(decisions(&planned(COHORT, &replicas, Some(1))).0, force(1));
}

#[test]
fn the_id_changes_with_the_decisions_but_not_with_further_writes() {
    let id = |replicas: &[Replica]| planned(COHORT, replicas, None).id;
    assert_eq!(id(&[(1, Sound, OLD)]), id(&[(1, Sound, ORIGINAL)]));
    assert_ne!(id(&[(1, Sound, OLD)]), id(&[(1, Sound, OLD), (2, RolledBack, OLD)]));
}

#[test]
fn the_first_host_to_keep_that_has_a_replica_decides() {
    let hosts: BTreeSet<HostId> = [1, 2, 3].map(HostId).into();
    let expected = [ExpectedGroup { group: COHORT, name: "a group".into(), hosts: hosts.clone() }];
    let reports = reports(COHORT, &[(1, Diverged, ORIGINAL), (2, Sound, FORK), (3, Sound, FORK)]);
    let action = |keep: [u64; 3]| plan(&expected, &hosts, &reports, &keep.map(HostId)).groups[0].action;
    assert_eq!((action([4, 1, 2]), action([4, 2, 1])), (force(1), Discard));
}

#[test]
fn a_forced_catalog_excludes_every_unreachable_member() {
    let members = [1, 2, 3, 4].map(HostId).into();
    for (group, excluded) in [(COHORT, vec![2, 3]), (RaftGroupId::CATALOG, vec![2, 3, 4])] {
        let expected = [ExpectedGroup { group, name: "a group".into(), hosts: [1, 2, 3].map(HostId).into() }];
        let plan = plan(&expected, &members, &reports(group, &[(1, Sound, OLD)]), &[]);
        assert_eq!(decisions(&plan).2, excluded);
    }
}

#[test]
fn a_diverged_replica_of_a_replaced_cohort_is_discarded_only_with_consent() {
    let expected = [ExpectedGroup { group: COHORT, name: "a group".into(), hosts: BTreeSet::new() }];
    let planned = |condition, keep: &[HostId]| {
        plan(&expected, &BTreeSet::new(), &reports(COHORT, &[(1, condition, ORIGINAL)]), keep)
    };
    assert!(planned(Sound, &[]).groups.is_empty());
    for keep in [&[][..], &[HostId(1)]] {
        assert!(planned(Diverged, keep).obstacle().unwrap().contains("resharding"));
    }
    assert_eq!(decisions(&planned(Diverged, &[HostId(2)])), (Discard, vec![1], vec![]));
}

#[test]
fn a_replica_that_the_discarded_side_has_refilled_conflicts_with_the_kept_one() {
    for (third, conflicts) in [(FORK, true), (OLD, false), (&[], false)] {
        let reports = reports(COHORT, &[(1, Sound, ORIGINAL), (2, Discarded, FORK), (3, Sound, third)]);
        let hosts: Vec<_> = conflicting_with(HostId(1), COHORT, &reports).iter().map(|it| it.0.0).collect();
        assert_eq!(hosts, if conflicts { vec![3] } else { vec![] });
    }
}
