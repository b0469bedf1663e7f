//! The failure state of a replica: whether it has stopped permanently, and why.

use crate::machine::MachineError;
use skein_storage::log::LogError;
use std::fmt;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The reason that a replica has stopped permanently. Only the next restart reveals which data
/// survived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Stored data failed an integrity check.
    #[error("stored data is damaged: {0}")]
    Damaged(String),
    /// Entries that this replica had acknowledged are gone from its disk. It must not vote any
    /// more, and a new replica takes its place.
    #[error("acknowledged entries are missing from the disk: {0}")]
    Forgot(String),
    /// The group has committed entries that differ from this replica's, because some replica was
    /// restored from an older copy. The data is intact, and only an operator may discard it.
    #[error("the replica has acknowledged entries that its leader lacks: {0}")]
    Diverged(String),
    /// The disk failed, and the result of its last writes is unknown.
    #[error("the disk failed: {0}")]
    DiskFailed(String),
    /// The replica has data that this release cannot read. The data is intact, so the replica must
    /// not be rebuilt.
    #[error("unsupported format: {0}")]
    UnsupportedFormat(String),
    /// The owner has closed the replica.
    #[error("the replica is closed")]
    Closed,
}

impl From<&LogError> for Failure {
    fn from(error: &LogError) -> Failure {
        match error {
            LogError::Closed => Failure::Closed,
            LogError::Corrupt { .. } | LogError::Missing { .. } => Failure::Damaged(error.to_string()),
            LogError::NewerFormat { .. } => Failure::UnsupportedFormat(error.to_string()),
            _ => Failure::DiskFailed(with_cause(error)),
        }
    }
}

impl From<MachineError> for Failure {
    fn from(error: MachineError) -> Failure {
        match error {
            MachineError::Damaged(detail) | MachineError::Refused(detail) => Failure::Damaged(detail),
            MachineError::Full(detail) | MachineError::Failed(detail) => Failure::DiskFailed(detail),
            MachineError::UnsupportedFormat(detail) => Failure::UnsupportedFormat(detail),
            MachineError::Closing => Failure::Closed,
        }
    }
}

/// Formats an error with its chain of causes.
fn with_cause(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// Called with the first failure, before any other component learns of it. Must not block.
pub type OnFailure = Arc<dyn Fn(&Failure) + Send + Sync>;

/// A replica's failure state, shared between clones. Only the first failure is recorded.
///
/// The owner is notified first, so it already knows the cause when other components react, for
/// example when Raft steps down as the leader.
#[derive(Clone)]
pub(crate) struct Health {
    first: Arc<OnceLock<Failure>>,
    sender: Arc<watch::Sender<Option<Failure>>>,
    on_failure: OnFailure,
}

impl Health {
    pub(crate) fn new(on_failure: OnFailure) -> Health {
        Health { first: Arc::default(), sender: Arc::new(watch::channel(None).0), on_failure }
    }

    /// Records a failure. Returns only after the owner has been notified of the first failure, even
    /// if another thread sends the notification.
    pub(crate) fn fail(&self, failure: Failure) {
        let mut first = false;
        let failure = self.first.get_or_init(|| {
            first = true;
            (self.on_failure)(&failure);
            failure
        });
        if first {
            self.sender.send_replace(Some(failure.clone()));
        }
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.first.get().cloned()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Failure>> {
        self.sender.subscribe()
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Health").field("failure", &self.failure()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_hears_of_a_failure_before_anybody_can_act_on_it() {
        let others: Arc<OnceLock<watch::Receiver<Option<Failure>>>> = Arc::default();
        let counted = Arc::new(watch::channel(0).0);
        let (seen, count) = (others.clone(), counted.clone());
        let health = Health::new(Arc::new(move |_| {
            let acted = seen.get().is_some_and(|others| others.borrow().is_some());
            assert!(!acted, "others were told first");
            count.send_modify(|times| *times += 1);
        }));
        assert!(others.set(health.watch()).is_ok());
        health.fail(Failure::DiskFailed("first".to_owned()));
        health.fail(Failure::Closed);
        assert_eq!(*counted.borrow(), 1);
        let first = Some(Failure::DiskFailed("first".to_owned()));
        assert_eq!((health.failure(), &*others.get().unwrap().borrow()), (first.clone(), &first));
    }
}
