//! Key-value separation (Lu et al., "WiscKey", FAST 2016).
//!
//! A flush writes large values of `Head` and `Past` to a [blob file](super::blob_file), and stores
//! pointers in the tables. Compactions copy only the pointers. The two keyspaces share the files,
//! so a version that is superseded moves to `Past` without its value being read or written.
//! [Garbage collection](super::blob_gc) frees the space.

use super::blob_file::{self, BlobFile, BlobWriter, INCOMPLETE};
use super::check::{self, damaged, io_error};
use super::stored_value::{self, BlobPointer};
use super::{LsmShared, lock, prefix_sizes, version_file};
use crate::engine::{EngineError, Keyspace, VALUE_PREFIX_BYTES, ValuePrefix};
use bytes::Bytes;
use lsm_tree::DescriptorTable;
use skein_model::{read_locked, write_locked};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DIR: &str = "blobs";
/// The size from which values are separated, in bytes. Reading a blob takes two system calls, which
/// would dominate scans of smaller values.
const VALUE_BYTES_MIN: usize = 768;
/// The number of bytes in large values from which a flush creates a blob file.
pub(super) const FILE_BYTES_MIN: usize = 256 << 10;
/// The size at which a new file is started. This bounds the space that garbage collection needs.
const FILE_BYTES_MAX: u32 = 64 << 20;

/// The current generation of each blob file, by ID.
pub(super) type BlobFiles = BTreeMap<u64, Arc<BlobFile>>;

/// Whether a stored value qualifies for a blob file.
pub(super) fn is_separable(keyspace: Keyspace, stored: &[u8]) -> bool {
    VALUE_BYTES_MIN <= stored.len() && matches!(keyspace, Keyspace::Head | Keyspace::Past)
}

/// Whether so little is left of a file that compactions move its values back into the tables. This
/// bounds the number of files.
pub(super) fn is_remnant(file: &BlobFile) -> bool {
    file.value_bytes < FILE_BYTES_MIN as u64 / 2
}

/// A value in a blob file that can be stored under another key without being copied; see
/// [`Engine::peek`](crate::engine::Engine::peek).
#[derive(Clone)]
pub struct BlobRef {
    pub(super) pointer: BlobPointer,
    /// Defers garbage collection of the file's next generation, which could be a remnant.
    pub(super) _file: Arc<BlobFile>,
}

impl BlobRef {
    /// The first bytes and the length of the value.
    pub fn prefix(&self) -> ValuePrefix<'_> {
        self.pointer.value_prefix()
    }

    /// The first bytes of the value. Changing them does not affect other references to the blob.
    pub fn prefix_mut(&mut self) -> &mut [u8; VALUE_PREFIX_BYTES] {
        &mut self.pointer.prefix
    }
}

impl std::fmt::Debug for BlobRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.pointer.fmt(f)
    }
}

/// Opens the blob files of a store, and removes incomplete files and superseded generations.
pub(super) fn open(store: &Path, descriptors: &Arc<DescriptorTable>) -> Result<BlobFiles, EngineError> {
    let (dir, mut files) = (store.join(DIR), BlobFiles::new());
    let mut paths = version_file::files_in(&dir)?;
    if !paths.is_empty() {
        // A killed process may have renamed a file without making the new name durable.
        std::fs::File::open(&dir).and_then(|dir| dir.sync_all()).map_err(|e| io_error("sync", &dir, e))?;
    }
    paths.sort_by_cached_key(|path| std::cmp::Reverse(blob_file::parse_name(path)));
    for path in paths {
        match blob_file::parse_name(&path) {
            Some((id, _)) if files.contains_key(&id) => blob_file::remove(&path),
            Some(name) => drop(files.insert(name.0, Arc::new(BlobFile::open(&dir, name, descriptors)?))),
            None if path.extension().is_some_and(|it| it == INCOMPLETE) => blob_file::remove(&path),
            None => {}
        }
    }
    Ok(files)
}

impl LsmShared {
    fn blob_dir(&self) -> PathBuf {
        self.dir_guard.dir.join(DIR)
    }

    pub(super) fn blob_files(&self) -> Arc<BlobFiles> {
        read_locked(&self.blobs).clone()
    }

    pub(super) fn blob_file(&self, id: u64) -> Option<Arc<BlobFile>> {
        read_locked(&self.blobs).get(&id).cloned()
    }

