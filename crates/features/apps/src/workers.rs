//! The workers of one peer.

mod external;
mod pool;

pub(crate) use external::PendingAttempts;
pub use external::{CallId, Reported};
pub(crate) use pool::{Lease, Pool, UsualReads, Waiter, WorkerKind};

use crate::rules::protocol::{Fetch, Fetched, ToWorker};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use skein_model::apps::AppLimits;

/// A worker, which runs one call at a time and terminates when dropped.
pub trait Worker: Send {
    /// Sends a message, and waits for the next report.
    fn exchange(&mut self, message: ToWorker) -> BoxFuture<'_, Result<Bytes, WorkerError>>;

    /// Whether the worker is believed to be able to accept a call.
    fn is_usable(&mut self) -> bool;
}

/// Why a worker has sent no report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerError {
    /// The worker was gone before it received the call.
    Gone,
    /// The worker died during the call, for this reason.
    Died(String),
}

/// What apps need from the machine: processes and connections.
pub trait Platform: Send + Sync + 'static {
    /// Starts a built-in worker, which loads the code. Also returns the code's manifest. The error
    /// is for the author of the code.
    fn launch<'a>(
        &'a self,
        app: &'a str,
        code: Bytes,
        limits: AppLimits,
    ) -> BoxFuture<'a, Result<Launched, String>>;

    /// Whether an app that has this many built-in workers may get another one.
    fn has_room(&self, workers: usize, limits: AppLimits) -> bool;

    /// Sends a request of a workflow, if its host is allowed.
    fn fetch(&self, request: Fetch) -> BoxFuture<'_, Result<Fetched, String>>;
}

type Launched = (Box<dyn Worker>, Bytes);
