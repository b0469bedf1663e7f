//! Tests for the manually driven log.

use std::assert_matches;
use std::sync::atomic::AtomicUsize;

use super::*;

fn open_with_manual_driver(disk: &MemDisk) -> (Log, ManualDriver) {
    Log::open_with_manual_driver(Arc::new(disk.clone()), small()).unwrap()
}

/// Counts successful and failed callbacks.
#[derive(Clone, Default)]
struct Results(Arc<(AtomicUsize, AtomicUsize)>);

impl Results {
    fn done(&self) -> Done {
        let results = self.clone();
        Box::new(move |result| {
            let count = if result.is_ok() { &results.0.0 } else { &results.0.1 };
            count.fetch_add(1, Ordering::SeqCst);
        })
    }

    fn yes_and_no(&self) -> (usize, usize) {
        (self.0.0.load(Ordering::SeqCst), self.0.1.load(Ordering::SeqCst))
    }
}

#[test]
fn only_the_manual_driver_writes_and_reports() {
    let disk = MemDisk::new();
    let (log, driver) = open_with_manual_driver(&disk);
    let woken = Arc::new(AtomicUsize::new(0));
    let count = woken.clone();
    driver.on_work(move || {
        count.fetch_add(1, Ordering::SeqCst);
    });
    assert!(!driver.round(), "there is nothing to do");
    let (results, before) = (Results::default(), woken.load(Ordering::SeqCst));
    let group = log.group(1);
    group.append(vec![(1, Bytes::from_static(b"a"))], results.done()).unwrap();
    group.append(vec![(2, Bytes::from_static(b"b"))], results.done()).unwrap();
    assert_eq!(woken.load(Ordering::SeqCst), before + 1, "once is enough");
    assert!(driver.write());
    assert!(driver.write(), "still to be synced");
    assert_eq!(results.yes_and_no(), (0, 0));
    assert!(contents(&open(&disk.crash_losing_all())).is_empty(), "written and not durable");
    // Operations queued in the meantime go into the next round.
    group.append(vec![(3, Bytes::from_static(b"c"))], results.done()).unwrap();
    driver.sync();
    assert_eq!(results.yes_and_no(), (2, 0));
    assert_eq!(contents(&open(&disk.crash_losing_all()))[&1].2.len(), 2);
    assert!(driver.round());
    assert_eq!(results.yes_and_no(), (3, 0));
    assert!(!driver.round());
}

#[test]
fn one_thread_fills_many_segments_without_waiting_for_another() {
    let disk = MemDisk::new();
    let (log, driver) = open_with_manual_driver(&disk);
    let (group, results) = (log.group(1), Results::default());
    // Before the driver runs, append more than the prepared segments can hold.
    for index in 0..50 {
        group.append(vec![(index, Bytes::from(vec![1; 9000]))], results.done()).unwrap();
    }
    while driver.round() {}
    assert_eq!(results.yes_and_no(), (50, 0));
    group.purge(48, Bytes::new(), results.done()).unwrap();
    while driver.round() {}
    assert!(log.stats().segments < 10, "{:?}", log.stats());
    drop(group.hold(10 * SEGMENT).unwrap());
    let before = contents(&log);
    log.close();
    assert!(driver.has_ended());
    assert!(Log::verify(&disk).unwrap().closed);
    assert_eq!(contents(&open(&disk)), before, "a log with threads goes on from it");
}

#[test]
fn a_full_disk_refuses_at_once_and_is_asked_again_the_next_time() {
    let disk = MemDisk::new();
    let (log, driver) = open_with_manual_driver(&disk);
    disk.set_capacity(4 * SEGMENT);
    let (group, results) = (log.group(1), Results::default());
    let mut index = 0;
    let refused = loop {
        match group.append(vec![(index, Bytes::from(vec![1; 9000]))], results.done()) {
            Ok(()) => index += 1,
            Err(error) => break error,
        }
        assert!(index < 100);
    };
    assert_matches!(refused, LogError::Full { .. }, "{refused}");
    disk.set_capacity(100 * SEGMENT);
    group.append(vec![(index, Bytes::from(vec![1; 9000]))], results.done()).unwrap();
    while driver.round() {}
    assert_eq!(results.yes_and_no(), (index as usize + 1, 0));
}

