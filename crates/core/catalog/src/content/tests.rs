//! Tests each rule in isolation, and random commands in any order.

use super::*;
use crate::command::{KEY_BYTES_MAX, KEYS_BYTES_MAX, KeyExpect, VALUE_BYTES_MAX};
use crate::content::recent::REMEMBERED_MAX;
use crate::fixtures::{bootstrap, set, settled, state_of};
use crate::state::{BootstrapId, catalog_hosts};
use bytes::Bytes;
use proptest::prelude::*;
use skein_model::{ContentType, TableId, Value};
use std::assert_matches;
use std::collections::BTreeMap;

/// The catalog content just after the bootstrap.
pub(crate) fn bootstrapped(bootstrap_id: u64) -> Content {
    let bootstrap = Bootstrap { bootstrap_id: BootstrapId(bootstrap_id), ..bootstrap(&[&[1]]) };
    let mut content = Content::default();
    let request = Request { id: 1, after: 0, again: false, by: None, command: Command::Bootstrap(bootstrap) };
    content.apply(1, &request).unwrap();
    content
}

fn value(bytes: usize) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::from(vec![b'1'; bytes]) }
}

/// The catalog content and its log index. Every command gets its own ID.
struct Replica {
    content: Content,
    index: u64,
}

impl Replica {
    fn new() -> Replica {
        Replica { content: Content::default(), index: 0 }
    }

    fn bootstrapped(cohorts: &[&[u64]]) -> Replica {
        let mut replica = Replica::new();
        replica.command(Command::Bootstrap(bootstrap(cohorts))).unwrap();
        replica
    }

    fn request(&mut self, request: &Request) -> Result<Outcome, Refusal> {
        let before = self.content.clone();
        self.index += 1;
        let result = self.content.apply(self.index, request);
        if result.is_err() {
            assert_eq!(self.content, before, "a refusal changes nothing");
        }
        self.content.state.check().unwrap();
        result
    }

    fn command(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.request(&Request {
            id: u128::from(self.index) << 64,
            after: self.index,
            again: false,
            by: None,
            command,
        })
    }

    fn put_atlas(&mut self, cohorts: &[&[u64]], if_version: Option<u64>) -> Result<Outcome, Refusal> {
        let targets = cohorts.iter().map(|hosts| settled(hosts)).collect();
        self.command(Command::PutCohorts { targets, if_version })
    }

    fn put_key(&mut self, key: &str, bytes: usize, expect: KeyExpect) -> Result<Outcome, Refusal> {
        self.command(Command::PutKey { key: key.into(), value: value(bytes), expect })
    }
}

#[test]
fn nothing_can_be_changed_before_the_bootstrap_and_it_happens_once() {
    let mut replica = Replica::new();
    assert_eq!(replica.put_atlas(&[&[1]], None), Err(Refusal::NotBootstrapped));
    assert_eq!(replica.put_key("a", 1, KeyExpect::Anything), Err(Refusal::NotBootstrapped));
    replica.command(Command::Bootstrap(bootstrap(&[&[1], &[2]]))).unwrap();
    let state = replica.content.state.clone();
    let groups: Vec<_> = state.cohorts.iter().map(|cohort| (cohort.group, cohort.opened)).collect();
    assert_eq!(groups, [(RaftGroupId(1), false), (RaftGroupId(2), false)]);
    assert_eq!(state.cohorts[1].founders, BTreeMap::from([(HostId(2), StoreId(102))]));
    assert_eq!((state.version, state.atlas.version), (3, 1));
    let again = replica.command(Command::Bootstrap(bootstrap(&[&[3]])));
    assert_eq!(again, Err(Refusal::AlreadyBootstrapped { bootstrap_id: BootstrapId(7) }));
}

