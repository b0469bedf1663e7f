//! A replica's timer task, which ticks the core when its deadline passes. A follower sleeps until
//! the leader's next message is overdue, and a leader sleeps until its next heartbeat.

use crate::shell::engine::Engine;
use std::sync::Arc;
use tokio::time::Instant;

/// Runs until the replica stops.
pub(super) async fn drive(engine: Arc<Engine>) {
    while engine.health.failure().is_none() {
        let wake = engine.update(|core, now| {
            core.tick(now);
            core.next_deadline(now)
        });
        tokio::select! {
            biased;
            () = engine.deadline.notified() => {}
            () = sleep_until(wake) => {}
        }
    }
}

async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}
