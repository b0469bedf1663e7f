//! Tests time-travel reads and bounded-staleness reads served by followers.

use crate::peers::{Peers, TABLE, key, soon, whole_table};
use bytes::Bytes;
use skein_cell::{Cell, ReadReply};
use skein_model::TxClock;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(3600);

async fn recent(cell: &Cell, key: &str, age: Duration) -> ReadReply {
    cell.read_recent(TABLE, Bytes::copy_from_slice(key.as_bytes()), age, soon()).await.unwrap()
}

/// Returns a scan's upper timestamp bound, along with the keys and timestamps of its rows.
async fn rows(mut scan: skein_cell::Scan) -> (TxClock, Vec<(Bytes, TxClock)>) {
    let mut out = Vec::new();
    loop {
        let rows = scan.next(7, 1 << 20).await.unwrap();
        if rows.is_empty() {
            return (scan.until(), out);
        }
        out.extend(rows.into_iter().map(|row| (row.key, row.time)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_lost_its_leader_still_reads_the_past_and_what_is_recent_enough() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]).await;
    let mut times = Vec::new();
    for n in 0..40 {
        times.push((Bytes::from(key(n)), peers.put(1, &key(n), "1").await));
    }
    let last = times.iter().map(|(_, time)| *time).max().unwrap();
    // These reads make peer 3 ask for closed timestamps.
    peers
        .until("peer 3 reads all rows locally", |peers| {
            let cell = peers.cell(3).clone();
            futures_util::future::FutureExt::now_or_never(async move {
                // The replica takes a while to become fresh enough.
                for n in 0..40 {
                    if recent(&cell, &key(n), LONG).await.read_time < last {
                        return false;
                    }
                }
                // Also wait for closed timestamps in the cohorts that this peer leads, where the
                // reads above did not need any. Check the scan's timestamp, because a scan of the
                // current state may be just as fast but has a later timestamp.
                let closed = last..cell.wall();
                let scan = cell.scan_recent(whole_table(None), LONG, soon()).await;
                scan.is_ok_and(|scan| closed.contains(&scan.until()))
            })
            .unwrap_or(false)
        })
        .await;
    let cell = peers.cell(3).clone();
    let (until, scanned) = rows(cell.scan_recent(whole_table(None), LONG, soon()).await.unwrap()).await;
    assert!(last <= until);
    assert_eq!(scanned, times);
    peers.kill(1).await;
    peers.kill(2).await;
    // Without a majority, no peer can read the current state, but past versions are available
    // locally.
    for (n, (key_bytes, time)) in times.iter().enumerate() {
        let read = cell.read(TABLE, key_bytes.clone(), Some(*time), soon()).await.unwrap();
        assert_eq!((read.read_time, read.time), (*time, *time));
        let before = cell.read(TABLE, key_bytes.clone(), Some(time.prev()), soon()).await.unwrap();
        assert_eq!((before.time, before.value), (TxClock::ZERO, None));
        let read = recent(&cell, &key(n), LONG).await;
        assert!(last <= read.read_time && read.time == *time);
    }
    let (again, scanned) = rows(cell.scan(whole_table(Some(last)), soon()).await.unwrap()).await;
    assert_eq!(again, last);
    assert_eq!(scanned, times);
    let at = times[19].1;
    let (_, half) = rows(cell.scan(whole_table(Some(at)), soon()).await.unwrap()).await;
    // Select the expected rows by timestamp, not write order, because a cohort's timestamps run
    // ahead of the others' after a leader change.
    let there: Vec<_> = times.iter().filter(|(_, time)| *time <= at).cloned().collect();
    assert_eq!(half, there);
    // Once the last lease has expired, no peer serves current reads, or reads at timestamps that
    // are too recent to be closed.
    let shortly = || tokio::time::Instant::now() + Duration::from_millis(200);
    while cell.read(TABLE, Bytes::from(key(0)), None, shortly()).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let fresh = cell.read_recent(TABLE, Bytes::from(key(0)), Duration::from_micros(1), shortly()).await;
    assert!(fresh.is_err(), "{fresh:?}");
    for (n, (_, time)) in times.iter().enumerate() {
        assert_eq!(recent(&cell, &key(n), LONG).await.time, *time);
    }
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_of_a_little_while_ago_shows_what_was_acknowledged_before_through_every_peer() {
    let mut peers = Peers::new();
    peers.start_all(4).await;
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3]]).await;
    let age = Duration::from_millis(300);
    for n in 0..20 {
        let name = key(n % 3);
        let time = peers.put(1, &name, "1").await;
        tokio::time::sleep(age).await;
        for host in 1..=4 {
            let read = recent(peers.cell(host), &name, age).await;
            assert!(time <= read.time && read.time <= read.read_time, "through {host}");
        }
        let cell = peers.cell(1 + n as u64 % 4);
        let (until, scanned) = rows(cell.scan_recent(whole_table(None), age, soon()).await.unwrap()).await;
        assert!(time <= until);
        assert!(scanned.iter().any(|(it, found)| *it == name && time <= *found));
    }
    peers.stop().await;
}
