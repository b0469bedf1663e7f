//! Fills an empty engine with restored rows, to replace a store that has no rows.

use super::{DecodeError, Horizons, Rows, RowsError, ScanRow, TxRecord, codec, meta};
use crate::engine::{ENGINE_KEY, Engine, Keyspace, Load, WriteBatch};
use bytes::{Bytes, BytesMut};
use skein_model::{TableId, TxClock, TxId};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

/// The size in bytes of each batch of entries passed to the engine.
const ENTRIES_BYTES: usize = 128 << 10;

/// Loads a store in three phases: outcomes, newest versions, then superseded versions. Within each
/// phase, entries arrive in scan order. All methods block.
pub struct Refill {
    engine: Arc<dyn Engine>,
    load: Box<dyn Load>,
    start: TxClock,
    out: BytesMut,
    /// The keyspace of `entries`.
    keyspace: Keyspace,
    entries: Vec<(Bytes, Bytes)>,
    entries_bytes: usize,
    /// The expiry index entries, which must be sorted before they are loaded.
    ends: Vec<(Bytes, Bytes)>,
    ends_max: usize,
}

impl Refill {
    /// Starts or resumes loading a [prepared](Refill::prepare) engine. Duplicate entries are
    /// allowed. `stores` is the number of stores that are loaded concurrently and share memory.
    pub fn begin(engine: Arc<dyn Engine>, start: TxClock, stores: usize) -> Result<Refill, RowsError> {
        let (load, ends_max) = (engine.load_more()?, (1 << 20) / stores.max(1));
        Ok(Refill {
            engine,
            load,
            start,
            out: BytesMut::new(),
            keyspace: Keyspace::Tx,
            entries: Vec::new(),
            entries_bytes: 0,
            ends: Vec::new(),
            ends_max,
        })
    }

    /// Adds a row from [`OUTCOMES`](skein_model::system_tables::OUTCOMES). It is retained as if it
    /// had been decided at the `start` timestamp.
    pub fn add_outcome(&mut self, row: &ScanRow) -> Result<(), RowsError> {
        self.turn_to(Keyspace::Tx)?;
        let key = codec::put_tx_key(&TxId::from_be_bytes(&row.key), &mut self.out);
        let record = row.value.as_ref().and_then(|value| TxRecord::of_version(row.time, value, self.start));
        let record =
            record.ok_or_else(|| RowsError::undecodable(Keyspace::Tx, &key, DecodeError::Unknown))?;
        let record = record.put(&mut self.out);
        self.push(key, record)
    }

    /// Adds the newest version of a row.
    pub fn add_head(&mut self, table: TableId, row: &ScanRow) -> Result<(), RowsError> {
        self.turn_to(Keyspace::Head)?;
        let key = codec::put_head_key(table, &row.key, &mut self.out);
        let version = codec::encode_version(row.time, row.value.as_ref(), &row.info, &mut self.out);
        if let Some(end) = row.info.ends(row.time) {
            self.ends.push((codec::end_key(end, &key), meta::encode_time(row.time)));
        }
        self.push(key, version)
    }

    /// Adds a version that was superseded at the timestamp `successor`.
    pub fn add_past(&mut self, table: TableId, row: &ScanRow, successor: TxClock) -> Result<(), RowsError> {
        self.turn_to(Keyspace::Past)?;
        let mut prefix = Vec::new();
        codec::past_prefix(table, &row.key, &mut prefix);
        let key = codec::put_past_key(&prefix, row.time, &mut self.out);
        let version = codec::encode_version(successor, row.value.as_ref(), &row.info, &mut self.out);
        self.push(key, version)
    }

    /// Prepares to add an entry to the given keyspace.
    fn turn_to(&mut self, keyspace: Keyspace) -> Result<(), RowsError> {
        if self.keyspace != keyspace {
            self.flush(self.ends_max)?;
            self.keyspace = keyspace;
        }
        if self.entries.is_empty() {
            self.out.reserve(ENTRIES_BYTES);
        }
        Ok(())
    }

    fn push(&mut self, key: Bytes, value: Bytes) -> Result<(), RowsError> {
        self.entries_bytes += key.len() + value.len();
        self.entries.push((key, value));
        if ENTRIES_BYTES <= self.entries_bytes { self.flush(self.ends_max) } else { Ok(()) }
    }

    /// Passes the buffered entries to the engine. Also passes the buffered expiry index entries, if
    /// at least `ends_min` have accumulated.
    fn flush(&mut self, ends_min: usize) -> Result<(), RowsError> {
        if std::mem::take(&mut self.entries_bytes) != 0 {
            self.load.add(self.keyspace, std::mem::take(&mut self.entries))?;
        }
        if ends_min <= self.ends.len() {
            self.ends.sort_unstable();
            self.load.add(Keyspace::Tx, std::mem::take(&mut self.ends))?;
        }
        Ok(())
    }

    /// Makes the added entries durable.
    pub fn finish(mut self) -> Result<(), RowsError> {
        self.flush(1)?;
        self.load.finish()?;
        Ok(self.engine.checkpoint().map(drop)?)
    }

    /// Durably initialises an empty engine with the log position of the store that it replaces.
    /// History starts at `horizons`, and the clock starts at `start`, which is later than all
    /// versions in the store.
    pub fn prepare(
        engine: &dyn Engine,
        replaced: &Rows,
        start: TxClock,
        horizons: &Horizons,
    ) -> Result<(), RowsError> {
        let (position, state) = (replaced.checkpoint()?, replaced.meta());
        let mut batch = WriteBatch::new();
        for entry in replaced.engine().view()?.range(
            Keyspace::Meta,
            Bound::Included(&[ENGINE_KEY + 1]),
            Bound::Unbounded,
        ) {
            let (key, value) = entry?;
            batch.push(Keyspace::Meta, key, value);
        }
        meta::put_ceiling(&mut batch, state.ceiling.max(start));
        meta::put_horizon(&mut batch, (None, horizons.default));
        for table in state.horizons.tables.keys().chain(horizons.tables.keys()).collect::<BTreeSet<_>>() {
            meta::put_horizon(&mut batch, (Some(*table), horizons.of(*table)));
        }
        engine.write(batch, position)?;
        Ok(engine.checkpoint().map(drop)?)
    }
}
