//! Immutable files of separated values (blobs). All integers are little-endian.
//!
//! ```text
//! file:    | record … | index | prefix … | trailer |
//! record:  | value, or an LZ4 block if that is shorter | xxh3-64, seeded with file ID + number |
//! index:   | offset: u32 | for each record, and for the end of the last one
//! prefix:  | first 8 bytes of the keys: u64 | records: u32 | their bytes: u32 |
//! trailer: | values' bytes: u64 | records: u32 | prefixes: u32 | xxh3-64 from the first prefix |
//! ```
//!
//! A pointer identifies a record by its number. A file can therefore be rewritten without its
//! garbage, as a new *generation*, and the pointers to it stay valid. Removed records are empty.

use super::check::{damaged, io_error};
use super::stored_value::BlobPointer;
use super::writeback::SYNC_BYTES;
use crate::disk::shown;
use crate::engine::{EngineError, VALUE_PREFIX_BYTES};
use bytes::{Buf, BufMut, Bytes};
use lsm_tree::{DescriptorTable, GlobalTableId};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

const CHECKSUM_BYTES: usize = 8;
const PREFIX_BYTES: usize = 16;
const TRAILER_BYTES: usize = 24;
/// The size of the buffers for sequential reads and writes.
const BUFFER_BYTES: usize = 128 << 10;
/// The number of bytes at the start of a value that determine whether it is worth compressing.
const SAMPLE_BYTES: usize = 32 << 10;
/// The extension of a file that is still being written.
pub(super) const INCOMPLETE: &str = "tmp";

/// Consecutive records whose keys start with the same eight bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct PrefixRun {
    pub(super) prefix: u64,
    records: u32,
    pub(super) bytes: u32,
}

/// One generation of a blob file.
pub(super) struct BlobFile {
    pub(super) id: u64,
    pub(super) generation: u64,
    pub(super) path: PathBuf,
    /// The number of records, including removed ones.
    pub(super) records: u32,
    /// The total uncompressed size of the values, in bytes.
    pub(super) value_bytes: u64,
    pub(super) file_bytes: u64,
    pub(super) prefixes: Vec<PrefixRun>,
    index_at: u64,
    /// The cache of open files, and this file's key in it.
    descriptors: (Arc<DescriptorTable>, GlobalTableId),
    /// Shared by all generations of the file.
    generations: Arc<()>,
    is_obsolete: AtomicBool,
}

fn path_of(dir: &Path, id: u64, generation: u64) -> PathBuf {
    dir.join(format!("{id:016x}-{generation}"))
}

/// The ID and generation in a file's name.
pub(super) fn parse_name(path: &Path) -> Option<(u64, u64)> {
    let (id, generation) = path.file_name()?.to_str()?.split_once('-')?;
    Some((u64::from_str_radix(id, 16).ok()?, generation.parse().ok()?))
}

fn seed(id: u64, number: u32) -> u64 {
    id.wrapping_add(number.into())
}

fn read_error(path: &Path, error: io::Error) -> EngineError {
    match error.kind() {
        io::ErrorKind::NotFound => damaged(path, "it is missing"),
        io::ErrorKind::UnexpectedEof => damaged(path, "it is too short"),
        _ => io_error("read", path, error),
    }
}

fn read_range(file: &File, path: &Path, range: Range<u64>) -> Result<Vec<u8>, EngineError> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start).map_err(|e| read_error(path, e))?;
    Ok(bytes)
}

