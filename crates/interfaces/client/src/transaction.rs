//! Transactions with optimistic concurrency control: read from a snapshot, then commit if none of
//! the rows read has changed; otherwise retry.
//!
//! The rows that a transaction has read share a validity interval: from the latest of their version
//! timestamps to the earliest of their read timestamps. The first read starts the interval, and
//! each later read narrows it. A later read either uses a cached row whose own interval overlaps
//! the transaction's, or reads the row at the interval's end timestamp. The commit is conditional
//! on that end timestamp, and includes a hold operation for every row that was read but not
//! written. The commit therefore succeeds only if all of these rows are unchanged.
//!
//! A read-only transaction only needs a timestamp that covers everything acknowledged before it
//! began. The read timestamp of the first row usually qualifies, and the transaction verifies this
//! by rereading all rows. If the verification fails because the rows are changing, the next run
//! reads at a settled timestamp: one that covers the acknowledged writes of all cohorts. Such a run
//! needs no verification and cannot conflict.

use crate::batch::{Batch, Kind};
use crate::client::{Client, Inner, jitter};
use crate::decoded::{Readers, rewrite};
use crate::error::{Error, Refused};
use crate::rows::{Row, Table};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use skein_model::locked;
use skein_model::{TxClock, Value};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The backoff before the first retry. It doubles on each retry.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The maximum backoff.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The number of rows reread concurrently during validation.
const LOOKS_AT_ONCE: usize = 16;

/// Transaction options.
#[derive(Debug, Clone)]
pub struct TransactionOptions {
    /// The maximum number of runs, including the first; at least 1. A read-only transaction may
    /// need one more run, which then succeeds.
    pub tries: u32,
    /// The approximate maximum age of cached rows used in the first run. Retries start from the
    /// current state. A read-write transaction is correct with any setting, because stale rows are
    /// detected at commit. A read-only transaction may return data that is stale by up to this
    /// amount. With a setting of zero, a read-only transaction returns the current state: multi-row
    /// reads are validated at the end, and if any row has changed, all rows are reread at one
    /// settled timestamp.
    pub max_age: Duration,
}

impl Default for TransactionOptions {
    fn default() -> TransactionOptions {
        TransactionOptions { tries: 16, max_age: Duration::ZERO }
    }
}

/// A handle to one run of a transaction, passed to the closure. Clones refer to the same run.
#[derive(Clone)]
pub struct Transaction {
    run: Arc<Run>,
}

struct Run {
    client: Client,
    deadline: Instant,
    max_age: Duration,
    /// Whether to read at a settled timestamp, which covers the acknowledged writes of all cohorts.
    settled: bool,
    state: Mutex<State>,
    /// A lock held during the first read, which determines the snapshot timestamp for all later
    /// reads.
    first: tokio::sync::Mutex<()>,
}

type Name = (Table, Bytes);

#[derive(Default)]
struct State {
    /// The time span over which all rows read so far were valid; both ends are inclusive.
    span: Option<(TxClock, TxClock)>,
    reads: BTreeMap<Name, Row>,
    writes: BTreeMap<Name, Kind>,
    /// Set if the snapshot is too old: a requested row's history is no longer retained, or a lock
    /// was acquired later.
    overtaken: bool,
    /// The values that the closure has received, and the types as which it has decoded them.
    decoded: BTreeMap<Name, (Value, Readers)>,
    /// The first write that cannot be committed.
    failure: Option<Error>,
    done: bool,
}

impl State {
    /// Whether the rows read so far are inconsistent, meaning that they do not form a single
    /// snapshot.
    fn is_torn(&self) -> bool {
        self.span.is_some_and(|(from, to)| to < from)
    }

    /// Whether this run was invalidated in a way that a retry may resolve.
    fn is_overtaken(&self) -> bool {
        self.overtaken || self.is_torn()
    }

