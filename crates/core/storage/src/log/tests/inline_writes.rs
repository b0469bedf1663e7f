//! Tests for write rounds that run on the caller's thread.

use super::*;
use std::assert_matches;

/// Appends an entry and writes it inline. Returns the result, and the thread that ran the callback.
fn append_here(group: &GroupLog, index: u64) -> (Result<(), LogError>, std::thread::ThreadId) {
    let (sender, receiver) = mpsc::channel();
    // Keep the first permit that is granted. Dropping one unused could wake the writer thread.
    let mut turn = None;
    eventually("ending the previous round", || {
        turn = group.turn();
        turn.is_some()
    });
    let done: Done = Box::new(move |result| sender.send((result, std::thread::current().id())).unwrap());
    group.append(vec![(index, Bytes::from_static(b"here"))], done).unwrap();
    turn.unwrap().take();
    receiver.try_recv().expect("it is told before the turn is over")
}

#[test]
fn who_takes_a_turn_waits_for_no_other_thread_and_the_log_goes_on_behind_it() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    append(&group, 1, b"by the writer").unwrap();
    eventually("ending the round", || group.turn().is_some());
    for index in 2..100 {
        let (result, thread) = append_here(&group, index);
        result.unwrap();
        assert_eq!(thread, std::thread::current().id());
    }
    append(&group, 100, b"by the writer").unwrap();
    drop((log, group));
    assert_eq!(open(&disk.crash_losing_all()).group(1).state().last, Some(100));
}

#[test]
fn what_others_queue_during_a_turn_is_written_after_it() {
    let log = open(&MemDisk::new());
    let (mine, other) = (log.group(1), log.group(2));
    let turn = mine.turn().unwrap();
    assert!(other.turn().is_none(), "one at a time");
    let (done, receiver) = done_channel();
    other.append(vec![(1, Bytes::new())], done).unwrap();
    assert!(receiver.recv_timeout(Duration::from_millis(20)).is_err(), "the log waits for the turn");
    // The permit is dropped unused, so the writer thread handles the queued operations.
    drop(turn);
    receiver.recv_timeout(PATIENCE).unwrap().unwrap();
}

#[test]
fn damage_to_the_last_entry_of_a_turn_is_noticed_once_the_log_has_been_idle() {
    let disk = MemDisk::new();
    let options = LogOptions { idle_mark: Duration::from_millis(1), ..small() };
    let log = Log::open(Arc::new(disk.clone()), options).unwrap();
    // Run twice, to check that the writer is woken from the sleep that follows the first durability
    // mark.
    for (index, last_sequence) in [(1, 2), (2, 4)] {
        append_here(&log.group(1), index).0.unwrap();
        eventually("writing a mark", || Log::verify(&disk.killed()).unwrap().last_sequence == last_sequence);
    }
}

#[test]
fn a_sync_that_fails_in_an_inline_write_stops_the_log_and_is_reported_to_all() {
    let disk = MemDisk::new();
    let log = open(&disk);
    let group = log.group(1);
    append_here(&group, 1).0.unwrap();
    settle(&log);
    disk.fail_sync_after(0);
    assert_matches!(append_here(&group, 2).0, Err(LogError::Failed { doing: "sync", .. }));
    assert_matches!(append(&group, 3, b""), Err(LogError::Failed { .. }));
    assert!(group.turn().is_none());
    log.close();
}

#[test]
fn a_log_that_is_closed_by_a_callback_in_a_turn_does_not_wait_for_itself() {
    let log = open(&MemDisk::new());
    let group = log.group(1);
    let inside = log.clone();
    let turn = group.turn().unwrap();
    group.append(vec![(1, Bytes::new())], Box::new(move |_| inside.close())).unwrap();
    turn.take();
    assert_matches!(log.health(), Err(LogError::Closed));
    log.close();
}
