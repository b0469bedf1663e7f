//! The receiving side of a snapshot transfer: fills an empty engine with the chunks of an export.

use super::ExportPosition;
use crate::engine::{Engine, EngineError, Keyspace, Load, WriteBatch};
use crate::rows::chunk::{self, ChunkError, KEYSPACES};
use crate::rows::meta;
use bytes::Bytes;
use std::sync::Arc;

/// Why a chunk was rejected, or an import could not be finished.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The chunk is corrupt or has a newer format. It was not used.
    #[error("cannot use chunk {number} of the rows: {source}")]
    Chunk {
        /// The number of the chunk that was expected.
        number: u64,
        /// The decoding error and its location.
        source: ChunkError,
    },
    /// The chunk belongs to a different export from the earlier chunks. It was not used; begin a
    /// new import for it.
    #[error(
        "a chunk of rows belongs to export {found:016x}, but the earlier chunks belong to \
         {expected:016x}"
    )]
    Foreign {
        /// The export ID in the earlier chunks.
        expected: u64,
        /// The export ID in this chunk.
        found: u64,
    },
    /// The chunk arrived out of order and was ignored; resume from [`Import::position`].
    #[error("received chunk {found} of the rows, but expected chunk {expected}")]
    OutOfOrder {
        /// The number of the next chunk.
        expected: u64,
        /// The number of this chunk.
        found: u64,
    },
    /// [`Import::finish`] was called before the last chunk was imported. The store is unusable;
    /// begin again with an empty engine.
    #[error("the rows are incomplete: chunk {next} and all later ones are missing")]
    Incomplete {
        /// The number of the next expected chunk.
        next: u64,
    },
    /// The import failed because of an engine error. Start again with an empty engine, after
    /// freeing space if the drive is full.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The size of an import.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Imported {
    /// The number of entries across all keyspaces.
    pub entries: u64,
    /// The number of rows (`Head` entries).
    pub rows: u64,
    /// The total size of all chunks in bytes.
    pub bytes: u64,
}

/// Loads an export's chunks, in order, into an empty engine. The engine must not be used until
/// [`Import::finish`] returns.
pub struct Import {
    engine: Arc<dyn Engine>,
    load: Box<dyn Load>,
    export: Option<u64>,
    next: ExportPosition,
    meta: Vec<(Bytes, Bytes)>,
    imported: Imported,
    is_complete: bool,
    has_failed: bool,
}

impl Import {
    /// Starts an import into `engine`, which must be empty.
    pub fn begin(engine: Arc<dyn Engine>) -> Result<Import, ImportError> {
        let load = engine.load()?;
        Ok(Import {
            engine,
            load,
            export: None,
            next: ExportPosition::default(),
            meta: Vec::new(),
            imported: Imported::default(),
            is_complete: false,
            has_failed: false,
        })
    }

    /// The position to resume from, including after an interruption. Pass it to
    /// [`super::Export::chunk`] on an export with the same ID.
    pub fn position(&self) -> &ExportPosition {
        &self.next
    }

    /// The ID of the export; `None` before the first chunk.
    pub fn export(&self) -> Option<u64> {
        self.export
    }

    /// The amount of data imported so far.
    pub fn imported(&self) -> Imported {
        self.imported
    }

    /// Whether the last chunk was imported.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Imports the next chunk. A rejected chunk changes nothing. May block while the engine writes
    /// earlier chunks.
    pub fn chunk(&mut self, bytes: &Bytes) -> Result<(), ImportError> {
        let number = self.next.number;
        let refused = |source| ImportError::Chunk { number, source };
        let (header, entries) = chunk::decode(bytes).map_err(refused)?;
        if let Some(expected) = self.export.filter(|expected| *expected != header.series) {
            return Err(ImportError::Foreign { expected, found: header.series });
        }
        if header.number != number || self.is_complete {
            return Err(ImportError::OutOfOrder { expected: number, found: header.number });
        }
        let keyspace = header.keyspace;
        let is_same = keyspace == self.next.keyspace();
        // No marker indicates the end of a keyspace. Every keyspace has at least one chunk, so this
        // chunk must belong to either the current keyspace or the next.
        let step = self.next.step + u8::from(!is_same && 0 < number);
        if KEYSPACES.get(usize::from(step)) != Some(&keyspace) {
            let detail = format!("keyspace {keyspace} does not follow {}", self.next.keyspace());
            return Err(refused(ChunkError::damaged(14, detail)));
        }
        if header.last && keyspace != Keyspace::Meta {
            return Err(refused(ChunkError::damaged(
                15,
                format!("the export ends unexpectedly in {keyspace}"),
            )));
        }
        let first = entries.first().map(|(key, _)| key);
        if is_same && first.is_some_and(|first| *first <= self.next.after) {
            let detail = format!("the first entry of {keyspace} does not follow the previous chunk");
            return Err(refused(ChunkError::damaged(chunk::HEADER, detail)));
        }
        // Copy the key, so that it does not pin the whole chunk in memory.
        let after = match entries.last() {
            Some((last, _)) => Bytes::copy_from_slice(last),
            None if is_same => self.next.after.clone(),
            None => Bytes::new(),
        };
        if self.has_failed {
            let source = std::io::Error::other("an earlier chunk could not be written");
            return Err(EngineError::Io { what: "continue an import".to_owned(), source }.into());
        }
        self.imported.entries += entries.len() as u64;
        if keyspace == Keyspace::Head {
            self.imported.rows += entries.len() as u64;
        }
        self.imported.bytes += bytes.len() as u64;
        if keyspace == Keyspace::Meta {
            self.meta.extend(entries);
        } else {
            self.load.add(keyspace, entries).inspect_err(|_| self.has_failed = true)?;
        }
        self.export = Some(header.series);
        self.is_complete = header.last;
        self.next = ExportPosition { number: number + 1, step, after };
        Ok(())
    }

    /// The exported store's encoded log position (`applied`). Returns `None` until the last chunk
    /// is imported, or if that store never applied a log entry.
    pub fn applied(&self) -> Option<&Bytes> {
        self.meta.iter().find(|(key, _)| meta::is_applied(key)).map(|(_, applied)| applied)
    }

    /// Completes the import, and blocks until it is durable. `position` is the log position that
    /// the export represents. If `applied` is given, it overrides the exported `applied` value.
    /// Afterwards, the engine holds the exported data, and can be opened with
    /// [`crate::rows::Rows::open`].
    pub fn finish(self, position: u64, applied: Option<Bytes>) -> Result<Imported, ImportError> {
        if !self.is_complete || self.has_failed {
            return Err(ImportError::Incomplete { next: self.next.number });
        }
        self.load.finish()?;
        let mut batch = WriteBatch::new();
        for (key, value) in self.meta {
            batch.push(Keyspace::Meta, key, value);
        }
        if let Some(applied) = applied {
            meta::put_applied(&mut batch, applied);
        }
        // `Meta` is written last, so an incomplete store reports no applied position.
        self.engine.write(batch, position)?;
        self.engine.checkpoint()?;
        Ok(self.imported)
    }
}
