//! The events that a cohort's clients observed, in order.

use skein_cohort::{Cohort, Outcome, Read, RequestError};
use skein_model::{Transaction, TxClock, TxId};
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

use crate::faults::machine::TABLE;

#[derive(Debug, Clone)]
pub enum Event {
    /// The transaction is about to be sent.
    Sent(Transaction),
    /// A transaction's outcome, as returned to its writer or to a status request.
    Answered(TxId, Outcome),
    /// The result of reading a row.
    Found(String, Read),
}

/// An event journal. Clones share the same state.
#[derive(Clone, Default)]
pub struct Journal {
    events: Arc<Mutex<Vec<Event>>>,
}

impl Journal {
    pub fn len(&self) -> usize {
        self.events.lock().unwrap().len()
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.lock().unwrap().clone()
    }

    fn add(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }

    pub async fn write(
        &self,
        cohort: &Cohort,
        tx: Transaction,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        self.add(Event::Sent(tx.clone()));
        let id = tx.id.clone();
        let outcome = cohort.write(tx, false, deadline).await?;
        self.add(Event::Answered(id, outcome.clone()));
        Ok(outcome)
    }

    pub async fn status(
        &self,
        cohort: &Cohort,
        id: TxId,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        let outcome = cohort.tx_status(id.clone(), deadline).await?;
        self.add(Event::Answered(id, outcome.clone()));
        Ok(outcome)
    }

    pub async fn read(
        &self,
        cohort: &Cohort,
        key: &str,
        at: Option<TxClock>,
        deadline: Instant,
    ) -> Result<Read, RequestError> {
        let read = cohort.read(TABLE, key.as_bytes(), at, deadline).await?;
        self.add(Event::Found(key.to_owned(), read.clone()));
        Ok(read)
    }
}
