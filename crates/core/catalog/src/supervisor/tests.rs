//! Tests cohort moves from start to finish, including interruptions.

use super::*;
use crate::{Bootstrap, BootstrapId, Content, Refusal, Request};
use proptest::prelude::*;

fn set(hosts: &[u64]) -> BTreeSet<HostId> {
    hosts.iter().copied().map(HostId).collect()
}

fn settled(hosts: &[u64]) -> Cohort {
    Cohort::Settled { hosts: set(hosts) }
}

/// A catalog, and what its leader has observed. Host N has the directory 100 + N.
struct TestCatalog {
    content: Content,
    observed: Observed,
    index: u64,
}

impl TestCatalog {
    /// A bootstrapped cell of hosts 1..=9.
    fn with(cohorts: &[&[u64]]) -> TestCatalog {
        let mut test = TestCatalog { content: Content::default(), observed: Observed::default(), index: 0 };
        test.command(Command::Bootstrap(Bootstrap {
            cell_version: Default::default(),
            bootstrap_id: BootstrapId(7),
            cohorts: cohorts.iter().map(|hosts| settled(hosts)).collect(),
            atlas_version: 1,
            schema_version: 0,
            schema: String::new(),
            members: (1..=9).map(|id| (HostId(id), StoreId(100 + id))).collect(),
            opened: false,
        }));
        test
    }

    fn command(&mut self, command: Command) {
        self.index += 1;
        let request =
            Request { id: self.index.into(), after: self.index - 1, again: false, by: None, command };
        self.content.apply(self.index, &request).unwrap();
    }

    fn put(&mut self, cohorts: &[&[u64]]) {
        let targets = cohorts.iter().map(|hosts| settled(hosts)).collect();
        self.command(Command::PutCohorts { targets, if_version: None });
    }

    fn cohort(&self, position: usize) -> &Cohort {
        &self.content.state.atlas.cohorts[position]
    }

    fn all_see(&mut self, hosts: &[u64]) {
        let version = self.content.state.version;
        hosts.iter().for_each(|id| self.observed.saw(HostId(*id), version));
    }

    /// Simulates a report from the cohort's leader, using the newest catalog, that its Raft group
    /// is on `hosts`. For cohort 0, also reports that the catalog has moved to those hosts.
    fn reports(&mut self, position: usize, hosts: Option<&[u64]>) -> Report {
        let report = self.reports_rows(position, hosts);
        if position == 0 {
            self.observed.report(Report { group: RaftGroupId::CATALOG, ..report.clone() });
        }
        report
    }

    fn reports_rows(&mut self, position: usize, hosts: Option<&[u64]>) -> Report {
        let report = Report {
            group: self.content.state.cohorts[position].group,
            term: 1,
            catalog: self.content.state.version,
            settled_at: hosts.map(|hosts| hosts.iter().map(|id| (HostId(*id), StoreId(100 + id))).collect()),
            opened: Vec::new(),
            dropped: None,
        };
        self.observed.report(report.clone());
        report
    }

    /// Runs the supervisor once. Returns whether it issued a command.
    fn step(&mut self) -> bool {
        let command = next_command(&self.content.state, &self.observed);
        let acts = command.is_some();
        if let Some(command) = command {
            self.command(command);
        }
        acts
    }

    fn is_issuing(&self, position: usize) -> bool {
        matches!(self.cohort(position), Cohort::Issuing { .. })
    }

    fn is_moving(&self, position: usize) -> bool {
        matches!(self.cohort(position), Cohort::Moving { .. })
    }

    fn is_returning(&self, position: usize) -> bool {
        matches!(self.cohort(position), Cohort::Returning { .. })
    }

    fn lingering_voters(&self, position: usize) -> &BTreeSet<HostId> {
        &self.content.state.cohorts[position].lingering_voters
    }

    /// Whether the host may be forgotten. Changes nothing.
    fn may_forget(&self, host: u64) -> Result<(), Refusal> {
        let mut content = self.content.clone();
        let command = Command::Forget { host: HostId(host) };
        let request = Request { id: u128::MAX, after: self.index, again: false, by: None, command };
        content.apply(self.index + 1, &request).map(drop)
    }
}

