//! Tests resharding under concurrent reads and writes, with multiple peers in one process and an
//! in-memory network.

use crate::peers::{Peers, TABLE, key, soon, whole_table};
use bytes::Bytes;
use skein_cell::{Cell, CopyRate, RequestError, TxOutcome, TxStatus};
use skein_model::{Cohort, ContentType, HostId, RowOp, Transaction, TxClock, TxId, Value, WriteOp};
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const KEYS: usize = 48;

/// The history observed by one writer: every version of each row, and the outcome of each
/// transaction.
#[derive(Default)]
struct Writes {
    versions: BTreeMap<String, BTreeMap<TxClock, String>>,
    outcomes: Vec<(TxId, TxClock)>,
}

/// Starts a writer that writes its own rows through a peer, sometimes two at a time, and reads them
/// back until stopped.
fn writer(number: usize, cell: Cell, stop: Arc<AtomicBool>, count: Arc<AtomicU64>) -> JoinHandle<Writes> {
    tokio::spawn(async move {
        let mut writes = Writes::default();
        let mut round = 0usize;
        while !stop.load(Ordering::Relaxed) {
            round += 1;
            let own = |n: usize| format!("{number}-{}", key(n % KEYS));
            let keys = match round % 3 {
                0 => vec![own(round), own(round + 7)],
                _ => vec![own(round)],
            };
            let text = format!("{round}");
            let op = |key: &String| RowOp {
                table: TABLE,
                key: Bytes::copy_from_slice(key.as_bytes()),
                op: WriteOp::Update(Value { content_type: ContentType::Json, bytes: text.clone().into() }),
                expect: Vec::new(),
                or_skip: false,
                ttl: None,
                keeps_ttl: false,
                origin: None,
                fence: 0,
                attached: Vec::new(),
            };
            let ops: Vec<RowOp> = keys.iter().map(op).collect();
            let id = cell.draw_tx_id(&ops);
            let tx = Transaction {
                id: id.clone(),
                id_from_client: round.is_multiple_of(2),
                condition: None,
                author: None,
                ops,
            };
            match cell.write(tx, soon()).await {
                Ok(TxOutcome::Committed(time)) => {
                    for key in &keys {
                        let row = writes.versions.entry(key.clone()).or_default();
                        assert!(
                            row.keys().next_back().is_none_or(|latest| *latest < time),
                            "{key} at {time}"
                        );
                        row.insert(time, text.clone());
                    }
                    writes.outcomes.push((id, time));
                }
                other => panic!("{keys:?}: {other:?}"),
            }
            let read = cell.read(TABLE, keys[0].clone().into(), None, soon()).await.unwrap();
            assert_eq!(read.value.map(|value| value.bytes), Some(text.into()), "{}", keys[0]);
            count.fetch_add(1, Ordering::Relaxed);
        }
        writes
    })
}

impl Writes {
    async fn check(&self, cell: &Cell) {
        for (key, versions) in &self.versions {
            let (latest, text) = versions.iter().next_back().unwrap();
            for at in versions.keys().flat_map(|time| [time.prev(), *time]).chain([*latest]) {
                let read = cell.read(TABLE, key.clone().into(), Some(at), soon()).await.unwrap();
                let wanted = versions.range(..=at).next_back();
                assert_eq!(
                    read.value.map(|value| (read.time, value.bytes)),
                    wanted.map(|(time, text)| (*time, Bytes::from(text.clone()))),
                    "{key} at {at}"
                );
            }
            let read = cell.read(TABLE, key.clone().into(), None, soon()).await.unwrap();
            assert_eq!((read.time, read.value.unwrap().bytes), (*latest, Bytes::from(text.clone())));
        }
        for (id, time) in &self.outcomes {
            assert_eq!(cell.tx_status(id.clone(), soon()).await, Ok(TxStatus::Committed(*time)));
        }
    }
}

/// Waits until all of these peers see a settled atlas with the given number of cohorts.
async fn until_number(peers: &Peers, count: u64, cohorts: usize) {
    let what = format!("there are {cohorts} cohorts");
    peers
        .until(&what, |peers| {
            (1..=count).all(|host| {
                let atlas = peers.cell(host).atlas();
                atlas.is_settled() && atlas.cohorts.len() == cohorts
            })
        })
        .await;
}

