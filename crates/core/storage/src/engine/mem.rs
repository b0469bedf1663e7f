//! An in-memory engine with fault injection, which simulates crashes, failures and a full drive.

use super::{
    DropFilter, DropRule, ENGINE_KEY, Engine, EngineError, EngineStats, FilterUse, Keyspace, Load,
    NeedsValue, PartialEntry, PartialRange, VALUE_PREFIX_BYTES, ValuePrefix, VerifyReport, View, WriteBatch,
    is_empty_range,
};
use bytes::Bytes;
use skein_model::{Order, locked};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

/// The four maps, indexed by [`Keyspace::slot`]. They are shared with views and copied on write.
type MemImage = [Arc<BTreeMap<Bytes, Bytes>>; 4];

/// A fault to inject once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The drive is full.
    Full,
    /// The operating system reports an error.
    Io,
    /// The store is corrupt.
    Damaged,
}

impl Fault {
    fn error(self, what: &str) -> EngineError {
        let what = format!("{what} (in memory)");
        match self {
            Fault::Full => EngineError::Full { what },
            Fault::Io => EngineError::Io { what, source: std::io::Error::other("injected fault") },
            Fault::Damaged => EngineError::Damaged { what, detail: "injected fault".to_owned() },
        }
    }
}

/// An [`Engine`] in memory. It holds two images: everything written, and the state that the last
/// checkpoint made durable.
///
/// Writing while a view exists copies the affected map, so this engine is intended for tests and
/// simulations.
#[derive(Default)]
pub struct MemEngine {
    state: Arc<Mutex<MemState>>,
}

#[derive(Default)]
struct MemState {
    volatile: MemImage,
    volatile_position: u64,
    /// The position at which each key was last written since the engine was opened.
    written: [BTreeMap<Bytes, u64>; 4],
    durable: MemImage,
    durable_position: u64,
    rule: Option<DropRule>,
    reclaimed: u64,
    checkpoints: u64,
    next_write: Option<Fault>,
    next_checkpoint: Option<Fault>,
    full: bool,
}

impl MemEngine {
    /// An empty engine.
    pub fn new() -> MemEngine {
        MemEngine::default()
    }

    /// Returns the engine as it would be after a crash: the state of the last checkpoint, without
    /// injected faults.
    pub fn crash(&self) -> MemEngine {
        self.crash_in_checkpoint(0)
    }

    /// The engine after a crash in the middle of a checkpoint that had flushed the first `flushed`
    /// keyspaces of [`Keyspace::ALL`].
    pub fn crash_in_checkpoint(&self, flushed: usize) -> MemEngine {
        let state = self.lock();
        let mut image = state.durable.clone();
        let mut position = state.durable_position;
        for keyspace in Keyspace::ALL.into_iter().take(flushed) {
            image[keyspace.slot()] = state.volatile[keyspace.slot()].clone();
            if keyspace == Keyspace::Meta {
                position = state.volatile_position;
            }
        }
        let survivor = MemState {
            volatile: image.clone(),
            volatile_position: position,
            durable: image,
            durable_position: position,
            ..MemState::default()
        };
        MemEngine { state: Arc::new(Mutex::new(survivor)) }
    }

    /// Makes the next write fail without changing anything.
    pub fn fail_next_write(&self, fault: Fault) {
        self.lock().next_write = Some(fault);
    }

    /// Makes the next checkpoint fail without persisting anything.
    pub fn fail_next_checkpoint(&self, fault: Fault) {
        self.lock().next_checkpoint = Some(fault);
    }

    /// While full, writes and checkpoints fail with [`EngineError::Full`].
    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    fn lock(&self) -> MutexGuard<'_, MemState> {
        // No method panics in the middle of a change, so the state is valid even if the lock is
        // poisoned.
        locked(&self.state)
    }
}

/// The least that an engine provides of a value. Truncating every value makes all tests and
/// simulations detect code that relies on more.
fn prefix(keyspace: Keyspace, value: &Bytes) -> Bytes {
    match keyspace {
        Keyspace::Head | Keyspace::Past => value.slice(..value.len().min(VALUE_PREFIX_BYTES)),
        Keyspace::Tx | Keyspace::Meta => value.clone(),
    }
}

