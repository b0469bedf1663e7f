//! Large values: a manifest in the row, and chunks in a hidden table.
//! `crates/features/values/README.md` describes the design.

use crate::partition::PARTITIONED_IDS;
use crate::system_tables::{FIRST_CHUNKS, FIRST_PARTITIONED_CHUNKS};
use crate::{ContentType, TableId, TxClock, Value};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The size of every chunk in an upload except the last.
pub const CHUNK_BYTES: usize = 1 << 20;
/// The maximum size of a large value.
pub const LARGE_BYTES_MAX: u64 = 16 << 30;
/// The exclusive upper bound on the IDs of unpartitioned tables that can store large values.
pub const TABLE_IDS_END: u64 = 1 << 30;

impl TableId {
    /// The hidden table that stores the chunks of this table's large values, or `None` if this
    /// table cannot store large values.
    pub fn chunks(self) -> Option<TableId> {
        match self.separator() {
            Some(_) => Some(TableId(self.0 + PARTITIONED_IDS)),
            None => (self.0 < TABLE_IDS_END).then(|| TableId(FIRST_CHUNKS.0 + self.0)),
        }
    }

    /// The inverse of [`TableId::chunks`].
    pub fn owner_of_chunks(self) -> Option<TableId> {
        if (FIRST_PARTITIONED_CHUNKS..FIRST_CHUNKS).contains(&self) {
            return Some(TableId(self.0 - PARTITIONED_IDS));
        }
        self.0.checked_sub(FIRST_CHUNKS.0).filter(|id| *id < TABLE_IDS_END).map(TableId)
    }
}

/// Identifies an upload: a sequence of chunks that were written together. The high bits are a
/// timestamp.
pub type UploadId = u128;

/// When an upload began, given the timestamp of a version of its record.
pub fn upload_began(id: UploadId, recorded: TxClock) -> TxClock {
    recorded.min(TxClock((id >> 64) as u64))
}

/// A contiguous byte range within an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// The upload.
    pub upload: UploadId,
    /// The byte offsets in the upload. The range is not empty.
    pub bytes: Range<u64>,
}

impl Extent {
    /// The size of the extent, in bytes.
    pub fn size(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    /// The numbers of the chunks that contain the extent.
    pub fn chunks(&self) -> Range<u32> {
        (self.bytes.start / CHUNK_BYTES as u64) as u32..self.bytes.end.div_ceil(CHUNK_BYTES as u64) as u32
    }
}

/// The ordered list of extents that make up a large value.
///
/// `| { upload u128 be | start u64 be | end u64 be } … |`
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LargeManifest(pub Vec<Extent>);

impl LargeManifest {
    /// The manifest in a value; `None` if the value is not large, or is malformed.
    pub fn of(value: &Value) -> Option<LargeManifest> {
        let ContentType::Large(_) = value.content_type else { return None };
        let (mut rest, mut extents) = (&value.bytes[..], Vec::new());
        while !rest.is_empty() {
            let upload = rest.try_get_u128().ok()?;
            let bytes = rest.try_get_u64().ok()?..rest.try_get_u64().ok()?;
            if bytes.is_empty() || LARGE_BYTES_MAX < bytes.end {
                return None;
            }
            extents.push(Extent { upload, bytes });
        }
        Some(LargeManifest(extents)).filter(|manifest| (1..=LARGE_BYTES_MAX).contains(&manifest.size()))
    }

    /// Encodes the manifest as the value to store in the row.
    pub fn into_value(self, media_type: Arc<str>) -> Value {
        let mut out = Vec::with_capacity(32 * self.0.len());
        for Extent { upload, bytes } in self.0 {
            out.put_u128(upload);
            out.put_u64(bytes.start);
            out.put_u64(bytes.end);
        }
        Value { content_type: ContentType::Large(media_type), bytes: out.into() }
    }

    /// The size of the value in bytes.
    pub fn size(&self) -> u64 {
        self.0.iter().map(Extent::size).sum()
    }

    /// The manifest of a byte range of the value. The range is truncated at the end of the value.
    pub fn slice(&self, range: Range<u64>) -> LargeManifest {
        let mut offset = 0;
        let within = |extent: &Extent| {
            let place = |at: u64| extent.bytes.start + at.saturating_sub(offset).min(extent.size());
            let bytes = place(range.start)..place(range.end);
            offset += extent.size();
            (!bytes.is_empty()).then_some(Extent { upload: extent.upload, bytes })
        };
        LargeManifest(self.0.iter().filter_map(within).collect())
    }

    /// The chunk numbers referenced by the manifest, grouped by upload.
    pub fn chunks(&self) -> BTreeMap<UploadId, BTreeSet<u32>> {
        let mut chunks = BTreeMap::<_, BTreeSet<_>>::new();
        self.0.iter().for_each(|extent| chunks.entry(extent.upload).or_default().extend(extent.chunks()));
        chunks
    }
}

impl Value {
    /// The size of a large value in bytes; `None` for a value that is stored inline in its row.
    pub fn large_size(&self) -> Option<u64> {
        let is_large = matches!(self.content_type, ContentType::Large(_));
        is_large.then(|| LargeManifest::of(self).map_or(0, |manifest| manifest.size()))
    }
}

/// A chunk of a large value in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedChunk {
    /// The row key.
    pub key: Bytes,
    /// The upload that the chunk belongs to.
    pub upload: UploadId,
    /// The chunk number within the upload.
    pub number: u32,
    /// The chunk data.
    pub bytes: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system_tables::MARKERS;
    use proptest::prelude::*;

    #[test]
    fn only_low_ids_have_chunks_and_no_two_share_them() {
        for id in [0, 0x1000, TABLE_IDS_END - 1, TableId::partitioned(b'/', 5).unwrap().0].map(TableId) {
            let chunks = id.chunks().unwrap();
            assert!(chunks.is_reserved() && chunks.owner_of_chunks() == Some(id));
        }
        assert_eq!([TableId(TABLE_IDS_END).chunks(), MARKERS.owner_of_chunks()], [None; 2]);
        assert_eq!(TableId(FIRST_CHUNKS.0 + TABLE_IDS_END).owner_of_chunks(), None);
    }

    proptest! {
        #[test]
        fn a_slice_has_the_bytes_of_its_range(
            extents in prop::collection::vec((0..3u128, 0..9u64, 1..9u64), 1..6), start in 0..50u64, end in 0..50u64,
        ) {
            let extent = |(upload, start, size)| Extent { upload, bytes: start..start + size };
            let manifest = LargeManifest(extents.into_iter().map(extent).collect());
            let bytes = |it: &LargeManifest| {
                Vec::from_iter(it.0.iter().flat_map(|it| it.bytes.clone().map(|at| (it.upload, at))))
            };
            let expected = bytes(&manifest).into_iter().take(end as usize).skip(start as usize);
            prop_assert_eq!(bytes(&manifest.slice(start..end)), Vec::from_iter(expected));
            prop_assert_eq!(LargeManifest::of(&manifest.clone().into_value("a/b".into())), Some(manifest));
        }
    }
}