async fn scanned(cell: &Cell, until: Option<TxClock>) -> Result<usize, RequestError> {
    let mut scan = cell.scan(whole_table(until), soon()).await?;
    let mut rows = 0;
    loop {
        let some = scan.next(7, 1 << 20).await?;
        if some.is_empty() {
            return Ok(rows);
        }
        rows += some.len();
    }
}

async fn change_the_number_under_writes(count: u64, plans: &[&[&[u64]]]) {
    let mut peers = Peers::new();
    peers.start_all(count).await;
    peers.put_atlas(1, &[&(1..=count).collect::<Vec<_>>()]).await;
    let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writers: Vec<_> = (0..4)
        .map(|n| writer(n, peers.cell(n as u64 % count + 1).clone(), stop.clone(), written.clone()))
        .collect();
    let enough = |at_least: u64| {
        let written = written.clone();
        move |_: &Peers| at_least <= written.load(Ordering::Relaxed)
    };
    peers.until("rows are written", enough(400)).await;
    let mut early = peers.cell(1).scan(whole_table(None), soon()).await.unwrap();
    let first = early.next(5, 1 << 20).await.unwrap();
    let wanted = scanned(peers.cell(1), Some(early.until())).await.unwrap();
    for plan in plans {
        peers.put_atlas(1, plan).await;
        until_number(&peers, count, plan.len()).await;
        peers.until("rows are written", enough(written.load(Ordering::Relaxed) + 200)).await;
        assert_eq!(scanned(peers.cell(count), Some(early.until())).await.unwrap(), wanted);
    }
    // A scan that started before resharding runs to completion.
    let mut rows = first.len();
    loop {
        let some = early.next(50, 1 << 20).await.unwrap();
        if some.is_empty() {
            break;
        }
        rows += some.len();
    }
    assert_eq!(rows, wanted);
    stop.store(true, Ordering::Relaxed);
    let mut all = 0;
    for (n, writer) in writers.into_iter().enumerate() {
        let writes = writer.await.unwrap();
        all += writes.versions.len();
        writes.check(peers.cell((n as u64 + 1) % count + 1)).await;
    }
    assert_eq!(scanned(peers.cell(1), None).await.unwrap(), all);
    let last = plans.last().unwrap();
    for host in 1..=count {
        let keeps = last.iter().filter(|hosts| hosts.contains(&host)).count();
        peers.until("only the new cohorts' rows are kept", |peers| peers.stores(host) == keeps).await;
    }
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn one_cohort_of_one_peer_becomes_two_and_one_again_while_rows_are_written() {
    change_the_number_under_writes(1, &[&[&[1], &[1]], &[&[1]]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_cohort_of_three_peers_becomes_two_and_one_again_while_rows_are_written() {
    change_the_number_under_writes(3, &[&[&[1, 2, 3], &[1, 2, 3]], &[&[1, 2, 3]]]).await;
}

/// Rows are copied four times as fast as they are written, and the change log holds 1.5 seconds of
/// writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_comes_to_its_end_though_more_is_written_meanwhile_than_an_old_cohort_can_keep() {
    const VALUE_BYTES: usize = 64 << 10;
    const ROWS: usize = 320;
    let mut peers = Peers::new();
    (peers.copy_rate, peers.change_logs_bytes_max) = (CopyRate::Bytes(8 << 20), 3 << 20);
    peers.start_all(1).await;
    peers.put_atlas(1, &[&[1]]).await;
    let value = format!("\"{}\"", "x".repeat(VALUE_BYTES));
    for n in 0..ROWS {
        peers.put(1, &key(n), &value).await;
    }
    peers.put_atlas(1, &[&[1], &[1]]).await;
    let mut tick = tokio::time::interval(Duration::from_secs(1) * VALUE_BYTES as u32 / (2 << 20));
    let (until, mut written) = (soon(), 0);
    while peers.cell(1).atlas().cohorts.len() < 2 || !peers.cell(1).atlas().is_settled() {
        assert!(Instant::now() < until, "not settled after {written} writes");
        tick.tick().await;
        peers.put(1, &key(written % ROWS), &value).await;
        written += 1;
    }
    assert!(peers.change_logs_bytes_max < written * VALUE_BYTES, "only {written} writes");
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resharding_outpaces_a_writer_that_appends_large_batches() {
    const BATCH_ROWS: usize = 8;
    let mut peers = Peers::new();
    peers.change_logs_bytes_max = 16 << 20;
    peers.start_all(1).await;
    peers.put_atlas(1, &[&[1]]).await;
    let (cell, value) = (peers.cell(1), format!("\"{}\"", "x".repeat(40 << 10)));
    let mut rows = 0;
    while cell.atlas().cohorts.len() < 2 || !cell.atlas().is_settled() {
        assert!(rows < 10_000, "the copy does not catch up");
        if rows == 20 * BATCH_ROWS {
            peers.put_atlas(1, &[&[1], &[1]]).await;
        }
        let keys = Vec::from_iter((rows..rows + BATCH_ROWS).map(key));
        let outcome = cell.write(Peers::update(cell, &keys, &value), soon()).await;
        assert_matches!(outcome, Ok(TxOutcome::Committed(_)));
        rows += BATCH_ROWS;
    }
    assert_eq!(scanned(cell, None).await.unwrap(), rows);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_a_copy_rate_that_is_too_low_for_the_writers() {
    let mut peers = Peers::new();
    (peers.change_logs_bytes_max, peers.copy_rate) = (16 << 20, CopyRate::Bytes(50_000));
    peers.start_all(1).await;
    peers.put_atlas(1, &[&[1]]).await;
    let (cell, value) = (peers.cell(1), format!("\"{}\"", "x".repeat(40 << 10)));
    for row in 0.. {
        assert!(row < 10_000, "the status does not mention the limit");
        if row == 200 {
            peers.put_atlas(1, &[&[1], &[1]]).await;
        }
        peers.put(1, &key(row), &value).await;
        let mut moves = cell.monitor().status(soon()).await.cohorts.into_iter().filter_map(|it| it.moving);
        if let Some(limited) = moves.find(|it| it.waits_for.iter().any(|it| it.contains("--copy-rate"))) {
            assert_eq!(limited.seconds_left, None);
            break;
        }
        // The change log must not overflow between two polls.
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_carried_over_in_pieces_that_fit_into_the_smallest_segments_of_the_log() {
    let mut peers = Peers::new();
    peers.log_segment_bytes = 64 << 10;
    peers.start_all(1).await;
    peers.put_atlas(1, &[&[1]]).await;
    let value = format!("\"{}\"", "x".repeat(2000));
    for n in 0..200 {
        peers.put(1, &key(n), &value).await;
    }
    peers.put_atlas(1, &[&[1], &[1]]).await;
    until_number(&peers, 1, 2).await;
    assert_eq!(scanned(peers.cell(1), None).await.unwrap(), 200);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_whose_new_cohort_lost_its_only_disk_can_be_cancelled_and_all_rows_are_where_they_were() {
    let mut peers = Peers::new();
    // Copy slowly, so that the disk is lost long before the new cohort takes over any rows.
    peers.copy_rate = CopyRate::Bytes(50_000);
    peers.start_all(4).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    peers.until_settled(1).await;
    let value = format!("\"{}\"", "x".repeat(2000));
    for n in 0..200 {
        peers.put(1, &key(n), &value).await;
    }
    peers.put_atlas(1, &[&[1, 2, 3], &[4]]).await;
    let moves = |cohort: &Cohort| matches!(cohort, Cohort::Moving { .. });
    peers.until("rows go over", |peers| peers.cell(1).atlas().cohorts.iter().any(moves)).await;
    peers.kill(4).await;
    peers.wipe(4);
    let refused = peers.cell(1).admin().forget(HostId(4), soon()).await.unwrap_err();
    assert!(refused.to_string().contains("PUT /atlas"), "{refused}");
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    peers.cell(1).admin().forget(HostId(4), soon()).await.unwrap();
    until_number(&peers, 3, 1).await;
    for n in 0..200 {
        assert_eq!(peers.get(2, &key(n)).await.unwrap().1, value);
        peers.put(3, &key(n), "1").await;
    }
    peers.stop().await;
}
