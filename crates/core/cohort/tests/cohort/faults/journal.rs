//! The events that a cohort's clients observed, in order.

use skein_cohort::{Cohort, RequestError};
use skein_model::{ReadReply, Transaction, TxClock, TxId, TxOutcome};
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

use crate::faults::machine::TABLE;

#[derive(Debug, Clone)]
pub enum Event {
    /// The transaction is about to be sent.
    Sent(Transaction),
    /// A transaction's outcome, as returned to its writer or to a status request.
    Responded(TxId, TxOutcome),
    /// The result of reading a row.
    Found(String, ReadReply),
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
    ) -> Result<TxOutcome, RequestError> {
        self.add(Event::Sent(tx.clone()));
        let id = tx.id.clone();
        let outcome = cohort.write(tx, false, deadline).await?;
        self.add(Event::Responded(id, outcome.clone()));
        Ok(outcome)
    }

    pub async fn status(
        &self,
        cohort: &Cohort,
        id: TxId,
        deadline: Instant,
    ) -> Result<TxOutcome, RequestError> {
        let outcome = cohort.tx_status(id.clone(), deadline).await?;
        self.add(Event::Responded(id, outcome.clone()));
        Ok(outcome)
    }

    pub async fn read(
        &self,
        cohort: &Cohort,
        key: &str,
        at: Option<TxClock>,
        deadline: Instant,
    ) -> Result<ReadReply, RequestError> {
        let read = cohort.read(TABLE, key.as_bytes(), at, deadline).await?;
        self.add(Event::Found(key.to_owned(), read.clone()));
        Ok(read)
    }
}
