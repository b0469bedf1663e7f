//! Operations and indexes that need one writer.

use crate::world::{self, CARTS, ORDERS, World, eventually, json, put, rows, soon};
use skein_catalog::Command;
use skein_catalog::geo::restrictions::LOCAL_GUARD;
use skein_catalog::geo::state::GeoChange;
use skein_cell::{Cell, RequestError};
use skein_geo::Geo;
use skein_model::patch::Patch;
use skein_model::{Expect, RowOp, TableId, Transaction, WriteOp};
use skein_values::Values;
use std::assert_matches;

const UNIQUE_ORDERS: &str = "table orders { id: 1; unique: email; }; table carts { id: 2; };";
const UNIQUE_CARTS: &str = "table orders { id: 1; }; table carts { id: 2; unique: email; };";
const ANN: Option<&str> = Some(r#"{"email":"ann"}"#);

async fn await_unique_index(cell: &Geo) {
    eventually("the link waits for the unique index", async || {
        let status = cell.group_status("shop", soon()).await.unwrap();
        status.links[0].waits.as_ref().is_some_and(|why| why.contains("unique index on /email"))
    })
    .await;
}

async fn set_schema(cell: &Geo, schema: &str) {
    cell.admin().put_schema(schema, None, soon()).await.unwrap();
    Values::new(Cell::clone(cell)).build_indexes().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_cannot_depend_on_a_row_that_another_cell_writes() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    let op = |table, op| RowOp::new(table, "k".into(), op);
    let update = |table| op(table, WriteOp::Update(json("1")));
    let if_absent = |op| RowOp { expect: vec![Expect::Absent], ..op };
    for (cell, ops, has_condition) in [
        (ams, vec![op(CARTS, WriteOp::Create(json("1")))], false),
        (ams, vec![op(CARTS, WriteOp::Change(Patch::Append(json("1"))))], false),
        (ams, vec![RowOp { or_skip: true, ..if_absent(update(CARTS)) }], false),
        (ams, vec![op(CARTS, WriteOp::Delete)], true),
        (ams, vec![op(CARTS, WriteOp::Hold), update(ORDERS)], true),
        (nyc, vec![if_absent(op(ORDERS, WriteOp::Hold)), update(CARTS)], false),
    ] {
        for id_from_client in [false, true] {
            let (id, condition) = (cell.draw_tx_id(&ops), has_condition.then(|| cell.now()));
            let tx = Transaction { id, id_from_client, condition, author: None, ops: ops.clone() };
            assert_matches!(cell.write(tx, soon()).await, Err(RequestError::InGroup { .. }), "{ops:?}");
        }
    }
    let unreplicated = TableId(9);
    for ops in [
        vec![if_absent(op(CARTS, WriteOp::Hold)), update(unreplicated)],
        vec![RowOp { expect: vec![LOCAL_GUARD, Expect::Absent], ..update(CARTS) }],
        vec![if_absent(update(ORDERS)), update(CARTS)],
    ] {
        world::write(ams, ops).await.unwrap();
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unique_index_needs_one_writer_for_the_whole_table_whichever_comes_first() {
    let world = World::open(&[1, 1]).await;
    let ams = &world.cells[0];
    world.apply("7d").await;
    let refusal = ams.admin().put_schema(UNIQUE_CARTS, None, soon()).await.unwrap_err();
    assert!(refusal.to_string().contains("has a unique index on /email"), "{refusal}");
    set_schema(ams, UNIQUE_ORDERS).await;
    let mut documents = [0, 1].map(|_| ams.group("shop").unwrap().document.clone());
    documents[0].tables[0].writer = "all".into();
    documents[1].tables[0].end = Some("m".into());
    for document in documents {
        let refusal = ams.put_group("shop", document, None, soon()).await.unwrap_err();
        assert!(refusal.to_string().contains("has a unique index on /email"), "{refusal}");
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_joins_again_gets_no_duplicate_back() {
    let world = World::open(&[1, 1]).await;
    let ams = &world.cells[0];
    set_schema(ams, UNIQUE_ORDERS).await;
    put(ams, ORDERS, "a", ANN).await.unwrap();
    world.join("7d").await;
    // Leave as Skein 0.9 did, without a record of what the cell had.
    ams.change_catalog(Command::Geo { group: "shop".into(), change: GeoChange::Remove }, soon())
        .await
        .unwrap();
    put(ams, ORDERS, "a", None).await.unwrap();
    put(ams, ORDERS, "b", ANN).await.unwrap();
    // Otherwise nyc might learn of the deletion first.
    world.isolate_all();
    world.apply("7d").await;
    world.mend_one_way(0, 1);
    await_unique_index(ams).await;
    assert_eq!(rows(ams, ORDERS).await.len(), 1);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cell_takes_no_rows_from_a_writer_that_lacks_its_unique_index() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    set_schema(ams, UNIQUE_ORDERS).await;
    put(ams, ORDERS, "a", ANN).await.unwrap();
    world.join("7d").await;
    let refusal = ams.hand_over("shop", "nyc", None, soon()).await.unwrap_err();
    assert!(refusal.to_string().contains("nyc lacks the unique index on /email"), "{refusal}");

    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    put(nyc, ORDERS, "b", ANN).await.unwrap();
    await_unique_index(ams).await;
    assert_eq!(rows(ams, ORDERS).await.len(), 1);

    put(nyc, ORDERS, "b", Some(r#"{"email":"bob"}"#)).await.unwrap();
    set_schema(nyc, UNIQUE_ORDERS).await;
    world.become_equal().await;
    world.close().await;
}
