//! Waits for a peer's shutdown signal.

use tokio::sync::watch;

/// Returns when the value becomes true, or when the sender is gone.
pub(crate) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stopping| *stopping).await;
}
