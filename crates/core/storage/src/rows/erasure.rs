//! Removes [erased](skein_model::erasure) versions from a store's files.

use super::{Rows, RowsError, lock};
use crate::engine::Keyspace;
use skein_model::system_tables::ERASURES;
use skein_model::{TableId, TxClock};
use std::sync::atomic::Ordering;

impl Rows {
    /// The timestamp up to which the versions of a row are erased, or zero.
    pub fn erased_until(&self, table: TableId, key: &[u8]) -> TxClock {
        self.removals(table).erased_until(key, TxClock::MAX)
    }

    /// Whether an entry in `Head` belongs to a finished erasure.
    #[inline]
    pub(super) fn is_erased_head(&self, head_key: &[u8], head: &[u8]) -> bool {
        self.inner.has_states.load(Ordering::Acquire)
            && self.meta_read().horizons.is_erased(Keyspace::Head, head_key, head) == Some(true)
    }

    /// Whether the files may contain anything that was erased or purged up to this timestamp.
    pub fn needs_scrub(&self, until: TxClock) -> bool {
        let horizons = &self.meta_read().horizons;
        let scrubbed = horizons.scrubbed().max(TxClock(self.inner.scrubbed.load(Ordering::Acquire)));
        let mut states = horizons.states.iter().filter(|(table, _)| **table != ERASURES);
        scrubbed < until && states.any(|(_, state)| scrubbed < state.purged().max(state.last_erased()))
    }

    /// Rewrites the store without the erased versions. Everything up to `until` must have been
    /// applied and finished. Blocks, and needs space as [`Rows::reclaim`] does.
    ///
    /// Readers may keep the old files alive; see [`Rows::has_obsolete_files`]. If they also delay
    /// the rewriting of large values, the store still [needs a scrub](Rows::needs_scrub).
    pub fn scrub(&self, until: TxClock) -> Result<(), RowsError> {
        let _one_at_a_time = lock(&self.inner.reclaiming);
        self.compact(&Rows::RECLAIMED)?;
        self.engine().clear_row_cache();
        // The records of undecided transactions contain values.
        self.engine().compact(Keyspace::Meta)?;
        if self.engine().collect_blobs(&|_| true)? == 0 {
            self.inner.scrubbed.fetch_max(until.0, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Whether any file that has been replaced is still on disk. Blocks briefly.
    pub fn has_obsolete_files(&self) -> Result<bool, RowsError> {
        Ok(self.engine().has_obsolete_files()?)
    }
}
