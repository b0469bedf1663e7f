use super::*;
use crate::command::{Bootstrap, Command, Request, Step, StepFrom};
use crate::content::Content;
use crate::state::BootstrapId;
use crate::state::resharding::SliceMove;
use proptest::prelude::*;
use skein_model::Slice;
use std::assert_matches;

fn set(hosts: &[u64]) -> BTreeSet<HostId> {
    hosts.iter().copied().map(HostId).collect()
}

fn targets(cohorts: &[&[u64]]) -> Vec<Cohort> {
    cohorts.iter().map(|hosts| Cohort::Settled { hosts: set(hosts) }).collect()
}

/// The catalog content and its log index.
struct Replica(Content, u64);

impl Replica {
    fn bootstrapped(cohorts: &[&[u64]]) -> Replica {
        let mut replica = Replica(Content::default(), 0);
        let bootstrap = Bootstrap {
            cell_version: Default::default(),
            bootstrap_id: BootstrapId(7),
            cohorts: targets(cohorts),
            atlas_version: 1,
            schema_version: 0,
            schema: String::new(),
            members: (1..=7).map(|id| (HostId(id), StoreId(100 + id))).collect(),
            opened: true,
        };
        replica.command(Command::Bootstrap(bootstrap)).unwrap();
        replica
    }

    fn command(&mut self, command: Command) -> Result<bool, Refusal> {
        let before = self.0.clone();
        self.1 += 1;
        let request =
            Request { id: u128::from(self.1) << 64, after: self.1, again: false, by: None, command };
        // Round-trip the request through the log encoding.
        let request = Request::decode(&request.encode().unwrap()).unwrap();
        let result = self.0.apply(self.1, &request);
        if result.is_err() {
            assert_eq!(self.0, before, "a refusal changes nothing");
        }
        self.0.state.check().unwrap();
        let kept = postcard::to_vec(&self.0).unwrap();
        assert_eq!(postcard::from_bytes::<Content>(&kept).as_ref(), Ok(&self.0));
        result.map(|outcome| outcome.changed)
    }

    fn put(&mut self, cohorts: &[&[u64]]) -> Result<bool, Refusal> {
        self.command(Command::PutCohorts { targets: targets(cohorts), if_version: None })
    }

    fn state(&self) -> &CatalogState {
        &self.0.state
    }

    fn change(&self) -> &Resharding {
        self.state().resharding.as_ref().expect("the number changes")
    }

    fn step(&mut self, fill: impl FnOnce(&Resharding, &mut ReshardStep)) -> Result<bool, Refusal> {
        let change = self.change().clone();
        let mut step = ReshardStep { since: change.since, ..ReshardStep::default() };
        fill(&change, &mut step);
        self.command(Command::Reshard(step))
    }

    fn set_out(&mut self) {
        self.step(|change, step| {
            step.begun = change.cohorts.iter().map(|it| it.group).collect();
            step.known = true;
        })
        .unwrap();
        assert_eq!(self.change().phase, ReshardPhase::Moving);
    }

    fn open(&mut self, slice_moves: &[u32]) -> Result<bool, Refusal> {
        self.step(|_, step| step.opened = slice_moves.to_vec())
    }

    fn drop_all(&mut self) -> Result<bool, Refusal> {
        self.step(|change, step| step.dropped = change.cohorts.iter().map(|it| it.group).collect())
    }

    /// Completes the move of cohort 0, which includes moving the catalog.
    fn settle(&mut self) {
        let CohortFacts { group, since, .. } = self.state().cohorts[0];
        let step = Step { group, since, from: StepFrom::Moving };
        self.command(Command::Advance { opened: vec![], steps: vec![step] }).unwrap();
    }

    /// The Raft group that serves each of eight slices.
    fn groups(&self) -> Vec<u64> {
        let owner = |it: &SliceMove| if it.opened { it.to } else { it.from };
        let mut owners: Vec<_> = self.state().slice_moves().iter().map(owner).collect();
        if owners.is_empty() {
            owners.extend(self.state().cohorts.iter().map(|it| it.group));
        }
        (0..8).map(|hash| owners[hash % owners.len()].0).collect()
    }
}