#[test]
fn a_bootstrap_needs_valid_cohorts_and_hosts_with_different_directories() {
    let mut replica = Replica::new();
    let found = |replica: &mut Replica, change: &dyn Fn(&mut Bootstrap)| {
        let mut bootstrap = bootstrap(&[&[1]]);
        change(&mut bootstrap);
        replica.command(Command::Bootstrap(bootstrap)).unwrap_err()
    };
    let error = found(&mut replica, &|g| g.cohorts = vec![settled(&[1, 2])]);
    assert_matches!(error, Refusal::BadAtlas { .. }, "{error}");
    let error = found(&mut replica, &|g| g.cohorts = Vec::new());
    assert_matches!(error, Refusal::BadAtlas { .. }, "{error}");
    let error = found(&mut replica, &|g| g.cohorts = vec![settled(&[8])]);
    assert_eq!(error, Refusal::UnknownHosts { hosts: set(&[8]) });
    assert!(error.to_string().contains("--hail"), "{error}");
    let error = found(&mut replica, &|g| *g.members.get_mut(&HostId(2)).unwrap() = StoreId(101));
    assert_eq!(error, Refusal::StoreTaken { store: StoreId(101), host: HostId(1) });
    let error = found(&mut replica, &|g| g.schema = "table".into());
    assert_matches!(error, Refusal::BadSchema { .. }, "{error}");
    assert!(!replica.content.state.is_bootstrapped());
}

#[test]
fn a_change_of_the_atlas_is_for_the_version_it_names() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    let outcome = replica.put_atlas(&[&[1, 2, 3]], Some(1)).unwrap();
    assert_eq!((outcome.version, outcome.changed), (2, true));
    let stale = Refusal::Stale { subject: Subject::Atlas, current: 2, expected: 1 };
    assert_eq!(replica.put_atlas(&[&[4]], Some(1)), Err(stale));
    let same = replica.put_atlas(&[&[1, 2, 3]], None).unwrap();
    assert_eq!((same.version, same.changed), (2, false));
    assert_eq!(replica.content.state.version, 2, "what is not changed has no new version");
}

#[test]
fn a_host_that_never_joined_is_refused_and_one_that_was_forgotten_can_stay_or_go() {
    let mut replica = Replica::bootstrapped(&[&[1, 2, 3]]);
    let unknown = replica.put_atlas(&[&[1, 8, 9]], None);
    assert_eq!(unknown, Err(Refusal::UnknownHosts { hosts: set(&[8, 9]) }));
    replica.command(Command::Forget { host: HostId(3) }).unwrap();
    replica.put_atlas(&[&[1, 2, 3]], None).unwrap();
    replica.put_atlas(&[&[1, 2, 4]], None).unwrap();
    assert!(replica.content.state.atlas.cohorts[0].origin().contains(&HostId(3)));
}

#[test]
fn only_cohorts_that_changed_are_in_their_state_since_now() {
    let mut replica = Replica::bootstrapped(&[&[1], &[2]]);
    replica.put_atlas(&[&[1], &[3]], None).unwrap();
    let since: Vec<u64> = replica.content.state.cohorts.iter().map(|cohort| cohort.since).collect();
    assert_eq!(since, [1, 2]);
    let groups: Vec<RaftGroupId> = replica.content.state.cohorts.iter().map(|cohort| cohort.group).collect();
    assert_eq!(groups, [RaftGroupId(1), RaftGroupId(2)], "a move takes the group along");
}

#[test]
fn joining_twice_is_once_and_another_directory_is_told_what_to_do() {
    let mut replica = Replica::bootstrapped(&[&[1, 2, 3]]);
    let join = |host, store| Command::Join { host: HostId(host), store: StoreId(store) };
    assert!(replica.command(join(8, 108)).unwrap().changed);
    assert!(!replica.command(join(8, 108)).unwrap().changed);
    let error = replica.command(join(3, 203)).unwrap_err();
    assert!(error.to_string().contains("skein forget 0x0000000000000003"), "{error}");
    let taken = replica.command(join(9, 103));
    assert_eq!(taken, Err(Refusal::StoreTaken { store: StoreId(103), host: HostId(3) }));
    assert!(replica.command(Command::Forget { host: HostId(3) }).unwrap().changed);
    assert!(!replica.command(Command::Forget { host: HostId(3) }).unwrap().changed);
    assert!(replica.command(join(3, 203)).unwrap().changed);
    assert_eq!(replica.content.state.members[&HostId(3)], StoreId(203));
}