#[test]
fn a_settled_cell_needs_nothing_once_its_groups_have_opened() {
    let mut test = TestCatalog::with(&[&[1], &[1]]);
    assert!(!test.step(), "no peer has reported");
    test.reports(0, Some(&[1]));
    test.reports(1, None);
    assert!(test.step());
    assert!(test.content.state.cohorts.iter().all(|cohort| cohort.opened));
    assert!(!test.step());
}

#[test]
fn a_move_goes_from_issuing_to_moving_to_settled() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.put(&[&[1, 2, 3]]);
    test.all_see(&[1]);
    assert!(!test.step(), "the target has no quorum");
    test.all_see(&[2]);
    assert!(test.step());
    assert!(test.is_moving(0));
    test.reports(0, None);
    assert!(test.step(), "the group has opened");
    assert!(!test.step(), "its members are changing");
    test.reports(0, Some(&[1]));
    assert!(!test.step(), "its members have not changed");
    test.reports(0, Some(&[1, 2, 3]));
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[1, 2, 3]));
    assert_eq!(test.content.state.atlas.version, 4);
    assert!(!test.step());
}

#[test]
fn moves_begin_only_when_a_quorum_of_every_cohort_knows() {
    let mut test = TestCatalog::with(&[&[1], &[4, 5, 6]]);
    test.put(&[&[2], &[4, 5, 6]]);
    test.all_see(&[1, 2, 4]);
    assert!(!test.step());
    test.all_see(&[6]);
    assert!(test.step());
    assert!(test.is_moving(0));
    assert_eq!(*test.cohort(1), settled(&[4, 5, 6]));
}

#[test]
fn having_seen_an_older_catalog_does_not_count() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.all_see(&[1, 2, 3]);
    test.put(&[&[1, 2, 3]]);
    assert!(!test.step());
    // An unrelated catalog change (here, to the schema) does not require the peers to confirm the
    // move again.
    test.all_see(&[1, 2, 3]);
    test.command(Command::PutSchema {
        text: "table a { id: 1; };".into(),
        if_version: None,
        now: Default::default(),
    });
    assert!(test.step());
    assert!(test.is_moving(0));
}

#[test]
fn a_report_from_before_the_move_does_not_end_it() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.put(&[&[2]]);
    test.all_see(&[1, 2]);
    assert!(test.step());
    let arrived = test.reports(0, Some(&[2]));
    // The move is cancelled, reverted by the Raft group and then requested again, all before the
    // supervisor notices.
    test.observed = Observed::default();
    test.put(&[&[1]]);
    assert!(test.is_returning(0));
    test.reports(0, Some(&[1]));
    test.step();
    assert_eq!(*test.cohort(0), settled(&[1]));
    test.observed = Observed::default();
    test.put(&[&[2]]);
    test.all_see(&[1, 2]);
    assert!(test.step());
    assert!(test.is_moving(0));
    test.observed.report(arrived);
    assert!(!test.step());
    assert!(test.is_moving(0), "the report is about the move that was cancelled");
    test.reports(0, Some(&[2]));
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[2]));
}

#[test]
fn a_move_that_is_aimed_elsewhere_is_issued_anew_and_ends_at_its_new_target() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.put(&[&[2]]);
    test.all_see(&[1, 2, 3]);
    test.step();
    test.put(&[&[3]]);
    assert!(test.is_issuing(0));
    test.reports(0, Some(&[2]));
    test.step();
    assert!(test.is_issuing(0), "who saw the first aim has not seen the second");
    test.all_see(&[1, 3]);
    assert!(test.step());
    assert!(test.is_moving(0));
    assert!(!test.step(), "it is at the old target");
    test.reports(0, Some(&[3]));
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[3]));
}

#[test]
fn many_cohorts_move_at_once_and_each_ends_by_itself() {
    let before: Vec<&[u64]> = vec![&[1, 2, 3]; 64];
    let after: Vec<&[u64]> = vec![&[3, 4, 5]; 64];
    let mut test = TestCatalog::with(&before);
    test.put(&after);
    test.all_see(&[1, 2, 3, 4]);
    assert!(test.step());
    assert!((0..64).all(|position| test.is_moving(position)), "one command moves all");
    for position in 0..64 {
        test.reports(position, if position % 2 == 0 { Some(&[3, 4, 5]) } else { None });
    }
    assert!(test.step());
    for position in 0..64 {
        assert_eq!(test.is_moving(position), position % 2 == 1, "{position}");
    }
}

