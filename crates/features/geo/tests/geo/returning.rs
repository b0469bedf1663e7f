//! A writer that returns to its group, after leaving it or from a backup.

use crate::world::{ORDERS, World, eventually, put, rows, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_rejoins_does_not_get_back_the_rows_that_it_deleted() {
    let world = World::open(&[1, 2]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    for key in ["by ams", "kept"] {
        put(ams, ORDERS, key, Some("1")).await.unwrap();
    }
    world.join("7d").await;
    ams.hand_over("shop", "nyc", None, soon()).await.unwrap();
    put(nyc, ORDERS, "by nyc", Some("2")).await.unwrap();
    world.become_equal().await;
    nyc.remove_group("shop", soon()).await.unwrap();
    for (key, value) in [("by ams", None), ("by nyc", None), ("new", Some("3"))] {
        put(nyc, ORDERS, key, value).await.unwrap();
    }
    let expected = rows(nyc, ORDERS).await;
    world.join("7d").await;
    assert_eq!([rows(ams, ORDERS).await, rows(nyc, ORDERS).await], [expected.clone(), expected]);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_writer_waits_for_the_writes_that_only_a_third_cell_has() {
    let mut world = World::open(&[1, 1, 1]).await;
    world.join("7d").await;
    let backup = world.back_up(0).await;
    world.isolate_all();
    world.mend_one_way(2, 0);
    put(&world.cells[0], ORDERS, "k", Some("1")).await.unwrap();
    eventually("osl has the write", async || rows(&world.cells[2], ORDERS).await.len() == 1).await;
    world.restore(0, backup).await;
    world.cut(0, 2, true);
    world.apply("7d").await;
    let ams = &world.cells[0];
    let filled = || Vec::from_iter(ams.group("shop").unwrap().ranges.iter().map(|range| range.filled));
    // The carts are copied after the orders, and need only one other cell.
    eventually("the rows of nyc have arrived", async || filled()[1]).await;
    assert_eq!(filled(), [false, true]);
    world.cut(0, 2, false);
    eventually("the orders can be written", async || filled()[0]).await;
    assert_eq!(rows(ams, ORDERS).await, [("k".into(), "1".into())]);
    world.close().await;
}
