//! Detects a read through a [`Client`] in the closure of one of its transactions, which the commit
//! would otherwise not check.
//!
//! A task-local variable names the current run. A spawned task does not inherit it, so a client
//! that is cloned in the closure also remembers the run.

use super::{Run, Transaction};
use crate::client::Client;
use crate::error::Error;
use std::sync::{Arc, Weak};

tokio::task_local! {
    pub(super) static CURRENT: Arc<Run>;
}

/// Where a client looks for the transaction that encloses a call.
#[derive(Default)]
pub(crate) enum Enclosing {
    #[default]
    Task,
    /// Also in the run whose closure cloned the client.
    ClonedIn(Weak<Run>),
    Nowhere,
}

impl Clone for Enclosing {
    fn clone(&self) -> Enclosing {
        match (self, CURRENT.try_with(Arc::downgrade)) {
            (Enclosing::Nowhere, _) => Enclosing::Nowhere,
            (_, Ok(run)) => Enclosing::ClonedIn(run),
            (Enclosing::ClonedIn(run), _) => Enclosing::ClonedIn(run.clone()),
            (Enclosing::Task, _) => Enclosing::Task,
        }
    }
}

/// The innermost run whose closure the current task is executing.
pub(super) fn current() -> Option<Arc<Run>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// The first unfinished run of a matching client, from `innermost` outwards.
fn find(innermost: Option<Arc<Run>>, matches: impl Fn(&Client) -> bool) -> Option<Arc<Run>> {
    std::iter::successors(innermost, |run| run.outer.clone())
        .find(|run| matches(&run.client) && !run.state().done)
}

fn not_joinable(what: &'static str) -> Error {
    let why = "called on a client during one of its transactions, which would not check the result; use the \
               closure's `Transaction`, or `Client::outside_transaction` for a separate read";
    Error::Invalid { what, why: why.to_owned() }
}

impl Enclosing {
    fn cloned_in(&self) -> Option<Arc<Run>> {
        if let Enclosing::ClonedIn(run) = self { run.upgrade() } else { None }
    }

    /// Rejects a call in the closure of a transaction of a matching client, or through a clone that
    /// the closure has made.
    pub(crate) fn check_outside(
        &self,
        what: &'static str,
        matches: impl Fn(&Client) -> bool,
    ) -> Result<(), Error> {
        let run = find(current(), &matches).or_else(|| find(self.cloned_in(), &matches));
        run.map_or(Ok(()), |_| Err(not_joinable(what)))
    }
}

impl Client {
    /// Returns a clone that ignores the transaction in whose closure it is used. That transaction
    /// commits even if the rows that the clone has read have changed.
    pub fn outside_transaction(&self) -> Client {
        Client { enclosing: Enclosing::Nowhere, ..self.clone() }
    }

    /// The transaction that a read must join. Another task cannot join one, because it may have
    /// nothing to do with the closure.
    pub(crate) fn transaction_to_join(&self, what: &'static str) -> Result<Option<Transaction>, Error> {
        let is_own = |client: &Client| Arc::ptr_eq(&client.inner, &self.inner);
        if matches!(self.enclosing, Enclosing::Nowhere) {
            return Ok(None);
        }
        match find(current(), is_own) {
            Some(run) => Ok(Some(Transaction { run })),
            None => find(self.enclosing.cloned_in(), is_own).map_or(Ok(None), |_| Err(not_joinable(what))),
        }
    }

    /// Rejects a read that cannot join the enclosing transaction.
    pub(crate) fn check_outside(&self, what: &'static str) -> Result<(), Error> {
        self.transaction_to_join(what)?.map_or(Ok(()), |_| Err(not_joinable(what)))
    }
}