#[test]
fn the_majority_of_a_cohort_cannot_be_forgotten() {
    let mut replica = Replica::bootstrapped(&[&[1, 2, 3], &[4]]);
    let forget = |host| Command::Forget { host: HostId(host) };
    replica.command(forget(1)).unwrap();
    let error = replica.command(forget(2));
    assert_eq!(error, Err(Refusal::LastCopies { host: HostId(2), cohort: 0 }));
    let error = replica.command(forget(4));
    assert_eq!(error, Err(Refusal::LastCopies { host: HostId(4), cohort: 1 }));
    replica.command(forget(7)).unwrap();
}

#[test]
fn a_name_that_passes_to_another_table_outdates_the_requests_of_stale_peers() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    std::sync::Arc::make_mut(&mut replica.content.state).cell_version = VersionRecord::at(CellVersion::V0_10);
    let texts = ["table a { id: 1; };", "table b { id: 1; };", "table a { id: 2; };", "table a { id: 2; };"];
    let versions = texts.map(|text| {
        let now = TxClock(1 + replica.content.state.schema_version);
        replica.command(Command::PutSchema { text: text.into(), if_version: None, now }).unwrap();
        replica.content.state.authority_version()
    });
    assert_eq!(versions, [0, 0, 1, 1]);
}

#[test]
fn a_schema_is_checked_and_counted() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    let put = |text: &str, if_version| Command::PutSchema {
        text: text.into(),
        if_version,
        now: Default::default(),
    };
    assert_eq!(replica.command(put("table a { id: 1; };", Some(0))).unwrap().version, 1);
    assert_matches!(replica.command(put("table", None)), Err(Refusal::BadSchema { .. }));
    let stale = Refusal::Stale { subject: Subject::Schema, current: 1, expected: 0 };
    assert_eq!(replica.command(put("", Some(0))), Err(stale));
    assert!(replica.content.state.schema.table("a").is_some());
}

#[test]
fn a_dropped_table_keeps_its_id() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    for text in ["table a { id: 0x1000; };", "", "table b { id: 0x1001; };"] {
        replica
            .command(Command::PutSchema { text: text.into(), if_version: None, now: Default::default() })
            .unwrap();
    }
    assert_eq!(replica.content.state.table_ids.unused_from(TableId(0)), Some(TableId(0x1002)));
}

#[test]
fn a_key_is_written_and_removed_only_as_it_is_expected() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    let delete = |expect| Command::DeleteKey { key: "k".into(), expect };
    let missing = Refusal::Missing { key: "k".into() };
    assert_eq!(replica.put_key("k", 1, KeyExpect::Present), Err(missing.clone()));
    assert_eq!(replica.command(delete(KeyExpect::Present)), Err(missing));
    assert!(!replica.command(delete(KeyExpect::Anything)).unwrap().changed);
    let first = replica.put_key("k", 1, KeyExpect::Absent).unwrap();
    let exists = Refusal::Exists { key: "k".into(), version: first.version };
    assert_eq!(replica.put_key("k", 1, KeyExpect::Absent), Err(exists));
    let second = replica.put_key("k", 2, KeyExpect::Version(first.version)).unwrap();
    assert!(first.version < second.version);
    let stale = replica.put_key("k", 3, KeyExpect::Version(first.version));
    assert_matches!(stale, Err(Refusal::Stale { current, .. }) if current == second.version);
    let gone = replica.command(delete(KeyExpect::Version(second.version))).unwrap();
    assert_eq!((gone.version, gone.changed), (0, true));
    assert!(replica.put_key("k", 3, KeyExpect::Absent).unwrap().version > second.version);
    assert_eq!(replica.content.state.version, 1, "keys are no concern of peers that are not members");
}

