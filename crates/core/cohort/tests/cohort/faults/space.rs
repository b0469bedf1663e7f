//! Tests running out of disk space and recovering once space is freed.

use crate::faults::journal::Journal;
use crate::faults::machine::{Machine, after_millis, id, json, on_runtime, op, put, soon, tx, until};
use crate::faults::survive::{assert_survived, check};
use skein_cohort::{Cohort, RequestError};
use skein_model::{TxOutcome, WriteOp};
use skein_storage::engine::Engine;
use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

fn is_full<T: std::fmt::Debug>(result: &Result<T, RequestError>) -> bool {
    matches!(result, Err(RequestError::Full { .. }))
}

/// Writes rows of about `bytes` bytes, `at_once` at a time, until one is rejected. Panics if none
/// is ever rejected.
async fn fill(cohort: &Cohort, journal: &Journal, first: u64, bytes: usize, at_once: u64) -> u64 {
    let long = "x".repeat(bytes);
    for round in 0..400 {
        let from = first + round * at_once;
        let writes = (from..from + at_once)
            .map(|n| journal.write(cohort, put(n, &format!("k{}", n % 9), &format!("{n}{long}")), soon()));
        let results = futures_util::future::join_all(writes).await;
        for result in &results {
            assert!(result.is_ok() || is_full(result), "{result:?}");
        }
        if results.iter().any(is_full) {
            return from + at_once;
        }
    }
    panic!("the drive never filled up");
}

