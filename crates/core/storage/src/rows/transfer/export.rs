//! The sending side of a snapshot transfer: reads a consistent view of a store in chunks.

use super::ExportPosition;
use crate::engine::{ENGINE_KEY, Keyspace, View};
use crate::rows::chunk::{ChunkHeader, ChunkWriter, ENTRY_PREFIX, KEYSPACES};
use crate::rows::digest::{self, Digest};
use crate::rows::retention::Horizons;
use crate::rows::{MetaState, Rows, RowsError, meta};
use bytes::Bytes;
use skein_model::locked;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};
use xxhash_rust::xxh3::Xxh3;

/// A point-in-time snapshot of a store, read in chunks by one or more readers. It pins the engine
/// files and memory that it needs.
pub struct Export {
    // The view is wrapped in a mutex because it is `Send` but not `Sync`.
    view: Mutex<Box<dyn View>>,
    id: u64,
    meta: MetaState,
    bytes_estimate: u64,
    rows_estimate: u64,
}

/// The size of a keyspace is estimated from the mean size of this many entries.
const SAMPLE: usize = 64;

/// One chunk of an [`Export`].
#[derive(Debug, Clone)]
pub struct ExportChunk {
    /// The encoded chunk, to be passed to [`super::Import::chunk`].
    pub bytes: Bytes,
    /// Where the next chunk begins; `None` after the last one.
    pub next: Option<ExportPosition>,
}

impl Rows {
    /// A consistent view of everything applied so far, to be sent to another replica. Writes
    /// continue and do not change it.
    pub fn export(&self) -> Result<Export, RowsError> {
        let view = self.engine().view()?;
        let (meta, _) = meta::load(&*view)?;
        let mut hash = Xxh3::new();
        for entry in view.range(Keyspace::Meta, Bound::Included(&[ENGINE_KEY + 1]), Bound::Unbounded) {
            let (key, value) = entry?;
            digest::update(&mut hash, Keyspace::Meta, &key, &value);
        }
        let stats = self.engine().stats();
        let mut bytes_estimate = 0;
        for keyspace in KEYSPACES {
            bytes_estimate += bytes_of(&*view, keyspace, stats.entries_of(keyspace))?;
        }
        let rows_estimate = stats.entries_of(Keyspace::Head);
        Ok(Export { view: Mutex::new(view), id: hash.digest(), meta, bytes_estimate, rows_estimate })
    }
}

impl Export {
    /// Identifies the contents. Exports with the same ID come from identical stores, so an
    /// interrupted transfer can resume from either export.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The store's metadata as of the export.
    pub fn meta(&self) -> &MetaState {
        &self.meta
    }

    /// The approximate total size of all chunks in bytes, for progress reporting.
    pub fn bytes_estimate(&self) -> u64 {
        self.bytes_estimate
    }

    /// The approximate total number of rows in all chunks.
    pub fn rows_estimate(&self) -> u64 {
        self.rows_estimate
    }

    /// Computes the digest by reading all exported data.
    pub fn digest(&self) -> Result<Digest, RowsError> {
        digest::of(&**self.view(), &self.meta.horizons)
    }

    /// Reads the chunk at the given position. Its size is about `bytes_max` bytes, or more if a
    /// single entry is larger. It may be nearly empty if most entries are omitted. Blocks while
    /// reading.
    pub fn chunk(&self, at: &ExportPosition, bytes_max: usize) -> Result<ExportChunk, RowsError> {
        let keyspace = at.keyspace();
        let mut chunk = ChunkWriter::new(bytes_max.min(16 << 20));
        let from = match &at.after[..] {
            // The engine's own entries come first in `Meta`, and are not exported.
            [] if keyspace == Keyspace::Meta => Bound::Included(&[ENGINE_KEY + 1][..]),
            [] => Bound::Unbounded,
            key => Bound::Excluded(key),
        };
        let view = self.view();
        let (mut seen, mut after, mut ended) = (0, None, true);
        for entry in view.range(keyspace, from, Bound::Unbounded) {
            let (key, value) = entry?;
            let bytes = ENTRY_PREFIX + key.len() + value.len();
            if 0 < seen && bytes_max < seen + bytes {
                ended = false;
                break;
            }
            seen += bytes;
            if !is_left_behind(&self.meta.horizons, keyspace, &key, &value) {
                chunk.push(&key, &value);
            }
            // The key is copied below, so that it does not pin a whole block in memory.
            after = Some(key);
        }
        debug_assert!(chunk.len() <= seen);
        let number = at.number + 1;
        let next = if !ended {
            let after = Bytes::copy_from_slice(&after.unwrap_or_default());
            Some(ExportPosition { number, step: at.step, after })
        } else if usize::from(at.step) + 1 < KEYSPACES.len() {
            Some(ExportPosition { number, step: at.step + 1, after: Bytes::new() })
        } else {
            None
        };
        let header = ChunkHeader { keyspace, last: next.is_none(), series: self.id, number: at.number };
        Ok(ExportChunk { bytes: chunk.finish(header), next })
    }

    fn view(&self) -> MutexGuard<'_, Box<dyn View>> {
        locked(&self.view)
    }
}

/// Estimates a keyspace's exported size from its first entries. Table file sizes cannot be used,
/// because the files are compressed.
fn bytes_of(view: &dyn View, keyspace: Keyspace, entries: u64) -> Result<u64, RowsError> {
    let (mut seen, mut bytes) = (0, 0);
    for entry in view.range(keyspace, Bound::Unbounded, Bound::Unbounded).take(SAMPLE) {
        let (key, value) = entry?;
        seen += 1;
        bytes += (ENTRY_PREFIX + key.len() + value.len()) as u64;
    }
    Ok(bytes.saturating_mul(entries.max(seen)).checked_div(seen).unwrap_or(0))
}

/// Whether an entry is omitted from exports because it is eligible for garbage collection.
pub(in crate::rows) fn is_left_behind(
    horizons: &Horizons,
    keyspace: Keyspace,
    key: &[u8],
    value: &[u8],
) -> bool {
    horizons.has_passed(keyspace, key, value)
}
