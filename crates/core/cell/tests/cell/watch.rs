//! Tests watches on a changing table during leader failures and row migration. A watch must deliver
//! each version exactly once, in timestamp order.

use crate::peers::{Peers, TABLE, key, soon, whole_table};
use bytes::Bytes;
use skein_cell::{Cell, MemoryBudget, RequestError, ScanRequest, ScanWindow, WatchEvent, WatchRequest};
use skein_model::{ContentType, Pick, RowOp, Slice, TableId, TxClock, Value, WriteOp};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::timeout;

fn request(since: Option<TxClock>) -> WatchRequest {
    WatchRequest { table: TABLE, since, key: Bytes::new(), end: None, slice: Slice::ALL }
}

type Version = (Bytes, TxClock);

/// All versions after `since` and up to `until`, ordered by timestamp and then by key.
async fn history(cell: &Cell, since: TxClock, until: TxClock) -> Vec<Version> {
    let window = ScanWindow { pick: Pick::Between, since, until: Some(until) };
    let request = ScanRequest { window, ..whole_table(None) };
    let mut scan = cell.scan(request, soon()).await.unwrap();
    let mut all = Vec::new();
    loop {
        let rows = scan.next(100, 1 << 20).await.unwrap();
        if rows.is_empty() {
            all.sort_by(|a: &Version, b: &Version| (a.1, &a.0).cmp(&(b.1, &b.0)));
            return all;
        }
        all.extend(rows.into_iter().map(|row| (row.key, row.time)));
    }
}

/// The versions that a watch has delivered up to the last closed timestamp.
#[derive(Default)]
struct Delivered {
    versions: Vec<Version>,
    /// The versions since the last closed timestamp.
    open: Vec<Version>,
    closed: Option<TxClock>,
}

impl Delivered {
    fn note(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Rows(rows) => {
                for row in rows {
                    assert!(self.closed.is_none_or(|closed| closed < row.time), "told after it was closed");
                    self.open.push((row.key, row.time));
                }
            }
            WatchEvent::Closed(time) => {
                assert!(self.closed < Some(time), "closed times rise");
                assert!(
                    self.open.iter().all(|(_, delivered)| *delivered <= time),
                    "told before it is closed"
                );
                self.versions.append(&mut self.open);
                self.closed = Some(time);
            }
        }
    }

    /// Checks that each version appears exactly once, and that each row's versions are in timestamp
    /// order.
    fn check(&self, history: &[Version]) {
        let mut latest: BTreeMap<&Bytes, TxClock> = BTreeMap::new();
        for (key, time) in &self.versions {
            assert!(latest.insert(key, *time).is_none_or(|before| before < *time), "{key:?} at {time}");
        }
        let mut sorted = self.versions.clone();
        sorted.sort_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        assert_eq!(sorted, history);
    }
}

