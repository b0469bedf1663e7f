//! Tests writers that are blocked by a multi-cohort transaction's row locks, or queued behind a
//! slow disk.

use crate::faults::machine::{HeldSyncs, Machine, TABLE, after_millis, json, on_runtime, op, put, soon, tx};
use futures_util::future::join_all;
use skein_cohort::two_phase::{Begin, TxQuery, TxRequest, TxState};
use skein_cohort::{Cohort, ExpiryCursor, RequestError};
use skein_model::{RowOp, Ttl, TxClock, TxId, TxOutcome, WriteOp, row_hash};
use std::assert_matches;
use std::time::{Duration, Instant};

/// Locks row "a" for transaction 1, whose anchor is another cohort.
async fn lock(cohort: &Cohort) -> TxId {
    let tx = tx(1, vec![op("a", WriteOp::Update(json("locked")))]);
    let id = tx.id.clone();
    let begin = Begin { tx, fingerprint: 0, attempt: 1, division: 0, stage: None };
    let held = cohort.begin(begin, Duration::ZERO, soon()).await.unwrap();
    assert_matches!(held, TxState::Prepared { .. });
    id
}

async fn unlock(cohort: &Cohort, id: TxId) {
    let a = op("a", WriteOp::Delete);
    let question = TxRequest::Settle { attempt: 1, commit: None };
    let about = row_hash(a.table, &a.key);
    let asked = TxQuery { id, fingerprint: 0, question, outcome: TxOutcome::Aborted, about };
    assert_eq!(cohort.ask(asked, soon()).await, Ok(TxState::GivenUp(1)));
}

#[test]
fn an_id_is_not_reported_as_reused_before_the_other_transaction_is_durable() {
    on_runtime(async {
        let machine = Machine::new();
        let cohort = machine.start().await;
        cohort.write(put(2, "first", "x"), false, soon()).await.unwrap();
        let held = machine.hold_syncs();
        let reuse = |deadline| {
            let tx = tx(1, vec![op("b", WriteOp::Delete)]);
            let begin = Begin { tx, fingerprint: 7, attempt: 1, division: 0, stage: None };
            cohort.begin(begin, Duration::from_secs(60), deadline)
        };
        let early = async {
            held.reached().await;
            let response = reuse(after_millis(100)).await;
            held.release();
            response
        };
        let (_, early) = futures_util::future::join(lock(&cohort), early).await;
        assert_matches!(early, Err(RequestError::Unknown { .. }));
        assert_matches!(reuse(soon()).await, Err(RequestError::IdReused { .. }));
    });
}

#[test]
fn all_who_waited_for_one_row_have_their_turn_when_it_is_unlocked() {
    on_runtime(async {
        let cohort = Machine::new().start().await;
        let id = lock(&cohort).await;
        let writes = (2..12).map(|number| {
            let tx = tx(number, vec![op("a", WriteOp::Update(json("x")))]);
            cohort.write(tx, false, soon())
        });
        let unlocked = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            unlock(&cohort, id).await;
        };
        let all = futures_util::future::join(join_all(writes), unlocked);
        let (outcomes, ()) =
            tokio::time::timeout_at(after_millis(20_000), all).await.expect("a request is still waiting");
        for outcome in outcomes {
            assert_matches!(outcome, Ok(TxOutcome::Committed(_)));
        }
    });
}

#[test]
fn copies_of_a_request_that_waited_together_are_carried_out_once() {
    on_runtime(async {
        let cohort = Machine::new().start().await;
        let id = lock(&cohort).await;
        let create = || cohort.write(tx(2, vec![op("a", WriteOp::Create(json("once")))]), true, soon());
        let unlocked = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            unlock(&cohort, id).await;
        };
        let copies = join_all((0..4).map(|_| create()));
        let (outcomes, ()) = futures_util::future::join(copies, unlocked).await;
        assert_matches!(outcomes[0], Ok(TxOutcome::Committed(_)), "{outcomes:?}");
        assert!(outcomes.iter().all(|outcome| *outcome == outcomes[0]), "{outcomes:?}");
        assert_eq!(create().await, outcomes[0]);
    });
}