    /// Whether the directory has a file that is not the current generation of its ID.
    pub(super) fn has_obsolete_blob_files(&self) -> Result<bool, EngineError> {
        let (paths, files) = (version_file::files_in(&self.blob_dir())?, self.blob_files());
        let mut names = paths.iter().filter_map(|path| blob_file::parse_name(path));
        Ok(names.any(|(id, generation)| files.get(&id).is_none_or(|file| file.generation != generation)))
    }

    /// Adds, replaces or removes a file. The previous generation is deleted once it is unused.
    pub(super) fn set_blob_file(&self, id: u64, file: Option<BlobFile>) {
        let previous = {
            // A view must capture the tables and the blob files of the same moment.
            let _views = lock(&self.views);
            let mut files = write_locked(&self.blobs);
            match file {
                Some(file) => Arc::make_mut(&mut files).insert(id, Arc::new(file)),
                None => Arc::make_mut(&mut files).remove(&id),
            }
        };
        previous.inspect(|previous| previous.set_obsolete(true));
    }

    /// Decodes a stored value of a view that has these files. Returns `None` if garbage collection
    /// has removed the blob before a compaction has removed the entry.
    #[inline]
    pub(super) fn resolve(
        &self,
        files: &BlobFiles,
        keyspace: Keyspace,
        key: &[u8],
        stored: Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let Some(pointer) = BlobPointer::decode(&stored) else {
            return stored_value::decode(stored).map(Some).map_err(|e| self.read_error(keyspace, e));
        };
        match files.get(&pointer.file).map_or(Ok(None), |file| file.read(&pointer))? {
            // A lost file must not be mistaken for garbage.
            None if !self.drop_filter(keyspace)(key, pointer.value_prefix()) => {
                Err(self.missing_blob(&pointer))
            }
            value => Ok(value),
        }
    }

    pub(super) fn missing_blob(&self, BlobPointer { file, number, .. }: &BlobPointer) -> EngineError {
        damaged(&self.blob_dir(), &format!("record {number} of file {file:016x} is missing"))
    }
}

/// Writes the blob files of one flush or bulk load. They are deleted unless they are published.
pub(super) struct Separator<'a> {
    shared: &'a LsmShared,
    writer: Option<BlobWriter>,
    finished: Vec<BlobFile>,
}

impl<'a> Separator<'a> {
    pub(super) fn new(shared: &'a LsmShared) -> Separator<'a> {
        Separator { shared, writer: None, finished: Vec::new() }
    }

    /// Writes a decoded, [separable](is_separable) value, and returns the encoded pointer.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<Bytes, EngineError> {
        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(create(self.shared)?),
        };
        writer.sync_bytes = self.shared.blob_sync_bytes();
        let pointer = writer.add(prefix_sizes::prefix(key), value)?;
        if FILE_BYTES_MAX <= writer.written {
            self.finish_file()?;
        }
        Ok(pointer.encode())
    }

    fn finish_file(&mut self) -> Result<(), EngineError> {
        if let Some(writer) = self.writer.take() {
            let file = writer.finish(&self.shared.core.files)?;
            file.set_obsolete(true);
            self.finished.push(file);
        }
        Ok(())
    }

    /// Makes the files durable and readable, and returns their IDs. This must happen before a
    /// manifest lists the tables that point to them.
    pub(super) fn publish(&mut self) -> Result<Vec<u64>, EngineError> {
        self.finish_file()?;
        let ids = self.finished.iter().map(|file| file.id).collect();
        for file in self.finished.drain(..) {
            file.set_obsolete(false);
            self.shared.set_blob_file(file.id, Some(file));
        }
        Ok(ids)
    }
}

fn create(shared: &LsmShared) -> Result<BlobWriter, EngineError> {
    let dir = shared.blob_dir();
    if shared.blob_files().is_empty() {
        std::fs::create_dir_all(&dir).map_err(|e| io_error("create", &dir, e))?;
        // Keeps older releases from opening the store, and makes the new directory durable.
        check::write_marker(&shared.dir_guard.dir)?;
    }
    // IDs are random, because a counter could reuse the ID of a deleted file after a restart, while
    // entries that await compaction still point to that file.
    BlobWriter::create(&dir, (RandomState::new().hash_one(()), 0))
}
