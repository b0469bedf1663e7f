//! Size accounting by key prefix. A file with a single prefix is attributed entirely to that
//! prefix. A file with several prefixes is read once, and its size is divided in proportion to its
//! entries.

use super::{LsmShared, lock};
use crate::engine::Keyspace;
use lsm_tree::{SeqNo, Table};
use std::collections::BTreeMap;
use std::ops::Bound;

/// Maps each eight-byte key prefix, as a big-endian integer, to a size in bytes.
pub(super) type PrefixSizes = BTreeMap<u64, u64>;

pub(super) fn prefix(key: &[u8]) -> u64 {
    key.first_chunk().map_or(0, |prefix| u64::from_be_bytes(*prefix))
}

impl LsmShared {
    /// See [`Engine::bytes_by_prefix`](crate::engine::Engine::bytes_by_prefix).
    pub(super) fn bytes_by_prefix(&self, keyspace: Keyspace) -> lsm_tree::Result<PrefixSizes> {
        let mut sizes = PrefixSizes::new();
        let (buffers, tables) = self.images[keyspace.slot()].all();
        for entry in buffers.iter().flat_map(|it| it.range(Bound::Unbounded, Bound::Unbounded, SeqNo::MAX)) {
            let bytes = entry.key.len() + entry.value.map_or(0, |value| value.len());
            *sizes.entry(prefix(&entry.key)).or_default() += bytes as u64;
        }
        if keyspace == Keyspace::Head {
            for run in self.blob_files().values().flat_map(|file| &file.prefixes) {
                *sizes.entry(run.prefix).or_default() += u64::from(run.bytes);
            }
        }
        // Files are immutable, so their sizes are cached until they are deleted.
        let known = &mut lock(&self.prefix_sizes)[keyspace.slot()];
        let mut before = std::mem::take(known);
        for file in tables.runs.iter().flatten() {
            let of_file = before.remove(&file.id()).map_or_else(|| sizes_of(file), Ok)?;
            of_file.iter().for_each(|(prefix, bytes)| *sizes.entry(*prefix).or_default() += bytes);
            known.insert(file.id(), of_file);
        }
        Ok(sizes)
    }
}

fn sizes_of(file: &Table) -> lsm_tree::Result<PrefixSizes> {
    let (keys, file_bytes) = (&file.metadata.key_range, file.metadata.file_size);
    if prefix(keys.min()) == prefix(keys.max()) {
        return Ok([(prefix(keys.min()), file_bytes)].into());
    }
    let mut sizes = PrefixSizes::new();
    for entry in file.scan()? {
        let entry = entry?;
        *sizes.entry(prefix(&entry.key.user_key)).or_default() +=
            (entry.key.user_key.len() + entry.value.len()) as u64;
    }
    let scale = file_bytes as f64 / sizes.values().sum::<u64>().max(1) as f64;
    sizes.values_mut().for_each(|bytes| *bytes = (*bytes as f64 * scale) as u64);
    Ok(sizes)
}
