//! Tests for removing or overwriting the files of a running log.

use super::*;
use crate::disk::Disk as _;
use crate::log::shared::LastRecord;
use std::assert_matches;

#[test]
fn nothing_is_acknowledged_once_another_directory_has_the_logs_place() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    append(&group, 1, b"before").unwrap();
    let copy = disk.killed();
    disk.displace();
    let error = append(&group, 2, b"after").unwrap_err();
    assert_matches!(error, LogError::Displaced { .. }, "{error}");
    assert_matches!(log.health(), Err(LogError::Displaced { .. }));
    assert!(group.append(vec![(3, Bytes::new())], ignore()).is_err());
    log.close();
    assert_eq!(open(&copy).group(1).state().last, Some(1));
}

#[test]
fn a_log_with_nothing_to_write_finds_out_when_it_looks() {
    type Act = fn(&MemDisk);
    let acts: [(&str, Act); 4] = [
        ("is missing", |disk| disk.remove("log-0000000000000001.segment").unwrap()),
        ("log.control", |disk| disk.remove("log.control").unwrap()),
        ("was overwritten", |disk| {
            let segment = disk.open("log-0000000000000001.segment").unwrap();
            segment.write_at(&vec![0; 8192], segment::SEGMENT_HEADER).unwrap();
        }),
        ("log.control", |disk| disk.open("log.control").unwrap().write_at(&[0; 8192], 0).unwrap()),
    ];
    for (expected, act) in acts {
        let disk = MemDisk::new();
        let log = open(&disk);
        append(&log.group(1), 1, b"x").unwrap();
        settle(&log);
        // Wait for `last_record`, which the writer updates only after running the callback.
        eventually("noting the record", || lock(&log.handle.shared.queue).last_record.is_some());
        log.check_place().unwrap();
        act(&disk);
        let error = log.check_place().unwrap_err();
        assert!(error.to_string().contains(expected), "{expected}: {error}");
        assert!(append(&log.group(1), 2, b"y").is_err(), "{expected}");
    }
}

#[test]
fn segments_that_are_used_again_are_no_loss() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 1..=300 {
                append(&group, index, &[7; 2000]).unwrap();
                wait(|done| group.purge(index, Bytes::new(), done)).unwrap();
            }
        });
        while !writer.is_finished() {
            log.check_place().unwrap();
        }
    });
    log.check_place().unwrap();
}

#[test]
fn a_check_that_is_overtaken_by_the_reuse_of_the_segment_finds_no_loss() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    let shared = &log.handle.shared;
    let (mut index, mut records) = (0, Vec::new());
    let overtaken = loop {
        append(&group, index, &[7; 2000]).unwrap();
        // Simulate a check that captures this record's location and reads it later.
        records.extend(lock(&shared.queue).last_record.clone());
        wait(|done| group.purge(index, Bytes::new(), done)).unwrap();
        index += 1;
        let is_gone =
            |last: &&LastRecord| shared.check_record(&last.segment, last.at, last.sequence).is_err();
        if let Some(overtaken) = records.iter().find(is_gone) {
            break overtaken;
        }
        assert!(index < 1000, "no segment was used again");
    };
    segment_recycler::check_last_record(shared, overtaken).unwrap();
}