/// Retries an operation until space is available. The log and the store take up to a few
/// milliseconds to detect freed space.
async fn until_there_is_room<T, F>(attempt: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, RequestError>>,
{
    let deadline = soon();
    while Instant::now() < deadline {
        match attempt().await {
            Ok(done) => return done,
            Err(RequestError::Full { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the space was never noticed");
}

#[test]
fn a_full_log_refuses_writes_and_goes_on_when_there_is_space_again() {
    for (bytes, at_once) in [(400, 1), (1000, 1), (1000, 8), (3000, 24), (6000, 3), (60, 150)] {
        let machine = Machine { segment_bytes: 16 << 10, ..Machine::new() };
        let journal = Journal::default();
        let crashed = on_runtime(async {
            let cohort = machine.start().await;
            machine.disk.set_capacity(90 << 10);
            let next = fill(&cohort, &journal, 0, bytes, at_once).await;
            assert_eq!(cohort.failure(), None);
            // Reads still work.
            for key in 0..9 {
                journal.read(&cohort, &format!("k{key}"), None, soon()).await.unwrap();
            }
            assert_eq!(cohort.failure(), None);
            machine.disk.set_capacity(1 << 20);
            until_there_is_room(|| journal.write(&cohort, put(next, "k0", "after"), soon())).await;
            // That write may have used the last free space. The log checks the disk again after 20
            // milliseconds.
            tokio::time::sleep(Duration::from_millis(30)).await;
            let (events, crashed) = (journal.events(), machine.crashed(1));
            check(&cohort, &events, &events, "with space again").await;
            crashed
        });
        let events = journal.events();
        assert_survived(&crashed, &events, &events, &format!("{at_once} of {bytes} bytes at a time"));
    }
}

#[test]
fn a_drive_that_fills_up_and_empties_again_and_again_costs_nothing_but_refusals() {
    let machine = Machine { segment_bytes: 16 << 10, ..Machine::new() };
    let journal = Journal::default();
    on_runtime(async {
        let cohort = machine.start().await;
        machine.disk.set_capacity(150 << 10);
        let mut next = 0;
        for _ in 0..6 {
            next = fill(&cohort, &journal, next, 700, 12).await + 1;
            // After a checkpoint the log can be purged, which frees space.
            cohort.checkpoint().await.unwrap();
            until_there_is_room(|| journal.write(&cohort, put(next, "k", &"x".repeat(6000)), soon())).await;
            next += 1;
        }
        assert_eq!(cohort.failure(), None);
    });
    let events = journal.events();
    assert_survived(&machine.crashed(3), &events, &events, "after the last time");
}

#[test]
fn a_cohort_told_that_there_is_no_room_stores_no_data_and_reads_on() {
    let machine = Machine::new();
    let journal = Journal::default();
    on_runtime(async {
        let log = machine.open_log();
        let cohort = machine.try_start_with(log.clone()).await.unwrap();
        journal.write(&cohort, put(1, "k", "before"), soon()).await.unwrap();
        machine.no_room.store(true, Ordering::SeqCst);
        // Count entries rather than syncs, because the log prepares segments in the background.
        let last_index = || log.group(1).state().last.unwrap();
        let before = last_index();
        assert!(is_full(&journal.write(&cohort, put(2, "k", "during"), soon()).await));
        // Even a status request needs a write if the transaction is undecided.
        assert!(is_full(&journal.status(&cohort, id(2), soon()).await));
        assert_eq!(last_index(), before);
        // Time does not stop, so an entry raises the ceiling.
        machine.advance(crate::faults::machine::HOUR);
        let read = journal.read(&cohort, "k", None, soon()).await.unwrap();
        assert_eq!(read.value, Some(json("before")));
        assert!(before < last_index());
        let before = last_index();
        machine.no_room.store(false, Ordering::SeqCst);
        journal.write(&cohort, put(2, "k", "during"), soon()).await.unwrap();
        assert!(before < last_index());
    });
    let events = journal.events();
    assert_survived(&machine.crashed(4), &events, &events, "with room again");
}

#[test]
fn a_full_store_keeps_what_the_log_has_refuses_more_and_catches_up_when_there_is_space() {
    let machine = Machine::new();
    let journal = Journal::default();
    let crashed = on_runtime(async {
        let cohort = machine.start().await;
        journal.write(&cohort, put(1, "a", "before"), soon()).await.unwrap();
        machine.engine.set_full(true);
        // The transaction is in the log and is waiting for space in the store. Its outcome is
        // unknown, but it is never partially visible.
        let both = vec![op("a", WriteOp::Update(json("two"))), op("b", WriteOp::Update(json("two")))];
        let stuck = journal.write(&cohort, tx(2, both), after_millis(30)).await;
        assert_matches!(stuck, Err(RequestError::Unknown { .. }));
        until("the entry is committed", || cohort.status().committed_end == cohort.status().log_end).await;
        // The commit has woken the applier, which runs on this thread before the timer fires.
        tokio::time::sleep(Duration::from_millis(1)).await;
        // Current reads return what was acknowledged.
        for (key, value) in [("a", Some(json("before"))), ("b", None)] {
            let read = journal.read(&cohort, key, None, soon()).await.unwrap();
            assert_eq!(read.value, value);
        }
        // Further writes are rejected immediately instead of waiting.
        for n in 3..8 {
            let refused = journal.write(&cohort, put(n, "c", "never"), soon()).await;
            assert!(is_full(&refused), "{refused:?}");
        }
        // Checkpoints fail and can be retried.
        let checkpoint = cohort.checkpoint().await;
        assert!(is_full(&checkpoint), "{checkpoint:?}");
        assert_eq!(cohort.failure(), None);

        machine.engine.set_full(false);
        let status = until_there_is_room(|| journal.status(&cohort, id(2), soon())).await;
        assert_matches!(status, TxOutcome::Committed(_));
        journal.write(&cohort, put(9, "c", "after"), soon()).await.unwrap();
        cohort.checkpoint().await.unwrap();
        let (events, crashed) = (journal.events(), machine.crashed(5));
        check(&cohort, &events, &events, "with space again").await;
        crashed
    });
    let events = journal.events();
    assert_survived(&crashed, &events, &events, "after all");
}

#[test]
fn a_checkpoint_that_finds_no_space_stops_nothing() {
    let machine = Machine { checkpoint_log_bytes: 1, ..Machine::new() };
    let journal = Journal::default();
    on_runtime(async {
        machine.engine.fail_next_checkpoint(skein_storage::engine::Fault::Full);
        let cohort = machine.start().await;
        for number in 0..20 {
            journal.write(&cohort, put(number, "k", "v"), soon()).await.unwrap();
        }
        // A background checkpoint can succeed only after another one has met the fault.
        let deadline = soon();
        while machine.engine.durable_position() == 0 {
            assert!(Instant::now() < deadline, "the checkpoint was not retried");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        machine.engine.fail_next_checkpoint(skein_storage::engine::Fault::Full);
        assert!(is_full(&cohort.checkpoint().await));
        journal.write(&cohort, put(20, "k", "v"), soon()).await.unwrap();
        assert_eq!(cohort.failure(), None);
    });
    let events = journal.events();
    assert_survived(&machine.crashed(6), &events, &events, "after all");
}

#[test]
fn a_transaction_that_no_log_record_can_hold_is_refused_and_harms_nobody() {
    let machine = Machine { segment_bytes: 16 << 10, ..Machine::new() };
    let journal = Journal::default();
    on_runtime(async {
        let cohort = machine.start().await;
        let too_large = put(1, "k", &"x".repeat(20_000));
        let beside = (2..30).map(|n| journal.write(&cohort, put(n, "k", &"x".repeat(700)), soon()));
        let (refused, beside) = futures_util::future::join(
            journal.write(&cohort, too_large, soon()),
            futures_util::future::join_all(beside),
        )
        .await;
        assert_matches!(refused, Err(RequestError::TooLarge { .. }));
        assert!(beside.iter().all(Result::is_ok), "{beside:?}");
    });
    let events = journal.events();
    assert_survived(&machine.crashed(7), &events, &events, "after all");
}
