//! The in-process fjall benchmark target. It runs the same operations and syncs directly on an LSM
//! store, with no network, protocol or consensus overhead. The results are an upper bound on
//! Skein's performance, because Skein stores its rows in fjall's underlying engine.

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use skein_bench::request::Key;
use skein_bench::shared::unreachable;
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};
use std::path::Path;
use tokio::sync::{mpsc, oneshot};

/// Rows per batch during the initial load.
const FILL_ROWS: u64 = 1000;

/// A pending write: the rows to commit together, and the client to notify after the sync.
struct Write {
    rows: Vec<(Vec<u8>, Vec<u8>)>,
    synced: oneshot::Sender<bool>,
}

/// A database in a directory. One thread combines all pending writes into a single batch and sync.
#[derive(Clone)]
pub struct FjallTarget {
    rows: Keyspace,
    writes: mpsc::UnboundedSender<Write>,
}

impl FjallTarget {
    /// This target supports all workloads.
    pub const ASKED: &[Workload] = crate::etcd::EtcdTarget::ASKED;

    /// Opens or creates the database in `dir`.
    pub fn open(dir: &Path) -> Result<Self, BenchError> {
        let failed = |error: fjall::Error| unreachable(&dir.display().to_string(), error);
        let database = Database::builder(dir).open().map_err(failed)?;
        let rows = database.keyspace("rows", KeyspaceCreateOptions::default).map_err(failed)?;
        let (writes, waiting) = mpsc::unbounded_channel();
        let write_to = rows.clone();
        std::thread::Builder::new()
            .name("fjall-writer".to_owned())
            .spawn(move || write(&database, &write_to, waiting))
            .map_err(|error| unreachable(&dir.display().to_string(), error))?;
        Ok(FjallTarget { rows, writes })
    }
}

/// Commits pending writes in batches until the channel closes.
fn write(database: &Database, rows: &Keyspace, mut waiting: mpsc::UnboundedReceiver<Write>) {
    while let Some(first) = waiting.blocking_recv() {
        let mut batch = database.batch().durability(Some(PersistMode::SyncData));
        let mut writers = Vec::new();
        let mut next = Some(first);
        while let Some(write) = next {
            write.rows.into_iter().for_each(|(key, value)| batch.insert(rows, key, value));
            writers.push(write.synced);
            next = waiting.try_recv().ok();
        }
        let done = batch.commit().is_ok();
        // Ignore send errors, which only mean that the client has already stopped.
        for writer in writers {
            let _ = writer.send(done);
        }
    }
}

impl Target for FjallTarget {
    type Client = FjallClient;

    async fn connect(&self, number: u64) -> Result<FjallClient, BenchError> {
        Ok(FjallClient { target: self.clone(), own_key: Key::Own(number).spell() })
    }

    fn fill_rows_max(&self, _value_bytes: usize) -> u64 {
        FILL_ROWS
    }
}

/// A benchmark client, which runs as a task in this process.
pub struct FjallClient {
    target: FjallTarget,
    own_key: Vec<u8>,
}

const DISK_ERROR: Failure = Failure::Named("disk error");

impl FjallClient {
    async fn put_all(&self, rows: Vec<(Vec<u8>, Vec<u8>)>) -> Outcome {
        let (synced, done) = oneshot::channel();
        self.target.writes.send(Write { rows, synced }).map_err(|_| DISK_ERROR)?;
        if done.await.unwrap_or(false) { Ok(Done::default()) } else { Err(DISK_ERROR) }
    }

    fn read(&self, from: Vec<u8>, end: Vec<u8>) -> Outcome {
        let mut done = Done::default();
        for row in self.target.rows.range(from..end) {
            let (key, value) = row.into_inner().map_err(|_| DISK_ERROR)?;
            done.rows += 1;
            done.bytes += (key.len() + value.len()) as u64;
        }
        Ok(done)
    }
}

impl Client for FjallClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        let mut row = |key: u64| (Key::Spread(key).spell(), values.next_value().to_vec());
        match op {
            Op::Put { key } => self.put_all(vec![row(key)]).await,
            Op::Pair { keys } => self.put_all(keys.map(row).into()).await,
            Op::Fill { first, count } => self.put_all((first..first + count).map(row).collect()).await,
            Op::Get { key } => {
                let value = self.target.rows.get(Key::Spread(key).spell()).map_err(|_| DISK_ERROR)?;
                let bytes = value.ok_or(Failure::Named("no such key"))?.len();
                if bytes != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                Ok(Done { rows: 0, bytes: bytes as u64 })
            }
            Op::Conditional => {
                // Emulate a conditional write by reading the row first. No other client writes this
                // row, so the condition always holds and the read is the only extra cost.
                self.target.rows.get(&self.own_key).map_err(|_| DISK_ERROR)?;
                self.put_all(vec![(self.own_key.clone(), values.next_value().to_vec())]).await
            }
            Op::Range { first, count } => {
                self.read(Key::Spread(first).spell(), Key::Spread(first + count).spell())?.counting(count)
            }
            Op::Scan => self.read(b"k".to_vec(), b"l".to_vec()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_was_put_is_read_back_in_order() {
        let dir = std::env::temp_dir().join(format!("skein-fjall-{}", std::process::id()));
        let mut client = FjallTarget::open(&dir).unwrap().connect(1).await.unwrap();
        let mut values = Values::new(10, 1, 1);
        client.perform(Op::Fill { first: 0, count: 250 }, &mut values).await.unwrap();
        client.perform(Op::Conditional, &mut values).await.unwrap();
        let get = client.perform(Op::Get { key: 7 }, &mut values).await;
        assert_eq!(get, Ok(Done { rows: 0, bytes: 10 }));
        let range = client.perform(Op::Range { first: 200, count: 50 }, &mut values).await;
        assert_eq!(range, Ok(Done { rows: 50, bytes: 50 * 22 }));
        assert_eq!(client.perform(Op::Scan, &mut values).await.unwrap().rows, 250);
        drop(client);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
