//! The history of a test: the clients' calls, their start and end times, and their responses.

use bytes::Bytes;
use skein_model::{Slice, TableId, TxClock, TxId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A time on a clock shared by all clients. Calls whose intervals touch are considered concurrent.
pub type Moment = u64;

/// Identifies a row in any cohort.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Row {
    /// The table ID.
    pub table: TableId,
    /// The row key.
    pub key: Bytes,
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.table.0, String::from_utf8_lossy(&self.key))
    }
}

/// A transaction's change to one row. No two transactions in a history write the same bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Writes a value.
    Put(Bytes),
    /// Writes a value if there is none.
    Create(Bytes),
    /// Writes a tombstone.
    Delete,
}

impl Change {
    /// The row's value after the change.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Change::Put(value) | Change::Create(value) => Some(value),
            Change::Delete => None,
        }
    }
}

/// A transaction's precondition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Demand {
    /// No condition, beyond that of [`Change::Create`].
    None,
    /// The newest version of the transaction's only row must be a value written at this timestamp.
    Version(TxClock),
    /// No row that the transaction writes or holds may have a version newer than `since`.
    Unchanged {
        /// The condition timestamp.
        since: TxClock,
        /// Rows that the transaction holds but does not write.
        held: BTreeSet<Row>,
    },
}

/// The freshness that a read requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// The latest state: all acknowledged writes are included.
    Present,
    /// The state at this timestamp.
    At(TxClock),
    /// All writes that were acknowledged at least this long ago are included.
    Within(Moment),
}

impl When {
    /// The explicit read timestamp, if any.
    pub fn time(self) -> Option<TxClock> {
        match self {
            When::At(time) => Some(time),
            When::Present | When::Within(_) => None,
        }
    }
}

/// The request sent by a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Asked {
    /// Reads one row.
    Read {
        /// The row.
        row: Row,
        /// The required freshness.
        at: When,
    },
    /// Executes a transaction. Each retry is a separate call.
    Write {
        /// The transaction's ID.
        id: TxId,
        /// The precondition.
        demand: Demand,
        /// The change to each row.
        changes: BTreeMap<Row, Change>,
    },
    /// Asks for the outcome of a transaction.
    Status {
        /// The transaction's ID.
        id: TxId,
    },
    /// Scans the newest versions in one table slice.
    Scan {
        /// The table.
        table: TableId,
        /// The slice.
        slice: Slice,
        /// The required freshness.
        at: When,
    },
}

/// The response to a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// The version that a read found. A row that was never written has timestamp 0 and no value.
    Found {
        /// The timestamp at which the row was read.
        read_time: TxClock,
        /// The timestamp of the version.
        time: TxClock,
        /// The value, or `None` for a tombstone or a row that was never written.
        value: Option<Bytes>,
    },
    /// The transaction was written, with all its changes at this timestamp.
    Committed(TxClock),
    /// The transaction was rejected permanently, because it tried to create a row that already
    /// exists.
    Collision,
    /// The transaction was not written and never will be. Contains the latest version timestamp
    /// among its rows.
    Stale(TxClock),
    /// The transaction was not written and never will be.
    Aborted,
    /// The scanned rows in arrival order, as key, timestamp and value.
    Scanned {
        /// The timestamp of the snapshot.
        until: TxClock,
        /// The rows.
        rows: Vec<(Bytes, TxClock, Bytes)>,
        /// Whether the scan reached its end.
        complete: bool,
    },
    /// The call definitely had no effect. A retry with the same transaction ID may still commit the
    /// transaction.
    Nothing(String),
    /// The outcome is unknown: the client received an ambiguous response or none.
    Unknown(String),
}

/// A client call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The client.
    pub client: u64,
    /// When the call started.
    pub invoked: Moment,
    /// When the response arrived, or [`Moment::MAX`] if there was no response.
    pub responded: Moment,
    /// The request.
    pub asked: Asked,
    /// The response.
    pub answer: CallResult,
}