#[test]
fn a_host_that_came_back_with_another_directory_is_not_where_the_rows_went() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[3, 4, 5]]);
    test.all_see(&[1, 2, 3, 4, 5]);
    test.step();
    test.command(Command::Forget { host: HostId(5) });
    test.reports(0, Some(&[3, 4, 5]));
    test.step();
    assert!(test.is_moving(0), "5 is not known by any directory");
    test.command(Command::Join { host: HostId(5), store: StoreId(205) });
    assert!(!test.step(), "the report names the lost directory");
    let mut report = test.reports(0, Some(&[3, 4, 5]));
    report.settled_at.as_mut().unwrap().insert(HostId(5), StoreId(205));
    test.observed.report(Report { group: RaftGroupId::CATALOG, ..report.clone() });
    test.observed.report(report);
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[3, 4, 5]));
}

#[test]
fn a_deposed_leaders_report_does_not_replace_its_successors() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[3, 4, 5]]);
    test.all_see(&[1, 2, 3, 4, 5]);
    test.step();
    let mut old = test.reports(0, Some(&[3, 4, 5]));
    let mut new = old.clone();
    (old.term, new.term) = (1, 2);
    new.settled_at = None;
    test.observed.report(new);
    test.observed.report(old);
    test.step();
    assert!(test.is_moving(0));
}

#[test]
fn a_step_that_a_change_of_the_atlas_overtook_is_left_out() {
    let mut test = TestCatalog::with(&[&[1], &[1]]);
    test.put(&[&[2], &[2]]);
    test.all_see(&[1, 2]);
    let late = next_command(&test.content.state, &test.observed).unwrap();
    test.put(&[&[1], &[2]]);
    test.command(late);
    assert!(test.is_returning(0), "cancelled");
    assert!(test.is_moving(1), "not concerned by that");
}

#[test]
fn a_move_that_is_cancelled_is_settled_when_nobody_else_has_a_vote() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[3, 4, 5]]);
    test.all_see(&[1, 2, 3, 4, 5]);
    test.step();
    let before = test.reports(0, Some(&[1, 2, 3]));
    test.step();
    test.put(&[&[1, 2, 3]]);
    assert!(test.is_returning(0));
    test.observed.report(before);
    assert!(!test.step(), "where its members were before it was cancelled, they need not be now");
    test.reports(0, None);
    assert!(!test.step(), "its members are changing");
    test.reports(0, Some(&[3, 4, 5]));
    assert!(!test.step(), "it had arrived before its leader heard");
    test.reports(0, Some(&[1, 2, 3]));
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[1, 2, 3]));
}

#[test]
fn cohort_0_is_settled_only_when_the_catalog_is_where_its_rows_are() {
    let mut test = TestCatalog::with(&[&[1], &[1]]);
    test.put(&[&[2], &[2]]);
    test.all_see(&[1, 2]);
    test.step();
    test.reports_rows(0, Some(&[2]));
    test.reports_rows(1, Some(&[2]));
    assert!(test.step());
    assert!(test.is_moving(0), "the catalog has not been heard of");
    assert_eq!(*test.cohort(1), settled(&[2]), "it is kept by the hosts of cohort 0");
    let mut catalog = Report { group: RaftGroupId::CATALOG, ..test.reports_rows(0, Some(&[1])) };
    test.observed.report(catalog.clone());
    test.reports_rows(0, Some(&[2]));
    assert!(!test.step());
    catalog.settled_at = Some(BTreeMap::from([(HostId(2), StoreId(102))]));
    test.observed.report(catalog);
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[2]));
}