#[test]
fn lengths_of_keys_and_values_are_limited_with_the_limit_named() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    for bad in ["", &"k".repeat(KEY_BYTES_MAX + 1)] {
        let error = replica.put_key(bad, 1, KeyExpect::Anything).unwrap_err();
        assert!(error.to_string().contains("512"), "{error}");
    }
    replica.put_key(&"k".repeat(KEY_BYTES_MAX), VALUE_BYTES_MAX, KeyExpect::Anything).unwrap();
    let error = replica.put_key("k", VALUE_BYTES_MAX + 1, KeyExpect::Anything).unwrap_err();
    assert!(error.to_string().contains("65536"), "{error}");
    let value = Value { content_type: ContentType::Other("x".repeat(257).into()), bytes: Bytes::new() };
    let long = Command::PutKey { key: "k".into(), value, expect: KeyExpect::Anything };
    assert_matches!(replica.command(long), Err(Refusal::ContentTypeTooLong { bytes: 257 }));
}

#[test]
fn the_store_is_full_at_its_limit_and_room_comes_back() {
    let mut content = Replica::bootstrapped(&[&[1]]).content;
    let mut put = |index: u64, key: String, bytes: usize| {
        let command = Command::PutKey { key, value: value(bytes), expect: KeyExpect::Anything };
        content.apply(index, &Request { id: index.into(), after: index - 1, again: false, by: None, command })
    };
    let each = 4 + VALUE_BYTES_MAX;
    let fit = (KEYS_BYTES_MAX / each) as u64;
    for i in 0..fit {
        put(10 + i, format!("{i:04}"), VALUE_BYTES_MAX).unwrap();
    }
    let bytes = (fit as usize + 1) * each;
    assert_eq!(put(1000, "more".into(), VALUE_BYTES_MAX), Err(Refusal::Full { bytes }));
    put(1001, "0000".into(), 0).unwrap();
    put(1002, "more".into(), VALUE_BYTES_MAX).unwrap();
}

#[test]
fn a_request_sent_again_takes_effect_once() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    let command = Command::PutKey { key: "k".into(), value: value(1), expect: KeyExpect::Absent };
    let request = Request { id: 99, after: 1, again: false, by: None, command };
    let first = replica.request(&request).unwrap();
    let delete = Command::DeleteKey { key: "k".into(), expect: KeyExpect::Present };
    replica.command(delete).unwrap();
    assert_eq!(replica.request(&request), Ok(first), "the outcome is remembered");
    assert!(replica.content.keys.get("k").is_none(), "and not carried out again");
}

#[test]
fn a_request_that_may_have_been_forgotten_is_refused() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    let command = Command::PutKey { key: "k".into(), value: value(1), expect: KeyExpect::Anything };
    let request = Request { id: 99, after: 1, again: false, by: None, command };
    replica.request(&request).unwrap();
    for i in 0..REMEMBERED_MAX {
        replica.put_key(&format!("{}", i % 10), 1, KeyExpect::Anything).unwrap();
    }
    assert_matches!(replica.request(&request), Err(Refusal::TooOld { after: 1, .. }));
    // Resend the command as a new request, as a sender with an up-to-date catalog would.
    replica.request(&Request { id: 100, after: replica.index, ..request }).unwrap();
}

#[test]
fn a_request_that_was_refused_when_sent_again_is_not_carried_out_when_its_first_copy_arrives() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    replica.put_key("k", 1, KeyExpect::Absent).unwrap();
    let command = Command::PutKey { key: "k".into(), value: value(2), expect: KeyExpect::Absent };
    let first = Request { id: 99, after: 1, again: false, by: None, command };
    let again = Request { again: true, ..first.clone() };
    replica.index += 1;
    let refused = replica.content.apply(replica.index, &again);
    assert_matches!(refused, Err(Refusal::Exists { .. }));
    let delete = Command::DeleteKey { key: "k".into(), expect: KeyExpect::Present };
    replica.command(delete).unwrap();
    assert_eq!(replica.request(&first), Err(Refusal::Withdrawn));
    assert!(replica.content.keys.is_empty());
}