#[test]
fn the_group_of_a_new_cohort_can_be_replaced_only_before_rows_move() {
    let mut replica = Replica::bootstrapped(&[&[1, 2, 3]]);
    replica.put(&[&[1], &[2]]).unwrap();
    let begun = vec![RaftGroupId(2), RaftGroupId(3)];
    replica.step(|_, step| step.begun = begun.clone()).unwrap();
    let replace = |replica: &mut Replica, group| replica.command(Command::ReplaceGroup(RaftGroupId(group)));
    assert_eq!([1, 2, 2].map(|group| replace(&mut replica, group).unwrap()), [false, true, false]);
    assert_eq!(replica.change().cohorts[0].group, RaftGroupId(4));
    let late_report = replica.step(|_, step| (step.begun, step.known) = (begun, true));
    assert_eq!(late_report, Err(Refusal::NothingToAdvance));
    replica.set_out();
    assert_eq!(replace(&mut replica, 4), Ok(false));
}

#[test]
fn one_cohort_becomes_four_part_by_part() {
    let mut replica = Replica::bootstrapped(&[&[1, 2, 3]]);
    assert!(replica.put(&[&[1], &[2], &[3], &[4, 5, 6]]).unwrap());
    let slices: Vec<_> =
        replica.state().slice_moves().iter().map(|it| (it.slice, it.from.0, it.to.0)).collect();
    let slice = |number| Slice::new(number, 4).unwrap();
    assert_eq!(slices, [(slice(0), 1, 2), (slice(1), 1, 3), (slice(2), 1, 4), (slice(3), 1, 5)]);
    let shown = replica.state().shown_atlas();
    assert_eq!(shown.cohorts[3], Cohort::Issuing { origin: set(&[1, 2, 3]), target: set(&[4, 5, 6]) });
    // The resharding does not advance until all groups are initialised and all peers know of it.
    replica.step(|change, step| step.begun = vec![change.cohorts[0].group]).unwrap();
    assert_eq!(replica.step(|_, step| step.known = true), Err(Refusal::NothingToAdvance));
    replica.set_out();
    replica.open(&[2]).unwrap();
    assert_eq!(replica.groups(), [1, 1, 4, 1, 1, 1, 4, 1]);
    let shown = replica.state().shown_atlas();
    assert_eq!(shown.cohorts[2], Cohort::Settled { hosts: set(&[3]) });
    assert_eq!(shown.cohorts[1], Cohort::Moving { origin: set(&[1, 2, 3]), target: set(&[2]) });
    replica.open(&[0, 1, 3]).unwrap();
    assert_eq!(replica.state().resharding, None);
    assert_eq!(replica.groups(), [2, 3, 4, 5, 2, 3, 4, 5]);
    // Cohort 0 remains unsettled until the catalog has moved to its hosts.
    assert!(!replica.state().atlas.is_settled());
    replica.settle();
    assert_eq!(replica.state().atlas.cohorts, targets(&[&[1], &[2], &[3], &[4, 5, 6]]));
    assert_eq!(replica.state().cohorts_wanted, 4);
}

#[test]
fn four_cohorts_become_one_on_hosts_that_are_known() {
    let mut replica = Replica::bootstrapped(&[&[1], &[2], &[3], &[4]]);
    assert_eq!(replica.put(&[&[9]]), Err(Refusal::UnknownHosts { hosts: set(&[9]) }));
    replica.put(&[&[5, 6, 7]]).unwrap();
    replica.set_out();
    let slice_moves: Vec<_> =
        replica.state().slice_moves().iter().map(|it| (it.slice == it.of, it.to.0)).collect();
    assert_eq!(slice_moves, [(true, 5); 4]);
    replica.open(&[3, 0]).unwrap();
    assert_eq!(replica.groups(), [5, 2, 3, 5, 5, 2, 3, 5]);
    replica.open(&[1, 2]).unwrap();
    assert_eq!(replica.groups(), [5; 8]);
    assert_eq!(replica.state().cohorts[0].founders.len(), 3);
}

#[test]
fn while_hosts_move_another_number_waits_until_they_are_where_they_were() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    assert!(replica.put(&[&[1, 2, 3]]).unwrap());
    assert!(replica.put(&[&[2], &[1]]).unwrap());
    assert!(!replica.put(&[&[2], &[1]]).unwrap());
    let back = Cohort::Returning { hosts: set(&[1]), from: set(&[1, 2, 3]) };
    assert_eq!(
        (&replica.state().atlas.cohorts[..], replica.state().resharding.as_ref()),
        (&[back][..], None)
    );
    let stale = Command::PutCohorts { targets: targets(&[&[1], &[1]]), if_version: Some(1) };
    assert_matches!(replica.command(stale), Err(Refusal::Stale { .. }));
    replica.settle();
    assert_eq!(replica.change().cohorts[0].hosts, set(&[2]));
    // Cohort 0 remains unsettled until the catalog has moved to its hosts.
    replica.set_out();
    replica.open(&[0, 1]).unwrap();
    let first = Cohort::Moving { origin: set(&[1]), target: set(&[2]) };
    assert_eq!(replica.state().atlas.cohorts, [first, targets(&[&[1]]).remove(0)]);
}

