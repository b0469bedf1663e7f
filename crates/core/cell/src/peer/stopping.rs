//! Waits for a peer's shutdown signal.

use tokio::sync::watch;

/// Waits until `stopping` becomes true or its sender is dropped.
pub(crate) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stopping| *stopping).await;
}
