//! A benchmark target for a whole cell. As in an application, requests go through the Rust client,
//! which routes each request to the row's leader and retries on failure.
//!
//! Both this target and [`crate::http`] are needed because the client uses more CPU time per
//! request, and the load generator shares a machine with the server.
//! They share no code: the client decodes every response for the application, whereas the HTTP
//! target only checks the status and counts bytes. With a single peer there is no leader to find,
//! so the client only adds overhead. With several peers, the savings from correct routing outweigh
//! that overhead.

use crate::drive::{Client, Target};
use crate::error::BenchError;
use crate::fill::Fill;
use crate::request::Key;
use crate::tally::{Done, Failure, Outcome};
use crate::workload::{Op, Values};
use skein_client::{Batch, Config, ContentType, Error, ScanOptions, Table, TxClock, Value};
use skein_model::locked;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::thread::ThreadId;
use std::time::Duration;

/// Time limit for connecting to the cell.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Effectively unlimited: the load driver applies its own, much shorter timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
/// The idle connection limit, set higher than the number of clients per thread.
const IDLE_MAX: usize = 4096;
/// Maximum number of slices per scan.
const SLICES_MAX: usize = 1024;

/// The peers of a cell, and one of its tables.
#[derive(Clone, Debug)]
pub struct CellTarget {
    config: Config,
    table: Table,
    /// One client per thread, shared by that thread's benchmark clients just as an application's
    /// tasks would share it. Its connections belong to the thread's runtime.
    shared: Arc<Mutex<HashMap<ThreadId, Weak<skein_client::Client>>>>,
    fill: Fill,
}

impl CellTarget {
    /// Creates a target for the cell whose peers are at `urls`. `table` is an ID or a name.
    pub fn new(urls: &[String], table: &str) -> Self {
        let config = Config {
            deadline: CONNECT_TIMEOUT,
            idle_max: IDLE_MAX,
            requests_max: IDLE_MAX,
            ..Config::from_env(urls)
        };
        let fill = Fill::of(table);
        let table = match table.parse::<skein_client::TableId>() {
            Ok(id) => Table::id(id.0),
            Err(_) => Table::named(table),
        };
        CellTarget { config, table, shared: Arc::default(), fill }
    }

    /// Connects to the cell and returns its peer and cohort counts.
    pub async fn look(&mut self) -> Result<(usize, usize), BenchError> {
        let topology = self.client().await?.topology();
        let cohorts = topology.cohorts.len();
        self.fill.cohorts = cohorts.max(1) as u64;
        Ok((topology.peers.len(), cohorts))
    }

    /// Returns the shared client of the current thread.
    async fn client(&self) -> Result<Arc<skein_client::Client>, BenchError> {
        let thread = std::thread::current().id();
        let shared = || locked(&self.shared);
        if let Some(client) = shared().get(&thread).and_then(Weak::upgrade) {
            return Ok(client);
        }
        let client = skein_client::Client::connect(self.config.clone()).await;
        let client = Arc::new(client.map_err(|e| BenchError::Cell(Box::new(e)))?.within(REQUEST_TIMEOUT));
        let mut shared = shared();
        shared.retain(|_, client| 0 < client.strong_count());
        shared.insert(thread, Arc::downgrade(&client));
        Ok(client)
    }
}

impl Target for CellTarget {
    type Client = CellClient;

    async fn connect(&self, number: u64) -> Result<CellClient, BenchError> {
        let (client, table) = (self.client().await?, self.table.clone());
        Ok(CellClient { client, table, fill: self.fill, number, own_time: None })
    }

    fn fill_rows_max(&self, value_bytes: usize) -> u64 {
        self.fill.rows_max(self.fill.batch_rows_max(value_bytes))
    }
}

/// A benchmark client. It shares a `skein_client::Client` with the others on its thread.
#[derive(Debug)]
pub struct CellClient {
    client: Arc<skein_client::Client>,
    table: Table,
    fill: Fill,
    number: u64,
    /// Timestamp of the last write to this client's own row, if known.
    own_time: Option<TxClock>,
}

impl Client for CellClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Get { key } => {
                let row = self.client.get(&self.table, Key::Spread(key).spell()).await.map_err(failure)?;
                let bytes = row.value.ok_or(Failure::Status(404))?.bytes.len();
                if bytes != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                return Ok(Done { rows: 0, bytes: bytes as u64 });
            }
            Op::Put { key } => {
                let put = self.client.put(&self.table, Key::Spread(key).spell(), next(values));
                put.await.map_err(failure)?;
            }
            Op::Pair { keys } => self.write(keys.into_iter(), values).await?,
            Op::Fill { first, count } => {
                let batch = self.fill.batch_rows_max(values.bytes());
                for keys in self.fill.batches(first..first + count, batch) {
                    self.write(keys.into_iter(), values).await?;
                }
            }
            Op::Conditional => {
                let key = Key::Own(self.number).spell();
                // Clear the timestamp: if this write's outcome is unknown, the next write must be
                // unconditional.
                let written = match self.own_time.take() {
                    Some(time) => self.client.put_if(&self.table, key, next(values), time).await,
                    None => self.client.put(&self.table, key, next(values)).await,
                };
                self.own_time = Some(written.map_err(failure)?.time);
            }
            Op::Range { first, count } => {
                let (start, end) = (Key::Spread(first).spell(), Key::Spread(first + count).spell());
                let options =
                    ScanOptions { start: start.into(), end: Some(end.into()), ..ScanOptions::default() };
                return self.scan(options).await?.counting(count);
            }
            Op::Scan => {
                let slices = self.client.topology().cohorts.len().min(SLICES_MAX) as u32;
                return self.scan(ScanOptions { slices, ..ScanOptions::default() }).await;
            }
        }
        Ok(Done::default())
    }
}

impl CellClient {
    /// Performs a scan, and counts rows and bytes.
    async fn scan(&self, options: ScanOptions) -> Outcome {
        let mut scan = self.client.scan(&self.table, options).await.map_err(failure)?;
        let mut done = Done::default();
        while let Some(row) = scan.next().await {
            let row = row.map_err(failure)?;
            done.rows += 1;
            done.bytes += (row.key.len() + row.value.map_or(0, |value| value.bytes.len())) as u64;
        }
        Ok(done)
    }

    /// Writes rows in one batch.
    async fn write(&self, keys: impl Iterator<Item = u64>, values: &mut Values) -> Result<(), Failure> {
        let put = |batch: Batch, key| batch.put(&self.table, Key::Spread(key).spell(), next(values));
        self.client.commit(&keys.fold(Batch::new(), put)).await.map_err(failure)?;
        Ok(())
    }
}

fn next(values: &mut Values) -> Value {
    Value { content_type: ContentType::Json, bytes: values.next_value().to_vec().into() }
}

/// Classifies an error by its HTTP status, if it has one.
fn failure(error: Error) -> Failure {
    match error {
        Error::Refused(refused) | Error::Collision(refused) | Error::HistoryGone(refused) => {
            Failure::Status(refused.status)
        }
        Error::Stale { .. } => Failure::Status(412),
        Error::Aborted { .. } => Failure::Named("aborted"),
        Error::Unknown { .. } => Failure::Named("outcome unknown"),
        Error::Unavailable { .. } => Failure::Named("no peer available"),
        Error::WrongCell { .. } => Failure::Named("wrong cell"),
        _ => Failure::Named("invalid response"),
    }
}