#[test]
fn the_catalog_is_kept_by_at_most_five_hosts_of_cohort_0_where_it_is_wanted() {
    let hosts = |cohort| catalog_hosts(&Atlas { version: 1, cohorts: vec![cohort, settled(&[9])] });
    assert_eq!(hosts(settled(&[1, 2, 3])), set(&[1, 2, 3]));
    assert_eq!(hosts(settled(&[1, 2, 3, 4, 5, 6, 7])), set(&[1, 2, 3, 4, 5]));
    let (origin, target) = (set(&[1]), set(&[2]));
    assert_eq!(hosts(Cohort::Issuing { origin: origin.clone(), target: target.clone() }), set(&[1]));
    assert_eq!(hosts(Cohort::Moving { origin, target }), set(&[2]));
    assert!(catalog_hosts(&Atlas::empty()).is_empty());
}

#[test]
fn keys_are_listed_by_prefix_in_order_and_from_where_one_left_off() {
    let mut replica = Replica::bootstrapped(&[&[1]]);
    for key in ["b/2", "a", "b/1", "b", "c", "b/10"] {
        replica.put_key(key, 1, KeyExpect::Absent).unwrap();
    }
    let list = |prefix, after, max| -> Vec<&str> {
        replica.content.keys.list(prefix, after, max).map(|(key, _)| key).collect()
    };
    assert_eq!(list("b/", None, 9), ["b/1", "b/10", "b/2"]);
    assert_eq!(list("b/", Some("b/1"), 1), ["b/10"]);
    assert_eq!(list("b/", Some("a"), 9), ["b/1", "b/10", "b/2"], "a position before the prefix is none");
    assert_eq!(list("", None, 9).len(), 6);
    assert!(list("b/", Some("zzz"), 9).is_empty());
}

fn any_cohort() -> impl Strategy<Value = Cohort> {
    let hosts = prop::collection::btree_set((1u64..10).prop_map(HostId), 0..4);
    let hosts = || hosts.clone();
    prop_oneof![
        4 => hosts().prop_map(|hosts| Cohort::Settled { hosts }),
        1 => (hosts(), hosts()).prop_map(|(origin, target)| Cohort::Moving { origin, target }),
        1 => Just(Cohort::Empty),
    ]
}

fn any_expect() -> impl Strategy<Value = KeyExpect> {
    prop_oneof![
        3 => Just(KeyExpect::Anything),
        1 => Just(KeyExpect::Absent),
        1 => Just(KeyExpect::Present),
        1 => (0u64..40).prop_map(KeyExpect::Version),
    ]
}

pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    let version = prop::option::of(0u64..6);
    let step = (1u64..5, 0u64..40, any::<bool>()).prop_map(|(group, since, issuing)| Step {
        group: RaftGroupId(group),
        since,
        from: if issuing { StepFrom::Issuing } else { StepFrom::Moving },
    });
    let host = || (1u64..10).prop_map(HostId);
    prop_oneof![
        1 => prop::collection::vec(any_cohort(), 0..3).prop_map(|cohorts| {
            Command::Bootstrap(Bootstrap { cohorts, ..bootstrap(&[]) })
        }),
        4 => (prop::collection::vec(any_cohort(), 0..5), version.clone())
            .prop_map(|(targets, if_version)| Command::PutCohorts { targets, if_version }),
        1 => (0..20u16).prop_map(|it| Command::RequireVersion(skein_model::CellVersion(it))),
        1 => ("[a-z ]{0,8}", version).prop_map(|(text, if_version)| Command::PutSchema { text, if_version, now: Default::default() }),
        2 => (host(), 101u64..110).prop_map(|(host, store)| Command::Join { host, store: StoreId(store) }),
        2 => host().prop_map(|host| Command::Forget { host }),
        4 => (prop::collection::vec((0u64..5).prop_map(RaftGroupId), 0..3), prop::collection::vec(step, 0..4))
            .prop_map(|(opened, steps)| Command::Advance { opened, steps }),
        3 => ("[a-c]{0,2}", 0usize..9, any_expect())
            .prop_map(|(key, bytes, expect)| Command::PutKey { key, value: value(bytes), expect }),
        1 => ("[a-c]{0,2}", any_expect()).prop_map(|(key, expect)| Command::DeleteKey { key, expect }),
    ]
}

