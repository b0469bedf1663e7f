//! Tests that a replica that cannot purge its entries does not make its peer's log grow.

use crate::peers::{Peers, key};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stays_short_on_a_peer_that_has_left_the_catalog() {
    let mut peers = Peers::new();
    (peers.log_segment_bytes, peers.checkpoint_log_bytes) = (64 << 10, 64 << 10);
    peers.start_all(5).await;
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3]]).await;
    peers.until_settled(1).await;
    peers.put_atlas(1, &[&[1, 4, 5], &[1, 2, 3]]).await;
    peers.until_settled(1).await;
    peers.until_catalog_voters(4, 3).await;
    let value = format!("\"{}\"", "x".repeat(10_000));
    for _ in 0..2 {
        for n in 0..200 {
            peers.put(1, &key(n), &value).await;
        }
        peers.until("the logs are short", |peers| (1..=5).all(|host| peers.log_files(host) <= 8)).await;
        peers.restart(2).await;
    }
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3]]).await;
    peers.until_settled(1).await;
    peers.until_catalog_voters(2, 3).await;
    assert_eq!(peers.get(2, &key(0)).await.unwrap().1, value);
    peers.stop().await;
}