#[test]
fn a_target_that_was_to_come_next_is_replaced_by_a_newer_one() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    assert!(replica.put(&[&[1, 2, 3]]).unwrap());
    assert!(replica.put(&[&[2], &[1]]).unwrap());
    assert!(replica.put(&[&[1]]).unwrap());
    assert_eq!(replica.state().then, None);
}

#[test]
fn what_is_cancelled_before_anything_arrived_is_as_if_it_had_never_been() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    replica.set_out();
    let late = replica.change().since;
    replica.put(&[&[1]]).unwrap();
    assert_eq!(replica.change().phase, ReshardPhase::Cancelled);
    // Reports about the previous phase are ignored.
    let step =
        ReshardStep { since: late, dropped: vec![RaftGroupId(2), RaftGroupId(3)], ..ReshardStep::default() };
    assert_eq!(replica.command(Command::Reshard(step)), Err(Refusal::NothingToAdvance));
    replica.step(|_, step| step.dropped = vec![RaftGroupId(2)]).unwrap();
    replica.drop_all().unwrap();
    assert_eq!((replica.state().resharding.as_ref(), replica.groups()), (None, vec![1; 8]));
    assert_eq!(replica.state().atlas.cohorts, targets(&[&[1]]));
    // A different target is assigned new Raft groups.
    replica.put(&[&[1], &[2]]).unwrap();
    assert_eq!(replica.change().cohorts[0].group, RaftGroupId(4));
}

#[test]
fn what_has_arrived_is_not_cancelled_and_the_next_target_follows_it() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    replica.set_out();
    replica.put(&[&[3], &[3], &[3], &[3]]).unwrap();
    assert_eq!(replica.change().phase, ReshardPhase::Cancelled);
    replica.open(&[1]).unwrap();
    assert_eq!(replica.change().phase, ReshardPhase::Moving);
    replica.open(&[0]).unwrap();
    // The cell reshards directly from two cohorts to four.
    let froms: Vec<_> = replica.state().slice_moves().iter().map(|it| (it.from.0, it.to.0)).collect();
    assert_eq!(froms, [(2, 4), (3, 5), (2, 6), (3, 7)]);
    // A target with the same cohort count results in a move between hosts.
    replica.set_out();
    replica.open(&[0]).unwrap();
    replica.put(&[&[5], &[5], &[5], &[5]]).unwrap();
    assert_eq!(replica.change().phase, ReshardPhase::Moving);
    replica.open(&[1, 2, 3]).unwrap();
    assert_eq!(replica.state().resharding, None);
    replica.settle();
    assert_eq!(replica.state().atlas.cohorts[0], Cohort::Issuing { origin: set(&[3]), target: set(&[5]) });
}

#[test]
fn the_old_cohorts_come_back_though_something_had_arrived_when_they_were_wished_for() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    replica.set_out();
    replica.put(&[&[1]]).unwrap();
    // A delayed report for a slice that was opened earlier.
    replica.open(&[1]).unwrap();
    assert_eq!(replica.change().phase, ReshardPhase::Moving);
    replica.open(&[0]).unwrap();
    assert_eq!(replica.change().cohorts.len(), 1);
    replica.set_out();
    replica.open(&[0, 1]).unwrap();
    assert_eq!(replica.state().atlas.cohorts, targets(&[&[1]]));
}

#[test]
fn a_host_that_a_cohort_to_be_needs_is_not_forgotten() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[2], &[3, 4, 5]]).unwrap();
    assert!(replica.command(Command::Forget { host: HostId(4) }).is_ok());
    assert_matches!(replica.command(Command::Forget { host: HostId(5) }), Err(Refusal::LastCopies { .. }));
    assert!(replica.command(Command::Forget { host: HostId(6) }).is_ok());
    // The host may replace its directory, because the Raft group is not initialised yet and has no
    // other initial member.
    assert!(replica.command(Command::Forget { host: HostId(2) }).is_ok());
    replica.command(Command::Join { host: HostId(2), store: StoreId(9) }).unwrap();
    assert_eq!(replica.change().cohorts[0].founders, BTreeMap::from([(HostId(2), StoreId(9))]));
    replica.set_out();
    assert_matches!(replica.command(Command::Forget { host: HostId(2) }), Err(Refusal::LastCopies { .. }));
}

