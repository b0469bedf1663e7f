//! A scrub removes purged entries from all files, and keeps everything else.

use super::*;
use crate::disk::Disk;

const SECRET: [u8; 2000] = [0xA7; 2000];

fn has_secret(disk: &MemDisk) -> bool {
    let mut files = disk.list().unwrap().into_iter().filter_map(|name| disk.contents(&name).ok());
    files.any(|bytes| bytes.windows(16).any(|window| window == &SECRET[..16]))
}

#[test]
fn a_scrub_removes_purged_entries_from_current_spare_and_recycled_segments() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let (busy, quiet) = (log.group(1), log.group(2));
    for index in 1..=100 {
        append(&busy, index, &SECRET).unwrap();
        if index % 25 == 0 {
            wait(|done| busy.purge(index, Bytes::from_static(b"busy"), done)).unwrap();
        }
    }
    append(&quiet, 1, b"pins an old segment").unwrap();
    wait(|done| quiet.save_vote(Bytes::from_static(b"vote"), done)).unwrap();
    assert!(has_secret(&disk));

    log.begin_scrub().unwrap();
    eventually("leaving the old segments", || {
        assert!(!log.continue_scrub().unwrap(), "an entry still pins an old segment");
        let queue = lock(&log.handle.shared.queue);
        queue.scrubbed_through < Some(queue.generation)
    });
    append(&busy, 101, b"kept").unwrap();
    wait(|done| quiet.purge(1, Bytes::from_static(b"quiet"), done)).unwrap();
    let expected = contents(&log);
    eventually("scrubbing", || log.continue_scrub().unwrap());
    assert!(!has_secret(&disk));
    assert_eq!(contents(&open(&disk.crash_losing_all())), expected);
}

#[test]
fn a_log_whose_groups_have_left_keeps_running_after_a_scrub() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    append(&group, 1, &SECRET).unwrap();
    wait(|done| group.forget(done)).unwrap();

    log.begin_scrub().unwrap();
    eventually("scrubbing", || log.continue_scrub().unwrap());
    assert!(!has_secret(&disk));
    log.check_place().unwrap();
    append(&log.group(2), 1, b"kept").unwrap();
    assert_eq!(contents(&open(&disk.crash_losing_all())), contents(&log));
}
