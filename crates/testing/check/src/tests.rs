//! Tests that each checker detects the injected anomalies that it is designed for.

use super::accounts::Balance;
use super::*;
use bytes::Bytes;
use skein_model::{Slice, TableId, TxClock, TxId};
use std::collections::BTreeMap;

const TABLE: TableId = TableId(1);

fn row(key: &str) -> Row {
    Row { table: TABLE, key: Bytes::copy_from_slice(key.as_bytes()) }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn id(n: u64) -> TxId {
    TxId::from_be_bytes(&n.to_be_bytes())
}

/// A sequential history: each call starts after the previous one has ended.
#[derive(Default)]
struct Story {
    history: History,
    truth: Truth,
    now: Moment,
}

impl Story {
    fn call(&mut self, asked: Asked, response: CallResult) -> &mut Story {
        self.now += 10;
        let call = self.history.begin(1, self.now, asked);
        self.history.end(call, self.now + 5, response);
        self
    }

    fn change(&mut self, n: u64, key: &str, change: Change, response: CallResult) -> &mut Story {
        let changes = BTreeMap::from([(row(key), change)]);
        self.call(Asked::Write { id: id(n), demand: Demand::None, changes }, response)
    }

    fn put(&mut self, n: u64, key: &str, response: CallResult) -> &mut Story {
        self.change(n, key, Change::Put(bytes(&n.to_string())), response)
    }

    fn written(&mut self, n: u64, key: &str, time: u64) -> &mut Story {
        self.put(n, key, CallResult::Committed(TxClock(time))).holds(key, time, Some(n))
    }

    /// Adds a version to the final state.
    fn holds(&mut self, key: &str, time: u64, value: Option<u64>) -> &mut Story {
        self.truth.add(row(key), TxClock(time), value.map(|n| bytes(&n.to_string()))).unwrap();
        self
    }

    fn read(
        &mut self,
        key: &str,
        at: Option<u64>,
        read_time: u64,
        time: u64,
        value: Option<u64>,
    ) -> &mut Story {
        let response = CallResult::Found {
            read_time: TxClock(read_time),
            time: TxClock(time),
            value: value.map(|n| bytes(&n.to_string())),
        };
        let at = at.map_or(When::Present, |time| When::At(TxClock(time)));
        self.call(Asked::Read { row: row(key), at }, response)
    }

    /// A read that may miss writes acknowledged less than `age` ago.
    fn read_within(&mut self, age: Moment, read_time: u64, time: u64, value: Option<u64>) -> &mut Story {
        let (read_time, time) = (TxClock(read_time), TxClock(time));
        let response = CallResult::Found { read_time, time, value: value.map(|n| bytes(&n.to_string())) };
        self.call(Asked::Read { row: row("a"), at: When::Within(age) }, response)
    }

    fn scan(&mut self, until: u64, complete: bool, rows: &[(&str, u64, u64)]) -> &mut Story {
        let rows =
            rows.iter().map(|(key, time, n)| (bytes(key), TxClock(*time), bytes(&n.to_string()))).collect();
        let response = CallResult::Scanned { until: TxClock(until), rows, complete };
        self.call(Asked::Scan { table: TABLE, slice: Slice::ALL, at: When::Present }, response)
    }

    fn status(&mut self, n: u64, response: CallResult) -> &mut Story {
        self.call(Asked::Status { id: id(n) }, response)
    }

    fn fine(&self) {
        check(&self.history, &self.truth).unwrap();
    }

    fn wrong(&self, because: &str) {
        let Violation(why) = check(&self.history, &self.truth).unwrap_err();
        assert!(why.contains(because), "{why}");
    }
}

fn story() -> Story {
    Story::default()
}

/// A transfer between accounts that were read at a timestamp, and the versions that it wrote.
fn moved(
    story: &mut Story,
    n: u64,
    since: u64,
    held: &[&str],
    written: &[(&str, u64, i64)],
    time: u64,
) -> CallResult {
    let mut changes = BTreeMap::new();
    for (key, after, amount) in written {
        let value = Balance { after: TxClock(*after), amount: *amount }.encode(&format!("{n}.{key}"));
        story.truth.add(row(key), TxClock(time), Some(value.clone())).unwrap();
        changes.insert(row(key), Change::Put(value));
    }
    let demand = Demand::Unchanged { since: TxClock(since), held: held.iter().map(|key| row(key)).collect() };
    story.call(Asked::Write { id: id(n), demand, changes }, CallResult::Committed(TxClock(time)));
    CallResult::Committed(TxClock(time))
}

#[test]
fn a_transfer_over_one_that_it_did_not_know_of_is_noticed() {
    let mut fine = story();
    moved(&mut fine, 1, 5, &["b"], &[("account-1", 0, -7), ("account-2", 0, 7)], 10);
    moved(&mut fine, 2, 11, &[], &[("account-1", 10, -9), ("account-3", 0, 2)], 20);
    fine.fine();
    let mut lost = story();
    moved(&mut lost, 1, 5, &[], &[("account-1", 0, -7), ("account-2", 0, 7)], 10);
    moved(&mut lost, 2, 5, &[], &[("account-1", 0, -2), ("account-3", 0, 2)], 20);
    lost.wrong("had not changed since 5");
    let Violation(why) = accounts::check(&lost.truth).unwrap_err();
    assert!(why.contains("lost update"), "{why}");
    let mut made = story();
    moved(&mut made, 1, 5, &[], &[("account-1", 0, -7), ("account-2", 0, 8)], 10);
    made.wrong("nothing was paid in");
}

#[test]
fn a_write_skew_is_noticed_and_is_a_circle() {
    let mut story = story();
    moved(&mut story, 1, 5, &["account-2"], &[("account-1", 0, 0)], 10);
    moved(&mut story, 2, 5, &["account-1"], &[("account-2", 0, 0)], 11);
    story.wrong("had not changed since 5");
    // No serial order exists either, because each transaction missed the other's write.
    let Violation(why) = serial::check(&story.history, &story.truth).unwrap_err();
    assert!(why.contains("not strictly serializable"), "{why}");
}

#[test]
fn a_refusal_for_no_reason_is_noticed() {
    let refused = |latest: u64| {
        let mut story = story();
        story.written(1, "a", 10);
        let demand = Demand::Unchanged { since: TxClock(9), held: [row("a")].into() };
        let changes = BTreeMap::from([(row("b"), Change::Delete)]);
        story.call(Asked::Write { id: id(2), demand, changes }, CallResult::Stale(TxClock(latest)));
        story
    };
    refused(10).fine();
    refused(9).wrong("was refused because of a version of 9");
    refused(12).wrong("was refused because of a version of 12");
}

fn unknown() -> CallResult {
    CallResult::Unknown("timed out".into())
}

#[test]
fn what_could_have_happened_is_accepted() {
    let mut story = story();
    story.written(1, "a", 10).read("a", None, 12, 10, Some(1)).written(2, "b", 15);
    story.scan(20, true, &[("a", 10, 1), ("b", 15, 2)]).scan(21, false, &[("a", 10, 1)]);
    story.change(3, "a", Change::Delete, CallResult::Committed(TxClock(30))).holds("a", 30, None);
    story.read("a", None, 31, 30, None).read("a", Some(29), 29, 10, Some(1)).scan(35, true, &[("b", 15, 2)]);
    story.change(4, "b", Change::Create(bytes("4")), CallResult::Collision).put(
        5,
        "c",
        CallResult::Nothing("no leader".into()),
    );
    story.status(5, CallResult::Aborted).read("c", None, 40, 0, None).fine();
}

#[test]
fn an_acknowledged_write_that_is_not_there_is_noticed() {
    story().put(1, "a", CallResult::Committed(TxClock(10))).wrong("lost");
    story().put(1, "a", unknown()).status(1, CallResult::Committed(TxClock(10))).wrong("lost");
}

#[test]
fn a_write_at_another_time_or_with_another_value_is_noticed() {
    story()
        .put(1, "a", CallResult::Committed(TxClock(10)))
        .holds("a", 11, Some(1))
        .wrong("never acknowledged");
    story().put(1, "a", CallResult::Committed(TxClock(10))).holds("a", 10, Some(2)).wrong("wrote");
}

#[test]
fn a_refused_write_that_is_there_is_noticed() {
    for response in [CallResult::Aborted, CallResult::Collision, CallResult::Stale(TxClock(5))] {
        story().put(1, "a", response).holds("a", 10, Some(1)).wrong("never acknowledged");
    }
}

#[test]
fn a_transaction_written_twice_is_noticed() {
    story().written(1, "a", 10).holds("a", 20, Some(1)).wrong("never acknowledged");
    story().written(1, "a", 10).written(1, "a", 20).wrong("written at 10 and at 20");
}

#[test]
fn a_write_that_was_said_not_to_have_happened_and_did_is_noticed() {
    let nothing = || CallResult::Nothing("no leader".into());
    let mut story = story();
    story.put(1, "a", nothing()).holds("a", 10, Some(1)).status(1, CallResult::Committed(TxClock(10)));
    story.wrong("was said not to be written");
    story.put(1, "a", unknown()).fine();
}

#[test]
fn contradicting_answers_are_noticed() {
    story().written(1, "a", 10).status(1, CallResult::Aborted).wrong("and also");
}

#[test]
fn an_unknown_outcome_that_stays_unknown_is_noticed() {
    let mut story = story();
    story.put(1, "a", unknown()).wrong("still unknown");
    assert_eq!(story.history.unsettled(), [id(1)]);
    story.history.settle(99, |_| CallResult::Aborted);
    story.fine();
}

#[test]
fn an_unknown_write_may_appear_late() {
    let mut story = story();
    story.put(1, "a", unknown()).read("a", None, 5, 0, None).read("a", None, 12, 10, Some(1));
    story.holds("a", 10, Some(1)).status(1, CallResult::Committed(TxClock(10))).fine();
    story.read("a", None, 13, 0, None).wrong("a read found");
}

#[test]
fn a_stale_read_is_noticed() {
    // The read is correct for its timestamp, but misses a write that was acknowledged before the
    // read started.
    story().written(1, "a", 10).read("a", None, 9, 0, None).wrong("not linearizable");
    story().written(1, "a", 10).read("a", None, 12, 0, None).wrong("a read found");
}

#[test]
fn a_read_at_a_time_that_does_not_repeat_is_noticed() {
    story().read("a", Some(12), 12, 0, None).written(1, "a", 10).wrong("a read found");
    story().written(1, "a", 10).read("a", Some(12), 13, 10, Some(1)).wrong("asked for");
}

#[test]
fn times_of_a_row_that_fall_are_noticed() {
    story().written(1, "a", 20).written(2, "a", 10).wrong("not linearizable");
}

#[test]
fn a_lost_update_is_noticed() {
    let mut story = story();
    story.written(1, "a", 10);
    for n in [2, 3] {
        let changes = BTreeMap::from([(row("a"), Change::Put(bytes(&n.to_string())))]);
        let asked = Asked::Write { id: id(n), demand: Demand::Version(TxClock(10)), changes };
        story.call(asked, CallResult::Committed(TxClock(10 * n))).holds("a", 10 * n, Some(n));
    }
    story.wrong("not linearizable");
}

#[test]
fn a_scan_that_is_no_snapshot_is_noticed() {
    let base = || {
        let mut story = story();
        story.written(1, "a", 10).written(2, "b", 15).written(3, "a", 20);
        story
    };
    base().scan(20, true, &[("a", 20, 3), ("b", 15, 2)]).fine();
    base().scan(20, true, &[("a", 10, 1), ("b", 15, 2)]).wrong("row 0 of the scan");
    base().scan(20, true, &[("a", 20, 3)]).wrong("ended after 1 rows");
    base().scan(20, true, &[("b", 15, 2)]).wrong("row 0 of the scan");
    base().scan(20, false, &[("a", 20, 3), ("a", 20, 3)]).wrong("row 1 of the scan");
    base().scan(20, true, &[("b", 15, 2), ("a", 20, 3)]).wrong("row 0 of the scan");
    base().scan(16, true, &[("a", 10, 1), ("b", 15, 2)]).wrong("acknowledged before it began");
    base().scan(22, true, &[("a", 20, 3), ("b", 15, 2)]).written(4, "c", 22).wrong("ended after");
}

#[test]
fn a_version_from_nowhere_is_noticed() {
    story().holds("a", 10, Some(1)).wrong("never acknowledged");
    story().written(1, "a", 10).holds("a", 12, None).wrong("never acknowledged");
    let mut truth = Truth::default();
    truth.add(row("a"), TxClock(1), None).unwrap();
    truth.add(row("a"), TxClock(1), None).unwrap_err();
}

#[test]
fn a_scan_that_shows_a_write_without_one_that_had_ended_before_it_is_noticed() {
    let base = |until: u64, rows: Vec<(&str, u64, u64)>| {
        let mut story = story();
        // The scan starts before both writes and ends after both.
        let asked = Asked::Scan { table: TABLE, slice: Slice::ALL, at: When::Present };
        let scan = story.history.begin(2, 1, asked);
        story.written(1, "a", 20).written(2, "b", 10);
        let rows = rows.into_iter().map(|(key, time, n)| (bytes(key), TxClock(time), bytes(&n.to_string())));
        let response = CallResult::Scanned { until: TxClock(until), rows: rows.collect(), complete: true };
        story.history.end(scan, story.now + 10, response);
        story
    };
    base(9, vec![]).fine();
    base(15, vec![("b", 10, 2)]).wrong("not strictly serializable");
    base(20, vec![("a", 20, 1), ("b", 10, 2)]).fine();
}

#[test]
fn a_read_that_misses_more_than_it_may_is_noticed() {
    // The write starts at moment 10 and is acknowledged at 15. The reads start at 20, 30 and so on.
    story().written(1, "a", 10).read_within(5, 9, 0, None).fine();
    story().written(1, "a", 10).read_within(4, 9, 0, None).wrong("was acknowledged more than");
    story().written(1, "a", 10).read_within(4, 11, 10, Some(1)).fine();
    story().written(1, "a", 10).read_within(50, 11, 0, None).wrong("a read found");
}

#[test]
fn a_watcher_that_misses_a_version_or_hears_of_one_too_many_is_noticed() {
    let mut story = story();
    story.written(1, "a", 10).written(2, "b", 15).written(3, "a", 20);
    let version = |key: &str, time: u64, n: u64| (bytes(key), TxClock(time), Some(bytes(&n.to_string())));
    let watched = |from: u64, to: Option<u64>, versions: &[(&str, u64, u64)]| {
        let versions = versions.iter().map(|(key, time, n)| version(key, *time, *n)).collect();
        let watched = Watched { table: TABLE, from: TxClock(from), versions, to: to.map(TxClock) };
        watches::check(&[watched], &story.truth).err().map(|violation| violation.0)
    };
    let wrong = |why: Option<String>, because: &str| {
        assert!(why.as_ref().is_some_and(|why| why.contains(because)), "{why:?}")
    };
    assert_eq!(watched(0, Some(20), &[("b", 15, 2), ("a", 10, 1), ("a", 20, 3)]), None);
    assert_eq!(watched(10, Some(19), &[("b", 15, 2)]), None);
    assert_eq!(watched(10, None, &[("b", 15, 2)]), None, "cut off, it may not know the rest");
    wrong(watched(0, Some(20), &[("b", 15, 2), ("a", 20, 3)]), "is missing");
    wrong(watched(10, Some(20), &[("a", 10, 1), ("b", 15, 2), ("a", 20, 3)]), "there is None");
    wrong(watched(0, None, &[("a", 10, 1), ("a", 10, 1)]), "there is None");
    wrong(watched(0, None, &[("a", 10, 2)]), "there is Some");
    wrong(watched(0, Some(20), &[("b", 15, 2), ("a", 20, 3), ("a", 10, 1)]), "after a later version");
}

#[test]
fn what_retention_forgets_is_no_loss_and_what_comes_back_from_it_is_noticed() {
    let committed = |time| CallResult::Committed(TxClock(time));
    let deleted = |story: &mut Story| {
        story.put(1, "a", committed(10)).change(2, "a", Change::Delete, committed(20));
    };
    let mut fine = story();
    deleted(&mut fine);
    fine.read("a", None, 25, 0, None).written(3, "a", 30);
    fine.put(4, "b", committed(40)).change(5, "b", Change::Delete, committed(50));
    fine.read("b", None, 60, 0, None).read("b", Some(45), 45, 40, Some(4));
    assert_eq!(forgotten::restore(&mut fine.history, &mut fine.truth), 4);
    fine.fine();

    // Retention cannot explain a missing tombstone if the older value is still present.
    let mut back = story();
    deleted(&mut back);
    back.holds("a", 10, Some(1));
    assert_eq!(forgotten::restore(&mut back.history, &mut back.truth), 0);
    back.wrong("lost");
    // Retention never drops a row's newest value, so its absence is data loss.
    let mut lost = story();
    lost.put(1, "a", committed(10));
    assert_eq!(forgotten::restore(&mut lost.history, &mut lost.truth), 0);
    lost.wrong("lost");
}
