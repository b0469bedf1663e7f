//! Tests a watch with a long catch-up phase on a table that keeps changing. Time is simulated.

use bytes::Bytes;
use skein_cell::{Cell, CellOptions, ScanRequest, ScanWindow, TxOutcome, WatchEvent, WatchRequest};
use skein_model::{
    CellId, ContentType, HostId, Order, Pick, RowOp, Slice, TableId, Transaction, TxClock, Value, WriteOp,
};
use skein_storage::drives::{Drives as _, MemDrives};
use skein_storage::log::{Log, LogOptions};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

const TABLE: TableId = TableId(1);
const EPOCH: u64 = 1_767_225_600_000_000;

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Opens a single-peer cell whose log runs on the current thread.
async fn open() -> Cell {
    let drives = MemDrives::new();
    let options = LogOptions { segment_bytes: 4 << 20, cache_bytes: 1 << 20, ..LogOptions::default() };
    let (log, driver) = Log::open_with_manual_driver(drives.log_disk(), options).unwrap();
    let work = Arc::new(Notify::new());
    let bell = work.clone();
    driver.on_work(move || bell.notify_one());
    tokio::spawn(async move {
        loop {
            work.notified().await;
            while driver.write() {
                sleep(Duration::from_micros(300)).await;
                driver.sync();
            }
        }
    });
    let began = Instant::now();
    let options = CellOptions {
        solo: true,
        drives: Some(Arc::new(drives)),
        log: Some(log),
        log_segment_bytes: 4 << 20,
        disk_reserve_bytes: 0,
        seed: Some(1),
        wall: Arc::new(move || EPOCH + began.elapsed().as_micros() as u64),
        ..CellOptions::new(PathBuf::from("simulated"), HostId(1), CellId(77))
    };
    Cell::open(options).await.unwrap()
}

/// The keys are so long that a cohort remembers only a few hundred recent writes.
fn key(n: u64) -> Bytes {
    Bytes::from(format!("{n:05}{}", "x".repeat(16_000)))
}

async fn write(cell: &Cell, keys: impl Iterator<Item = u64>) -> TxClock {
    let value = Value { content_type: ContentType::Json, bytes: Bytes::from_static(b"1") };
    let op = |n| RowOp::new(TABLE, key(n), WriteOp::Update(value.clone()));
    let ops: Vec<RowOp> = keys.map(op).collect();
    let tx =
        Transaction { id: cell.draw_tx_id(&ops), id_from_client: false, condition: None, author: None, ops };
    match cell.write(tx, soon()).await.unwrap() {
        TxOutcome::Committed(time) => time,
        other => panic!("{other:?}"),
    }
}

async fn versions(cell: &Cell, since: TxClock, until: TxClock) -> BTreeSet<(Bytes, TxClock)> {
    let window = ScanWindow { pick: Pick::Between, since, until: Some(until) };
    let request = ScanRequest {
        table: TABLE,
        window,
        key: Bytes::new(),
        time: TxClock::MAX,
        end: None,
        slice: Slice::ALL,
        order: Order::Ascending,
        keys_only: false,
    };
    let mut scan = cell.scan(request, soon()).await.unwrap();
    let mut all = BTreeSet::new();
    loop {
        let rows = scan.next(100, 1 << 20).await.unwrap();
        if rows.is_empty() {
            return all;
        }
        all.extend(rows.into_iter().map(|row| (row.key, row.time)));
    }
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_long_catch_up_ends_at_the_present_and_tells_each_version_once() {
    const ROWS: u64 = 2000;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let cell = open().await;
        let since = write(&cell, 0..1).await;
        for first in (0..ROWS).step_by(100) {
            write(&cell, first..first + 100).await;
        }
        let writer = tokio::spawn({
            let cell = cell.clone();
            async move {
                for n in (0..ROWS).cycle() {
                    write(&cell, std::iter::once(n * 7919 % ROWS)).await;
                    sleep(Duration::from_millis(50)).await;
                }
            }
        });
        let request = WatchRequest {
            table: TABLE,
            since: Some(since),
            key: Bytes::new(),
            end: None,
            slice: Slice::ALL,
        };
        let mut watch = cell.watch(request, soon()).await.unwrap();
        let (began, mut delivered) = (Instant::now(), BTreeSet::new());
        let closed = loop {
            match watch.next(1, 1).await.unwrap() {
                WatchEvent::Closed(time) => break time,
                WatchEvent::Rows(rows) => {
                    for row in rows {
                        let earlier = delivered.range((row.key.clone(), row.time)..).next();
                        assert!(
                            earlier.is_none_or(|(key, _)| *key != row.key),
                            "told again, or after a later version"
                        );
                        delivered.insert((row.key, row.time));
                    }
                }
            }
            // The client is slow enough that recent writes are evicted before the catch-up pass
            // finishes.
            sleep(Duration::from_millis(20)).await;
        };
        let behind = Duration::from_micros(cell.now().0 - closed.0);
        assert!(Duration::from_secs(35) < began.elapsed(), "{:?}", began.elapsed());
        assert!(behind < Duration::from_secs(5), "the first time that is closed is {behind:?} ago");
        assert!(delivered == versions(&cell, since, closed).await, "all versions, and no others");
        writer.abort();
    });
}