impl BlobFile {
    /// Reads and verifies the trailer of a file.
    pub(super) fn open(
        dir: &Path,
        (id, generation): (u64, u64),
        descriptors: &Arc<DescriptorTable>,
    ) -> Result<BlobFile, EngineError> {
        // Copies of a store have the same file IDs, so these cannot serve as cache keys.
        static NEXT_KEY: AtomicU64 = AtomicU64::new(0);
        let path = path_of(dir, id, generation);
        let invalid = || damaged(&path, "its trailer is invalid");
        let file = File::open(&path).map_err(|e| read_error(&path, e))?;
        let file_bytes = file.metadata().map_err(|e| read_error(&path, e))?.len();
        let trailer_at = file_bytes.checked_sub(TRAILER_BYTES as u64).ok_or_else(invalid)?;
        let mut trailer = &read_range(&file, &path, trailer_at..file_bytes)?[..];
        let (value_bytes, records) = (trailer.get_u64_le(), trailer.get_u32_le());
        let prefixes_bytes = u64::from(trailer.get_u32_le()) * PREFIX_BYTES as u64;
        let prefixes_at = trailer_at.checked_sub(prefixes_bytes).ok_or_else(invalid)?;
        let index_at = prefixes_at.checked_sub(4 * (u64::from(records) + 1)).ok_or_else(invalid)?;
        let footer = read_range(&file, &path, prefixes_at..file_bytes - CHECKSUM_BYTES as u64)?;
        if xxh3_64_with_seed(&footer, id) != trailer.get_u64_le() {
            return Err(invalid());
        }
        let run = |mut it: &[u8]| PrefixRun {
            prefix: it.get_u64_le(),
            records: it.get_u32_le(),
            bytes: it.get_u32_le(),
        };
        let key = GlobalTableId::from((u64::MAX, NEXT_KEY.fetch_add(1, Ordering::Relaxed)));
        Ok(BlobFile {
            id,
            generation,
            path,
            records,
            value_bytes,
            file_bytes,
            prefixes: footer[..prefixes_bytes as usize].chunks(PREFIX_BYTES).map(run).collect(),
            index_at,
            descriptors: (descriptors.clone(), key),
            generations: Arc::default(),
            is_obsolete: AtomicBool::new(false),
        })
    }

    /// Whether an earlier generation of this file is still in use.
    pub(super) fn has_predecessor(&self) -> bool {
        1 < Arc::strong_count(&self.generations)
    }

