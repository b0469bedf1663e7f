//! Cells whose tables have different IDs, and are partitioned differently.

use crate::world::{self, CARTS, ORDERS, World, eventually, put, rows, soon};
use skein_api::geo::checks::CheckRequest;
use skein_api::geo::listings::DivergentWriteDecision;
use skein_model::{KeyRange, RangeAction, RangeOp, TableId};

/// In the second cell, the carts have the ID of the first cell's orders.
const ITS_CARTS: TableId = ORDERS;

/// Returns the cells, and the ID of the second cell's orders. Only that table is partitioned.
async fn with_other_ids() -> (World, TableId) {
    let (world, orders) = (World::open(&[2, 2]).await, TableId::partitioned(b'/', 0).unwrap());
    let schema = format!(r#"table orders {{ id: {orders}; partition: "/"; }}; table carts {{ id: 1; }};"#);
    world.cells[1].admin().put_schema(&schema, None, soon()).await.unwrap();
    (world, orders)
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_and_range_deletions_are_replicated_by_table_name() {
    let (world, its_orders) = with_other_ids().await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    for key in ["a/1", "a/2", "b/1"] {
        put(ams, ORDERS, key, Some("1")).await.unwrap();
    }
    world.join("7d").await;
    world.limit_intervals_to(1);
    put(nyc, ITS_CARTS, "k", Some("2")).await.unwrap();
    let delete = |table, prefix: &str| {
        vec![RangeOp::new(table, KeyRange::of_prefix(prefix.as_bytes()), RangeAction::Delete).row_op()]
    };
    world::write(ams, delete(ORDERS, "a/")).await.unwrap();
    ams.hand_over("shop", "nyc", None, soon()).await.unwrap();
    assert_eq!(rows(nyc, its_orders).await, [("b/1".into(), "1".into())]);
    eventually("the cart arrives", async || rows(ams, CARTS).await == [("k".into(), "2".into())]).await;
    let step =
        ams.check_group("shop", CheckRequest { with: "nyc".into(), ..Default::default() }).await.unwrap();
    assert_eq!((step.progress.rows, step.progress.differing), (1, 0));

    world::write(nyc, delete(its_orders, "b/")).await.unwrap();
    eventually("the deletion arrives", async || rows(ams, ORDERS).await.is_empty()).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn divergent_writes_and_conflicts_are_listed_by_table_name() {
    let (world, its_orders) = with_other_ids().await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    world.isolate_all();
    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    put(ams, ORDERS, "a/1", Some("1")).await.unwrap();
    let lost = put(nyc, ITS_CARTS, "k", Some("2")).await.unwrap();
    eventually("the clock passes the write", async || lost < ams.now()).await;
    put(ams, CARTS, "k", Some("3")).await.unwrap();
    world.cut(0, 1, false);
    eventually("both are listed", async || {
        let divergent = nyc.group_divergent_writes("shop", None).await.unwrap().entries.into_iter();
        let conflicts = nyc.group_conflicts("shop", None).await.unwrap().entries.into_iter();
        divergent.map(|it| it.row).chain(conflicts.map(|it| it.row)).eq(["orders/a/1", "carts/k"])
    })
    .await;
    let decision = DivergentWriteDecision { take: true, row: Some("orders/a/1".into()), from: None };
    nyc.decide_divergent_writes("shop", decision).await.unwrap();
    assert_eq!(rows(nyc, its_orders).await, [("a/1".into(), "1".into())]);
    assert_eq!(ams.group_divergent_writes("shop", None).await.unwrap().entries, []);
    world.close().await;
}