proptest! {
    #[test]
    fn any_commands_leave_a_sound_content_that_comes_back_from_its_bytes(
        commands in prop::collection::vec(any_command(), 0..40),
    ) {
        let mut replica = Replica::bootstrapped(&[&[1], &[2, 3, 4]]);
        for command in commands {
            // `command` itself asserts that a rejection changes nothing and that the invariants
            // hold.
            let _ = replica.command(command);
        }
        let bytes = postcard::to_vec(&replica.content).unwrap();
        let back: Content = postcard::from_bytes(&bytes).unwrap();
        prop_assert_eq!(back.keys.bytes(), replica.content.keys.bytes());
        prop_assert_eq!(back, replica.content);
    }

    #[test]
    fn requests_come_back_from_their_bytes_and_cut_ones_are_refused(
        id: u128, after: u64, command in any_command(), cut in any::<prop::sample::Index>(),
    ) {
        let request = Request { id, after, again: after % 2 == 0, by: None, command };
        let bytes = request.encode().unwrap();
        prop_assert_eq!(Request::decode(&bytes).unwrap(), request);
        prop_assert!(Request::decode(&bytes[..cut.index(bytes.len())]).is_err());
        let longer = [bytes, vec![0]].concat();
        prop_assert!(Request::decode(&longer).is_err());
    }

    #[test]
    fn a_damaged_request_is_malformed_or_round_trips(
        command in any_command(), at in any::<prop::sample::Index>(), noise in prop::collection::vec(any::<u8>(), 1..40),
    ) {
        let mut bytes = Request { id: 1, after: 2, again: false, by: None, command }.encode().unwrap();
        // The version byte stays, so that the input reaches the decoder.
        let at = 1 + at.index(bytes.len() - 1);
        bytes.splice(at..=at, noise);
        match Request::decode(&bytes) {
            Ok(request) => prop_assert_eq!(Request::decode(&request.encode().unwrap()).unwrap(), request),
            Err(fault) => prop_assert!(matches!(fault, crate::RequestFault::Malformed(_)), "{fault}"),
        }
        let _ = postcard::from_bytes::<Content>(&bytes[1..]);
    }
}

#[test]
fn a_host_that_may_still_have_a_vote_is_asked_whether_it_leads() {
    let mut state = state_of(&[&[1, 2, 3]]);
    state.cohorts[0].lingering_voters.insert(HostId(5));
    assert_eq!(state.hosts_that_may_lead(), [1, 2, 3, 5].map(HostId).into());
}

#[test]
fn a_first_administrator_who_was_removed_does_not_come_back() {
    let id = "m9jwnttq".parse().unwrap();
    let hash = skein_model::access::SecretHash([1; 32]);
    let token =
        skein_model::access::NewToken { id, user: "admin".to_owned(), hash, ends: None, replaces: None };
    let add = AccessChange::AddFirstAdmin { token };
    let change = |state: &CatalogState, change| change_access(state, &change, TxClock(1)).unwrap();
    let with_admin = change(&state_of(&[&[1]]), add.clone()).unwrap();
    assert_eq!(with_admin.access.tokens().count(), 1);
    assert!(change(&with_admin, add.clone()).is_none());
    let without = change(&with_admin, AccessChange::RevokeUser { user: "admin".to_owned() }).unwrap();
    assert!(change(&without, add).is_none());
    assert_eq!(without.access.tokens().count(), 0);
}
