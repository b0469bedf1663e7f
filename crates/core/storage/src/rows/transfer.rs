//! Snapshot transfer of a whole store to another replica: [`Export`] reads a consistent view in
//! chunks, and [`Import`] writes them to an empty engine.
//!
//! Entries are sent in their stored encoding and in ascending key order, one keyspace at a time
//! with `Meta` last. Entries that are eligible for garbage collection are omitted, so replicas that
//! compacted at different times export the same data. The chunks use the format in `rows/chunk.rs`.
//! Their series ID is the xxh3-64 hash of the `Meta` entries, so identical stores produce the same
//! ID.

mod export;
mod import;

pub(super) use export::is_left_behind;
pub use export::{Export, ExportChunk};
pub use import::{Import, ImportError, Imported};

use super::chunk::KEYSPACES;
use crate::engine::Keyspace;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The position at which an export resumes. Defaults to the beginning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExportPosition {
    /// The number of the next chunk.
    number: u64,
    /// The current keyspace, as an index into [`KEYSPACES`].
    step: u8,
    /// The last key read from the current keyspace, or empty if there is none.
    after: Bytes,
}

impl ExportPosition {
    /// Encodes the position, to be sent to the peer that has the [`Export`]: `| number: u64 | step:
    /// u8 | key |`
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(9 + self.after.len());
        out.put_u64_le(self.number);
        out.put_u8(self.step);
        out.put_slice(&self.after);
        out.freeze()
    }

    /// Decodes a position; `None` if it is malformed.
    pub fn decode(encoded: &[u8]) -> Option<ExportPosition> {
        let mut rest = encoded;
        let number = rest.try_get_u64_le().ok()?;
        let step = rest.try_get_u8().ok().filter(|step| usize::from(*step) < KEYSPACES.len())?;
        Some(ExportPosition { number, step, after: Bytes::copy_from_slice(rest) })
    }

    fn keyspace(&self) -> Keyspace {
        KEYSPACES[usize::from(self.step)]
    }
}
