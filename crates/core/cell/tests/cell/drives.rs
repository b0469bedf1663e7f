//! Tests how a peer with several drives handles unexpected changes to its drives, and a crash at
//! each fsync while a replica moves between drives. Everything runs on one thread, so a disk image
//! captures all drives at the same instant.

use crate::peers::{Peers, TABLE, hosts, key, soon, value, whole_table};
use skein_api::alerts::AlertKind;
use skein_catalog::KeyExpect;
use skein_cell::{
    Cell, CellOptions, DirectoryRecovery, DriveChange, DriveChangeError, DriveState, DriveTable, Readiness,
    RequestError,
};
use skein_model::{CellId, HostId};
use skein_storage::disk::Disk;
use skein_storage::drives::{Drives, MemDrives, Mounts};
use skein_storage::log::{Log, LogError, LogOptions};
use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SEGMENT_BYTES: u64 = 128 << 10;

/// Opens a log whose syncs each take one millisecond of simulated time.
fn open_log(disk: Arc<dyn Disk>, options: LogOptions) -> Result<Log, LogError> {
    let (log, driver) = Log::open_with_manual_driver(disk, options)?;
    let work = Arc::new(tokio::sync::Notify::new());
    let wake = work.clone();
    driver.on_work(move || wake.notify_one());
    tokio::spawn(async move {
        while !driver.has_ended() {
            work.notified().await;
            while driver.write() {
                sleep(Duration::from_millis(1)).await;
                driver.sync();
            }
        }
    });
    Ok(log)
}

async fn start(drives: &MemDrives) -> Cell {
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
    thread_local! {
        /// The wall clock follows the test's paused time, also across restarts.
        static BEGAN: (u64, Instant) = (crate::peers::now(), Instant::now());
    }
    let (wall, began) = BEGAN.with(|it| *it);
    let options = CellOptions {
        solo: true,
        wall: Arc::new(move || wall + began.elapsed().as_micros() as u64),
        drives: Some(Arc::new(drives.clone())),
        log: Some(open_log(drives.log_disk(), options).unwrap()),
        open_log: Arc::new(open_log),
        log_segment_bytes: SEGMENT_BYTES,
        disk_reserve_bytes: 1,
        ..CellOptions::new("/a".into(), HostId(1), CellId(1))
    };
    Cell::open(options).await.unwrap()
}

async fn stop(cell: Cell) {
    assert!(cell.shutdown(Duration::from_secs(5)).await);
}

async fn put(cell: &Cell, row: usize) -> Result<(), RequestError> {
    let deadline = Instant::now() + Duration::from_secs(2);
    cell.write(Peers::update(cell, &[key(row)], "1"), deadline).await.map(drop)
}

async fn assert_rows(cell: &Cell, count: usize) {
    for row in 0..count {
        let read = cell.read(TABLE, key(row).into(), None, soon()).await.unwrap();
        assert!(read.value.is_some(), "row {row} of {count} is lost");
    }
}

async fn change(cell: &Cell, attach: &[&str], drain: &[&str]) -> Result<(), DriveChangeError> {
    let attach = attach.iter().map(|path| (path.into(), None)).collect();
    cell.admin()
        .change_drives(DriveChange {
            attach,
            drain: drain.iter().map(PathBuf::from).collect(),
            rebalance: false,
        })
        .await
}

async fn until_drained(cell: &Cell) {
    let deadline = soon();
    while cell.admin().drives().await.iter().any(|it| it.state == DriveState::Draining) {
        assert!(Instant::now() < deadline, "{:?}", cell.admin().drives().await);
        sleep(Duration::from_millis(10)).await;
    }
}