    /// Sets whether the file is deleted when the last reference to it is dropped.
    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.is_obsolete.store(is_obsolete, Ordering::Release);
    }

    fn descriptor(&self) -> Result<Arc<File>, EngineError> {
        let (descriptors, key) = &self.descriptors;
        if let Some(file) = descriptors.access_for_blob_file(key) {
            return Ok(file);
        }
        let file = Arc::new(File::open(&self.path).map_err(|e| read_error(&self.path, e))?);
        descriptors.insert_for_blob_file(*key, file.clone());
        Ok(file)
    }

    fn invalid(&self, number: u32) -> EngineError {
        damaged(&self.path, &format!("record {number} is invalid"))
    }

    /// Decodes the byte range of a record from two index entries. `None` if it was removed.
    fn extent(&self, number: u32, mut entries: &[u8]) -> Result<Option<Range<u64>>, EngineError> {
        let (start, end) = (u64::from(entries.get_u32_le()), u64::from(entries.get_u32_le()));
        if self.index_at < end || start != end && end < start + CHECKSUM_BYTES as u64 {
            return Err(self.invalid(number));
        }
        Ok((start != end).then_some(start..end))
    }

    /// Reads and verifies a value. Returns `None` if its record was removed.
    pub(super) fn read(&self, pointer: &BlobPointer) -> Result<Option<Bytes>, EngineError> {
        let (file, number, len) = (self.descriptor()?, pointer.number, pointer.len as usize);
        let mut entries = [0; 8];
        let read = file.read_exact_at(&mut entries, self.index_at + 4 * u64::from(number));
        read.map_err(|e| read_error(&self.path, e))?;
        let Some(extent) = self.extent(number, &entries)? else { return Ok(None) };
        let mut value = read_range(&file, &self.path, extent)?;
        let (stored, mut checksum) = value.split_at(value.len() - CHECKSUM_BYTES);
        if xxh3_64_with_seed(stored, seed(self.id, number)) != checksum.get_u64_le() {
            return Err(self.invalid(number));
        }
        if stored.len() == len {
            value.truncate(len);
        } else {
            let decompressed = lz4_flex::block::decompress(stored, len).ok();
            value = decompressed.filter(|it| it.len() == len).ok_or_else(|| self.invalid(number))?;
        }
        value[..VALUE_PREFIX_BYTES].copy_from_slice(&pointer.prefix);
        Ok(Some(value.into()))
    }

    /// Verifies the checksums of all records.
    pub(super) fn verify(&self) -> Result<(), EngineError> {
        BlobFile::open(self.dir(), (self.id, self.generation), &self.descriptors.0)?;
        self.scan(&|_| true, None)
    }

    /// Fails if any of the selected records was removed.
    pub(super) fn check_has(&self, selects: &dyn Fn(u32) -> bool) -> Result<(), EngineError> {
        let index = self.index(&*self.descriptor()?)?;
        for number in (0..self.records).filter(|number| selects(*number)) {
            self.extent(number, &index[4 * number as usize..])?.ok_or_else(|| self.invalid(number))?;
        }
        Ok(())
    }

    fn index(&self, file: &File) -> Result<Vec<u8>, EngineError> {
        read_range(file, &self.path, self.index_at..self.index_at + 4 * (u64::from(self.records) + 1))
    }

    /// Durably writes the next generation, with the records that `keeps` selects. `value_bytes` is
    /// the total size of their values.
    pub(super) fn rewrite(
        &self,
        keeps: &dyn Fn(u32) -> bool,
        value_bytes: u64,
    ) -> Result<BlobFile, EngineError> {
        self.check_has(keeps)?;
        let mut writer = BlobWriter::create(self.dir(), (self.id, self.generation + 1))?;
        self.scan(keeps, Some(&mut writer))?;
        writer.value_bytes = value_bytes;
        let mut next = writer.finish(&self.descriptors.0)?;
        next.generations = self.generations.clone();
        Ok(next)
    }

    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Verifies the selected records, and copies them if there is a writer. Uses a fixed amount of
    /// memory, however large the values are.
    fn scan(
        &self,
        selects: &dyn Fn(u32) -> bool,
        mut copy: Option<&mut BlobWriter>,
    ) -> Result<(), EngineError> {
        let file = File::open(&self.path).map_err(|e| read_error(&self.path, e))?;
        let index = self.index(&file)?;
        let prefixes =
            self.prefixes.iter().flat_map(|run| std::iter::repeat_n(run.prefix, run.records as usize));
        for (number, prefix) in (0..self.records).zip(prefixes) {
            let extent = self.extent(number, &index[4 * number as usize..])?;
            if let Some(Range { mut start, end }) = extent.filter(|_| selects(number)) {
                let mut hasher = Xxh3::with_seed(seed(self.id, number));
                while start < end {
                    let is_last = end - start <= (BUFFER_BYTES + CHECKSUM_BYTES) as u64;
                    let next = if is_last { end } else { start + BUFFER_BYTES as u64 };
                    let piece = read_range(&file, &self.path, start..next)?;
                    let (stored, mut checksum) =
                        piece.split_at(piece.len() - if is_last { CHECKSUM_BYTES } else { 0 });
                    hasher.update(stored);
                    if is_last && hasher.digest() != checksum.get_u64_le() {
                        return Err(self.invalid(number));
                    }
                    copy.iter_mut().try_for_each(|copy| copy.write(&piece))?;
                    start = next;
                }
            }
            copy.iter_mut().for_each(|copy| copy.end_record(prefix));
        }
        Ok(())
    }
}

impl Drop for BlobFile {
    fn drop(&mut self) {
        self.descriptors.0.remove_for_blob_file(&self.descriptors.1);
        if self.is_obsolete.load(Ordering::Acquire) {
            remove(&self.path);
        }
    }
}

/// Removes a file that is not needed. After a failure, the file is found again at the next start.
pub(super) fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, file = shown(path), "cannot remove an obsolete blob file");
    }
}

/// Writes a blob file. The file is deleted unless it is finished.
pub(super) struct BlobWriter {
    dir: PathBuf,
    /// The ID and the generation.
    name: (u64, u64),
    path: PathBuf,
    out: BufWriter<File>,
    pub(super) written: u32,
    unsynced: usize,
    /// The number of bytes between two syncs.
    pub(super) sync_bytes: usize,
    offsets: Vec<u32>,
    prefixes: Vec<PrefixRun>,
    value_bytes: u64,
    /// The number of consecutive small values that were stored uncompressed.
    incompressible: u32,
}