/// The calls of all clients.
#[derive(Debug, Clone, Default)]
pub struct History {
    calls: Vec<Call>,
}

/// All calls for one transaction, merged into a single call. It starts when the transaction was
/// first sent, and ends with the first response that reports the outcome.
#[derive(Debug, Clone, Copy)]
pub struct Merged<'a> {
    /// The transaction's condition.
    pub demand: &'a Demand,
    /// The change to each row.
    pub changes: &'a BTreeMap<Row, Change>,
    /// When the transaction was first sent.
    pub invoked: Moment,
    /// When the outcome was first reported.
    pub responded: Moment,
    /// The outcome, if a response reported it together with the reason.
    pub answer: Option<&'a CallResult>,
}

/// Identifies a call in its history until the response arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(usize);

impl History {
    /// Records the start of a call. Until [`History::end`], its outcome counts as unknown.
    pub fn begin(&mut self, client: u64, invoked: Moment, asked: Asked) -> CallId {
        let answer = CallResult::Unknown("no response arrived".into());
        self.calls.push(Call { client, invoked, responded: Moment::MAX, asked, answer });
        CallId(self.calls.len() - 1)
    }

    /// Records the response to a call.
    pub fn end(&mut self, call: CallId, responded: Moment, answer: CallResult) {
        let call = &mut self.calls[call.0];
        // A call with an unknown outcome has no end: its effect may happen at any later time.
        call.responded = if matches!(answer, CallResult::Unknown(_)) { Moment::MAX } else { responded };
        call.answer = answer;
    }

    /// All calls, ordered by start time.
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    pub(super) fn calls_mut(&mut self) -> &mut [Call] {
        &mut self.calls
    }

    /// All transactions that were sent.
    pub fn transactions(&self) -> BTreeMap<&TxId, Merged<'_>> {
        let mut all: BTreeMap<&TxId, Merged<'_>> = BTreeMap::new();
        for call in &self.calls {
            if let Asked::Write { id, demand, changes } = &call.asked {
                let (invoked, responded) = (call.invoked, Moment::MAX);
                let new = Merged { demand, changes, invoked, responded, answer: None };
                let merged = all.entry(id).or_insert(new);
                merged.invoked = merged.invoked.min(call.invoked);
            }
        }
        for call in &self.calls {
            let (Asked::Write { id, .. } | Asked::Status { id }) = &call.asked else { continue };
            let Some(merged) = all.get_mut(id) else { continue };
            // [`CallResult::Aborted`] is ignored: it reports a rejection without the reason.
            if matches!(call.answer, CallResult::Committed(_) | CallResult::Collision | CallResult::Stale(_))
            {
                merged.responded = merged.responded.min(call.responded);
                merged.answer = Some(&call.answer);
            }
        }
        all
    }

    /// The transactions that were sent and whose outcome is not known yet.
    pub fn unsettled(&self) -> Vec<TxId> {
        let mut open = BTreeMap::new();
        for call in &self.calls {
            let (Asked::Write { id, .. } | Asked::Status { id }) = &call.asked else { continue };
            let sent = matches!(call.asked, Asked::Write { .. });
            match &call.answer {
                CallResult::Committed(_)
                | CallResult::Collision
                | CallResult::Stale(_)
                | CallResult::Aborted => {
                    open.insert(id, false);
                }
                _ if sent => {
                    open.entry(id).or_insert(true);
                }
                _ => {}
            }
        }
        open.into_iter().filter(|(_, open)| *open).map(|(id, _)| id.clone()).collect()
    }

    /// Settles the history: queries each transaction with an unknown outcome, which aborts it if it
    /// is undecided. `status` returns [`CallResult::Committed`] or [`CallResult::Aborted`].
    pub fn settle(&mut self, now: Moment, mut status: impl FnMut(&TxId) -> CallResult) {
        for id in self.unsettled() {
            let answer = status(&id);
            let call = self.begin(u64::MAX, now, Asked::Status { id });
            self.end(call, now, answer);
        }
    }
}
