//! An erasure removes the rows and their history from every cell, and nothing brings them back.

use crate::world::{CARTS, ORDERS, World, eventually, put, rows, soon};
use bytes::Bytes;
use skein_cell::{ScanRequest, ScanWindow};
use skein_geo::Geo;
use skein_model::erasure::{Erasure, ErasureStatus};
use skein_model::system_tables::{CONFLICTS, DIVERGENT_WRITES};
use skein_model::{KeyRange, Pick, TableId, TxClock};

/// The keys of all versions in a table.
async fn history(cell: &Geo, table: TableId) -> Vec<Bytes> {
    let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
    let request = ScanRequest { window, ..ScanRequest::keys(table, Bytes::new(), None) };
    cell.scan(request, soon())
        .await
        .unwrap()
        .collect()
        .await
        .unwrap()
        .into_iter()
        .map(|row| row.key)
        .collect()
}

async fn erase(cell: &Geo, tables: &[TableId]) -> Erasure {
    cell.erase(tables.iter().map(|table| (*table, KeyRange::of_prefix(b"a/"))).collect(), soon())
        .await
        .unwrap()
}

async fn status(cell: &Geo, erasure: &Erasure) -> ErasureStatus {
    cell.erasure_status(erasure.id, soon()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_waits_for_the_replica_and_spares_later_writes() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    [ams, nyc].iter().for_each(|cell| cell.start_erasing());
    world.join("7d").await;
    for key in ["b/1", "a/1", "a/1", "a/2"] {
        put(ams, ORDERS, key, Some("1")).await.unwrap();
    }
    world.become_equal().await;
    world.isolate_all();
    put(ams, ORDERS, "a/unsent", Some("1")).await.unwrap();
    let erasure = erase(ams, &[ORDERS]).await;
    put(ams, ORDERS, "a/2", Some("2")).await.unwrap();
    eventually("the erasure waits for nyc", async || {
        status(ams, &erasure).await.waiting_for.iter().any(|it| it.contains("nyc in group shop"))
    })
    .await;
    world.cut(0, 1, false);
    eventually("the erasure is done", async || status(ams, &erasure).await.is_done).await;
    assert!(!history(nyc, ORDERS).await.contains(&"a/1".into()));
    world.become_equal().await;
    assert_eq!(history(nyc, ORDERS).await, ["a/2", "b/1"]);
    assert_eq!(ams.group("shop").unwrap().rollback, None);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_in_flight_does_not_bring_an_erased_row_back() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    for key in ["a/1", "b/1"] {
        put(nyc, CARTS, key, Some("1")).await.unwrap();
    }
    erase(ams, &[CARTS]).await;
    world.mend_one_way(0, 1);
    eventually("the link waits", async || {
        let status = ams.group_status("shop", soon()).await.unwrap();
        status.links[0].waits.as_ref().is_some_and(|why| why.contains("erasure"))
    })
    .await;
    world.cut(0, 1, false);
    eventually("the other row arrives", async || !rows(ams, CARTS).await.is_empty()).await;
    assert_eq!([history(ams, CARTS).await, history(nyc, CARTS).await], [["b/1"]; 2]);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_removes_conflicts_and_divergent_writes_in_every_cell() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    [ams, nyc].iter().for_each(|cell| cell.start_erasing());
    for key in ["a/1", "b/1"] {
        let lost = put(ams, CARTS, key, Some("1")).await.unwrap();
        eventually("the clock passes the write", async || lost < nyc.now()).await;
        put(nyc, CARTS, key, Some("2")).await.unwrap();
        put(nyc, ORDERS, key, Some("2")).await.unwrap();
    }
    // The replica sets its orders aside. Its carts win, unless they have reached ams first.
    world.isolate_all();
    world.apply("7d").await;
    world.mend_one_way(1, 0);
    let records = async || [history(nyc, CONFLICTS).await.len(), history(nyc, DIVERGENT_WRITES).await.len()];
    eventually("both rows are recorded", async || records().await == [2, 4]).await;
    world.cut(0, 1, false);
    let erasure = erase(ams, &[ORDERS, CARTS]).await;
    eventually("the erasure is done", async || status(ams, &erasure).await.is_done).await;
    assert_eq!(records().await, [1, 2]);
    assert_eq!(ams.group_divergent_writes("shop", None).await.unwrap().entries[0].row, "orders/b/1");
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cell_repeats_an_erasure_and_a_new_cell_keeps_its_own_rows() {
    let mut world = World::open(&[1, 1, 1]).await;
    let osl = world.cells.pop().unwrap();
    put(&osl, CARTS, "a/own", Some("1")).await.unwrap();
    put(&world.cells[1], CARTS, "a/1", Some("1")).await.unwrap();
    world.join("7d").await;
    let backup = world.back_up(1).await;
    erase(&world.cells[0], &[CARTS]).await;
    world.restore(1, backup).await;
    world.join("7d").await;
    world.cells.push(osl);
    world.join("7d").await;
    for cell in &world.cells {
        assert_eq!(history(cell, CARTS).await, ["a/own"]);
    }
    world.close().await;
}