impl BlobWriter {
    pub(super) fn create(dir: &Path, name: (u64, u64)) -> Result<BlobWriter, EngineError> {
        let path = path_of(dir, name.0, name.1).with_extension(INCOMPLETE);
        let file = File::create(&path).map_err(|e| io_error("create", &path, e))?;
        Ok(BlobWriter {
            dir: dir.to_owned(),
            name,
            path,
            out: BufWriter::with_capacity(BUFFER_BYTES, file),
            written: 0,
            unsynced: 0,
            sync_bytes: SYNC_BYTES,
            offsets: vec![0],
            prefixes: Vec::new(),
            value_bytes: 0,
            incompressible: 0,
        })
    }

    /// Appends a value of at least [`VALUE_PREFIX_BYTES`] bytes.
    pub(super) fn add(&mut self, key_prefix: u64, value: &[u8]) -> Result<BlobPointer, EngineError> {
        let number = self.offsets.len() as u32 - 1;
        let compressed = self.compress(value);
        let stored = compressed.as_deref().unwrap_or(value);
        self.write(stored)?;
        self.write(&xxh3_64_with_seed(stored, seed(self.name.0, number)).to_le_bytes())?;
        self.end_record(key_prefix);
        self.value_bytes += value.len() as u64;
        let prefix = std::array::from_fn(|at| value[at]);
        Ok(BlobPointer { prefix, file: self.name.0, number, len: value.len() as u32 })
    }

    /// Compresses a value if that saves an eighth. In a series of incompressible values, only every
    /// sixteenth is tried.
    fn compress(&mut self, value: &[u8]) -> Option<Vec<u8>> {
        let attempt = |bytes: &[u8]| {
            Some(lz4_flex::block::compress(bytes)).filter(|it| it.len() <= bytes.len() / 8 * 7)
        };
        if SAMPLE_BYTES < value.len() {
            return attempt(&value[..SAMPLE_BYTES]).and_then(|_| attempt(value));
        }
        let tries = self.incompressible < 16 || self.incompressible.is_multiple_of(16);
        let compressed = tries.then(|| attempt(value)).flatten();
        self.incompressible = if compressed.is_some() { 0 } else { self.incompressible + 1 };
        compressed
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), EngineError> {
        for piece in bytes.chunks(BUFFER_BYTES) {
            self.out.write_all(piece).map_err(|e| io_error("write", &self.path, e))?;
            self.written += piece.len() as u32;
            self.unsynced += piece.len();
            if self.sync_bytes <= self.unsynced {
                self.sync()?;
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), EngineError> {
        self.unsynced = 0;
        let synced = self.out.flush().and_then(|()| self.out.get_ref().sync_data());
        synced.map_err(|e| io_error("write", &self.path, e))
    }

    fn end_record(&mut self, prefix: u64) {
        let bytes = self.written - self.offsets[self.offsets.len() - 1];
        self.offsets.push(self.written);
        match self.prefixes.last_mut().filter(|run| run.prefix == prefix) {
            Some(run) => *run = PrefixRun { prefix, records: run.records + 1, bytes: run.bytes + bytes },
            None => self.prefixes.push(PrefixRun { prefix, records: 1, bytes }),
        }
    }

    /// Makes the file durable under its final name.
    pub(super) fn finish(mut self, descriptors: &Arc<DescriptorTable>) -> Result<BlobFile, EngineError> {
        let mut tail: Vec<u8> = self.offsets.iter().flat_map(|offset| offset.to_le_bytes()).collect();
        let footer_at = tail.len();
        for run in &self.prefixes {
            tail.put_u64_le(run.prefix);
            tail.put_u32_le(run.records);
            tail.put_u32_le(run.bytes);
        }
        tail.put_u64_le(self.value_bytes);
        tail.put_u32_le(self.offsets.len() as u32 - 1);
        tail.put_u32_le(self.prefixes.len() as u32);
        tail.put_u64_le(xxh3_64_with_seed(&tail[footer_at..], self.name.0));
        self.write(&tail)?;
        self.sync()?;
        let path = self.path.with_extension("");
        let renamed = std::fs::rename(&self.path, &path).and_then(|()| File::open(&self.dir)?.sync_all());
        let opened = renamed.map_err(|e| io_error("create", &path, e));
        opened.and_then(|()| BlobFile::open(&self.dir, self.name, descriptors)).inspect_err(|_| remove(&path))
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        remove(&self.path);
    }
}