    /// Merges a write with the earlier writes to its row, and keeps the preconditions of all.
    fn write(&mut self, name: Name, kind: Kind) -> Result<(), Error> {
        let kind = match (kind, self.decoded.get(&name)) {
            (Kind::Update(value), Some((stored, readers))) => {
                Kind::Update(rewrite(stored, value, &readers.list())?)
            }
            (Kind::Delete, _) => {
                self.decoded.remove(&name);
                Kind::Delete
            }
            (kind, _) => kind,
        };
        let kind = match (self.writes.get(&name), kind) {
            (Some(Kind::Create(_) | Kind::Update(_)), Kind::Create(_)) => {
                let (table, key) = (name.0.name(), name.1.escape_ascii());
                return Err(Error::Collision(Refused {
                    status: 409,
                    kind: "collision".to_owned(),
                    detail: format!("this transaction has already written row \"{key}\" of table {table}"),
                    request_id: String::new(),
                    writer: None,
                }));
            }
            // A create followed by an update is still a create.
            (Some(Kind::Create(_)), Kind::Update(value)) => Kind::Create(value),
            // A delete followed by a create is an update, because the row may already exist.
            (Some(Kind::Delete), Kind::Create(value)) => Kind::Update(value),
            (Some(Kind::Create(_)), Kind::Delete) => {
                // A create followed by a delete leaves nothing to write, but still requires that
                // the row did not exist. If the row was absent when it was read, the commit checks
                // that it is unchanged. If it existed, the create must fail.
                let Some(row) = self.reads.get(&name) else {
                    let why = "a transaction cannot create and then delete the same row unless it reads the \
                               row first; read the row before you create it";
                    return Err(Error::Invalid { what: "transaction", why: why.to_owned() });
                };
                if row.value.is_none() {
                    self.writes.remove(&name);
                }
                return Ok(());
            }
            (_, kind) => kind,
        };
        self.writes.insert(name, kind);
        Ok(())
    }
}

impl Client {
    /// Runs a transaction with the default [`TransactionOptions`]; see
    /// [`Client::transaction_with`].
    pub async fn transaction<T, E, F, R>(&self, body: F) -> Result<T, E>
    where
        F: FnMut(Transaction) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transaction_with(TransactionOptions::default(), body).await
    }

    /// Runs `body` and commits its writes atomically, provided that none of the rows it read has
    /// changed. Otherwise `body` is retried, so it should have no side effects other than reads and
    /// writes through its argument.
    ///
    /// The client's deadline applies to the whole transaction, including retries.
    ///
    /// # Errors
    ///
    /// Any error returned by `body`, which aborts the transaction; [`Error::Contention`] if every
    /// run had a conflict; [`Error::Unknown`] if the transaction may have committed, in which case
    /// it is not retried; [`Error::Collision`] if a row being created already exists, unless it was
    /// absent when the transaction read it.
    pub async fn transaction_with<T, E, F, R>(&self, options: TransactionOptions, mut body: F) -> Result<T, E>
    where
        F: FnMut(Transaction) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let deadline = self.deadline();
        let mut tries = options.tries.max(1);
        let mut pause = PAUSE_MIN;
        let (mut number, mut settled) = (0, false);
        while number < tries {
            number += 1;
            let max_age = if number == 1 { options.max_age } else { Duration::ZERO };
            let run = Arc::new(Run {
                client: self.clone(),
                deadline,
                max_age,
                settled,
                state: Mutex::default(),
                first: tokio::sync::Mutex::new(()),
            });
            let came = body(Transaction { run: run.clone() }).await;
            let value = match came {
                Ok(value) => value,
                Err(_) if number < tries && run.state().is_overtaken() => {
                    self.pause_before_next_run(&mut pause, deadline, number).await?;
                    continue;
                }
                // The body saw an inconsistent snapshot, so its error is meaningless.
                Err(_) if run.state().is_torn() => break,
                Err(error) => {
                    run.state().done = true;
                    return Err(error);
                }
            };
            match run.commit().await {
                Ok(()) => return Ok(value),
                Err(Overtaken::Reading) => {
                    tracing::debug!(number, "rows changed while a transaction was reading them");
                    tries = tries.max(number + 1);
                    settled = true;
                }
                Err(Overtaken::By(error)) => {
                    tracing::debug!(number, %error, "a transaction conflicted with another one");
                    if number < tries {
                        self.pause_before_next_run(&mut pause, deadline, number).await?;
                    }
                }
                Err(Overtaken::Not(error)) => return Err(error.into()),
            }
        }
        Err(Error::Contention { tries }.into())
    }

    async fn pause_before_next_run(
        &self,
        pause: &mut Duration,
        deadline: Instant,
        tries: u32,
    ) -> Result<(), Error> {
        let until = Instant::now() + jitter(*pause);
        if deadline <= until {
            return Err(Error::Contention { tries });
        }
        *pause = (2 * *pause).min(PAUSE_MAX);
        sleep_until(until).await;
        Ok(())
    }
}

