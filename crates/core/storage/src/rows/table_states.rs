//! Tables that were emptied, dropped or purged; see [`skein_model::table_events`].
//!
//! Emptying (truncating) a table does not modify its rows. Instead, readers compare each version's
//! timestamp with the table's truncation timestamps. Compactions drop the version once the horizon
//! has passed the truncation.

use super::garbage::{Additions, Superseded, lock};
use super::{Rows, RowsError, meta};
use crate::engine::{Keyspace, ValuePrefix, WriteBatch};
use skein_model::ranges::PendingRange;
use skein_model::{Marker, TableEvent, TableId, TableState, TxClock, Value, write_locked};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The assumed size of a table that does not yet have its own file.
const SMALL_TABLE_BYTES: u64 = 64 << 10;

/// The hidden tables that store a table's indexes and large values.
pub(super) fn hidden_tables(table: TableId, state: &TableState) -> impl Iterator<Item = TableId> {
    state.config().indexes.iter().map(|index| index.rows).chain(table.chunks())
}

impl Rows {
    /// The table's event history, or `None` if it has no events.
    pub fn table_state(&self, table: TableId) -> Option<Arc<TableState>> {
        if !self.inner.has_states.load(Ordering::Acquire) {
            return None;
        }
        self.meta_read().horizons.states.get(&table).cloned()
    }

    /// Whether new values written to a table are compressed. Chunks use their table's setting.
    pub(super) fn compresses(&self, table: TableId) -> bool {
        self.table_state(table.owner_of_chunks().unwrap_or(table))
            .is_some_and(|state| state.config().compresses)
    }

    /// The states of all tables that have events.
    pub fn table_states(&self) -> BTreeMap<TableId, Arc<TableState>> {
        self.meta_read().horizons.states.clone()
    }

    /// Like [`Rows::table_state`], but fails with [`RowsError::Dropped`] if the table is dropped
    /// both now and as of `at`.
    pub fn usable_table(&self, table: TableId, at: TxClock) -> Result<Option<Arc<TableState>>, RowsError> {
        let state = self.table_state(table);
        match state.as_ref().and_then(|state| state.dropped()) {
            Some(dropped) if dropped <= at => Err(RowsError::Dropped { table }),
            _ => Ok(state),
        }
    }

    /// Records table lifecycle events and finished erasures, and discards those that the horizons
    /// have passed. The result depends only on them and on the horizons, so all replicas agree.
    pub(super) fn put_table_states(
        &self,
        events: &[(Marker, Option<&Value>, TxClock)],
        erasures: &[PendingRange],
        position: u64,
        batch: &mut WriteBatch,
        garbage: &mut Additions,
    ) {
        let horizons = &mut write_locked(&self.inner.meta).horizons;
        let mut unwritten = lock(&self.inner.unwritten_states);
        for PendingRange { op, time, .. } in erasures {
            self.inner.has_states.store(true, Ordering::Release);
            let config =
                horizons.states.get(&op.table).map(|state| state.config().clone()).unwrap_or_default();
            for table in config.indexes.iter().map(|index| index.rows).chain([op.table]) {
                Arc::make_mut(horizons.states.entry(table).or_default()).erase(&op.keys, *time);
                unwritten.insert(table);
            }
        }
        for (marker, value, time) in events {
            self.inner.has_states.store(true, Ordering::Release);
            let state = Arc::make_mut(horizons.states.entry(marker.table).or_default());
            match (marker.event, value) {
                (TableEvent::Configured, Some(value)) => _ = state.configure(&value.bytes, *time),
                (TableEvent::Erased, Some(value)) => _ = state.merge_erased(&value.bytes, *time),
                _ => {}
            }
            // A table's indexes and chunks are removed together with its rows.
            let removes_rows = matches!(marker.event, TableEvent::Emptied | TableEvent::Purged);
            let hidden = hidden_tables(marker.table, state);
            let tables: Vec<_> = hidden.filter(|_| removes_rows).chain([marker.table]).collect();
            for table in tables {
                let state = Arc::make_mut(horizons.states.entry(table).or_default());
                if removes_rows && state.emptied_by(TxClock::MAX) < *time {
                    let least = if table == marker.table { SMALL_TABLE_BYTES } else { 0 };
                    let bytes = self.bytes_of_heads(table).max(least);
                    garbage.add(Superseded::truncation(Keyspace::Head, table, *time, bytes));
                    lock(&self.inner.garbage).split_at(table, *time);
                }
                state.mark(marker, *time);
                unwritten.insert(table);
            }
        }
        let ends =
            Vec::from_iter(horizons.states.keys().map(|it| (horizons.of(*it), horizons.erasures_end(*it))));
        for ((table, state), (oldest, erasures_end)) in horizons.states.iter_mut().zip(ends) {
            let changed = Arc::make_mut(state);
            if changed.forget_before(oldest) | changed.forget_erased(erasures_end) {
                unwritten.insert(*table);
            }
            if unwritten.contains(table) {
                meta::put_table_state(batch, *table, state);
                self.inner.retention.note_state(position, *table, state.clone(), self.durable_position());
            }
        }
    }

    /// Estimates the total size of the newest row versions in a table, in bytes.
    fn bytes_of_heads(&self, table: TableId) -> u64 {
        let prefix = table.0.to_be_bytes();
        let files = self.engine().files(Keyspace::Head).into_iter();
        let own = files.filter(|file| file.first.starts_with(&prefix) || file.last.starts_with(&prefix));
        own.map(|file| file.bytes).sum()
    }

    /// Whether [`Rows::delete_dead_files`] has anything to examine.
    pub fn may_have_dead_files(&self) -> bool {
        let horizons = &self.meta_read().horizons;
        let examined = lock(&self.inner.examined_floors);
        horizons
            .states
            .keys()
            .any(|table| examined.get(table).copied().unwrap_or_default() < horizons.floor(*table))
    }

    /// Deletes the files that hold only unreadable versions of emptied and purged tables. Unlike
    /// [`Rows::reclaim`] it frees space before it needs any. Blocks while it reads these files.
    pub fn delete_dead_files(&self) -> Result<(), RowsError> {
        let horizons = Arc::new(meta::load(&*self.engine().view()?)?.0.horizons);
        // These horizons must be durable before any file is deleted.
        self.checkpoint()?;
        let mut examined = Vec::new();
        for table in horizons.states.keys() {
            let floor = horizons.floor(*table);
            if floor <= lock(&self.inner.examined_floors).get(table).copied().unwrap_or_default() {
                continue;
            }
            for keyspace in [Keyspace::Past, Keyspace::Head] {
                let horizons = horizons.clone();
                let dead = Arc::new(move |key: &[u8], value: ValuePrefix<'_>| {
                    horizons.is_below_floor(keyspace, key, value.bytes)
                });
                self.engine().delete_dead_files(keyspace, &table.0.to_be_bytes(), dead)?;
            }
            examined.push((*table, floor));
        }
        self.collect_blobs(&|id| examined.iter().any(|(table, _)| table.0 == id))?;
        lock(&self.inner.examined_floors).extend(examined);
        Ok(())
    }
}
