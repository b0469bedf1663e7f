//! Tests for many groups sharing one log.

use super::*;
use std::assert_matches;

const GROUPS: u64 = 256;

/// Segments are large enough to hold every group's state, but small enough to fill up often.
fn options() -> LogOptions {
    LogOptions { segment_bytes: 2 << 20, ..small() }
}

fn open(disk: &MemDisk) -> Log {
    Log::open(Arc::new(disk.clone()), options()).unwrap()
}

/// Appends an entry of 1000 bytes to each group; returns when all are durable.
fn append_round(log: &Log, groups: impl Iterator<Item = u64>, index: u64) {
    let (sender, receiver) = mpsc::channel();
    let mut asked = 0;
    for id in groups {
        let sender = sender.clone();
        let payload = Bytes::from(vec![id as u8; 1000]);
        log.group(id).append(vec![(index, payload)], Box::new(move |r| sender.send(r).unwrap())).unwrap();
        asked += 1;
    }
    for _ in 0..asked {
        receiver.recv().unwrap().unwrap();
    }
}

fn forget(log: &Log, id: u64) {
    wait(|done| log.group(id).forget(done)).unwrap();
}

#[test]
fn hundreds_of_groups_come_back_as_they_were_and_share_the_syncs() {
    let disk = MemDisk::new();
    let log = open(&disk);
    // Appends share a sync only if they arrive while the previous one is in progress.
    disk.sync_delay(Duration::from_millis(5));
    for id in 0..GROUPS {
        log.group(id).save_vote(Bytes::from(id.to_le_bytes().to_vec()), ignore()).unwrap();
    }
    for index in 0..20 {
        append_round(&log, 0..GROUPS, index);
    }
    assert!(log.stats().syncs < 2000, "{:?}", log.stats());
    disk.sync_delay(Duration::ZERO);
    for id in 0..GROUPS {
        wait(|done| log.group(id).purge(id % 20, Bytes::new(), done)).unwrap();
    }
    let before = contents(&log);
    assert_eq!(before.len() as u64, GROUPS);
    assert_eq!(contents(&open(&disk.crash_losing_all())), before);
    log.close();
    assert_eq!(contents(&open(&disk)), before);
}

#[test]
fn an_idle_group_keeps_its_segments_until_it_is_forgotten() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let shared = &log.handle.shared;
    let grow = |from: u64| (from..from + 10).for_each(|index| append_round(&log, 1..GROUPS, index));
    grow(0);
    append_round(&log, 0..1, 0);
    let mut found = None;
    eventually("placing the entry", || {
        found = lock(&shared.groups)[&0].lock().oldest_generation();
        found.is_some()
    });
    let held = found.unwrap();
    grow(10);
    for id in 1..GROUPS {
        wait(|done| log.group(id).purge(19, Bytes::new(), done)).unwrap();
    }
    // All reclaimable segments are released together, so waiting for the first segment is enough.
    let is_kept = |generation: u64| lock(&shared.queue).kept.contains_key(&generation);
    eventually("freeing the first", || !is_kept(1));
    assert!(is_kept(held), "{:?}", log.stats());
    forget(&log, 0);
    eventually("freeing", || !is_kept(held));
    assert_eq!(log.group(0).state(), GroupState::default());
    assert_eq!(log.groups().len() as u64, GROUPS - 1);
    let before = contents(&log);
    assert_eq!(contents(&open(&disk.crash_losing_all())), before, "it stays forgotten");
}

#[test]
fn a_forgotten_group_begins_anew_whatever_segment_that_falls_into() {
    let disk = MemDisk::new();
    let log = open(&disk);
    for round in 0..8u64 {
        let group = log.group(7);
        wait(|done| group.save_vote(Bytes::from(vec![round as u8]), done)).unwrap();
        // The entries start at an arbitrary index, which would be an error if older entries still
        // existed.
        for index in 100 * round..100 * round + 30 {
            append(&group, index, &vec![round as u8; 20_000]).unwrap();
        }
        let before = contents(&log);
        assert_eq!(contents(&open(&disk.crash_losing_all())), before, "round {round}");
        forget(&log, 7);
        assert!(contents(&open(&disk.crash_losing_all())).is_empty(), "round {round}");
    }
    // Forgetting a group that never wrote anything does not add a log record.
    forget(&log, 99);
    log.close();
    assert_matches!(log.group(99).forget(ignore()), Err(LogError::Closed));
}

#[test]
fn groups_that_come_and_go_do_not_use_up_the_room_for_groups() {
    let disk = MemDisk::new();
    let log = Log::open(Arc::new(disk.clone()), small()).unwrap();
    let max = small().groups_max() as u64;
    for id in 0..10 * max {
        append(&log.group(id), 1, b"x").unwrap();
        forget(&log, id);
    }
    for id in 0..max {
        append(&log.group(id), 1, b"x").unwrap();
    }
    assert_matches!(append(&log.group(max), 1, b"x"), Err(LogError::TooManyGroups { .. }));
}

#[test]
fn a_log_with_more_groups_than_its_new_segment_size_allows_opens_with_larger_segments() {
    let disk = MemDisk::new();
    let groups = 3 * small().groups_max() as u64;
    let log = Log::open(Arc::new(disk.clone()), options()).unwrap();
    (0..groups).for_each(|id| append(&log.group(id), 1, b"x").unwrap());
    log.close();
    let log = Log::open(Arc::new(disk.clone()), small()).unwrap();
    for index in 2..200 {
        (0..groups).step_by(7).for_each(|id| append(&log.group(id), index, &[7; 500]).unwrap());
    }
    let before = contents(&log);
    log.close();
    assert_eq!(contents(&Log::open(Arc::new(disk), small()).unwrap()), before);
}

#[test]
fn damage_in_one_group_s_records_is_named_with_hundreds_of_groups() {
    let disk = MemDisk::new();
    let log = open(&disk);
    for index in 0..5 {
        append_round(&log, 0..GROUPS, index);
    }
    log.close();
    drop(log);
    let name = segment::segment_name(1);
    disk.flip_bit(&name, 8 * 500_000).unwrap();
    let error = Log::open(Arc::new(disk), options()).err().unwrap();
    assert_matches!(&error, LogError::Corrupt { file, .. } if file.ends_with(&name), "{error}");
}
