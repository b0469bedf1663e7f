use super::*;

const TABLE: TableId = TableId(1);
const RED: Document = Document { colour: Some(1), seat: None, serial: 0 };
const SECOND: u64 = 1_000_000;

fn all() -> Selection {
    Selection::of(TABLE, KeyRange::ALL)
}

fn commit(time: u64, effects: Effects) -> Commit {
    Commit { time: TxClock(time), sent: time, acknowledged: time, effects }
}

fn put(time: u64, key: &'static str, ttl: Option<Ttl>) -> Commit {
    let writes = BTreeMap::from([(Row { table: TABLE, key: key.into() }, Write::Put(RED, ttl))]);
    commit(time, Effects { writes, ..Effects::default() })
}

fn found(time: u64, key: &'static str) -> LiveRow {
    (key.into(), TxClock(time), RED.json())
}

/// Two rows that are deleted together at timestamp 3.
fn with_deletion() -> RangeHistory {
    let deletion = commit(3, Effects { deleted: vec![all()], ..Effects::default() });
    RangeHistory { commits: vec![deletion, put(1, "a", None), put(2, "b", None)], ..RangeHistory::default() }
}

#[test]
fn a_hold_is_violated_by_an_insert_or_an_expiry_in_its_selection() {
    let holds = |other: Commit, hold: Hold| {
        let holder = commit(2 * SECOND, Effects { holds: vec![hold], ..Effects::default() });
        check(&RangeHistory { commits: vec![other, holder], ..RangeHistory::default() }).is_ok()
    };
    let of_colour = |colour| Selection { entries: Some(KeyRange::of_prefix(&[colour])), ..all() };
    let has_no_rows = |selection| holds(put(5, "a", None), Hold::Result(selection, Vec::new()));
    assert_eq!([all(), of_colour(1), of_colour(2)].map(has_no_rows), [false, false, true]);
    let lasts = |seconds| put(5, "a", Some(Ttl::fixed(seconds)));
    let keeps_row = |seconds| holds(lasts(seconds), Hold::Result(all(), vec![found(5, "a")]));
    assert_eq!([1, 2].map(keeps_row), [false, true]);
    assert_eq!([4, 5].map(|since| holds(lasts(1), Hold::Writes(all(), TxClock(since)))), [false, true]);
}

#[test]
fn a_read_sees_all_of_a_range_deletion_or_none_of_it() {
    let passes = |at, rows: &[LiveRow], fresh_from| {
        let snapshot = Snapshot { selection: all(), at: TxClock(at), rows: rows.to_vec(), fresh_from };
        check(&RangeHistory { snapshots: vec![snapshot], ..with_deletion() }).is_ok()
    };
    let rows = [found(1, "a"), found(2, "b")];
    assert!(passes(2, &rows, 0) && passes(3, &[], 4));
    assert!(!passes(2, &rows[1..], 0) && !passes(3, &rows[1..], 0) && !passes(2, &rows, 4));
}

#[test]
fn a_watch_reports_each_row_of_a_range_deletion() {
    let passes = |keys: &[&'static str]| {
        let versions = keys.iter().map(|key| (Bytes::from(*key), TxClock(3), None)).collect();
        let watched = Watched { table: TABLE, from: TxClock(2), versions, to: Some(TxClock(3)) };
        check(&RangeHistory { watched: vec![(KeyRange::ALL, watched)], ..with_deletion() }).is_ok()
    };
    assert!(passes(&["a", "b"]));
    assert!(!passes(&["a"]) && !passes(&["a", "b", "b"]) && !passes(&["a", "b", "c"]));
}

#[test]
fn erased_versions_may_be_missing_and_must_be_gone_in_the_end() {
    let mut history = with_deletion();
    history.snapshots.push(Snapshot { selection: all(), at: TxClock(2), rows: Vec::new(), fresh_from: 0 });
    let versions = vec![("a".into(), TxClock(1), Some(RED.json()))];
    let watched = [(KeyRange::ALL, Watched { table: TABLE, from: TxClock::ZERO, versions, to: None })];
    assert!(check(&history).is_err() && check_erased(&history.commits, &watched).is_ok());
    history.commits[0].effects.erases = true;
    assert!(check(&history).is_ok() && check_erased(&history.commits, &watched).is_err());
}

#[test]
fn each_row_of_a_range_deletion_fires_once_and_in_order() {
    let passes = |commits: &[Commit], times_of_b: &[u64]| {
        let event = |time: &u64| (TxClock(*time), (*time < 3).then(|| RED.json()));
        let row = |key: &'static str, times: &[u64]| {
            (Row { table: TABLE, key: key.into() }, Vec::from_iter(times.iter().map(event)))
        };
        check_events(commits, &[TABLE], &BTreeMap::from([row("a", &[1, 3]), row("b", times_of_b)])).is_ok()
    };
    let mut commits = with_deletion().commits;
    assert!(passes(&commits, &[2, 3]));
    for wrong in [&[2][..], &[2, 3, 3], &[3, 2], &[2, 3, 4]] {
        assert!(!passes(&commits, wrong), "{wrong:?}");
    }
    commits[0].effects.is_silent = true;
    assert!(!passes(&commits, &[2, 3]));
}

#[test]
fn a_unique_value_is_taken_until_its_range_is_deleted() {
    let take_seat = |time, key| {
        let mut commit = put(time, key, None);
        commit
            .effects
            .writes
            .values_mut()
            .for_each(|it| *it = Write::Put(Document { seat: Some(0), ..RED }, None));
        commit
    };
    let mut history = RangeHistory::default();
    history
        .commits
        .extend([take_seat(1, "a"), commit(3, Effects { deleted: vec![all()], ..Effects::default() })]);
    let may_commit = |time| {
        let commits = [&history.commits[..], &[take_seat(time, "b")]].concat();
        check(&RangeHistory { commits, ..RangeHistory::default() }).is_ok()
    };
    assert_eq!([2, 4].map(may_commit), [false, true]);
    let may_be_rejected = |time| {
        let duplicates =
            vec![Duplicate { sent: time, rejected: time, effects: take_seat(time, "b").effects }];
        check(&RangeHistory { duplicates, ..history.clone() }).is_ok()
    };
    assert_eq!([0, 2, 4].map(may_be_rejected), [false, true, false]);
}
