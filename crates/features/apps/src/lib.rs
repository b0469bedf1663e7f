//! Stored procedures, triggers and durable workflows: runs the handlers of apps beside their rows.
//! `docs/internals/apps.md` tells how.
//!
//! The folders are floors. From the top:
//!
//! * `runtime`: calls, the dispatchers of events, workflows, runs and administration;
//! * `workers`: the pools of workers, be they built in, external, or borrowed from another peer;
//! * `rules`: manifests, schedules, queues, stored rows and the protocol of workers, without IO.
//!
//! Everything here is made of ordinary transactions of a [`Cell`](skein_cell::Cell). So any peer
//! may run any call or event, also at the same time as another peer. Leaders only make it fast.
#![forbid(unsafe_code)]

mod api;
#[doc(hidden)]
pub mod fuzzing;
mod machine;
mod rules;
mod runtime;
mod workers;

pub use api::install;
pub use rules::error::AppError;
pub use rules::manifest::{AppDocument, describe};
pub use rules::protocol::{Call, Fetch, Fetched, REPORT_BYTES_MAX, ToWorker, parse_delay};
pub use rules::rows::{Due, RunId};
pub use runtime::{AdminError, Apps, CallMode, CallRequest, Called, Replayed, Upload};
pub use workers::{CallId, Platform, Reported, Worker, WorkerError};
