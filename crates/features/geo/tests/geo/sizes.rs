//! Writes whose index rows or keys approach the size of a log entry.

use crate::ranges::deletion_times;
use crate::world::{self, CARTS, LOG_SEGMENT_BYTES, ORDERS, World, eventually, json, rows, soon};
use skein_cell::{Cell, RequestError};
use skein_geo::Geo;
use skein_model::limits::INDEX_KEYS_MAX;
use skein_model::system_tables::DIVERGENT_WRITES;
use skein_model::{KeyRange, RangeAction, RangeOp, RowOp, TableId, WriteOp};
use skein_values::Values;
use std::assert_matches;

const KEY_BYTES: usize = 16_000;

async fn with_indexes(cohorts: &[usize]) -> World {
    let world = World::open(cohorts).await;
    for cell in &world.cells {
        add_indexes(cell).await;
    }
    world
}

async fn add_indexes(cell: &Geo) {
    let schema = "table orders { id: 1; index: tags; }; table carts { id: 2; index: tags; };";
    cell.admin().put_schema(schema, None, soon()).await.unwrap();
    Values::new(Cell::clone(cell)).build_indexes().await.unwrap();
}

/// A row with a long key, which each of its index rows repeats.
fn tagged(table: TableId, number: usize, tags: usize) -> RowOp {
    let value = json(&format!(r#"{{"tags":{:?}}}"#, Vec::from_iter(0..tags)));
    RowOp::new(table, format!("{number:KEY_BYTES$}").into(), WriteOp::Update(value))
}

/// Writes rows that are small enough for one interval, but whose index rows exceed a log segment.
async fn write_tagged_rows(cell: &Geo) -> usize {
    const ROWS: usize = 20;
    let tags = LOG_SEGMENT_BYTES as usize / KEY_BYTES / ROWS + 1;
    for number in 0..ROWS {
        world::write(cell, vec![tagged(ORDERS, number, tags)]).await.unwrap();
    }
    ROWS
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_whose_index_rows_exceed_a_log_entry_is_replicated() {
    let world = with_indexes(&[1, 1]).await;
    world.join("7d").await;
    world.isolate_all();
    let written = write_tagged_rows(&world.cells[0]).await;
    world.cut(0, 1, false);
    world.become_equal().await;
    assert_eq!(rows(&world.cells[1], ORDERS).await.len(), written);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_deletion_whose_index_rows_exceed_a_log_entry_is_replicated_atomically() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    add_indexes(nyc).await;
    let written = write_tagged_rows(ams).await;
    world.join("7d").await;
    world::write(ams, vec![RangeOp::new(ORDERS, KeyRange::ALL, RangeAction::Delete).row_op()]).await.unwrap();
    world.become_equal().await;
    let times = deletion_times(nyc).await;
    assert_eq!(times, vec![times[0]; written]);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_the_replica_cannot_index_is_not_staged() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    add_indexes(nyc).await;
    world.join("7d").await;
    let many = RowOp { key: "many".into(), ..tagged(ORDERS, 0, INDEX_KEYS_MAX + 1) };
    world::write(ams, vec![tagged(ORDERS, 1, 1), many]).await.unwrap();
    eventually("the link waits", async || {
        let status = nyc.group_status("shop", soon()).await.unwrap();
        status.links[0].waits.as_ref().is_some_and(|why| why.contains("index tags"))
    })
    .await;
    assert_eq!(rows(nyc, ORDERS).await, []);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_sync_copies_rows_whose_index_rows_exceed_a_log_entry() {
    let world = with_indexes(&[1, 1]).await;
    let written = write_tagged_rows(&world.cells[0]).await;
    world.join("7d").await;
    assert_eq!(rows(&world.cells[1], ORDERS).await.len(), written);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn a_new_writer_adopts_rows_whose_index_rows_exceed_a_log_entry() {
    let world = with_indexes(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    let written = write_tagged_rows(ams).await;
    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    // ams learns of the failover, but cannot finish the full sync that would replace its rows.
    world::put(nyc, ORDERS, "lost", Some(&world::large_value())).await.unwrap();
    world.drop_large_responses_to(Some(0));
    world.mend_one_way(0, 1);
    eventually("the writes are divergent", async || {
        ams.group("shop").unwrap().ranges.iter().any(|range| range.cleaning.is_some())
    })
    .await;
    world.isolate_all();
    world.drop_large_responses_to(None);
    ams.take_over("shop", ["nyc".into()].into(), None, soon()).await.unwrap();
    world.cut(0, 1, false);
    world.become_equal().await;
    assert_eq!(rows(nyc, ORDERS).await.len(), written);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_divergent_value_is_saved_although_it_does_not_fit_beside_its_replacement() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    let [old, new] = ["a", "b"].map(|it| format!("{:?}", it.repeat(LOG_SEGMENT_BYTES as usize * 2 / 5)));
    world.join("7d").await;
    world.isolate_all();
    world::put(ams, ORDERS, "k", Some(&old)).await.unwrap();
    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    world::put(nyc, ORDERS, "k", Some(&new)).await.unwrap();
    world.cut(0, 1, false);
    world.become_equal().await;
    assert!(rows(ams, ORDERS).await == [("k".into(), new.into())]);
    let saved = rows(ams, DIVERGENT_WRITES).await;
    assert!(saved.len() == 2 && saved[1].1 == old);
    world.close().await;
}

/// Writes the largest batch that the cell accepts, of at most `limit` units.
async fn write_largest(cell: &Geo, limit: usize, batch: impl Fn(usize) -> Vec<RowOp>) {
    for size in (1..=limit).rev() {
        match world::write(cell, batch(size)).await {
            Ok(_) => return assert!(size < limit, "the first batch must be too large"),
            Err(error) => assert_matches!(error, RequestError::TooLarge { .. }, "{error}"),
        }
    }
    panic!("no batch was accepted");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn the_largest_accepted_writes_are_replicated() {
    let world = with_indexes(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    let keys_per_entry = LOG_SEGMENT_BYTES as usize * 3 / 4 / KEY_BYTES;
    write_largest(ams, keys_per_entry, |tags| vec![tagged(CARTS, 0, tags)]).await;
    world.become_equal().await;
    write_largest(ams, keys_per_entry / 2, |rows| (1..=rows).map(|it| tagged(CARTS, it, 0)).collect()).await;
    world.become_equal().await;
    assert!(2 < rows(nyc, CARTS).await.len());
    world.close().await;
}
