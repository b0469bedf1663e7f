//! The compaction filter, which garbage-collects entries according to the drop rule. It also
//! paces the compaction, and moves the values of nearly empty blob files back into the tables.

use super::compaction_pause::CompactionPause;
use super::stored_value::{self, BlobPointer};
use super::writeback::Writeback;
use super::{LsmShared, blobs, check};
use crate::blocking::Pauses;
use crate::engine::{DropFilter, DropRule, FilterUse, Keyspace};
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use skein_model::{read_locked, write_locked};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock, Weak};

/// Holds the drop rule, which is set after the trees are opened, and counts dropped entries.
#[derive(Default)]
pub(super) struct RuleSlot {
    rule: RwLock<Option<DropRule>>,
    shared: OnceLock<Weak<LsmShared>>,
    reclaimed: AtomicU64,
}

impl RuleSlot {
    pub(super) fn set(&self, rule: DropRule) {
        *write_locked(&self.rule) = Some(rule);
    }

    pub(super) fn is_set(&self) -> bool {
        read_locked(&self.rule).is_some()
    }

    fn filter(&self, keyspace: Keyspace, durable: u64, used_for: FilterUse) -> DropFilter {
        match read_locked(&self.rule).clone() {
            Some(rule) => rule(keyspace, durable, used_for),
            None => Arc::new(|_, _| false),
        }
    }

    /// Attaches the engine, which provides the durable position.
    pub(super) fn follow(&self, shared: &Arc<LsmShared>) {
        // Cannot fail: this is called only once, when the engine is opened.
        let _ = self.shared.set(Arc::downgrade(shared));
    }

    pub(super) fn reclaimed(&self) -> u64 {
        self.reclaimed.load(Ordering::Relaxed)
    }

    fn shared(&self) -> Option<Arc<LsmShared>> {
        self.shared.get().and_then(Weak::upgrade)
    }
}

impl LsmShared {
    /// A filter that matches the entries that a compaction would drop now.
    pub(super) fn drop_filter(&self, keyspace: Keyspace) -> DropFilter {
        self.rule.filter(keyspace, self.durable.load(Ordering::Acquire), FilterUse::Query)
    }
}

/// Returns the filter factory for one tree.
pub(super) fn factory(keyspace: Keyspace, slot: Arc<RuleSlot>) -> Option<Arc<dyn Factory>> {
    match keyspace {
        // `Meta` needs no filter, because it has few keys and updates overwrite them.
        Keyspace::Meta => None,
        Keyspace::Head | Keyspace::Past | Keyspace::Tx => {
            Some(Arc::new(FilterFactory { keyspace, slot: AssertUnwindSafe(slot) }))
        }
    }
}

struct FilterFactory {
    keyspace: Keyspace,
    slot: AssertUnwindSafe<Arc<RuleSlot>>,
}

impl Factory for FilterFactory {
    fn name(&self) -> &str {
        self.keyspace.name()
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let shared = self.slot.shared();
        let durable = shared.as_ref().map_or(0, |shared| shared.durable.load(Ordering::Acquire));
        Box::new(Filter {
            keyspace: self.keyspace,
            drop: self.slot.filter(self.keyspace, durable, FilterUse::Compaction),
            writeback: shared.as_ref().map(|shared| Writeback::new(shared, self.keyspace)),
            slot: self.slot.0.clone(),
            shared,
            pauses: Pauses::default(),
            for_writers: CompactionPause::default(),
            seen: 0,
            dropped: 0,
        })
    }
}

struct Filter {
    keyspace: Keyspace,
    drop: DropFilter,
    writeback: Option<Writeback>,
    slot: Arc<RuleSlot>,
    shared: Option<Arc<LsmShared>>,
    pauses: Pauses,
    for_writers: CompactionPause,
    seen: u64,
    dropped: u64,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.seen += 1;
        self.pauses.step();
        if self.seen.is_multiple_of(1024)
            && let Some(shared) = &self.shared
        {
            self.for_writers.look(shared, self.keyspace);
        }
        // Abort a long compaction if the engine is closing. Returning an error is the only way to
        // abort, and no data is lost.
        if self.seen.is_multiple_of(4096) && self.shared.as_ref().is_none_or(|shared| shared.is_closing()) {
            return Err(lsm_tree::Error::Io(std::io::Error::new(
                std::io::ErrorKind::Interrupted,
                "the engine is closing",
            )));
        }
        let stored = item.value()?;
        let (bytes, pointer) = (item.key().len() + stored.len(), BlobPointer::decode(&stored));
        if stored_value::matches(&self.drop, item.key(), stored.into())? {
            self.dropped += 1;
            // `Destroy` would resurrect an older entry for the same key in a lower level. `Remove`
            // leaves a tombstone, which is dropped in the last level.
            return Ok(Verdict::Remove);
        }
        let (Some(shared), Some(writeback)) = (&self.shared, &mut self.writeback) else {
            return Ok(Verdict::Keep);
        };
        writeback.add(shared, bytes)?;
        if let Some(pointer) = pointer
            && let Some(file) = shared.blob_file(pointer.file).filter(|file| blobs::is_remnant(file))
            && let Some(value) = file.read(&pointer).map_err(check::in_callback)?
        {
            return Ok(Verdict::ReplaceValue(stored_value::for_table(stored_value::encode(value)).into()));
        }
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        self.slot.reclaimed.fetch_add(self.dropped, Ordering::Relaxed);
        metrics::counter!("skein_versions_reclaimed_total").increment(self.dropped);
    }
}
