//! The progress of a simulation's operator, which sets up the schema and makes the final checks. If
//! its peer crashes, the operator resumes from here.

use super::shared::{Phase, Shared};
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) has_schema: Cell<bool>,
    pub(crate) is_judged: Cell<bool>,
    waiting_for: RefCell<String>,
}

impl Progress {
    /// See [`System::unfinished`](crate::System::unfinished).
    pub(crate) fn unfinished(&self, phase: Phase) -> Option<String> {
        let is_done = if phase == Phase::Beginning { &self.has_schema } else { &self.is_judged };
        (!is_done.get()).then(|| self.waiting_for.borrow().clone())
    }

    pub(crate) async fn wait_for(&self, shared: &Shared, what: String) {
        shared.trace.say(|| format!("operator: waiting for {what}"));
        self.waiting_for.replace(what);
        pause(200).await;
    }

    /// Retries a request until it succeeds.
    pub(crate) async fn insist<T, E: Display>(
        &self,
        shared: &Shared,
        what: &str,
        mut request: impl AsyncFnMut() -> Result<T, E>,
    ) -> T {
        loop {
            match request().await {
                Ok(result) => return result,
                Err(error) => self.wait_for(shared, format!("{what}: {error}")).await,
            }
        }
    }
}

pub(crate) async fn pause(millis: u64) {
    sleep(Duration::from_millis(millis)).await;
}

/// The deadline for a request that starts now.
pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}