impl Engine for MemEngine {
    fn write(&self, mut batch: WriteBatch, position: u64) -> Result<(), EngineError> {
        let mut state = self.lock();
        if let Some(fault) = state.next_write.take().or(state.full.then_some(Fault::Full)) {
            return Err(fault.error("write"));
        }
        if position <= state.volatile_position {
            return Err(EngineError::OutOfOrder { given: position, last: state.volatile_position });
        }
        for keyspace in Keyspace::ALL {
            let entries = batch.take(keyspace);
            if entries.is_empty() {
                continue;
            }
            state.written[keyspace.slot()].extend(entries.iter().map(|(key, _)| (key.clone(), position)));
            let map = Arc::make_mut(&mut state.volatile[keyspace.slot()]);
            for (key, value) in entries {
                match value {
                    Some(value) => map.insert(key, value),
                    None => map.remove(&key),
                };
            }
        }
        state.volatile_position = position;
        Ok(())
    }

    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.lock().volatile[keyspace.slot()].get(key).cloned())
    }

    fn sequence(&self) -> u64 {
        self.lock().volatile_position + 1
    }

    fn view_from(&self, sequence: u64) -> Result<Box<dyn View>, EngineError> {
        let state = self.lock();
        let mut image = state.volatile.clone();
        for slot in [Keyspace::Head.slot(), Keyspace::Past.slot()].into_iter().filter(|_| sequence != 0) {
            let recent = state.written[slot].iter().filter(|(_, position)| sequence <= **position);
            image[slot] = Arc::new(
                recent.filter_map(|(key, _)| Some((key.clone(), image[slot].get(key)?.clone()))).collect(),
            );
        }
        Ok(Box::new(MemView { image }))
    }

    fn checkpoint(&self) -> Result<u64, EngineError> {
        let mut state = self.lock();
        if let Some(fault) = state.next_checkpoint.take().or(state.full.then_some(Fault::Full)) {
            return Err(fault.error("checkpoint"));
        }
        state.durable = state.volatile.clone();
        state.durable_position = state.volatile_position;
        state.checkpoints += 1;
        Ok(state.durable_position)
    }

    fn durable_position(&self) -> u64 {
        self.lock().durable_position
    }

    fn set_drop_rule(&self, rule: DropRule) {
        self.lock().rule = Some(rule);
    }

    fn compact(&self, keyspace: Keyspace) -> Result<(), EngineError> {
        let mut state = self.lock();
        let Some(rule) = state.rule.clone() else { return Ok(()) };
        let drop: DropFilter = rule(keyspace, state.durable_position, FilterUse::Compaction);
        // As on disk, a compaction sees only flushed entries, and dropping them takes effect
        // immediately and durably.
        let doomed: Vec<(Bytes, Bytes)> = state.durable[keyspace.slot()]
            .iter()
            .filter(|(key, value)| {
                (keyspace != Keyspace::Meta || key.first() != Some(&ENGINE_KEY))
                    && drop(key, ValuePrefix { bytes: &prefix(keyspace, value), len: value.len() })
            })
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        for (key, value) in doomed {
            Arc::make_mut(&mut state.durable[keyspace.slot()]).remove(&key);
            // If the entry has been overwritten since the last checkpoint, the newer version is not
            // yet flushed and must be kept.
            if state.volatile[keyspace.slot()].get(&key) == Some(&value) {
                Arc::make_mut(&mut state.volatile[keyspace.slot()]).remove(&key);
            }
            state.reclaimed += 1;
        }
        Ok(())
    }

    fn load(&self) -> Result<Box<dyn Load>, EngineError> {
        let state = self.lock();
        if state.volatile_position != 0 || state.volatile.iter().any(|map| !map.is_empty()) {
            return Err(EngineError::NotEmpty { what: "the store (in memory)".to_owned() });
        }
        self.load_more()
    }

    fn load_more(&self) -> Result<Box<dyn Load>, EngineError> {
        Ok(Box::new(MemLoad { state: self.state.clone() }))
    }

    fn stats(&self) -> EngineStats {
        let state = self.lock();
        let bytes = |image: &MemImage, slot: usize| -> u64 {
            image[slot].iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
        };
        EngineStats {
            disk_bytes: std::array::from_fn(|slot| bytes(&state.durable, slot)),
            entries: std::array::from_fn(|slot| state.volatile[slot].len() as u64),
            versions_reclaimed: state.reclaimed,
            checkpoints: state.checkpoints,
            stalled: state.full,
            ..EngineStats::default()
        }
    }

    fn verify(&self) -> Result<VerifyReport, EngineError> {
        Ok(VerifyReport::default())
    }
}

struct MemLoad {
    state: Arc<Mutex<MemState>>,
}

impl Load for MemLoad {
    fn add(&mut self, keyspace: Keyspace, entries: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let mut state = locked(&self.state);
        if let Some(fault) = state.next_write.take().or(state.full.then_some(Fault::Full)) {
            return Err(fault.error("load"));
        }
        Arc::make_mut(&mut state.volatile[keyspace.slot()]).extend(entries);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), EngineError> {
        Ok(())
    }
}

struct MemView {
    image: MemImage,
}

impl View for MemView {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.image[keyspace.slot()].get(key).cloned())
    }

    fn range_partially<'a>(
        &'a self,
        order: Order,
        keyspace: Keyspace,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        needs_value: NeedsValue<'a>,
    ) -> PartialRange<'a> {
        if is_empty_range(from, to) {
            return Box::new(std::iter::empty());
        }
        let entries = self.image[keyspace.slot()].range::<[u8], _>((from, to)).map(move |(key, value)| {
            let prefix = prefix(keyspace, value);
            let len = value.len();
            let value =
                if needs_value(key, ValuePrefix { bytes: &prefix, len }) { value.clone() } else { prefix };
            Ok(PartialEntry { key: key.clone(), value, len })
        });
        match order {
            Order::Ascending => Box::new(entries),
            Order::Descending => Box::new(entries.rev()),
        }
    }
}
