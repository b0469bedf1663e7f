//! Tests a rollback that stays undetected until the history and the tombstones have been purged.

use crate::world::{ORDERS, World, eventually, put, rows, soon};
use skein_geo::Geo;
use skein_storage::rows::Rows;

const AMS: usize = 0;
const NYC: usize = 1;
const OSL: usize = 2;
/// The expected rows once all writes have completed.
const EXPECTED: [&str; 2] = ["after", "lost"];

async fn gets(cell: &Geo, keys: &[&str]) {
    let has_keys = async || rows(cell, ORDERS).await.iter().map(|row| &row.0).eq(keys);
    eventually(&format!("cell {} has {keys:?}", cell.cell()), has_keys).await;
}

async fn forget_history(world: &World) {
    let now = world.cells[AMS].now();
    for cell in &world.cells {
        let store = cell.monitor().replicas()[0].1.rows();
        eventually("the history is forgotten", async || now < store.horizon(ORDERS)).await;
        store.reclaim(&Rows::RECLAIMED).unwrap();
    }
}

/// Sets up three cells, writes `old` in ams, and then restarts ams to take a snapshot.
async fn with_snapshot() -> World {
    let mut world = World::open(&[1, 1, 1]).await;
    for cell in &world.cells {
        let schema = "table orders { id: 1; retain: 1s; }; table carts { id: 2; };";
        cell.admin().put_schema(schema, None, soon()).await.unwrap();
    }
    world.join("3s").await;
    put(&world.cells[AMS], ORDERS, "old", Some("1")).await.unwrap();
    world.become_equal().await;
    world.restart_from_snapshot(AMS).await;
    world
}

fn isolate(world: &World, cell: usize) {
    for (one, other) in [(AMS, NYC), (AMS, OSL), (NYC, OSL)] {
        world.cut(one, other, one == cell || other == cell);
    }
}

/// Sets up an undetected rollback: only nyc has the writes that ams has lost, and osl's watermark
/// has already advanced past them.
async fn with_undetected_rollback() -> World {
    let mut world = with_snapshot().await;
    isolate(&world, OSL);
    put(&world.cells[AMS], ORDERS, "lost", Some("1")).await.unwrap();
    put(&world.cells[AMS], ORDERS, "old", None).await.unwrap();
    gets(&world.cells[NYC], &["lost"]).await;
    world.cut(AMS, NYC, true);
    world.restart_from_snapshot(AMS).await;
    world.cut(AMS, OSL, false);
    put(&world.cells[AMS], ORDERS, "after", Some("1")).await.unwrap();
    gets(&world.cells[OSL], &["after", "old"]).await;
    forget_history(&world).await;
    world
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn a_failover_keeps_the_writes_that_the_old_writer_had_lost() {
    let world = with_undetected_rollback().await;
    isolate(&world, AMS);
    world.cells[OSL].take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    assert!(rows(&world.cells[OSL], ORDERS).await.iter().map(|row| &row.0).eq(EXPECTED));
    gets(&world.cells[NYC], &EXPECTED).await;
    world.cut(AMS, NYC, false);
    world.cut(AMS, OSL, false);
    gets(&world.cells[AMS], &EXPECTED).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn a_recovery_takes_no_deleted_row_from_a_cell_that_lags() {
    let mut world = with_snapshot().await;
    put(&world.cells[AMS], ORDERS, "old", Some("2")).await.unwrap();
    put(&world.cells[AMS], ORDERS, "brief", Some("1")).await.unwrap();
    world.become_equal().await;
    isolate(&world, OSL);
    for (key, value) in [("old", None), ("brief", None), ("lost", Some("1"))] {
        put(&world.cells[AMS], ORDERS, key, value).await.unwrap();
    }
    gets(&world.cells[NYC], &["lost"]).await;
    forget_history(&world).await;
    world.restart_from_snapshot(AMS).await;
    let (ams, osl) = (&world.cells[AMS], &world.cells[OSL]);
    eventually("ams waits only for osl", async || {
        ams.group("shop").unwrap().awaited_for_recovery().eq(["osl"])
    })
    .await;
    world.cut(AMS, OSL, false);
    eventually("ams writes again", async || put(ams, ORDERS, "after", Some("1")).await.is_ok()).await;
    assert!(rows(ams, ORDERS).await.iter().map(|row| &row.0).eq(EXPECTED));
    gets(osl, &EXPECTED).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn a_rollback_is_detected_if_only_a_forgotten_deletion_was_lost() {
    let mut world = with_snapshot().await;
    isolate(&world, AMS);
    put(&world.cells[AMS], ORDERS, "old", None).await.unwrap();
    forget_history(&world).await;
    [NYC, OSL].into_iter().for_each(|other| world.cut(AMS, other, false));
    world.become_equal().await;
    world.restart_from_snapshot(AMS).await;
    gets(&world.cells[AMS], &[]).await;
    world.close().await;
}
