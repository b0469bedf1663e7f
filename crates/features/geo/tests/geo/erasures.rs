//! An erasure removes the rows and their history from every cell, and nothing brings them back.

use crate::world::{CARTS, ORDERS, World, eventually, put, rows, soon};
use bytes::Bytes;
use skein_catalog::Command;
use skein_catalog::geo::state::GeoChange;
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

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_is_unconfirmed_if_its_cell_leaves_and_rejoins_before_another_hears_of_it() {
    let world = World::open(&[1, 1]).await;
    let ams = &world.cells[0];
    world.join("7d").await;
    world.isolate_all();
    let erasure = erase(ams, &[ORDERS]).await;
    ams.remove_group("shop", soon()).await.unwrap();
    world.apply("7d").await;
    world.cut(0, 1, false);
    world.cells.iter().for_each(|cell| cell.start_erasing());
    eventually("the erasure ends", async || status(ams, &erasure).await.is_done).await;
    assert_eq!(status(ams, &erasure).await.unconfirmed, ["nyc in group shop"]);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_still_reaches_the_other_cells_after_a_recovery() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let erasure = erase(ams, &[CARTS]).await;
    world.mend_one_way(0, 1);
    let change = GeoChange::RolledBack { lost: ams.now(), is_partial: true };
    ams.change_catalog(Command::Geo { group: "shop".into(), change }, soon()).await.unwrap();
    eventually("the recovery ends", async || {
        Some(erasure.time) < ams.group("shop").unwrap().ranges[1].indexed_after
    })
    .await;
    put(nyc, CARTS, "a/1", Some("1")).await.unwrap();
    world.cut(0, 1, false);
    [ams, nyc].iter().for_each(|cell| cell.start_erasing());
    eventually("the erasure ends", async || status(ams, &erasure).await.is_done).await;
    assert!(status(ams, &erasure).await.unconfirmed.is_empty() && history(nyc, CARTS).await.is_empty());
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cell_passes_on_an_erasure_that_only_its_backup_has() {
    let mut world = World::open(&[1, 1]).await;
    for key in ["a/1", "b/1"] {
        put(&world.cells[0], ORDERS, key, Some("1")).await.unwrap();
    }
    world.join("7d").await;
    world.isolate_all();
    let erasure = erase(&world.cells[0], &[ORDERS]).await;
    put(&world.cells[0], ORDERS, "a/2", Some("2")).await.unwrap();
    world.replace_with_backup(0).await;
    assert_eq!(status(&world.cells[0], &erasure).await.unconfirmed, ["nyc in group shop"]);
    world.join("7d").await;
    for cell in &world.cells {
        eventually("only the later row remains", async || history(cell, ORDERS).await == ["a/2", "b/1"])
            .await;
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cell_takes_no_erased_row_from_a_cell_that_has_not_heard_of_the_erasure() {
    let mut world = World::open(&[1, 1, 1]).await;
    let osl = world.cells.pop().unwrap();
    put(&osl, CARTS, "a/own", Some("1")).await.unwrap();
    world.join("7d").await;
    world.cells.push(osl);
    world.isolate_all();
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    for key in ["a/1", "b/1"] {
        put(nyc, CARTS, key, Some("1")).await.unwrap();
    }
    erase(ams, &[CARTS]).await;
    world.apply("7d").await;
    world.cut(0, 2, false);
    eventually("osl hears of the erasure", async || !osl.erasures(soon()).await.unwrap().is_empty()).await;
    world.cut(1, 2, false);
    for cell in [osl, nyc] {
        eventually("the rows are merged", async || history(cell, CARTS).await == ["a/own", "b/1"]).await;
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_new_cells_that_meet_first_keep_their_rows_under_the_keys_of_an_old_erasure() {
    let mut world = World::open(&[1, 1, 1, 1]).await;
    let new = world.cells.split_off(2);
    world.join("7d").await;
    erase(&world.cells[0], &[CARTS]).await;
    eventually("nyc hears of it", async || !world.cells[1].erasures(soon()).await.unwrap().is_empty()).await;
    for (cell, key) in new.iter().zip(["a/osl", "a/syd"]) {
        put(cell, CARTS, key, Some("1")).await.unwrap();
    }
    world.cells.extend(new);
    world.isolate_all();
    world.cut(2, 3, false);
    world.apply("7d").await;
    for cell in &world.cells[2..] {
        eventually("the merge waits", async || {
            let links = cell.group_status("shop", soon()).await.unwrap().links;
            links.iter().filter_map(|link| link.waits.as_ref()).any(|why| why.contains("first merge"))
        })
        .await;
    }
    world.cut(1, 2, false);
    for cell in &world.cells[1..] {
        eventually("the rows are merged", async || history(cell, CARTS).await == ["a/osl", "a/syd"]).await;
    }
    world.close().await;
}
