//! Concurrent writes to one row in several cells.

use crate::world::{self, CARTS, World, eventually, json, large_value, rows, soon};
use skein_geo::{Arrival, Geo};
use skein_model::{KeyRange, Origin, RowOp, Ttl, WriteOp};

fn update(key: &'static str, value: &str) -> RowOp {
    RowOp::new(CARTS, key.into(), WriteOp::Update(json(value)))
}

async fn write(cell: &Geo, ops: Vec<RowOp>) -> Origin {
    Origin { time: world::write(cell, ops).await.unwrap(), site: cell.home().site }
}

/// Writes a row with a later timestamp than `loser`.
async fn write_after(cell: &Geo, loser: Origin, op: RowOp) -> Origin {
    eventually("the clock passes the earlier write", async || loser.time < cell.now()).await;
    write(cell, vec![op]).await
}

/// Waits until a read in this cell must reflect the write.
async fn await_arrival(cell: &Geo, write: Origin) {
    let arrival = cell.await_write(&[(CARTS, KeyRange::ALL)], write, soon()).await.unwrap();
    let links = cell.group_status("shop", soon()).await.unwrap().links;
    assert_eq!(arrival, Arrival::Here, "write {write} in cell {}: {links:#?}", cell.cell());
}

/// Asserts that the reachable cells list exactly one conflict.
async fn assert_listed(cell: &Geo, winner: Origin, loser: Origin) {
    let entries = cell.group_conflicts("shop", None).await.unwrap().entries;
    let listed = Vec::from_iter(entries.into_iter().map(|it| [it.row, it.winner.origin, it.loser.origin]));
    assert_eq!(listed, [["carts/k".to_owned(), winner.to_string(), loser.to_string()]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_write_wins_and_the_other_one_is_listed() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let loser = write(nyc, vec![update("k", "1")]).await;
    let winner = write_after(ams, loser, update("k", "2")).await;
    world.cut(0, 1, false);
    world.become_equal().await;
    assert_eq!(rows(nyc, CARTS).await, [("k".into(), "2".into())]);
    await_arrival(ams, loser).await;
    assert_listed(nyc, winner, loser).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_loses_to_an_expired_value_is_listed() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let loser = write(nyc, vec![update("k", "1")]).await;
    let winner = write_after(ams, loser, RowOp { ttl: Some(Ttl::fixed(1)), ..update("k", "2") }).await;
    for (_, cohort) in ams.monitor().replicas() {
        eventually("the value is deleted", async || !cohort.rows().latest(CARTS, b"k").unwrap().live).await;
    }
    world.mend_one_way(0, 1);
    await_arrival(ams, loser).await;
    assert_listed(ams, winner, loser).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_loses_in_the_cell_that_relays_it_is_listed() {
    let world = World::open(&[1, 1, 1]).await;
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let loser = write(nyc, vec![update("k", "1")]).await;
    let winner = write_after(ams, loser, update("k", "2")).await;
    world.mend_one_way(2, 0);
    await_arrival(osl, winner).await;
    world.mend_one_way(2, 1);
    await_arrival(osl, loser).await;
    world.mend_one_way(0, 2);
    await_arrival(ams, loser).await;
    assert_listed(ams, winner, loser).await;
    world.close().await;
}

/// The target has not received the winner, so it needs the losing value itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_relayed_batch_includes_the_row_that_lost_in_the_relay() {
    let world = World::open(&[1, 2, 1, 1]).await;
    // Sites are relayed in the order of their IDs, and the batch must be first.
    let mut writers = [2, 3];
    writers.sort_by_key(|at| world.cells[*at].home().site);
    let [target, relay, loser, winner] = [0, 1, writers[0], writers[1]].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let keys = ["a", "b", "c", "d", "k"];
    let batch = write(loser, keys.map(|key| update(key, "1")).into()).await;
    let later = write_after(winner, batch, update("k", &large_value())).await;
    for (from, write) in [(writers[1], later), (writers[0], batch)] {
        world.mend_one_way(1, from);
        await_arrival(relay, write).await;
    }
    world::reshard(relay, 4).await;

    world.drop_large_responses_to(Some(0));
    world.mend_one_way(0, 1);
    await_arrival(target, batch).await;
    assert_eq!(rows(target, CARTS).await, keys.map(|key| (key.into(), "1".into())));
    world.drop_large_responses_to(None);
    await_arrival(target, later).await;
    assert_eq!(rows(target, CARTS).await, rows(relay, CARTS).await);
    world.close().await;
}
