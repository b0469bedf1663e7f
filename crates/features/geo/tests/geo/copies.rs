//! Writes that wait for other cells, and reads that wait for a write.

use super::world::{self, CARTS, ORDERS, World, eventually, json, rows, soon};
use futures_util::future::join_all;
use skein_geo::{Arrival, CopiesReport, CopiesWanted, CopyState, Geo};
use skein_model::{KeyRange, Origin, RowOp, TableId, WriteOp};
use std::time::Duration;
use tokio::time::Instant;

fn shortly() -> Instant {
    Instant::now() + Duration::from_millis(300)
}

fn update(table: TableId, key: &str) -> RowOp {
    RowOp::new(table, key.to_owned().into(), WriteOp::Update(json("1")))
}

async fn write(cell: &Geo, ops: Vec<RowOp>, wanted: CopiesWanted, until: Instant) -> (Origin, CopiesReport) {
    let plan = cell.plan_copies(&ops, wanted).unwrap();
    let time = world::write(cell, ops).await.unwrap();
    (Origin { time, site: cell.home().site }, cell.await_copies(&plan, time, until).await)
}

async fn arrival(cell: &Geo, table: TableId, write: Origin, until: Instant) -> Arrival {
    cell.await_write(&[(table, KeyRange::ALL)], write, until).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_is_reached_without_one_of_three_cells_and_all_is_not() {
    let world = World::open(&[2, 1, 1]).await;
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    world.join("7d").await;
    let refusal = |op, wanted| ams.plan_copies(&[update(CARTS, "k"), op], wanted).unwrap_err().to_string();
    assert!(refusal(update(TableId(9), "k"), CopiesWanted::All).contains("is not in a replication group"));
    assert!(refusal(update(ORDERS, "k"), CopiesWanted::Count(4)).contains("ams, nyc, osl"));
    assert!(refusal(update(ORDERS, "k"), CopiesWanted::Cells(["rio".into()].into())).contains("rio"));

    world.cut(0, 2, true);
    world.cut(1, 2, true);
    let one = async |n: usize| {
        let key = n.to_string();
        let ops = vec![update(ORDERS, &key), update(CARTS, &key)];
        let (_, report) = write(ams, ops, CopiesWanted::Quorum, soon()).await;
        assert!(nyc.read(ORDERS, key.into(), None, soon()).await.unwrap().value.is_some());
        assert!(report.reached && report.cells.len() == 3 && report.cells["osl"] != CopyState::Written);
    };
    join_all((0..20).map(one)).await;

    let ops = vec![update(ORDERS, "last")];
    let plan = ams.plan_copies(&ops, CopiesWanted::All).unwrap();
    let (last, _) = write(ams, ops, CopiesWanted::Cells(["nyc".into()].into()), soon()).await;
    let deadline = shortly();
    let report = ams.await_copies(&plan, last.time, deadline).await;
    assert!(!report.reached && deadline <= Instant::now());
    assert!(report.cells.into_values().eq([CopyState::Written, CopyState::Written, CopyState::Unreachable]));
    assert_eq!(arrival(osl, ORDERS, last, shortly()).await, Arrival::Behind);

    world.cut(0, 2, false);
    assert_eq!(arrival(osl, ORDERS, last, soon()).await, Arrival::Here);
    assert_eq!(rows(osl, ORDERS).await.len(), 21);
    assert!(ams.await_copies(&plan, last.time, soon()).await.reached);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_divergent_write_write_is_neither_confirmed_nor_said_to_have_arrived() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    let (kept, report) = write(ams, vec![update(ORDERS, "kept")], CopiesWanted::All, soon()).await;
    assert!(report.reached);
    world.cut(0, 1, true);
    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    let ops = vec![update(ORDERS, "unsent")];
    let plan = ams.plan_copies(&ops, CopiesWanted::All).unwrap();
    let (divergent_write, report) = write(ams, ops, CopiesWanted::All, shortly()).await;
    assert!(!report.reached);

    world.cut(0, 1, false);
    let report = ams.await_copies(&plan, divergent_write.time, soon()).await;
    assert_eq!((report.reached, report.cells["nyc"]), (false, CopyState::Divergent));
    for cell in [nyc, ams] {
        assert_eq!(arrival(cell, ORDERS, divergent_write, soon()).await, Arrival::Divergent);
        assert_eq!(arrival(cell, ORDERS, kept, soon()).await, Arrival::Here);
    }
    assert!(ams.await_copies(&plan, kept.time, soon()).await.reached);

    // The cell's writes are valid again once it resumes its role as the range's writer.
    eventually("the range returns", async || nyc.hand_over("shop", "ams", None, soon()).await.is_ok()).await;
    let (again, report) = write(ams, vec![update(ORDERS, "again")], CopiesWanted::All, soon()).await;
    assert!(report.reached, "{report:?}");
    assert_eq!(arrival(nyc, ORDERS, again, soon()).await, Arrival::Here);
    world.close().await;
}