fn additional(drives: &MemDrives, path: &str) -> MemDrives {
    drives.additional().entry(path.into()).or_default().clone()
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_sync_of_a_move_loses_no_write_and_no_vote() {
    let drives = MemDrives::new();
    let cell = start(&drives).await;
    let (group, first) = cell.monitor().replicas().remove(0);
    let (written, images) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Vec::new())));
    for drive in [drives.clone(), additional(&drives, "/b"), additional(&drives, "/c")] {
        for (disk, is_log) in [(drive.log(), true), (drive.files(), false)] {
            let (all, written, images) = (drives.clone(), written.clone(), images.clone());
            disk.on_sync(move |_| {
                let machine = [vec![all.clone()], all.additional().values().cloned().collect()].concat();
                let copies = machine.iter().filter(|it| it.engine(group).is_some()).count();
                if is_log && copies == 1 {
                    return;
                }
                let mut images = images.lock().unwrap();
                let seed = (images.len() as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
                images.extend([all.killed(), all.crash(seed)].map(|image| (image, written.load(SeqCst))));
            });
        }
    }
    let done = AtomicBool::new(false);
    let writer = async {
        while !done.load(SeqCst) {
            put(&cell, written.load(SeqCst)).await.unwrap();
            written.fetch_add(1, SeqCst);
        }
    };
    let operator = async {
        for (to, from) in [("/b", "/a"), ("/c", "/b"), ("/a", "/c")] {
            change(&cell, &[to], &[from]).await.unwrap();
            until_drained(&cell).await;
        }
        done.store(true, SeqCst);
    };
    tokio::join!(writer, operator);
    assert!(drives.additional().is_empty(), "drained drives are erased");
    stop(cell).await;

    let images = std::mem::take(&mut *images.lock().unwrap());
    assert!(50 < images.len(), "{}", images.len());
    for (image, written) in images {
        let table = DriveTable::read(image.files()).unwrap().unwrap_or_default();
        let path = table.additional().into_iter().find(|(id, _)| *id == table.drive_of(group));
        let holder = path.map_or(image.clone(), |(_, path)| image.additional()[&path].clone());
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
        let (log, _driver) = Log::open_with_manual_driver(Arc::new(holder.log().killed()), options).unwrap();
        assert!(log.group(group.0).state().vote.is_some());

        let cell = start(&image).await;
        until_drained(&cell).await;
        sleep(Duration::from_millis(600)).await;
        assert_rows(&cell, written).await;
        assert_eq!(cell.monitor().replicas()[0].1.replica_id(), first.replica_id());
        let copies =
            image.additional().values().chain([&image]).filter(|it| it.engine(group).is_some()).count();
        assert_eq!((copies, cell.alerts().list()), (1, vec![]));
        stop(cell).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_meets_a_failing_sync_leaves_the_replica_running() {
    for (disk, syncs) in (0..3).flat_map(|disk| (0..4).map(move |syncs| (disk, syncs))) {
        let drives = MemDrives::new();
        let cell = start(&drives).await;
        put(&cell, 0).await.unwrap();
        change(&cell, &["/b"], &["/a"]).await.unwrap();
        let target = additional(&drives, "/b");
        [target.log(), target.files(), drives.files()][disk].fail_sync_after(syncs);
        sleep(Duration::from_secs(10)).await;
        let is_written = put(&cell, 1).await.is_ok();
        if disk < 2 && syncs < 2 {
            assert!(is_written, "{disk} {syncs}");
            assert!(
                cell.alerts().list().iter().any(|it| it.kind == AlertKind::DriveStuck),
                "{:?}",
                cell.alerts().list()
            );
        }
        let again = start(&drives.crash(syncs)).await;
        assert_rows(&again, 1 + usize::from(is_written)).await;
        stop(again).await;
        stop(cell).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_continues_on_the_new_drive() {
    let drives = MemDrives::new();
    let cell = start(&drives).await;
    for row in 0..10 {
        put(&cell, row).await.unwrap();
    }
    let mut scan = cell.scan(whole_table(None), soon()).await.unwrap();
    assert_eq!(scan.next(4, 1000).await.unwrap().len(), 4);
    change(&cell, &["/b"], &["/a"]).await.unwrap();
    until_drained(&cell).await;
    put(&cell, 10).await.unwrap();
    assert_eq!(scan.next(100, 1000).await.unwrap().len(), 6);
    stop(cell).await;
}

/// A peer with twenty rows in two cohorts, one on `/b` and one on `/c`.
async fn spread(drives: &MemDrives) -> Cell {
    let cell = start(drives).await;
    change(&cell, &["/b", "/c"], &["/a"]).await.unwrap();
    cell.admin().put_atlas(hosts(&[&[1], &[1]]), None, soon()).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    cell.admin().change_drives(DriveChange { rebalance: true, ..DriveChange::default() }).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cell.admin().drives().await.iter().map(|it| it.replicas).collect::<Vec<_>>(), [0, 1, 1]);
    assert_eq!(writable(&cell).await, 20);
    cell
}

async fn writable(cell: &Cell) -> usize {
    futures_util::future::join_all((0..20).map(|row| put(cell, row))).await.iter().flatten().count()
}

#[tokio::test(start_paused = true)]
async fn a_drive_that_is_missing_old_or_foreign_starts_no_replica_and_swapped_ones_are_found() {
    let (drives, other) = (MemDrives::new(), MemDrives::new());
    stop(spread(&other).await).await;
    let cell = spread(&drives).await;
    let old = drives.killed();
    for _ in 0..2 {
        writable(&cell).await;
        sleep(Duration::from_millis(1500)).await;
    }
    let drives = drives.killed();
    stop(cell).await;
    let without_log = additional(&drives, "/b").killed();
    without_log.log().list().unwrap().iter().for_each(|name| without_log.log().remove(name).unwrap());
    for (instead, why) in [
        (None, "missing"),
        (Some(MemDrives::new()), "has no skein.drive"),
        (Some(additional(&old, "/b")), "it is an older copy"),
        (Some(additional(&other, "/b")), "the path now contains another"),
        (Some(without_log), "log is missing"),
    ] {
        let image = drives.killed();
        image.additional().remove(Path::new("/b"));
        image.additional().extend(instead.map(|it| ("/b".into(), it)));
        let cell = start(&image).await;
        assert!((1..20).contains(&writable(&cell).await));
        assert_eq!(cell.monitor().replicas().len(), 1);
        assert_matches!(cell.monitor().readiness(), Readiness::NotReady(it) if it.contains(why), "{why}");
        assert!(
            cell.alerts()
                .list()
                .iter()
                .any(|it| it.kind == AlertKind::DriveFailed && it.detail.contains(why))
        );
        assert_matches!(change(&cell, &[], &["/b"]).await, Err(DriveChangeError::NoPlace(_)));
        stop(cell).await;
    }

    let swapped = [("/b".into(), additional(&drives, "/c")), ("/c".into(), additional(&drives, "/b"))];
    drives.additional().extend(swapped);
    let cell = start(&drives).await;
    assert_rows(&cell, 20).await;
    stop(cell).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_drive_refuses_only_its_own_writes_and_can_be_drained() {
    let drives = MemDrives::new();
    let cell = spread(&drives).await;
    additional(&drives, "/b").set_full(true);
    sleep(Duration::from_secs(5)).await;
    assert!((1..20).contains(&writable(&cell).await));
    assert_eq!(cell.admin().drives().await[1].state, DriveState::Full);
    assert!(cell.alerts().list().iter().any(|it| it.kind == AlertKind::DiskFull));
    change(&cell, &[], &["/b"]).await.unwrap();
    until_drained(&cell).await;
    assert_rows(&cell, 20).await;
    assert_eq!(writable(&cell).await, 20);
    stop(cell).await;
}

async fn creates_key(cell: &Cell, key: &str) -> bool {
    cell.catalog().put_key(key, value("1"), KeyExpect::Absent, soon()).await.is_ok()
}

/// Returns the drives after the data directory has been lost and rebuilt from `/b`.
fn recover(old: &MemDrives, dead: &[&str]) -> Result<MemDrives, String> {
    let new = MemDrives::new();
    new.additional().clone_from(&old.additional());
    let dead: Vec<PathBuf> = dead.iter().map(PathBuf::from).collect();
    let found = DirectoryRecovery::find(Path::new("/b"), &dead, |path| Mounts::files(&new, path))?;
    found.write(&new, Path::new("/a")).map(|()| new)
}

#[tokio::test(start_paused = true)]
async fn a_dead_data_directory_costs_only_its_own_replicas() {
    let drives = MemDrives::new();
    let cell = spread(&drives).await;
    assert!(creates_key(&cell, "kept").await);
    sleep(Duration::from_millis(1500)).await;
    drives.log().fail_sync_after(0);
    drives.files().fail_sync_after(0);
    assert!(!creates_key(&cell, "lost").await);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(writable(&cell).await, 20, "the other drives continue");
    let image = drives.killed();
    stop(cell).await;

    let cell = start(&recover(&image.killed(), &[]).unwrap()).await;
    assert_rows(&cell, 20).await;
    assert!(!creates_key(&cell, "kept").await);
    assert!(creates_key(&cell, "lost").await);
    assert_eq!((writable(&cell).await, cell.alerts().list()), (20, vec![]));
    stop(cell).await;

    assert!(recover(&image, &["/c"]).err().unwrap().contains("this server's lost drives"));
    additional(&image, "/c").files().flip_bit("recovery", 300).unwrap();
    assert!(recover(&image.killed(), &[]).is_ok(), "one readable copy is enough");
    image.additional().remove(Path::new("/c"));
    assert!(recover(&image, &[]).err().unwrap().contains("--without /c"));
    let cell = start(&recover(&image, &["/c"]).unwrap()).await;
    assert!((1..20).contains(&writable(&cell).await));
    assert_matches!(cell.monitor().readiness(), Readiness::NotReady(it) if it.contains("a lost drive"));
    assert_eq!(cell.monitor().replicas().len(), 1, "the lost replica does not start empty");
    stop(cell).await;
}

#[tokio::test(start_paused = true)]
async fn a_data_directory_that_dies_at_any_sync_of_a_move_is_recovered_with_the_right_copy() {
    let drives = MemDrives::new();
    let cell = start(&drives).await;
    change(&cell, &["/c"], &["/a"]).await.unwrap();
    until_drained(&cell).await;
    change(&cell, &["/b"], &[]).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let (written, images) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Vec::new())));
    let (to, from) = (additional(&drives, "/b"), additional(&drives, "/c"));
    for disk in [drives.files(), to.files(), to.log(), from.files()] {
        let (all, written, images) = (drives.clone(), written.clone(), images.clone());
        disk.on_sync(move |_| images.lock().unwrap().push((all.crash(7), written.load(SeqCst))));
    }
    change(&cell, &[], &["/c"]).await.unwrap();
    while cell.admin().drives().await[1].replicas == 0 || written.load(SeqCst) % 20 != 0 {
        put(&cell, written.load(SeqCst)).await.unwrap();
        written.fetch_add(1, SeqCst);
    }
    stop(cell).await;
    let images = std::mem::take(&mut *images.lock().unwrap());
    assert!(10 < images.len(), "{}", images.len());
    for (image, written) in images {
        // The drained drive may be erased before the other drive's recovery copy records that it
        // was detached.
        let cell = start(&recover(&image, &[]).or_else(|_| recover(&image, &["/c"])).unwrap()).await;
        assert_rows(&cell, written).await;
        stop(cell).await;
    }
}

async fn await_alert(cell: &Cell, name: &str, is_raised: bool) {
    for _ in 0..600 {
        if cell.alerts().list().iter().any(|it| it.kind.name() == name) == is_raised {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!("{name}: {:?}", cell.alerts().list());
}

async fn raises(cell: &Cell, name: &str) {
    await_alert(cell, name, true).await;
}

async fn clears(cell: &Cell, name: &str) {
    await_alert(cell, name, false).await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_is_stuck_until_the_other_drive_has_room() {
    let drives = MemDrives::new();
    let cell = start(&drives).await;
    change(&cell, &["/b"], &["/a"]).await.unwrap();
    additional(&drives, "/b").set_full(true);
    raises(&cell, "drive-stuck").await;
    additional(&drives, "/b").set_full(false);
    clears(&cell, "drive-stuck").await;
    stop(cell).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_fails_for_minutes_is_reported_until_it_succeeds() {
    struct FailsUntil(tokio::time::Instant);
    impl skein_cell::Job for FailsUntil {
        const NAME: &str = "fails-until";
        async fn step(&mut self, _: &Cell, _: &skein_cell::JobReport) -> skein_cell::JobResult {
            if self.0.elapsed().is_zero() {
                Err("not yet".into())
            } else {
                Ok(skein_cell::Next::Idle(Duration::MAX))
            }
        }
    }
    let cell = start(&MemDrives::new()).await;
    cell.start_job(FailsUntil(tokio::time::Instant::now() + Duration::from_secs(400)));
    raises(&cell, "job-failing").await;
    clears(&cell, "job-failing").await;
    stop(cell).await;
}
