//! Tests rollbacks and restores after the relevant history has expired.

use crate::world::{
    CARTS, ORDERS, World, discard_tombstones, eventually, expire_history, json, large_value, put, reshard,
    rows, soon, write,
};
use skein_admin::Tables;
use skein_api::alerts::AlertKind;
use skein_catalog::Command;
use skein_catalog::geo::restrictions::LOCAL_GUARD;
use skein_catalog::geo::state::GeoChange;
use skein_geo::Geo;
use skein_model::{Expect, RowOp, Ttl, TxClock, WriteOp};
use skein_storage::engine::Keyspace;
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
        discard_tombstones(cell, ORDERS, now).await;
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
    put(&world.cells[AMS], ORDERS, "lost", Some(&large_value())).await.unwrap();
    put(&world.cells[AMS], ORDERS, "old", None).await.unwrap();
    gets(&world.cells[NYC], &["lost"]).await;
    world.cut(AMS, NYC, true);
    world.restart_from_snapshot(AMS).await;
    world.cut(AMS, OSL, false);
    put(&world.cells[AMS], ORDERS, "after", Some("1")).await.unwrap();
    gets(&world.cells[OSL], &["after", "old"]).await;
    world
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn a_failover_keeps_the_writes_that_the_old_writer_had_lost() {
    let world = with_undetected_rollback().await;
    forget_history(&world).await;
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
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn a_recovery_takes_no_deleted_row_from_a_cell_that_skipped_the_deletion() {
    let world = with_undetected_rollback().await;
    let (ams, nyc) = (&world.cells[AMS], &world.cells[NYC]);
    let deleted = nyc.now();
    put(ams, CARTS, "later", Some("1")).await.unwrap();
    eventually("osl has a later write", async || !rows(&world.cells[OSL], CARTS).await.is_empty()).await;
    // The watermarks of osl advance, but the full sync that would deliver the deletion does not.
    world.drop_large_responses_to(Some(OSL));
    [AMS, OSL].into_iter().for_each(|other| world.cut(NYC, other, false));
    gets(ams, &EXPECTED).await;
    let released = |cell: &Geo| cell.monitor().replicas()[0].1.rows().tombstone_horizon(ORDERS);
    for cell in [ams, nyc] {
        expire_history(cell, ORDERS, deleted).await;
    }
    assert!(released(ams) < deleted);
    gets(&world.cells[OSL], &["after", "old"]).await;
    gets(nyc, &EXPECTED).await;

    isolate(&world, AMS);
    let change = GeoChange::RolledBack { lost: nyc.now(), is_partial: true };
    nyc.change_catalog(Command::Geo { group: "shop".into(), change }, soon()).await.unwrap();
    eventually("nyc waits only for ams", async || {
        nyc.group("shop").unwrap().awaited_for_recovery().eq(["ams"])
    })
    .await;
    assert_eq!(Vec::from_iter(rows(nyc, ORDERS).await.into_iter().map(|row| row.0)), EXPECTED);

    world.drop_large_responses_to(None);
    [NYC, OSL].into_iter().for_each(|other| world.cut(AMS, other, false));
    for cell in &world.cells {
        gets(cell, &EXPECTED).await;
        eventually("the tombstone is released", async || deleted < released(cell)).await;
    }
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

/// Sets up two cells that are disconnected for longer than `keep`. Only ams knows that the rows
/// have been deleted or have expired, and its history no longer shows when.
async fn with_unreplicated_deletions() -> World {
    let world = World::open(&[2, 1]).await;
    let (ams, nyc) = (&world.cells[AMS], &world.cells[NYC]);
    world.join("1s").await;
    for (cell, key) in [(ams, "local"), (nyc, "remote"), (ams, "expired"), (ams, "kept")] {
        put(cell, CARTS, key, Some("1")).await.unwrap();
    }
    world.become_equal().await;
    world.cut(AMS, NYC, true);
    let update = RowOp::new(CARTS, "expired".into(), WriteOp::Update(json("2")));
    write(ams, vec![RowOp { ttl: Some(Ttl::fixed(1)), ..update }]).await.unwrap();
    put(ams, CARTS, "local", None).await.unwrap();
    let deleted = put(ams, CARTS, "remote", None).await.unwrap();
    expire_history(ams, CARTS, deleted).await;
    world
}

async fn both_have(world: &World, keys: &[&str]) {
    let ams = &world.cells[AMS];
    eventually("ams writes again", async || put(ams, CARTS, "after", Some("1")).await.is_ok()).await;
    world.become_equal().await;
    assert_eq!(Vec::from_iter(rows(ams, CARTS).await.into_iter().map(|row| row.0)), keys);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn unreplicated_deletions_survive_resharding_and_a_forced_recovery() {
    let world = with_unreplicated_deletions().await;
    let ams = &world.cells[AMS];
    reshard(ams, 4).await;
    let change = GeoChange::RolledBack { lost: ams.now(), is_partial: true };
    ams.change_catalog(Command::Geo { group: "shop".into(), change }, soon()).await.unwrap();
    assert!(ams.group("shop").unwrap().rollback.is_some());
    world.cut(AMS, NYC, false);
    both_have(&world, &["after", "kept"]).await;

    let now = ams.now();
    for (_, cohort) in ams.monitor().replicas() {
        eventually("the tombstones are released", async || now < cohort.rows().tombstone_horizon(CARTS))
            .await;
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn unreplicated_deletions_survive_a_restore() {
    let mut world = with_unreplicated_deletions().await;
    world.replace_with_backup(AMS).await;
    expire_history(&world.cells[AMS], CARTS, world.cells[AMS].now()).await;
    world.join("1s").await;
    both_have(&world, &["after", "kept"]).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_tombstones_are_neither_visible_to_clients_nor_reclaimable() {
    let world = with_unreplicated_deletions().await;
    let ams = &world.cells[AMS];
    assert_eq!(ams.read_boxed(CARTS, "local".into(), None, soon()).await.unwrap().time, TxClock::ZERO);
    for (_, cohort) in ams.monitor().replicas() {
        eventually("a reclaim leaves nothing to reclaim", async || {
            cohort.rows().reclaim(&Rows::RECLAIMED).unwrap();
            cohort.rows().reclaimable(Keyspace::Head).freed == 0
        })
        .await;
    }
    let update = RowOp::new(CARTS, "local".into(), WriteOp::Update(json("3")));
    write(ams, vec![RowOp { expect: vec![LOCAL_GUARD, Expect::NotAfter(TxClock::ZERO)], ..update }])
        .await
        .unwrap();
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_a_restored_cell_has_not_rejoined_raises_an_alert() {
    let world = World::open(&[1, 1]).await;
    let ams = &world.cells[AMS];
    world.join("1s").await;
    let change = GeoChange::Restored(Default::default());
    ams.change_catalog(Command::Geo { group: "other".into(), change }, soon()).await.unwrap();
    let is_stuck = || ams.alerts().list().iter().any(|it| it.kind == AlertKind::GroupStuck);
    eventually("the alert is raised", async || is_stuck()).await;
    ams.remove_group("other", soon()).await.unwrap();
    eventually("the alert clears", async || !is_stuck()).await;
    world.close().await;
}

/// Rolls nyc back to before a deletion whose tombstone ams has since discarded, and disconnects it.
async fn with_stale_cell(cells: usize) -> World {
    let mut world = World::open(&vec![1; cells]).await;
    world.join("1s").await;
    for key in ["deleted", "kept"] {
        put(&world.cells[AMS], CARTS, key, Some("1")).await.unwrap();
    }
    world.become_equal().await;
    world.restart_from_snapshot(NYC).await;
    let deleted = put(&world.cells[AMS], CARTS, "deleted", None).await.unwrap();
    for cell in &world.cells {
        let store = cell.monitor().replicas()[0].1.rows();
        eventually("the row is deleted", async || rows(cell, CARTS).await.len() == 1).await;
        let deleted = deleted.max(cell.now());
        eventually("the tombstone is released", async || deleted < store.tombstone_horizon(CARTS)).await;
    }
    (0..cells).for_each(|other| world.cut(other, NYC, true));
    world.restart_from_snapshot(NYC).await;
    world
}

async fn is_stopped(cell: &Geo) -> bool {
    let status = cell.group_status("shop", soon()).await.unwrap();
    status.links[0].waits.as_ref().is_some_and(|why| why.contains("nyc has old rows"))
}

async fn ams_waits_until_nyc_is_emptied(world: World) {
    let (ams, nyc) = (&world.cells[AMS], &world.cells[NYC]);
    world.apply("1s").await;
    (0..world.cells.len()).for_each(|other| world.cut(other, NYC, false));
    eventually("ams rejects the rows of nyc", async || {
        assert_eq!(rows(ams, CARTS).await.len(), 1);
        is_stopped(ams).await
    })
    .await;
    nyc.remove_group("shop", soon()).await.unwrap();
    Tables(nyc.admin()).empty_table(CARTS, false, soon()).await.unwrap();
    world.join("1s").await;
    both_have(&world, &["after", "kept"]).await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
async fn a_restored_cell_takes_no_deleted_row_from_a_cell_that_went_further_back() {
    let mut world = with_stale_cell(2).await;
    world.replace_with_backup(AMS).await;
    world.apply("1s").await;
    eventually("nyc stops, too", async || is_stopped(&world.cells[NYC]).await).await;
    ams_waits_until_nyc_is_emptied(world).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn a_recovering_cell_takes_no_deleted_row_from_a_cell_that_went_further_back() {
    let world = with_stale_cell(2).await;
    let ams = &world.cells[AMS];
    let change = GeoChange::RolledBack { lost: ams.now(), is_partial: true };
    ams.change_catalog(Command::Geo { group: "shop".into(), change }, soon()).await.unwrap();
    ams_waits_until_nyc_is_emptied(world).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn restored_cells_that_have_filled_each_other_still_take_no_deleted_row() {
    let mut world = with_stale_cell(3).await;
    for cell in [AMS, OSL] {
        world.replace_with_backup(cell).await;
    }
    isolate(&world, NYC);
    world.apply("1s").await;
    let ams = &world.cells[AMS];
    eventually("the carts of ams are filled", async || ams.group("shop").unwrap().ranges[1].filled).await;
    ams_waits_until_nyc_is_emptied(world).await;
}
