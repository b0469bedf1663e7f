//! Range deletions and rewinds reach the other cells atomically, whatever their size.

use crate::world::{self, CARTS, ORDERS, World, eventually, json, put, rows, soon};
use bytes::Bytes;
use skein_cell::{RequestError, ScanRequest, ScanWindow};
use skein_geo::{CopiesWanted, Geo};
use skein_model::ranges::{StagedWrite, StagingId};
use skein_model::{
    Attachment, Expect, KeyRange, Pick, RangeAction, RangeOp, RowOp, TableId, Transaction, TxClock, WriteOp,
};
use std::assert_matches;
use std::time::Duration;

fn range(table: TableId, prefix: &str, action: RangeAction) -> RowOp {
    RangeOp::new(table, KeyRange::of_prefix(prefix.as_bytes()), action).row_op()
}

fn update(table: TableId, key: impl Into<Bytes>, value: &str) -> RowOp {
    RowOp::new(table, key.into(), WriteOp::Update(json(value)))
}

/// The timestamps of the deletions of orders.
pub async fn deletion_times(cell: &Geo) -> Vec<TxClock> {
    let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
    let request = ScanRequest { window, ..ScanRequest::keys(ORDERS, Bytes::new(), None) };
    let versions = cell.scan(request, soon()).await.unwrap().collect().await.unwrap();
    versions.iter().filter(|row| row.value.is_none()).map(|row| row.time).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_deletion_is_sent_in_pages_and_applied_at_once_also_through_a_third_cell() {
    let world = World::open(&[2, 2, 1]).await;
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    let keys = (0..30).map(|number| format!("a/{number}")).chain(["b".to_owned()]);
    world::write(ams, keys.map(|key| update(ORDERS, key, "1")).collect()).await.unwrap();
    world.join("7d").await;
    world.limit_intervals_to(8);
    world.cut(0, 2, true);
    // The other table has the same key, which must not be mistaken for an order.
    let ops =
        vec![range(ORDERS, "a/", RangeAction::Delete), update(ORDERS, "c", "2"), update(CARTS, "a/1", "3")];
    let plan = ams.plan_copies(&ops, CopiesWanted::Count(2)).unwrap();
    let time = world::write(ams, ops).await.unwrap();
    assert!(ams.await_copies(&plan, time, soon()).await.reached);
    assert_eq!(rows(nyc, ORDERS).await, [("b".into(), "1".into()), ("c".into(), "2".into())]);
    world.become_equal().await;
    for cell in [nyc, osl] {
        let order = cell.read_boxed(ORDERS, "c".into(), None, soon()).await.unwrap();
        let cart = cell.read_boxed(CARTS, "a/1".into(), None, soon()).await.unwrap();
        assert_eq!((deletion_times(cell).await, cart.time), (vec![order.time; 30], order.time));
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_of_rows_that_all_cells_write_loses_against_a_later_write() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.limit_intervals_to(2);
    world.isolate_all();
    let staging = StagingId(7);
    let stage = |key: &'static str| {
        StagedWrite { key: key.into(), value: Some(json("1")), ttl: None, origin: None }.stage(staging, CARTS)
    };
    let since = world::write(ams, ["a", "b", "c"].map(stage).into()).await.unwrap();
    let hold = RowOp { expect: vec![Expect::NotAfter(since)], ..range(CARTS, "", RangeAction::HoldWrites) };
    let apply = range(CARTS, "", RangeAction::Apply { staging, fires_triggers: true });
    let rewound = world::write(ams, vec![hold, apply]).await.unwrap();
    eventually("the clock passes the rewind", async || rewound < nyc.now()).await;
    put(nyc, CARTS, "b", Some("2")).await.unwrap();
    world.cut(0, 1, false);
    let expected =
        [("a", "1"), ("b", "2"), ("c", "1")].map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
    for cell in [nyc, ams] {
        eventually("the later write wins", async || rows(cell, CARTS).await == expected).await;
    }
    assert_eq!(ams.group_conflicts("shop", None).await.unwrap().entries.len(), 1);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_staged_write_loses_a_tie_against_a_row_from_before_the_group() {
    let world = World::open(&[1, 1]).await;
    let at = usize::from(world.cells[0].home().site < world.cells[1].home().site);
    let (winner, loser) = (&world.cells[at], &world.cells[1 - at]);
    for cell in &world.cells {
        cell.admin()
            .put_schema("table orders { id: 1; }; table carts { id: 2; };", None, soon())
            .await
            .unwrap();
    }
    // The winner's clock is ahead, so it joins at a later timestamp than the other cell's writes.
    let (_, cohort) = winner.monitor().replicas().remove(0);
    cohort.raise_to(TxClock(winner.now().0 + 200_000_000), Duration::ZERO, soon()).await.unwrap();
    world.limit_intervals_to(2);
    world.isolate_all();
    world.mend_one_way(at, 1 - at);
    world.apply("7d").await;
    eventually("the first copy is complete", async || {
        let status = winner.group_status("shop", soon()).await.unwrap();
        status.links[0].consistent && status.links[0].complete_until.is_some()
    })
    .await;
    world.isolate_all();
    let time = world::write(loser, ["a", "b", "c"].map(|key| update(CARTS, key, "1")).into()).await.unwrap();
    let ops = vec![RowOp {
        attached: vec![Attachment::Backdated(time)],
        fence: u64::MAX,
        ..update(CARTS, "b", "2")
    }];
    let tx = Transaction {
        id: winner.draw_tx_id(&ops),
        id_from_client: false,
        condition: None,
        author: None,
        ops,
    };
    assert_eq!(cohort.write(tx, false, soon()).await.unwrap().committed(), Some(time));
    world.mend_one_way(at, 1 - at);
    eventually("the transaction arrives", async || rows(winner, CARTS).await.len() == 3).await;
    assert_eq!(rows(winner, CARTS).await[1], ("b".into(), "2".into()));
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cell_cannot_write_or_depend_on_a_range_that_another_cell_writes() {
    let world = World::open(&[1, 2]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    let (staging, until) = (StagingId(7), TxClock::MAX);
    let apply = RangeAction::Apply { staging, fires_triggers: true };
    for action in [RangeAction::Delete, RangeAction::Erase, RangeAction::Pause { staging, until }, apply] {
        let written = world::write(nyc, vec![range(ORDERS, "a", action)]).await;
        assert_matches!(written, Err(RequestError::WrittenElsewhere { .. }));
    }
    let unchanged = |cell: &Geo, op| RowOp { expect: vec![Expect::NotAfter(cell.now())], ..op };
    for (cell, ops) in [
        (ams, vec![unchanged(ams, range(CARTS, "a", RangeAction::Delete))]),
        (ams, vec![unchanged(ams, range(CARTS, "a", RangeAction::Hold)), update(ORDERS, "k", "1")]),
        (nyc, vec![unchanged(nyc, range(ORDERS, "a", RangeAction::Hold)), update(CARTS, "k", "1")]),
    ] {
        assert_matches!(world::write(cell, ops).await, Err(RequestError::InGroup { .. }));
    }
    let ops = vec![unchanged(ams, range(ORDERS, "a", RangeAction::Hold)), update(ORDERS, "k", "1")];
    world::write(ams, ops).await.unwrap();
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_across_the_border_of_a_group_is_replicated_only_inside_it() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    let whole = world.document("7d");
    let mut part = whole.clone();
    (part.tables[1].key, part.tables[1].end) = (Some("f".into()), Some("p".into()));
    world.apply_document(part).await;
    let written = put(nyc, CARTS, "z", Some("1")).await.unwrap();
    world::write(ams, ["a", "k", "z"].map(|key| update(CARTS, key, "2")).into()).await.unwrap();
    eventually("the row arrives", async || rows(nyc, CARTS).await.len() == 2 && written < ams.now()).await;
    world::write(ams, vec![range(CARTS, "", RangeAction::Delete)]).await.unwrap();
    assert_eq!(rows(ams, CARTS).await, []);
    eventually("the deletion arrives", async || rows(nyc, CARTS).await.len() == 1).await;
    // The deletion of its own row does not delete the other cell's.
    world.join("7d").await;
    for cell in [ams, nyc] {
        assert_eq!(rows(cell, CARTS).await, [("z".into(), "1".into())]);
    }
    world.close().await;
}