#[test]
fn a_failed_sync_is_reported_to_all_and_ends_the_manual_driver() {
    let disk = MemDisk::new();
    let (log, driver) = open_with_manual_driver(&disk);
    driver.round();
    let (group, results) = (log.group(1), Results::default());
    group.append(vec![(1, Bytes::from_static(b"a"))], results.done()).unwrap();
    assert!(driver.write());
    group.append(vec![(2, Bytes::from_static(b"b"))], results.done()).unwrap();
    disk.fail_sync_after(0);
    driver.sync();
    assert_eq!(results.yes_and_no(), (0, 2));
    assert!(driver.has_ended() && log.health().is_err());
    assert_matches!(append_now(&group, 3), Err(LogError::Failed { .. }));
    log.close();
}

fn append_now(group: &GroupLog, index: u64) -> Result<(), LogError> {
    group.append(vec![(index, Bytes::new())], ignore())
}

#[test]
fn a_callback_may_append_and_close() {
    let disk = MemDisk::new();
    let (log, driver) = open_with_manual_driver(&disk);
    let (inner, results) = (log.clone(), Results::default());
    let again = results.clone();
    let done: Done = Box::new(move |_| {
        inner.group(2).append(vec![(1, Bytes::from_static(b"b"))], again.done()).unwrap();
        inner.close();
    });
    log.group(1).append(vec![(1, Bytes::from_static(b"a"))], done).unwrap();
    for _ in 0..5 {
        driver.round();
    }
    assert!(driver.has_ended());
    assert_eq!(results.yes_and_no(), (1, 0), "accepted before the close, so it was written");
}

#[test]
fn dropping_the_log_closes_it_and_the_same_calls_give_the_same_bytes() {
    let run = || {
        let disk = MemDisk::new();
        let (log, driver) = open_with_manual_driver(&disk);
        let mut random = Random(5);
        let mut model = Contents::default();
        for round in 0..200 {
            let action = Action::draw(&mut random, &model);
            action.apply(&mut model);
            action.submit(&log.group(1), ignore()).unwrap();
            match round % 7 {
                0 => driver.mark_idle(),
                1 | 4 => drop(driver.round()),
                _ => {}
            }
        }
        drop(log);
        assert!(driver.has_ended());
        let mut names = disk.list().unwrap();
        names.sort();
        names.into_iter().map(|name| (disk.contents(&name).unwrap(), name)).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn a_crash_between_write_and_sync_loses_nothing_that_was_told() {
    for seed in 0..300 {
        let disk = MemDisk::new();
        let (log, driver) = open_with_manual_driver(&disk);
        let mut random = Random(seed);
        let mut model = Contents::default();
        let mut steps = vec![model.clone()];
        for _ in 0..random.below(30) {
            for _ in 0..random.below(4) {
                let action = Action::draw(&mut random, &model);
                action.apply(&mut model);
                action.submit(&log.group(1), ignore()).unwrap();
                steps.push(model.clone());
            }
            driver.round();
        }
        let acknowledged = steps.len() - 1;
        for _ in 0..3 {
            let action = Action::draw(&mut random, &model);
            action.apply(&mut model);
            action.submit(&log.group(1), ignore()).unwrap();
            steps.push(model.clone());
        }
        driver.write();
        let (found, _pump) = open_with_manual_driver(&disk.crash(seed));
        let found = contents(&found).remove(&1).unwrap_or_default();
        assert!(steps[acknowledged..].contains(&found), "seed {seed}");
    }
}