#[test]
fn a_cohort_to_be_that_lost_its_only_directory_begins_anew_under_another_number() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    let old = replica.change().cohorts[1].group;
    replica.step(|_, step| step.begun = vec![old]).unwrap();
    replica.command(Command::Forget { host: HostId(2) }).unwrap();
    assert!(!replica.change().cohorts[1].begun);
    // A delayed report about the group in the lost directory is rejected.
    assert_eq!(replica.step(|_, step| step.begun = vec![old]), Err(Refusal::NothingToAdvance));
    replica.command(Command::Join { host: HostId(2), store: StoreId(9) }).unwrap();
    assert!(!replica.change().cohorts[1].begun);
    replica.set_out();
    replica.open(&[0, 1]).unwrap();
    assert_eq!(replica.state().resharding, None);
}

#[test]
fn a_cohort_to_be_that_is_gone_does_not_keep_a_change_from_being_cancelled() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    replica.set_out();
    assert_matches!(replica.command(Command::Forget { host: HostId(2) }), Err(Refusal::LastCopies { .. }));
    replica.put(&[&[1], &[3]]).unwrap();
    replica.command(Command::Forget { host: HostId(2) }).unwrap();
    assert!(replica.change().cohorts[1].is_lost());
    // The imported rows were lost with their host, so the slice can no longer be reported as moved.
    assert_eq!(replica.open(&[1]), Err(Refusal::NothingToAdvance));
    replica.drop_all().unwrap();
    assert_eq!(replica.change().cohorts[1].hosts, set(&[3]), "the wish after it");
}

#[test]
fn a_part_that_arrived_is_told_twice_and_counts_for_one_change_only() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put(&[&[1], &[2]]).unwrap();
    replica.set_out();
    replica.open(&[0]).unwrap();
    replica.put(&[&[1], &[2], &[3], &[4]]).unwrap();
    let last = ReshardStep { since: replica.change().since, opened: vec![1], ..ReshardStep::default() };
    replica.command(Command::Reshard(last.clone())).unwrap();
    assert_eq!((replica.change().phase, replica.change().cohorts.len()), (ReshardPhase::Issuing, 4));
    // The first attempt was presumed lost and was retried, so both are in the log.
    assert_eq!(replica.command(Command::Reshard(last)), Err(Refusal::NothingToAdvance));
    replica.set_out();
    assert_eq!(replica.groups(), [2, 3, 2, 3, 2, 3, 2, 3]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn whatever_is_wished_for_and_reported_the_catalog_is_sound_and_comes_to_rest(
        steps in prop::collection::vec((0..6u8, 0..3u32, 0..8u64), 0..60),
    ) {
        let mut replica = Replica::bootstrapped(&[&[1], &[2]]);
        for (what, log, number) in steps {
            let count = 1usize << log;
            let changing = replica.state().resharding.is_some();
            let _ = match what {
                0 => {
                    let hosts = [1 + number % 5];
                    replica.put(&vec![&hosts[..]; count])
                }
                1 if changing => replica.step(|change, step| {
                    step.begun = change.cohorts.iter().map(|it| it.group).collect();
                    step.known = number % 2 == 0;
                }),
                2 | 3 if changing => replica.open(&[number as u32]),
                4 if changing => replica.step(|change, step| {
                    step.dropped = change.cohorts.iter().take(number as usize).map(|it| it.group).collect();
                }),
                _ => Ok(false),
            };
        }
        for _ in 0..8 {
            if replica.state().resharding.is_none() {
                break;
            }
            let _ = replica.drop_all();
            if replica.state().resharding.is_some() {
                let _ = replica.step(|change, step| {
                    step.begun = change.cohorts.iter().map(|it| it.group).collect();
                    step.known = true;
                });
            }
            if replica.state().resharding.is_some() {
                let _ = replica.open(&[0, 1, 2, 3]);
            }
        }
        prop_assert_eq!(&replica.state().resharding, &None);
    }
}