/// Why a run did not commit.
enum Overtaken {
    /// The run was read-only, and the rows have changed. A run at a settled timestamp will succeed.
    Reading,
    /// A row has changed; the next run may succeed.
    By(Error),
    Not(Error),
}

impl Transaction {
    /// Reads a row, taking this transaction's own writes into account. For a row written by this
    /// transaction, `time` is zero.
    pub async fn get(&self, table: &Table, key: impl AsRef<[u8]>) -> Result<Row, Error> {
        let name = (table.clone(), Bytes::copy_from_slice(key.as_ref()));
        let mut row = self.read(name.clone()).await?;
        if let Some(value) = &row.value {
            let mut state = self.run.state();
            let known = state.decoded.remove(&name).filter(|it| it.0 == *value);
            let decoded = known.unwrap_or_else(|| (value.clone(), Readers::recording()));
            row.readers = decoded.1.clone();
            state.decoded.insert(name, decoded);
        }
        Ok(row)
    }

    async fn read(&self, name: Name) -> Result<Row, Error> {
        if let Some(row) = self.run.at_hand(&name)? {
            return Ok(row);
        }
        // The first read determines the timestamp. Other reads wait only until it is known.
        let first = self.run.first.lock().await;
        if let Some(row) = self.run.at_hand(&name)? {
            return Ok(row);
        }
        let span = self.run.state().span;
        let Some((from, to)) = span else {
            let row = self.run.begin(&name).await?;
            return Ok(self.run.note(name, row, None));
        };
        drop(first);
        if let Some(row) = self.run.at_most_so_old(&name)
            && from.max(row.known_from()) <= to.min(row.read_time)
        {
            return Ok(self.run.note(name, row, Some(to)));
        }
        match self.run.client.read(&name.0, &name.1, Some(to), self.run.deadline).await {
            Ok(row) => Ok(self.run.note(name, row, Some(to))),
            Err(error) => {
                if let Error::HistoryGone(_) = error {
                    self.invalidate();
                }
                Err(error)
            }
        }
    }

    /// Writes a row, if the transaction commits. If the transaction has decoded the row with
    /// [`Row::json`], the fields that the type ignored and the digits that it rounded are kept. To
    /// replace those too, delete the row first.
    pub fn put(&self, table: &Table, key: impl AsRef<[u8]>, value: Value) {
        self.write(table, key.as_ref(), Kind::Update(value));
    }

    /// Inserts a row. If the row already has a value at commit time, the transaction fails with
    /// [`Error::Collision`].
    pub fn create(&self, table: &Table, key: impl AsRef<[u8]>, value: Value) {
        self.write(table, key.as_ref(), Kind::Create(value));
    }

    /// Deletes a row when the transaction commits. To delete a row that it created, the transaction
    /// must have read the row first; otherwise it fails with [`Error::Invalid`].
    pub fn delete(&self, table: &Table, key: impl AsRef<[u8]>) {
        self.write(table, key.as_ref(), Kind::Delete);
    }

    /// The latest timestamp at which all rows read so far were valid, or `None` before the first
    /// read.
    pub fn snapshot(&self) -> Option<TxClock> {
        self.run.state().span.map(|(_, to)| to)
    }

    /// Marks the snapshot as too old, so that an error from the closure causes a retry.
    pub(crate) fn invalidate(&self) {
        self.run.state().overtaken = true;
    }

    fn write(&self, table: &Table, key: &[u8], kind: Kind) {
        let mut state = self.run.state();
        if let Err(error) = state.write((table.clone(), Bytes::copy_from_slice(key)), kind) {
            state.failure.get_or_insert(error);
        }
    }
}

