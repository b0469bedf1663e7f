//! Fills an empty engine with restored rows, to replace a store that has none.

use super::{Rows, RowsError, ScanRow, codec, meta};
use crate::engine::{ENGINE_KEY, Engine, Keyspace, Load, WriteBatch};
use bytes::{Bytes, BytesMut};
use skein_model::{TableId, TxClock};
use std::ops::Bound;
use std::sync::Arc;

/// How many bytes of rows go to the engine at a time.
const HEADS_BYTES: usize = 128 << 10;

/// A store that is being filled. Its methods block.
pub struct Refill {
    engine: Arc<dyn Engine>,
    load: Box<dyn Load>,
    out: BytesMut,
    heads: Vec<(Bytes, Bytes)>,
    heads_bytes: usize,
    /// The entries that say when values expire. They have to be sorted first.
    ends: Vec<(Bytes, Bytes)>,
    ends_max: usize,
}

impl Refill {
    /// Begins to fill an empty engine. `stores` is the number of those that are filled side by
    /// side, and share the memory.
    pub fn begin(engine: Arc<dyn Engine>, stores: usize) -> Result<Refill, RowsError> {
        let (load, ends_max) = (engine.load()?, (1 << 20) / stores.max(1));
        Ok(Refill {
            engine,
            load,
            out: BytesMut::new(),
            heads: Vec::new(),
            heads_bytes: 0,
            ends: Vec::new(),
            ends_max,
        })
    }

    /// Adds a row. Tables ascend, and so do the keys within a table.
    pub fn add(&mut self, table: TableId, row: &ScanRow) -> Result<(), RowsError> {
        if self.heads.is_empty() {
            self.out.reserve(HEADS_BYTES);
        }
        let key = codec::put_head_key(table, &row.key, &mut self.out);
        let version = codec::encode_version(row.time, row.value.as_ref(), &row.info, &mut self.out);
        if let Some(end) = row.info.ends(row.time) {
            self.ends.push((codec::end_key(end, &key), meta::encode_time(row.time)));
        }
        self.heads_bytes += key.len() + version.len();
        self.heads.push((key, version));
        if HEADS_BYTES <= self.heads_bytes { self.flush(self.ends_max) } else { Ok(()) }
    }

    /// Hands the rows to the engine, and their ends if there are at least `ends_min`.
    fn flush(&mut self, ends_min: usize) -> Result<(), RowsError> {
        if std::mem::take(&mut self.heads_bytes) != 0 {
            self.load.add(Keyspace::Head, std::mem::take(&mut self.heads))?;
        }
        if ends_min <= self.ends.len() {
            self.ends.sort_unstable();
            self.load.add(Keyspace::Tx, std::mem::take(&mut self.ends))?;
        }
        Ok(())
    }

    /// Makes the store durable, with the place in the log of the one that it replaces. Its clock
    /// and its history begin at `start`, which is after all its versions.
    pub fn finish(mut self, replaced: &Rows, start: TxClock) -> Result<(), RowsError> {
        self.flush(1)?;
        self.load.finish()?;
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
        for table in state.horizons.tables.into_keys().map(Some).chain([None]) {
            meta::put_horizon(&mut batch, (table, start));
        }
        self.engine.write(batch, position)?;
        Ok(self.engine.checkpoint().map(drop)?)
    }
}
