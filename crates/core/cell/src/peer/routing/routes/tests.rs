use super::*;
use skein_catalog::command::{Bootstrap, Request, ReshardStep};
use skein_catalog::content::Content;
use skein_catalog::{BootstrapId, Command};
use skein_model::{Cohort as Placed, StoreId, TableId, TxId};

fn targets(cohorts: &[u64]) -> Vec<Placed> {
    cohorts.iter().map(|host| Placed::Settled { hosts: [HostId(*host)].into() }).collect()
}

/// The routes during a resharding from two cohorts to four, after the `opened` slices have moved.
fn routes(opened: &[u32]) -> Routes {
    let (mut content, mut index) = (Content::default(), 0);
    let mut apply = |command| {
        index += 1;
        let request = Request { id: u128::from(index) << 64, after: index, again: false, by: None, command };
        content.apply(index, &request).unwrap();
        content.state.clone()
    };
    apply(Command::Bootstrap(Bootstrap {
        cell_version: Default::default(),
        bootstrap_id: BootstrapId(7),
        cohorts: targets(&[1, 2]),
        atlas_version: 1,
        schema_version: 0,
        schema: String::new(),
        members: (1..=7).map(|id| (HostId(id), StoreId(100 + id))).collect(),
        opened: true,
    }));
    let mut state = apply(Command::PutCohorts { targets: targets(&[3, 4, 5, 6]), if_version: None });
    if !opened.is_empty() {
        let change = state.resharding.as_ref().unwrap();
        let begun = change.cohorts.iter().map(|new| new.group).collect();
        let moving = ReshardStep { since: change.since, begun, known: true, ..ReshardStep::default() };
        let since = apply(Command::Reshard(moving)).version;
        let opened = opened.to_vec();
        state = apply(Command::Reshard(ReshardStep { since, opened, ..ReshardStep::default() }));
    }
    Routes::new(state, BTreeMap::new())
}

fn slice(number: i64, count: i64) -> Slice {
    Slice::new(number, count).unwrap()
}

#[test]
fn each_part_goes_by_itself_and_what_was_asked_of_the_old_cohort_is_asked_of_the_new_one() {
    let (before, after) = (routes(&[]), routes(&[2]));
    let old = before.place_at(6).unwrap();
    assert_eq!((old.group, &old.hosts[..], old.slice), (RaftGroupId(1), &[HostId(1)][..], slice(2, 4)));
    assert!(before.is_at(&old) && !after.is_at(&old));
    let status = RowRequest::TxStatus(TxId::draw_at(1, [0; TxId::RANDOM_BYTES], 6));
    let new = after.place_for(&status, old.slice).unwrap();
    assert_eq!((new.group, &new.hosts[..]), (RaftGroupId(5), &[HostId(5)][..]));
    assert_eq!(after.place_at(4).unwrap().group, RaftGroupId(1));
    // A request that learns of the move before the catalog does tries the new cohort.
    let ahead = before.place_ahead(&old).unwrap();
    assert_eq!((ahead.group, ahead.ahead), (RaftGroupId(5), true));
    assert_eq!(after.place_ahead(&new), None);
}

#[test]
fn rows_of_one_slice_are_in_one_place_or_in_several() {
    let (before, after) = (routes(&[]), routes(&[2]));
    assert_eq!(before.place_of(slice(0, 2)).map(|place| place.group), Some(RaftGroupId(1)));
    assert_eq!(after.place_of(slice(0, 2)), None);
    assert_eq!(after.place_of(slice(6, 8)).map(|place| place.group), Some(RaftGroupId(5)));
    assert_eq!(after.slice_indexes(slice(0, 2)), [0, 2]);
    assert_eq!(after.slice_indexes(slice(6, 8)), [2]);
    let read = |hash| RowRequest::TxQuery {
        id: TxId::from_be_bytes(&[1]),
        fingerprint: 0,
        question: skein_cohort::two_phase::TxRequest::Decide { owner: None },
        outcome: skein_model::TxOutcome::Aborted,
        about: hash,
    };
    assert_eq!(after.place_for(&read(4), slice(0, 2)).map(|place| place.group), Some(RaftGroupId(1)));
    assert_eq!(after.place_for(&RowRequest::Promise(None, slice(0, 2)), slice(0, 2)), None);
}

#[test]
fn a_transaction_is_in_one_place_if_all_its_rows_and_its_outcome_are() {
    let after = routes(&[2, 3]);
    let table = TableId(1);
    let key = |slice_index: usize| {
        let key = (0u32..)
            .map(|n| n.to_be_bytes().to_vec())
            .find(|key| after.slice_for(row_hash(table, key)) == slice_index);
        bytes::Bytes::from(key.unwrap())
    };
    let tx = |anchor: u32, slices: &[usize]| Transaction {
        id: TxId::draw_at(1, [0; TxId::RANDOM_BYTES], anchor),
        id_from_client: false,
        condition: None,
        author: None,
        ops: slices
            .iter()
            .map(|slice_index| skein_model::RowOp {
                table,
                key: key(*slice_index),
                op: skein_model::WriteOp::Delete,
                expect: Vec::new(),
                or_skip: false,
                ttl: None,
                keeps_ttl: false,
                origin: None,
                fence: 0,
                attached: Vec::new(),
            })
            .collect(),
    };
    assert_eq!(after.slice_of(&tx(2, &[2, 2])), Some(2));
    assert_eq!(after.slice_of(&tx(2, &[2, 0])), None);
    assert_eq!(after.slice_of(&tx(0, &[2])), None);
}
