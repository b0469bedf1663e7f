//! Tests shutting down a cohort while clients are writing.

use crate::faults::journal::Journal;
use crate::faults::machine::{Machine, on_runtime, put, seeds, soon};
use crate::faults::survive::assert_survived;
use skein_cohort::RequestError;
use skein_model::TxOutcome;
use skein_raft::Timing;
use skein_storage::engine::Engine;
use std::assert_matches;
use std::time::Duration;

#[test]
fn a_close_answers_what_was_taken_refuses_what_comes_later_and_leaves_nothing_to_replay() {
    for seed in seeds(4) {
        let machine = Machine::new();
        let journal = Journal::default();
        on_runtime(async {
            let cohort = machine.start().await;
            journal.write(&cohort, put(1, "k", "first"), soon()).await.unwrap();
            let writers = (0..6).map(|client| {
                let (cohort, journal) = (cohort.clone(), journal.clone());
                tokio::spawn(async move {
                    for step in 0..1000 {
                        let number = (seed << 32) + (client << 16) + step;
                        match journal.write(&cohort, put(number, "k", &number.to_string()), soon()).await {
                            Ok(_) => {}
                            Err(RequestError::Closing) => return,
                            Err(error) => panic!("{error}"),
                        }
                    }
                    panic!("the cohort was never closed");
                })
            });
            let writers: Vec<_> = writers.collect();
            tokio::time::sleep(Duration::from_millis(2 + seed % 10)).await;
            cohort.close(Duration::from_secs(10)).await;
            for writer in writers {
                writer.await.unwrap();
            }
            assert_eq!(cohort.log_bytes_since_checkpoint(), 0);
            assert!(machine.engine.durable_position() > 0);
            // Existing data can still be read.
            assert!(journal.read(&cohort, "k", None, soon()).await.unwrap().value.is_some());
        });
        let events = journal.events();
        assert_survived(&machine.crashed_losing_all(), &events, &events, &format!("seed {seed}"));
    }
}

#[test]
fn a_close_still_waits_for_a_write_after_the_process_was_paused() {
    let machine = Machine::new();
    on_runtime(async {
        let cohort = machine.start().await;
        let syncs = machine.hold_syncs();
        let write = cohort.write(put(1, "k", "one"), false, soon());
        let close = async {
            syncs.reached().await;
            let pause = async {
                tokio::task::yield_now().await;
                // This blocks the runtime's only thread.
                std::thread::sleep(Timing::default().lease);
                tokio::time::sleep(Duration::from_millis(200)).await;
                syncs.release();
            };
            tokio::join!(cohort.close(Duration::from_secs(60)), pause);
        };
        let (outcome, ()) = tokio::join!(write, close);
        assert_matches!(outcome, Ok(TxOutcome::Committed(_)));
    });
}

#[test]
fn a_close_on_a_full_store_gives_up_in_time_and_loses_nothing() {
    let machine = Machine::new();
    let journal = Journal::default();
    on_runtime(async {
        let cohort = machine.start().await;
        journal.write(&cohort, put(1, "k", "one"), soon()).await.unwrap();
        machine.engine.set_full(true);
        let stuck =
            journal.write(&cohort, put(2, "k", "two"), crate::faults::machine::after_millis(20)).await;
        assert_matches!(stuck, Err(RequestError::Unknown { .. }));
        cohort.close(Duration::from_millis(20)).await;
        assert_eq!(journal.write(&cohort, put(3, "k", "three"), soon()).await, Err(RequestError::Closing));
    });
    let events = journal.events();
    assert_survived(&machine.crashed(1), &events, &events, "after all");
}