/// Watches through one peer until a timestamp is closed, resuming after any interruption.
async fn watch_until(cell: &Cell, delivered: &mut Delivered, until: TxClock) {
    while delivered.closed < Some(until) {
        delivered.open.clear();
        let since = delivered.closed;
        let mut watch = match cell.watch(request(since), soon()).await {
            Ok(watch) => watch,
            Err(error) => panic!("watch since {since:?}: {error}"),
        };
        while delivered.closed < Some(until) {
            match timeout(Duration::from_secs(60), watch.next(5, 1000)).await {
                Ok(Ok(event)) => delivered.note(event),
                Ok(Err(_)) => break,
                Err(_) => panic!("nothing is told for a minute; closed {:?}", delivered.closed),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_are_told_every_version_once_while_leaders_die_and_cohorts_move() {
    let mut peers = Peers::new();
    peers.start_all(4).await;
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3], &[2, 3, 4], &[2, 3, 4]]).await;
    let start = peers.put(2, "first", "0").await;
    // One watch runs continuously, while the other is repeatedly interrupted.
    let steady = Arc::new(Mutex::new(Delivered { closed: Some(start), ..Delivered::default() }));
    let (cell, noted) = (peers.cell(2).clone(), steady.clone());
    let watching = tokio::spawn(async move {
        let mut watch = cell.watch(request(Some(start)), soon()).await.unwrap();
        while let Ok(event) = watch.next(5, 1000).await {
            noted.lock().unwrap().note(event);
        }
    });
    let mut coming = Delivered { closed: Some(start), ..Delivered::default() };
    for round in 0..6 {
        for n in 0..15 {
            peers.put(2, &key(n % 7), "1").await;
            peers.put_many(3, &[key(n), key(n + 100), key(n + 200)]).await.unwrap();
        }
        match round {
            1 => peers.kill(1).await,
            2 => peers.start(1).await,
            3 => peers.put_atlas(2, &[&[2, 3, 4], &[2, 3, 4], &[1, 2, 3], &[1, 2, 3]]).await,
            4 => peers.until_settled(2).await,
            _ => {}
        }
        let last = peers.put(3, "last", "1").await;
        let through = [2, 3, 4][round % 3];
        watch_until(peers.cell(through), &mut coming, last).await;
    }
    let end = peers.put(2, "end", "1").await;
    watch_until(peers.cell(4), &mut coming, end).await;
    peers.until("the steady watcher has been told all", |_| steady.lock().unwrap().closed >= Some(end)).await;
    watching.abort();
    let steady = std::mem::take(&mut *steady.lock().unwrap());
    for delivered in [&coming, &steady] {
        delivered.check(&history(peers.cell(3), start, delivered.closed.unwrap()).await);
    }
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_begins_now_or_at_any_time_that_is_kept_and_sees_only_its_range() {
    let mut peers = Peers::new();
    peers.start_solo(1).await;
    let cell = peers.cell(1).clone();
    let before = peers.put(1, "a", "1").await;
    let mut times = Vec::new();
    for n in 0..300 {
        times.push(peers.put(1, ["a", "b", "c"][n % 3], "1").await);
    }
    // A watch that starts at an old timestamp replays the history, oldest version of each row
    // first.
    let mut delivered = Delivered { closed: Some(before), ..Delivered::default() };
    let all = history(&cell, before, times[299]).await;
    watch_until(&cell, &mut delivered, times[299]).await;
    delivered.check(&history(&cell, before, delivered.closed.unwrap()).await);
    assert_eq!(all.len(), 300);
    // Start from the current time.
    let mut watch = cell.watch(request(None), soon()).await.unwrap();
    let Ok(WatchEvent::Closed(now)) = watch.next(9, 1000).await else {
        panic!("where it begins comes first")
    };
    assert!(times[299] <= now);
    let range = WatchRequest { key: "b".into(), end: Some("c".into()), ..request(Some(now)) };
    let mut narrow = cell.watch(range, soon()).await.unwrap();
    let after: Vec<TxClock> = {
        let mut after = Vec::new();
        for name in ["a", "b", "c"] {
            after.push(peers.put(1, name, "2").await);
        }
        after
    };
    let mut seen = Vec::new();
    while seen.len() < 3 {
        if let WatchEvent::Rows(rows) = watch.next(9, 1000).await.unwrap() {
            seen.extend(rows.into_iter().map(|row| row.time));
        }
    }
    assert_eq!(seen, after);
    let rows = loop {
        if let WatchEvent::Rows(rows) = narrow.next(9, 1000).await.unwrap() {
            break rows;
        }
    };
    assert_eq!((rows.len(), &rows[0].key[..], rows[0].time), (1, &b"b"[..], after[1]));
    // Timestamps are closed even in a cell without writes.
    let mut closed = Vec::new();
    while closed.len() < 3 {
        match watch.next(9, 1000).await.unwrap() {
            WatchEvent::Closed(time) => closed.push(time),
            WatchEvent::Rows(rows) => panic!("{rows:?}"),
        }
    }
    assert!(closed.is_sorted());
    let future = TxClock(cell.now().0 + 3_600_000_000);
    assert!(matches!(cell.watch(request(Some(future)), soon()).await, Err(RequestError::FutureTime(_))));
    let other = WatchRequest { table: TableId(99), ..request(None) };
    assert!(matches!(cell.watch(other, soon()).await.unwrap().next(9, 9).await, Ok(WatchEvent::Closed(_))));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_holds_one_large_value_however_many_cohorts_have_one() {
    const VALUE_BYTES: usize = 600 << 10;
    let mut peers = Peers::new();
    peers.start_all(2).await;
    peers.put_atlas(1, &[&[1], &[2], &[1], &[2]]).await;
    peers.put(1, "first", "0").await;
    let (cell, memory) = (peers.cell(1).clone(), MemoryBudget::new(64 << 20));
    let mut watch = cell.watch(request(None), soon()).await.unwrap();
    watch.meter().set_permit(memory.try_reserve_for_answer(0).unwrap());
    let value =
        |n| Value { content_type: ContentType::Other("a/b".into()), bytes: vec![n; VALUE_BYTES].into() };
    let op = |n: u8| RowOp::new(TABLE, vec![n].into(), WriteOp::Update(value(n)));
    let time = cell.write_ops((0..8).map(op).collect(), soon()).await.unwrap().committed().unwrap();
    let (mut seen, mut held_max) = (BTreeMap::new(), 0);
    loop {
        match watch.next(100, 100 << 20).await.unwrap() {
            WatchEvent::Rows(rows) => {
                held_max = held_max.max(memory.used());
                assert!(rows.len() <= 2, "one value was held, and one was read again");
                for row in rows {
                    assert!(row.value == Some(value(row.key[0])));
                    assert_eq!(seen.insert(row.key[0], row.time), None);
                }
            }
            WatchEvent::Closed(closed) if time <= closed => break,
            WatchEvent::Closed(_) => assert!(seen.is_empty()),
        }
    }
    assert_eq!((seen.len(), held_max), (8, VALUE_BYTES));
    peers.stop().await;
}