impl Run {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// A row that this run has already written or read.
    fn at_hand(&self, name: &Name) -> Result<Option<Row>, Error> {
        let state = self.state();
        if state.done {
            return Err(Error::Invalid { what: "transaction", why: "already ended".to_owned() });
        }
        let read_time = state.span.map_or(TxClock::ZERO, |(_, to)| to);
        let own = |value: Option<Value>| Row::new(value, TxClock::ZERO, read_time);
        Ok(match state.writes.get(name) {
            Some(Kind::Create(value) | Kind::Update(value)) => Some(own(Some(value.clone()))),
            Some(Kind::Delete) => Some(own(None)),
            // Transactions use get and put, never partial updates.
            Some(Kind::Hold | Kind::Change(_)) | None => state.reads.get(name).cloned(),
        })
    }

    /// The cached row, if it is recent enough for this run.
    fn at_most_so_old(&self, (table, key): &Name) -> Option<Row> {
        if self.max_age.is_zero() {
            return None;
        }
        let inner = &self.client.inner;
        let age = u64::try_from(self.max_age.as_micros()).unwrap_or(u64::MAX);
        let oldest = TxClock(inner.about_now().0.saturating_sub(age));
        inner.cache().get(table.name(), key).filter(|row| oldest <= row.read_time)
    }

    /// Reads the first row.
    async fn begin(&self, name: &Name) -> Result<Row, Error> {
        if let Some(row) = self.at_most_so_old(name) {
            return Ok(row);
        }
        let (table, key) = name;
        if self.settled {
            let time = self.client.settle(table, TxClock::ZERO, self.deadline).await?;
            return self.client.read(table, key, Some(time), self.deadline).await;
        }
        let inner = &self.client.inner;
        // Do not read at a timestamp earlier than one that this client has already seen, which may
        // have come from a cohort whose clock is further ahead.
        let seen = inner.seen();
        let row = self.client.read(table, key, None, self.deadline).await?;
        let time = Inner::after_seen(row.read_time, seen);
        if time == row.read_time {
            return Ok(row);
        }
        self.client.read(table, key, Some(time), self.deadline).await
    }

    /// Records a row that was read, at timestamp `at` if given. If the same row is read twice
    /// concurrently, the first result wins.
    fn note(&self, name: Name, row: Row, at: Option<TxClock>) -> Row {
        let mut state = self.state();
        if let Some(row) = state.reads.get(&name) {
            return row.clone();
        }
        let (from, to) = state.span.unwrap_or((row.known_from(), row.read_time));
        // A concurrent read may have narrowed the interval. A row that is valid at `at` has been
        // valid since its version timestamp.
        let to = to.min(at.map_or(row.read_time, |at| at.min(row.read_time)));
        state.span = Some((from.max(row.known_from()), to));
        state.reads.insert(name, row.clone());
        row
    }

    /// Validates a read-only run by checking that every row it read is still current.
    ///
    /// All rows were read at one timestamp, taken from the first row's cohort. Another cohort's
    /// clock may be ahead, so writes that it acknowledged before this run began may be missing. If
    /// every row is unchanged in a second pass, all rows were in that state at the moment between
    /// the two passes.
    async fn look_again(&self, reads: BTreeMap<Name, Row>) -> Result<(), Overtaken> {
        // This check is necessary even if all rows seem to be in one cohort. The topology may be
        // out of date, and a split leaves two cohorts with two clocks.
        if self.settled || !self.max_age.is_zero() || reads.len() < 2 {
            return Ok(());
        }
        let looks = reads.into_iter().map(|((table, key), row)| {
            let (client, deadline) = (self.client.clone(), self.deadline);
            async move {
                let now = client.read(&table, &key, None, deadline).await.map_err(Overtaken::Not)?;
                // Check for a deletion separately, because a tombstone that has been discarded
                // leaves no timestamp to compare.
                let is_gone = row.value.is_some() && now.value.is_none();
                if row.time < now.time || is_gone { Err(Overtaken::Reading) } else { Ok(()) }
            }
        });
        stream::iter(looks)
            .buffer_unordered(LOOKS_AT_ONCE)
            .try_for_each(|()| std::future::ready(Ok(())))
            .await
    }

