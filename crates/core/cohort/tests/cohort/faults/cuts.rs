//! A cohort's role in choosing a single timestamp for a multi-cohort scan.

use crate::faults::machine::{EPOCH, Machine, SECOND, TABLE, on_runtime, put, soon};
use skein_model::{Slice, TxClock, TxOutcome};
use std::time::Duration;

const NO_LULL: Duration = Duration::ZERO;

#[test]
fn what_is_written_after_a_raise_is_later_though_the_clock_is_far_behind_and_the_machine_crashes() {
    let machine = Machine::new();
    // The current timestamp of another leader, whose clock is an hour ahead.
    let at = TxClock(EPOCH + 3_600 * SECOND);
    let first = on_runtime(async {
        let cohort = machine.start().await;
        assert!(cohort.present().unwrap() < at);
        let term = cohort.raise_to(at, NO_LULL, soon()).await.unwrap();
        assert!(cohort.has_shown_nothing_after(at, term, true, Slice::ALL, soon()).await.unwrap());
        let TxOutcome::Committed(first) = cohort.write(put(1, "k", "one"), false, soon()).await.unwrap()
        else {
            panic!("a plain put is committed")
        };
        first
    });
    assert!(at < first);
    let machine = machine.crashed_losing_all();
    on_runtime(async {
        let cohort = machine.start().await;
        let TxOutcome::Committed(second) = cohort.write(put(2, "k", "two"), false, soon()).await.unwrap()
        else {
            panic!("a plain put is committed")
        };
        assert!(first < second);
    });
}

#[test]
fn a_write_that_was_acknowledged_later_is_told_of_and_so_is_another_term() {
    let machine = Machine::new();
    on_runtime(async {
        let cohort = machine.start().await;
        let TxOutcome::Committed(before) = cohort.write(put(1, "k", "one"), false, soon()).await.unwrap()
        else {
            panic!("a plain put is committed")
        };
        let at = cohort.present().unwrap();
        assert!(before <= at);
        let term = cohort.raise_to(at, NO_LULL, soon()).await.unwrap();
        assert!(cohort.has_shown_nothing_after(at, term, false, Slice::ALL, soon()).await.unwrap());
        assert!(!cohort.has_shown_nothing_after(at, term + 1, false, Slice::ALL, soon()).await.unwrap());
        cohort.write(put(2, "j", "two"), false, soon()).await.unwrap();
        assert!(!cohort.has_shown_nothing_after(at, term, false, Slice::ALL, soon()).await.unwrap());
        let read = cohort.read(TABLE, b"j", Some(at), soon()).await.unwrap();
        assert_eq!(read.value, None);
    });
}

#[test]
fn writes_wait_for_the_end_of_a_write_pause() {
    let machine = Machine::new();
    on_runtime(async {
        let cohort = machine.start().await;
        let at = cohort.present().unwrap();
        let began = tokio::time::Instant::now();
        // Writers never wait longer than the maximum pause, whatever duration is requested.
        let term = cohort.raise_to(at, Duration::from_secs(3_600), soon()).await.unwrap();
        let writer = tokio::spawn({
            let cohort = cohort.clone();
            async move { cohort.write(put(1, "k", "one"), false, soon()).await }
        });
        tokio::task::yield_now().await;
        assert!(cohort.has_shown_nothing_after(at, term, false, Slice::ALL, soon()).await.unwrap());
        writer.await.unwrap().unwrap();
        assert!(skein_cohort::WRITE_PAUSE_MAX <= began.elapsed());
        assert!(!cohort.has_shown_nothing_after(at, term, false, Slice::ALL, soon()).await.unwrap());
    });
}
