//! Tests that neither many expired rows nor a pending range operation delay the expiry of others.

use crate::faults::machine::{Machine, TABLE, id, json, on_runtime, op, soon, tx};
use skein_cohort::{Cohort, ExpiryCursor, RangeCursors};
use skein_model::ranges::{StagedWrite, StagingId};
use skein_model::{KeyRange, RangeAction, RangeOp, RowOp, TableId, Ttl, TxClock, WriteOp};
use std::sync::atomic::{AtomicU64, Ordering};

const OTHER: TableId = TableId(0x77);
const STAGING: StagingId = StagingId(1);
const DAY: u64 = 86_400_000_000;

fn number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn expiring(table: TableId, key: &str) -> RowOp {
    RowOp { table, ttl: Some(Ttl::fixed(600)), ..op(key, WriteOp::Update(json("x"))) }
}

async fn commit(cohort: &Cohort, ops: Vec<RowOp>) {
    assert!(cohort.write(tx(number(), ops), false, soon()).await.unwrap().committed().is_some());
}

/// Runs one round, and returns the number of deleted rows.
async fn expire(cohort: &Cohort, cursor: &mut ExpiryCursor) -> u64 {
    let mut deleted = 0;
    cohort.delete_expired(cursor, |_| id(number()), soon, &mut deleted).await.unwrap();
    deleted
}

fn is_stored(cohort: &Cohort, table: TableId, key: &str) -> bool {
    cohort.rows().latest(table, key.as_bytes()).unwrap().live
}

#[test]
fn mass_expiry_takes_linear_work_and_lets_other_tables_go_first() {
    const ROWS: u64 = 6000;
    on_runtime(async {
        let machine = Machine::new();
        let cohort = machine.start().await;
        for batch in 0..ROWS / 200 {
            commit(&cohort, (0..200).map(|row| expiring(TABLE, &format!("{batch}/{row}"))).collect()).await;
        }
        commit(&cohort, vec![expiring(OTHER, "lock")]).await;
        machine.advance(DAY);
        let mut cursor = ExpiryCursor::default();
        let mut deleted = expire(&cohort, &mut cursor).await;
        assert!(deleted < ROWS / 2 && cursor.is_behind() && !is_stored(&cohort, OTHER, "lock"));
        for _ in 0..10 {
            deleted += expire(&cohort, &mut cursor).await;
        }
        assert_eq!((deleted, cursor.is_behind()), (ROWS + 1, false));
        assert!(cursor.examined() <= 2 * (ROWS + 1), "{}", cursor.examined());
    });
}

#[test]
fn expiry_skips_the_rows_of_a_pending_pause_or_application_and_returns_to_them() {
    on_runtime(async {
        let machine = Machine::new();
        let cohort = machine.start().await;
        let range = |action| RangeOp::new(TABLE, KeyRange::of_prefix(b"a"), action).row_op();
        let staged = StagedWrite { key: "a2".into(), value: Some(json("y")), ttl: None, origin: None };
        commit(&cohort, vec![expiring(TABLE, "a1"), expiring(TABLE, "b"), staged.stage(STAGING, TABLE)])
            .await;
        commit(&cohort, vec![range(RangeAction::Pause { staging: STAGING, until: TxClock::MAX })]).await;
        machine.advance(DAY / 2);
        let mut cursor = ExpiryCursor::default();
        assert_eq!(expire(&cohort, &mut cursor).await, 1);
        assert!(is_stored(&cohort, TABLE, "a1") && !is_stored(&cohort, TABLE, "b"));

        commit(&cohort, vec![range(RangeAction::Apply { staging: STAGING, fires_triggers: false })]).await;
        // The staged write has now expired too.
        machine.advance(3 * DAY);
        assert_eq!(expire(&cohort, &mut cursor).await, 0);
        assert!(cohort.finish_ranges(&mut RangeCursors::default(), soon()).await.unwrap());
        assert_eq!(expire(&cohort, &mut cursor).await, 1);
        assert!(!is_stored(&cohort, TABLE, "a1") && is_stored(&cohort, TABLE, "a2"));
    });
}