#[test]
fn an_undecided_transaction_delays_the_expiry_of_its_own_rows_only() {
    on_runtime(async {
        let machine = Machine::new();
        let cohort = machine.start().await;
        let ttl = Some(Ttl { seconds: 1, sliding: false, deadline: TxClock::ZERO });
        let rows = ["a", "b"].map(|key| RowOp { ttl, ..op(key, WriteOp::Update(json("x"))) });
        cohort.write(tx(2, rows.into()), false, soon()).await.unwrap();
        let id = lock(&cohort).await;
        let (mut cursor, mut deleted, mut number) = (ExpiryCursor::default(), 0, 2);
        let mut draw = |_| {
            number += 1;
            tx(number, Vec::new()).id
        };
        machine.advance(2_000_000);
        cohort.delete_expired(&mut cursor, &mut draw, soon, &mut deleted).await.unwrap();
        assert_eq!(deleted, 1);
        // The cursor has not passed the locked row, which sorts first.
        unlock(&cohort, id).await;
        cohort.delete_expired(&mut cursor, &mut draw, soon, &mut deleted).await.unwrap();
        assert_eq!(deleted, 2);
    });
}

#[test]
fn a_scan_waits_for_its_margin_and_does_not_put_the_clock_ahead() {
    on_runtime(async {
        let cohort = Machine::new().start().await;
        let (at, began) = (TxClock(cohort.present().unwrap().0 + 90_000), Instant::now());
        cohort.raise_to(at, Duration::ZERO, soon()).await.unwrap();
        assert!(Duration::from_millis(90) <= began.elapsed());
    });
}

/// Stalls the disk with two entries in flight, which is the maximum allowed.
async fn fill_the_flight(
    machine: &Machine,
    cohort: &Cohort,
) -> (HeldSyncs, [tokio::task::JoinHandle<()>; 2]) {
    let held = machine.hold_syncs();
    let write = |number| {
        let cohort = cohort.clone();
        tokio::spawn(async move {
            let outcome = cohort.write(put(number, "first", "x"), false, soon()).await;
            assert_matches!(outcome, Ok(TxOutcome::Committed(_)));
        })
    };
    let one = write(1);
    held.reached().await;
    let other = write(2);
    tokio::time::sleep(Duration::from_millis(20)).await;
    (held, [one, other])
}

#[test]
fn who_waits_in_vain_behind_a_slow_disk_hears_that_nothing_was_written() {
    on_runtime(async {
        let machine = Machine::new();
        let cohort = machine.start().await;
        let (held, writers) = fill_the_flight(&machine, &cohort).await;
        let outcome = cohort.write(put(3, "late", "x"), false, after_millis(50)).await;
        assert_matches!(outcome, Err(RequestError::Waited { locked: false, .. }));
        held.release();
        for writer in writers {
            writer.await.unwrap();
        }
        // The transaction stays unwritten even after the disk resumes.
        assert_eq!(cohort.tx_status(put(3, "late", "x").id, soon()).await, Ok(TxOutcome::Aborted));
        assert_eq!(cohort.read(TABLE, b"late", None, soon()).await.unwrap().value, None);
    });
}

#[test]
fn who_comes_when_the_queue_is_too_long_is_turned_away_at_once() {
    on_runtime(async {
        let machine = Machine { queue_max: Duration::from_millis(100), ..Machine::new() };
        let cohort = machine.start().await;
        let (held, writers) = fill_the_flight(&machine, &cohort).await;
        let patient = cohort.write(put(3, "patient", "x"), false, soon());
        let late = async {
            tokio::time::sleep(Duration::from_millis(150)).await;
            let came = Instant::now();
            let outcome = cohort.write(put(4, "late", "x"), false, soon()).await;
            assert_matches!(outcome, Err(RequestError::Overloaded { .. }));
            assert!(came.elapsed() < Duration::from_secs(30), "it does not wait for its deadline");
            held.release();
        };
        let (patient, ()) = futures_util::future::join(patient, late).await;
        assert_matches!(patient, Ok(TxOutcome::Committed(_)));
        for writer in writers {
            writer.await.unwrap();
        }
        let outcome = cohort.write(put(5, "late", "x"), false, soon()).await;
        assert_matches!(outcome, Ok(TxOutcome::Committed(_)), "the queue is short again: {outcome:?}");
    });
}
