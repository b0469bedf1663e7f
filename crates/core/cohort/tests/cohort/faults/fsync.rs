//! Tests a failed log sync, which leaves the disk contents unknown.

use crate::faults::journal::Journal;
use crate::faults::machine::{
    EPOCH, HOUR, Machine, Random, TABLE, json, on_runtime, put, seeds, soon, until,
};
use crate::faults::survive::assert_survived;
use crate::faults::workload::{Plan, run};
use skein_cohort::RequestError;
use skein_model::TxClock;
use skein_storage::log::LogError;
use std::assert_matches;
use std::sync::Arc;

fn says_so(error: &RequestError) -> bool {
    matches!(error, RequestError::Unknown { .. } | RequestError::DiskFailed { .. })
}

#[test]
fn after_a_failed_sync_waiting_writers_hear_that_nothing_is_known_and_later_ones_are_refused() {
    for seed in 0..4 {
        let machine = Machine::new();
        let journal = Journal::default();
        on_runtime(async {
            let log = machine.open_log();
            let cohort = machine.try_start_with(log.clone()).await.unwrap();
            journal.write(&cohort, put(1, "a", "before"), soon()).await.unwrap();
            // The log prepares its next segment in the background, and those syncs must not fail.
            until("the next segment is ready", || 2 <= log.stats().segments).await;
            machine.disk.fail_sync_after(0);
            let waiting = (2..8).map(|n| journal.write(&cohort, put(n, "a", "during"), soon()));
            for result in futures_util::future::join_all(waiting).await {
                let error = result.unwrap_err();
                assert!(says_so(&error), "{error}");
            }
            // The failure is permanent, even if later syncs succeed.
            machine.disk.fail_sync_after(u64::MAX);
            for n in 10..13 {
                let error = journal.write(&cohort, put(n, "a", "after"), soon()).await.unwrap_err();
                assert_matches!(error, RequestError::DiskFailed { .. }, "{error}");
                assert!(error.to_string().contains("injected sync failure"), "{error} names no cause");
            }
            until("the replica has stopped", || cohort.failure().is_some()).await;
            let failure = cohort.failure();
            assert_matches!(failure, Some(RequestError::DiskFailed { .. }));
            match journal.read(&cohort, "a", None, soon()).await {
                Ok(read) => assert_eq!(read.value, Some(json("before"))),
                Err(error) => assert_matches!(error, RequestError::DiskFailed { .. }, "{error}"),
            }
        });
        let events = journal.events();
        assert_survived(&machine.crashed(seed), &events, &events, &format!("crash {seed}"));
    }
}

#[test]
fn a_log_that_fails_between_writes_rejects_writes_and_allows_reads() {
    let (machine, journal) = (Machine::new(), Journal::default());
    on_runtime(async {
        let log = machine.open_log();
        let cohort = machine.try_start_with(log.clone()).await.unwrap();
        journal.write(&cohort, put(1, "a", "before"), soon()).await.unwrap();
        let source = Arc::new(std::io::Error::other("injected"));
        log.stop(LogError::Failed { doing: "sync", file: "control".into(), source });
        let error = journal.write(&cohort, put(2, "a", "after"), soon()).await.unwrap_err();
        assert_matches!(error, RequestError::DiskFailed { .. }, "{error}");
        machine.advance(HOUR);
        assert_eq!(journal.read(&cohort, "a", None, soon()).await.unwrap().value, Some(json("before")));
    });
}

#[test]
fn whatever_sync_fails_what_was_answered_is_there_after_a_restart() {
    for seed in seeds(12) {
        let machine = Machine { segment_bytes: 16 << 10, checkpoint_log_bytes: 4 << 10, ..Machine::new() };
        let journal = Journal::default();
        on_runtime(async {
            let cohort = machine.start().await;
            let mut random = Random(seed);
            machine.disk.fail_sync_after(random.below(25));
            let plan = Plan { clients: 3, steps: 30, checkpoints: true, clock_jumps: true };
            run(&machine, &cohort, &journal, seed, plan, |error| {
                assert!(says_so(&error), "seed {seed}: {error}");
            })
            .await;
        });
        let events = journal.events();
        for crash in 0..4 {
            let what = format!("seed {seed}, crash {crash}");
            assert_survived(&machine.crashed(crash), &events, &events, &what);
        }
    }
}

#[test]
fn a_sync_that_fails_during_the_start_fails_the_start() {
    for failing in 0..6 {
        let machine = Machine::new();
        let journal = Journal::default();
        on_runtime(async {
            let cohort = machine.start().await;
            journal.write(&cohort, put(1, "a", "before"), soon()).await.unwrap();
        });
        let machine = machine.crashed(failing);
        on_runtime(async {
            // The log also syncs while opening, but a failure at that point does not involve the
            // cohort.
            let log = machine.open_log();
            machine.disk.fail_sync_after(failing);
            match machine.try_start_with(log).await {
                Ok(cohort) => drop(journal.read(&cohort, "a", None, soon()).await),
                Err(error) => assert_matches!(error, RequestError::DiskFailed { .. }, "{error}"),
            }
        });
        let events = journal.events();
        assert_survived(&machine.crashed(failing), &events, &events, &format!("failing sync {failing}"));
    }
}

#[test]
fn a_read_that_needs_a_higher_ceiling_when_the_log_fails_says_why_it_cannot_have_it() {
    let machine = Machine::new();
    on_runtime(async {
        let cohort = machine.start().await;
        cohort.write(put(1, "a", "before"), false, soon()).await.unwrap();
        machine.advance(HOUR);
        machine.disk.fail_sync_after(0);
        let at = TxClock(EPOCH + HOUR);
        let error = cohort.read(TABLE, b"a", Some(at), soon()).await.unwrap_err();
        assert_matches!(error, RequestError::DiskFailed { .. }, "{error}");
    });
}