#[test]
fn the_catalog_of_a_large_cohort_is_at_the_first_of_its_hosts() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.put(&[&[1, 2, 3, 4, 5, 6, 7]]);
    test.all_see(&[1, 2, 3, 4, 5, 6, 7]);
    test.step();
    let all = test.reports(0, Some(&[1, 2, 3, 4, 5, 6, 7]));
    test.step();
    assert!(test.is_moving(0), "the catalog does not have seven members");
    let mut few = Report { group: RaftGroupId::CATALOG, ..all };
    few.settled_at.as_mut().unwrap().retain(|host, _| host.0 <= 5);
    test.observed.report(few);
    assert!(test.step());
    assert_eq!(*test.cohort(0), settled(&[1, 2, 3, 4, 5, 6, 7]));
}

#[test]
fn whoever_may_still_vote_cannot_be_forgotten_and_can_when_the_atlas_has_settled() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[4]]);
    test.all_see(&[1, 2, 3, 4]);
    test.step();
    test.put(&[&[1, 2, 3]]);
    let error = test.may_forget(4).unwrap_err();
    assert_eq!(error, Refusal::MayVote { host: HostId(4), cohort: 0 });
    assert!(error.to_string().contains("skein atlas watch"), "{error}");
    test.may_forget(5).unwrap();
    test.reports(0, Some(&[1, 2, 3]));
    test.step();
    test.may_forget(4).unwrap();
    test.may_forget(3).unwrap();
}

#[test]
fn of_a_cohort_that_replaces_a_host_a_minority_of_either_end_may_be_forgotten() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[1, 2, 4]]);
    test.all_see(&[1, 2, 4]);
    test.step();
    for host in [1, 2, 3, 4] {
        test.may_forget(host).unwrap();
    }
    test.command(Command::Forget { host: HostId(4) });
    assert_eq!(
        test.may_forget(3),
        Err(Refusal::MayVote { host: HostId(3), cohort: 0 }),
        "1, 2, 3, 4 may vote"
    );
    assert_eq!(test.may_forget(1), Err(Refusal::LastCopies { host: HostId(1), cohort: 0 }));
}

#[test]
fn a_host_that_is_to_hold_the_rows_can_be_forgotten_on_the_way_since_nothing_settles_without_it() {
    let mut test = TestCatalog::with(&[&[1]]);
    test.put(&[&[1, 2, 3]]);
    test.all_see(&[1, 2, 3]);
    test.step();
    assert!(test.is_moving(0));
    test.may_forget(2).unwrap();
    assert_eq!(test.may_forget(1), Err(Refusal::LastCopies { host: HostId(1), cohort: 0 }));
    // The same applies to a host whose earlier move was interrupted.
    test.put(&[&[1, 2, 4]]);
    assert_eq!(*test.lingering_voters(0), set(&[1, 2, 3]));
    test.may_forget(2).unwrap();
    assert_eq!(test.may_forget(3), Err(Refusal::MayVote { host: HostId(3), cohort: 0 }));
}

#[test]
fn hosts_of_moves_that_were_aimed_elsewhere_are_remembered_until_the_cohort_has_settled() {
    let mut test = TestCatalog::with(&[&[1, 2, 3]]);
    test.put(&[&[4]]);
    assert!(test.lingering_voters(0).is_empty());
    test.put(&[&[5]]);
    assert!(test.lingering_voters(0).is_empty(), "before the move has begun its members are where they were");
    test.all_see(&[1, 2, 3, 5]);
    test.step();
    test.put(&[&[6]]);
    assert_eq!(*test.lingering_voters(0), set(&[1, 2, 3, 5]));
    test.all_see(&[1, 2, 3, 6]);
    test.step();
    assert!(test.is_moving(0));
    for host in [1, 2, 3, 5] {
        assert_eq!(test.may_forget(host), Err(Refusal::MayVote { host: HostId(host), cohort: 0 }));
    }
    test.put(&[&[1, 2, 3]]);
    test.put(&[&[7]]);
    assert_eq!(*test.lingering_voters(0), set(&[1, 2, 3, 5, 6]));
    test.all_see(&[1, 2, 7]);
    test.step();
    test.reports(0, Some(&[7]));
    test.step();
    assert_eq!(*test.cohort(0), settled(&[7]));
    assert!(test.lingering_voters(0).is_empty());
    test.may_forget(5).unwrap();
}

