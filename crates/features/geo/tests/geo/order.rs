//! Replicas apply writes in timestamp order, so timestamps must follow the order that a peer knows.

use crate::world::{ORDERS, World, put, soon};
use skein_model::TxClock;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn successive_writes_get_increasing_timestamps_although_one_cohort_is_ahead() {
    let world = World::open(&[4, 1]).await;
    let ams = &world.cells[0];
    world.join("7d").await;
    // A heartbeat aligns the clocks, so one round might prove nothing.
    for (_, cohort) in ams.monitor().replicas() {
        cohort.raise_to(TxClock(ams.current_time().0 + 500_000), Duration::ZERO, soon()).await.unwrap();
        let mut times = Vec::new();
        for key in 0..16 {
            times.push(put(ams, ORDERS, &key.to_string(), Some("1")).await.unwrap());
        }
        assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
    }
    world.close().await;
}
