//! The queues in which clients' heavy requests wait until the server has capacity for them.

use crate::config::ServerConfig;
use crate::http::problem::HttpResult;
use skein_cell::{MemoryBudget, WorkQueue};
use std::pin::Pin;
use std::time::Duration;

/// Selects a queue. Reads have their own, so that they continue while writes are stalled.
#[derive(Clone, Copy)]
pub(crate) enum WorkKind {
    Read,
    Write,
}

/// The queue for each [`WorkKind`].
pub(crate) struct WorkQueues {
    reads: WorkQueue,
    writes: WorkQueue,
    patience: Duration,
}

impl WorkQueues {
    pub(crate) fn new(config: &ServerConfig) -> WorkQueues {
        let ServerConfig { memory, request_timeout, .. } = config;
        WorkQueues {
            reads: WorkQueue::new(memory, memory.limit() / 4, *request_timeout),
            writes: WorkQueue::new(memory, memory.limit() / 4 * 3, *request_timeout),
            patience: *request_timeout / 2,
        }
    }

    /// Runs `work`, which needs `weight` bytes, once it is admitted. `share` is the client's memory
    /// budget.
    pub(crate) async fn run<T>(
        &self,
        (kind, weight): (WorkKind, usize),
        share: &MemoryBudget,
        work: Pin<&mut (dyn Future<Output = HttpResult<T>> + Send + '_)>,
    ) -> HttpResult<T> {
        let queue = match kind {
            WorkKind::Read => &self.reads,
            WorkKind::Write => &self.writes,
        };
        let turn = queue.admit(weight, share, self.patience).await?;
        let response = work.await;
        turn.finish();
        response
    }
}
