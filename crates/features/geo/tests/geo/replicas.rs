//! Rows flow one way into a read-only replica, which gets every version or records a gap.

use crate::world::{self, ORDERS, World, eventually, json, large_value, put, rows, soon};
use bytes::Bytes;
use skein_api::geo::checks::CheckRequest;
use skein_cell::{ScanRequest, ScanWindow};
use skein_geo::Geo;
use skein_model::{KeyRange, Origin, Pick, RowOp, TxClock, WriteOp};

/// The values of all versions of the orders, in key order and newest first.
async fn versions(cell: &Geo) -> Vec<Option<Bytes>> {
    let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
    let request = ScanRequest { window, keys_only: false, ..ScanRequest::keys(ORDERS, Bytes::new(), None) };
    let rows = cell.scan(request, soon()).await.unwrap().collect().await.unwrap();
    rows.into_iter().map(|row| row.value.map(|value| value.bytes)).collect()
}

async fn gap(cell: &Geo) -> TxClock {
    cell.last_history_gap(ORDERS, &KeyRange::ALL, None).await.unwrap()
}

async fn set_aside(cell: &Geo) -> Vec<String> {
    let listed = cell.group_divergent_writes("shop", None).await.unwrap().entries;
    let mut listed = Vec::from_iter(listed.into_iter().map(|it| format!("{}={}", it.row, it.value.unwrap())));
    listed.sort();
    listed
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_sets_its_rows_aside_and_leaves_the_writer_alone() {
    let world = World::open(&[1, 2, 1]).await;
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    put(osl, ORDERS, "older", Some("7")).await.unwrap();
    for key in ["newer", "older", "same"] {
        put(ams, ORDERS, key, Some("1")).await.unwrap();
    }
    for (key, value) in [("newer", "8"), ("only", "9"), ("same", "1")] {
        put(nyc, ORDERS, key, Some(value)).await.unwrap();
    }
    let before = versions(ams).await;
    world.join("7d").await;
    world.become_equal().await;
    assert_eq!(versions(ams).await, before);
    assert_eq!(set_aside(ams).await, ["orders/newer=8", "orders/older=7", "orders/only=9"]);
    assert_eq!([gap(nyc).await, gap(osl).await], [TxClock::ZERO; 2], "an initial copy is not a gap");
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_added_again_does_not_get_deleted_rows_back() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    put(ams, ORDERS, "deleted", Some("1")).await.unwrap();
    world.join("7d").await;
    let mut without = ams.group("shop").unwrap().document.clone();
    without.tables.remove(0);
    for cell in [ams, nyc] {
        cell.put_group("shop", without.clone(), None, soon()).await.unwrap();
    }
    put(ams, ORDERS, "deleted", None).await.unwrap();
    let before = versions(ams).await;
    world.join("7d").await;
    world.become_equal().await;
    assert_eq!((versions(ams).await, set_aside(ams).await), (before, vec!["orders/deleted=1".to_owned()]));
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_does_not_take_a_row_that_a_replica_wrote_before_it_joined() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    let origin = Some(Origin { time: nyc.now(), site: nyc.home().site });
    world.join("7d").await;
    // Skein 0.9 kept such a row.
    let kept =
        RowOp { origin, fence: u64::MAX, ..RowOp::new(ORDERS, "k".into(), WriteOp::Update(json("1"))) };
    world::write(nyc, vec![kept]).await.unwrap();
    let request = CheckRequest { with: "nyc".into(), ..CheckRequest::default() };
    let progress = ams.repair_group("shop", request).await.unwrap().progress;
    assert_eq!((progress.repaired, progress.differing, rows(ams, ORDERS).await), (0, 1, vec![]));
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_version_arrives_after_an_outage_in_either_protocol_version() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    for last in ["4", "5"] {
        world.cut(0, 1, true);
        for value in [Some("1"), Some("2"), None, Some("3"), Some(last)] {
            put(ams, ORDERS, "k", value).await.unwrap();
        }
        world.cut(0, 1, false);
        world.become_equal().await;
        assert_eq!((versions(nyc).await, gap(nyc).await), (versions(ams).await, TxClock::ZERO));
        world.act_as_previous_release(0);
    }
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_full_sync_stops_reads_and_records_a_gap() {
    let world = World::open(&[1, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    let schema = "table orders { id: 1; retain: 1s; }; table carts { id: 2; };";
    ams.admin().put_schema(schema, None, soon()).await.unwrap();
    let batch =
        |op: WriteOp| (0..20).map(|n| RowOp::new(ORDERS, format!("{n}").into(), op.clone())).collect();
    world::write(ams, batch(WriteOp::Update(json("1")))).await.unwrap();
    world.join("1s").await;
    world.cut(0, 1, true);
    let deleted = world::write(ams, batch(WriteOp::Delete)).await.unwrap();
    put(ams, ORDERS, "new", Some(&large_value())).await.unwrap();
    world::discard_tombstones(ams, ORDERS, deleted).await;
    world.cut(0, 1, false);
    // The sync waits for approval of its deletions, with both the old and the new rows.
    eventually("the sync has brought a row", async || rows(nyc, ORDERS).await.len() == 21).await;
    let is_readable = || nyc.state().geo.filling(ORDERS, &KeyRange::ALL).is_none();
    assert!(!is_readable() && deleted < gap(nyc).await);
    eventually("the sync waits", async || nyc.allow_deletions("shop", soon()).await.unwrap() == 20).await;
    eventually("reads resume", async || is_readable()).await;
    assert_eq!(rows(nyc, ORDERS).await.len(), 1);
    world.close().await;
}