    async fn commit(&self) -> Result<(), Overtaken> {
        let only_read = {
            let mut state = self.state();
            state.done = true;
            if let Some((latest, _)) = state.span.filter(|_| state.is_torn()) {
                return Err(Overtaken::By(Error::Stale { latest }));
            }
            if let Some(error) = state.failure.take() {
                return Err(Overtaken::Not(error));
            }
            state.writes.is_empty().then(|| std::mem::take(&mut state.reads))
        };
        if let Some(reads) = only_read {
            return self.look_again(reads).await;
        }
        let (batch, read) = {
            let state = self.state();
            let mut batch = Batch::new();
            if let Some((_, to)) = state.span {
                batch = batch.unchanged_since(to);
            }
            // Whether the transaction read every row that it is creating and found it absent. If
            // so, any such row that now exists was written concurrently.
            let mut read = true;
            for ((table, key), kind) in &state.writes {
                let absent =
                    state.reads.get(&(table.clone(), key.clone())).is_some_and(|row| row.value.is_none());
                read &= absent || !matches!(kind, Kind::Create(_));
                batch = batch.op(table, key, kind.clone());
            }
            for (table, key) in state.reads.keys() {
                if !state.writes.contains_key(&(table.clone(), key.clone())) {
                    batch = batch.hold(table, key);
                }
            }
            (batch, read)
        };
        match self.client.commit_by(&batch, self.deadline).await {
            Ok(_) => Ok(()),
            Err(error @ Error::Stale { .. }) => Err(Overtaken::By(error)),
            Err(error @ Error::Collision(_)) if read => Err(Overtaken::By(error)),
            Err(error) => Err(Overtaken::Not(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::json;

    fn name() -> Name {
        (Table::id(1), Bytes::from_static(b"k"))
    }

    /// The row after an operation, or `None` if its precondition fails.
    fn apply(row: Option<Value>, kind: &Kind) -> Option<Option<Value>> {
        match kind {
            Kind::Create(_) if row.is_some() => None,
            Kind::Create(value) | Kind::Update(value) => Some(Some(value.clone())),
            _ => Some(None),
        }
    }

    #[test]
    fn merged_writes_have_the_effect_of_their_sequence() {
        for (length, code) in (1..=4).flat_map(|length| (0..3u32.pow(length)).map(move |it| (length, it))) {
            let kinds = Vec::from_iter((0..length).map(|at| match code / 3u32.pow(at) % 3 {
                0 => Kind::Create(json(&at).unwrap()),
                1 => Kind::Update(json(&at).unwrap()),
                _ => Kind::Delete,
            }));
            for (exists, is_read) in [(false, false), (false, true), (true, false), (true, true)] {
                let (stored, mut state) = (exists.then(|| json("old").unwrap()), State::default());
                state
                    .reads
                    .extend(is_read.then(|| (name(), Row::new(stored.clone(), TxClock(1), TxClock(2)))));
                let merged = match kinds.iter().try_for_each(|kind| state.write(name(), kind.clone())) {
                    Ok(()) => {
                        state.writes.get(&name()).map_or(Some(stored.clone()), |it| apply(stored.clone(), it))
                    }
                    Err(Error::Invalid { .. }) if !is_read => continue,
                    Err(_) => None,
                };
                assert_eq!(merged, kinds.iter().try_fold(stored, apply), "{kinds:?} {exists} {is_read}");
            }
        }
    }

    #[test]
    fn a_write_keeps_the_fields_that_the_decoded_type_ignored() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Counter {
            n: u32,
        }
        let [stored, expected] = [1, 2].map(|n| json(&serde_json::json!({ "n": n, "other": true })).unwrap());
        let row =
            Row { readers: Readers::recording(), ..Row::new(Some(stored.clone()), TxClock(1), TxClock(2)) };
        let mut state = State::default();
        state.decoded.insert(name(), (stored, row.readers.clone()));
        let next = Counter { n: row.json::<Counter>().unwrap().unwrap().n + 1 };
        state.write(name(), Kind::Update(json(&next).unwrap())).unwrap();
        assert_eq!(apply(None, &state.writes[&name()]), Some(Some(expected.clone())));
        assert_eq!(row.updated(&next).unwrap(), expected);
    }
}
