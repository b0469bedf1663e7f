//! A consistent read snapshot of all keyspaces. It consists of the buffered entries below a
//! sequence number, and the tables that existed when the snapshot was taken.
//!
//! A view holds its own references to the tables, so compactions need not preserve the entries that
//! it reads. Replaced tables are deleted immediately unless a view still holds them.

use super::blobs::BlobFiles;
use super::buffer::Buffer;
use super::image::Tables;
use super::merge::{Merge, of_buffers};
use super::stored_value::BlobPointer;
use super::{LsmShared, lock};
use crate::engine::{EngineError, Keyspace, NeedsValue, PartialEntry, PartialRange, View, is_empty_range};
use bytes::Bytes;
use lsm_tree::SeqNo;
use skein_model::Order;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) struct LsmView {
    shared: Arc<LsmShared>,
    seqno: SeqNo,
    /// Range reads may omit entries below this sequence number.
    first: SeqNo,
    /// The non-empty buffers (newest first) and the tables, indexed by [`Keyspace::slot`].
    parts: [(Vec<Arc<Buffer>>, Arc<Tables>); 4],
    blobs: Arc<BlobFiles>,
}

impl LsmView {
    /// A view of the current state.
    pub(super) fn of(shared: &Arc<LsmShared>, first: SeqNo) -> LsmView {
        // Buffers cannot be frozen while this lock is held, so the captured tables contain only
        // writes that precede the sequence number read below.
        let mut views = lock(&shared.views);
        let mut parts = Keyspace::ALL.map(|keyspace| shared.images[keyspace.slot()].all());
        let seqno = shared.visible.load(Ordering::Acquire);
        let blobs = shared.blob_files();
        *views += 1;
        drop(views);
        // Drop the buffers that have no relevant entries. Do this only after reading the sequence
        // number, because a batch that the view must include may have only just been added to a
        // buffer.
        parts.iter_mut().for_each(|(buffers, _)| buffers.retain(|buffer| buffer.reaches(first)));
        LsmView { shared: shared.clone(), seqno, first, parts, blobs }
    }
}

impl Drop for LsmView {
    fn drop(&mut self) {
        *lock(&self.shared.views) -= 1;
    }
}

impl View for LsmView {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let (buffers, tables) = &self.parts[keyspace.slot()];
        let stored = match buffers.iter().find_map(|buffer| buffer.get(key, self.seqno)) {
            Some(stored) => stored,
            None => tables.get(key).map_err(|e| self.shared.read_error(keyspace, e))?,
        };
        stored.map_or(Ok(None), |stored| self.shared.resolve(&self.blobs, keyspace, key, stored))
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
        let (buffers, tables) = &self.parts[keyspace.slot()];
        let stored = match order {
            Order::Ascending if self.first != 0 => tables.recent(self.first, from, to),
            _ => tables.range(order, from, to),
        };
        let all = match buffers.is_empty() {
            true => stored,
            false => Box::new(Merge::new(
                order,
                of_buffers(buffers, order, from, to, self.first..self.seqno).chain([stored]),
            )),
        };
        Box::new(all.filter_map(move |entry| match entry {
            Ok(entry) => {
                let (key, stored) = (entry.key, entry.value?);
                if let Some(pointer) =
                    BlobPointer::decode(&stored).filter(|it| !needs_value(&key, it.value_prefix()))
                {
                    let value = Bytes::copy_from_slice(&pointer.prefix);
                    return Some(Ok(PartialEntry { key, value, len: pointer.len as usize }));
                }
                let value = self.shared.resolve(&self.blobs, keyspace, &key, stored).transpose()?;
                Some(value.map(|value| PartialEntry { key, len: value.len(), value }))
            }
            Err(e) => Some(Err(self.shared.read_error(keyspace, e))),
        }))
    }
}
