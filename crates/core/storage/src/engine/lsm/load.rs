//! Bulk loading: sorted entries are written directly to SSTables, bypassing the memtables
//! (buffers).
//!
//! The `lsm-tree` loader borrows its tree, so it lives on the stack of a dedicated thread that
//! exits when the load ends. Tables from an abandoned load are not in any manifest, and are cleaned
//! up in the same way as after a failed flush.

use super::blobs::{self, Separator};
use super::stored_value::{encode, for_table};
use super::writeback::Writeback;
use super::{LsmShared, check, lock};
use crate::disk::shown;
use crate::engine::{EngineError, Keyspace, Load};
use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyIngestion, AnyTree, Slice};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

type LoadEntries = Vec<(Bytes, Bytes)>;

/// The maximum number of [`Load::add`] calls queued for the thread.
const QUEUED_MAX: usize = 2;

enum Order {
    Add(Keyspace, LoadEntries),
    Finish,
}

/// A bulk load in progress.
pub(super) struct LsmLoad {
    orders: Option<SyncSender<Order>>,
    thread: Option<JoinHandle<Result<(), EngineError>>>,
}

pub(super) fn check_empty(shared: &LsmShared) -> Result<(), EngineError> {
    let is_empty = Keyspace::ALL.iter().all(|keyspace| shared.tree(*keyspace).table_count() == 0);
    if lock(&shared.writer).position != 0 || !is_empty {
        return Err(EngineError::NotEmpty { what: shown(&shared.dir_guard.dir) });
    }
    Ok(())
}

impl LsmLoad {
    pub(super) fn begin(shared: &Arc<LsmShared>) -> Result<LsmLoad, EngineError> {
        let (orders, taken) = sync_channel(QUEUED_MAX);
        let shared = shared.clone();
        let thread = std::thread::Builder::new()
            .name("skein-load".to_owned())
            .spawn(move || run(&shared, &taken))
            .map_err(|e| EngineError::io("start a thread to load rows", e))?;
        Ok(LsmLoad { orders: Some(orders), thread: Some(thread) })
    }

    /// Waits for the thread to finish, and returns its result.
    fn outcome(&mut self) -> Result<(), EngineError> {
        self.orders = None;
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(outcome)) => outcome,
            Some(Err(_)) => Err(failed("the thread that loads rows panicked")),
            None => Err(failed("the bulk load failed earlier")),
        }
    }
}

fn failed(why: &str) -> EngineError {
    EngineError::Io { what: "load rows".to_owned(), source: std::io::Error::other(why.to_owned()) }
}

impl Load for LsmLoad {
    fn add(&mut self, keyspace: Keyspace, entries: LoadEntries) -> Result<(), EngineError> {
        let sent =
            self.orders.as_ref().is_some_and(|orders| orders.send(Order::Add(keyspace, entries)).is_ok());
        if sent { Ok(()) } else { self.outcome().and(Err(failed("the bulk load thread has exited"))) }
    }

    fn finish(mut self: Box<Self>) -> Result<(), EngineError> {
        if let Some(orders) = &self.orders {
            // Sending fails only if the thread has exited, in which case its result holds the
            // error.
            let _ = orders.send(Order::Finish);
        }
        self.outcome()
    }
}

impl Drop for LsmLoad {
    fn drop(&mut self) {
        if self.thread.is_some() {
            // Ignore the result: either the load was abandoned, or `add` has already returned the
            // error.
            let _ = self.outcome();
        }
    }
}

fn run(shared: &Arc<LsmShared>, orders: &Receiver<Order>) -> Result<(), EngineError> {
    let finished = load(shared, orders)?;
    if finished {
        shared.release_tables();
        shared.note_runs();
        shared.core.request_compaction(shared);
    } else {
        shared.sweep();
    }
    Ok(())
}

/// Returns true if the load finished, or false if it was abandoned.
fn load(shared: &LsmShared, orders: &Receiver<Order>) -> Result<bool, EngineError> {
    // These two locks protect the files that no manifest refers to yet.
    let _no_collection = lock(&shared.collecting);
    let _under_way = shared.begin_compaction();
    let trees = Keyspace::ALL.map(|keyspace| AnyTree::Standard(shared.tree(keyspace).clone()));
    let mut open: Option<(Keyspace, AnyIngestion<'_>)> = None;
    let mut separator = Separator::new(shared);
    let mut writebacks = Keyspace::ALL.map(|keyspace| Writeback::new(shared, keyspace));
    while let Ok(order) = orders.recv() {
        let Order::Add(keyspace, entries) = order else {
            finish(shared, open, &mut separator)?;
            return Ok(true);
        };
        let error = |e| check::tree_error(&shared.path(keyspace), e);
        if open.as_ref().is_none_or(|(current, _)| *current != keyspace) {
            finish(shared, open.take(), &mut separator)?;
            open = Some((keyspace, trees[keyspace.slot()].ingestion().map_err(error)?));
        }
        if let Some((_, ingestion)) = &mut open {
            for (key, value) in entries {
                let stored = match blobs::is_separable(keyspace, &value) {
                    true => separator.add(&key, &value)?,
                    false => for_table(encode(value)),
                };
                writebacks[keyspace.slot()]
                    .add(shared, key.len() + stored.len())
                    .map_err(|e| error(e.into()))?;
                // Copy the key. The table index retains some keys, and each would otherwise pin the
                // memory of the entire batch.
                ingestion.write(Slice::from(&key[..]), stored).map_err(error)?;
            }
        }
    }
    Ok(false)
}

fn finish(
    shared: &LsmShared,
    open: Option<(Keyspace, AnyIngestion<'_>)>,
    separator: &mut Separator<'_>,
) -> Result<(), EngineError> {
    let Some((keyspace, ingestion)) = open else { return Ok(()) };
    let error = |e| check::tree_error(&shared.path(keyspace), e);
    separator.publish()?;
    {
        // Blocks writes while the tables are added.
        let _writer = lock(&shared.writer);
        match ingestion {
            AnyIngestion::Standard(ingestion) => ingestion.finish().map_err(error)?,
            AnyIngestion::Blob(_) => return Err(failed("the LSM tree has an unexpected type")),
        }
    }
    shared.images[keyspace.slot()].follow(shared.tree(keyspace), &[]);
    shared.see_tables(keyspace);
    Ok(())
}