#[test]
fn the_catalogs_majority_cannot_be_forgotten_though_its_cohort_has_more_hosts() {
    let mut test = TestCatalog::with(&[&[1, 2, 3, 4, 5, 6, 7]]);
    test.command(Command::Forget { host: HostId(1) });
    test.command(Command::Forget { host: HostId(2) });
    assert_eq!(test.may_forget(3), Err(Refusal::LastCopies { host: HostId(3), cohort: 0 }));
    test.may_forget(7).unwrap();
}

#[test]
fn strangers_do_not_fill_the_memory() {
    let mut test = TestCatalog::with(&[&[1]]);
    let report = Report::of(RaftGroupId(99), 1, 1, None);
    test.observed.report(report);
    (1000..2000).for_each(|id| test.observed.saw(HostId(id), 5));
    test.observed.saw(HostId(1), 5);
    test.observed.keep_only_known(&test.content.state);
    assert_eq!(test.observed.seen, BTreeMap::from([(HostId(1), 5)]));
    assert!(test.observed.reports.is_empty());
}

/// What may happen to a cell during a move.
#[derive(Debug, Clone)]
enum Event {
    Put(Vec<BTreeSet<HostId>>),
    See(u64),
    Report { position: usize, is_there: bool },
    NewLeader,
    Act,
}

fn event() -> impl Strategy<Value = Event> {
    let hosts = prop::sample::subsequence((1..=6).map(HostId).collect::<Vec<_>>(), 3);
    let hosts = prop_oneof![hosts, (1u64..=6).prop_map(|id| vec![HostId(id)])];
    let cohort = hosts.prop_map(|hosts| hosts.into_iter().collect::<BTreeSet<_>>());
    prop_oneof![
        1 => prop::collection::vec(cohort, 4).prop_map(Event::Put),
        6 => (1u64..=6).prop_map(Event::See),
        6 => (0usize..4, any::<bool>()).prop_map(|(position, is_there)| Event::Report { position, is_there }),
        1 => Just(Event::NewLeader),
        6 => Just(Event::Act),
    ]
}

proptest! {
    #[test]
    fn whatever_happens_a_cohort_settles_only_where_its_replicas_are_and_in_the_end_all_do(
        events in prop::collection::vec(event(), 0..80),
    ) {
        let mut test = TestCatalog::with(&[&[1u64][..]; 4]);
        let mut wanted = vec![set(&[1]); 4];
        // The actual location of each group's replicas.
        let mut places = wanted.clone();
        let finish = (0..4).flat_map(|_| {
            let see = (1..=6).map(Event::See);
            let act = || std::iter::once(Event::Act);
            see.chain(act()).chain((0..4).map(|position| Event::Report { position, is_there: true })).chain(act())
        });
        for event in events.into_iter().chain(finish) {
            match event {
                Event::Put(targets) => {
                    let cohorts = targets.iter().map(|hosts| Cohort::Settled { hosts: hosts.clone() }).collect();
                    test.command(Command::PutCohorts { targets: cohorts, if_version: None });
                    wanted = targets;
                }
                Event::See(id) => test.all_see(&[id]),
                Event::Report { position, is_there } => {
                    // A leader moves its group to the hosts specified by the catalog, and reports
                    // the result.
                    let replicas = test.content.state.wanted_replicas(position);
                    if is_there {
                        places[position] = replicas.iter().map(|r| r.host).collect();
                    }
                    let here: Vec<u64> = places[position].iter().map(|host| host.0).collect();
                    test.reports(position, is_there.then_some(&here));
                }
                Event::NewLeader => test.observed = Observed::default(),
                Event::Act => {
                    let before = test.content.state.clone();
                    test.step();
                    for (position, place) in places.iter().enumerate() {
                        let was_moving = !before.atlas.cohorts[position].is_settled();
                        if was_moving && test.cohort(position).is_settled() {
                            prop_assert_eq!(place, test.cohort(position).target());
                        }
                    }
                }
            }
            test.content.state.check().unwrap();
        }
        for (position, target) in wanted.iter().enumerate() {
            prop_assert_eq!(test.cohort(position), &Cohort::Settled { hosts: target.clone() });
        }
    }
}
