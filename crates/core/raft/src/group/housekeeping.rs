//! Raft log compaction: checkpoints the state machine and then purges the log.

use crate::core::heartbeats::heartbeat_after;
use crate::machine::{Machine, MachineError};
use crate::shell::engine::Engine;
use crate::shell::health::Failure;
use crate::shell::retention::{Purge, Retention};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How often to check whether a checkpoint is due.
const TICK: Duration = Duration::from_millis(500);

/// The interval between blank entries in an idle group with an unavailable voter.
const BLANK_AFTER: Duration = Duration::from_secs(2);

/// Checkpoints the state machine and purges the log whenever the log has grown enough.
pub(crate) struct Housekeeper<M: Machine> {
    pub(crate) engine: Arc<Engine>,
    pub(crate) machine: Arc<M>,
    pub(crate) retention: Arc<Retention>,
    /// The size of the log, in bytes, at which a checkpoint is due.
    pub(crate) log_bytes_max: u64,
    /// The position that the next checkpoint must reach, however short the log is.
    pub(crate) checkpoint_due: Arc<AtomicU64>,
    /// See [`GroupOptions::heartbeats_from`](crate::group::GroupOptions::heartbeats_from).
    pub(crate) heartbeats_from: Instant,
}

impl<M: Machine> Housekeeper<M> {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        // Checks are aligned across all groups in the process, so an idle group causes no extra
        // wake-ups.
        let mut tick =
            tokio::time::interval_at(heartbeat_after(self.heartbeats_from, TICK, Instant::now()), TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let (mut troubled, mut was_retained) = (false, false);
        let (mut log_end, mut idle_since) = (0, Instant::now());
        loop {
            tick.tick().await;
            if self.engine.health.failure().is_some() {
                return;
            }
            if let Some(detail) = self.machine.damage() {
                return self.engine.fail(Failure::Damaged(detail));
            }
            self.engine.retry();
            let log = &self.engine.log;
            // Persist the commit index. After a crash, only entries known to be committed are
            // protected from being overwritten by a leader that a restored replica helped to elect.
            if self.engine.look(|core| 1 < core.membership().nodes().len()) {
                log.flush_committed();
            }
            let end = self.engine.look(|core| core.ids().end());
            if end != log_end || BLANK_AFTER <= idle_since.elapsed() {
                if end == log_end {
                    self.engine.update(|core, now| core.write_if_degraded(now));
                }
                (log_end, idle_since) = (end, Instant::now());
            }
            let (durable, is_long) =
                (self.machine.durable_position(), self.log_bytes_max <= log.bytes_live());
            // The state machine may checkpoint automatically when its buffers fill up. Force a
            // checkpoint only if much of the log was written after the last one.
            if is_long && log.bytes_live() / 2 < log.bytes_since_position(durable)
                || durable < self.checkpoint_due.load(Ordering::Relaxed)
            {
                match self.machine.checkpoint().await {
                    Ok(()) => troubled = false,
                    Err(MachineError::Damaged(detail)) => self.engine.fail(Failure::Damaged(detail)),
                    Err(error) if troubled => tracing::debug!(%error, "cannot checkpoint the store"),
                    Err(error) => {
                        tracing::warn!(%error, "cannot checkpoint the store; retrying");
                        troubled = true;
                    }
                }
            }
            // When a copy ends, complete any purge that it has delayed.
            let is_retained = self.retention.is_held();
            if is_long || was_retained && !is_retained {
                self.retention.purge(self.machine.durable_position(), Purge::Routine);
            }
            was_retained = is_retained;
        }
    }
}
