//! The encoding of ownership steps in an entry. All integers are little-endian. A slice is | number
//! u32 | number of slices u32 |.
//!
//! ```text
//! kind 1: StartImport   | slice | from u64 | epoch u64 |
//! kind 2: ImportRows    | epoch u64 | settled u64 | more u8 | next: length u32, bytes
//!                       | rows u64 | chunk: length u32, bytes |
//! kind 3: ImportChanges | epoch u64 | items: length u32, bytes |
//! kind 4: Open          | epoch u64 |
//! kind 5: CancelImport  | epoch u64 |
//! kind 6: StartExport   | slice | to u64 | epoch u64 |
//! kind 7: Freeze        | slice | to u64 | epoch u64 |
//! kind 8: CancelExport  | slice | to u64 | epoch u64 |
//! ```

use super::{EntryError, Reader};
use crate::rules::ownership::{OwnershipStep, put_slice};
use bytes::{BufMut, Bytes, BytesMut};
use skein_model::{RaftGroupId, Slice, TxClock};

pub(super) fn encode(out: &mut BytesMut, step: &OwnershipStep) {
    let about = |out: &mut BytesMut, kind: u8, slice: &Slice, other: &RaftGroupId, epoch: &u64| {
        out.put_u8(kind);
        put_slice(out, *slice);
        out.put_u64_le(other.0);
        out.put_u64_le(*epoch);
    };
    match step {
        OwnershipStep::StartImport { slice, from, epoch } => about(out, 1, slice, from, epoch),
        OwnershipStep::ImportRows { epoch, settled, next, rows, chunk } => {
            out.reserve(chunk.len() + 64);
            out.put_u8(2);
            out.put_u64_le(*epoch);
            out.put_u64_le(settled.0);
            out.put_u8(u8::from(next.is_some()));
            put_bytes(out, next.as_deref().unwrap_or_default());
            out.put_u64_le(*rows);
            put_bytes(out, chunk);
        }
        OwnershipStep::ImportChanges { epoch, items } => {
            out.put_u8(3);
            out.put_u64_le(*epoch);
            put_bytes(out, items);
        }
        OwnershipStep::Open { epoch } => {
            out.put_u8(4);
            out.put_u64_le(*epoch);
        }
        OwnershipStep::CancelImport { epoch } => {
            out.put_u8(5);
            out.put_u64_le(*epoch);
        }
        OwnershipStep::StartExport { slice, to, epoch } => about(out, 6, slice, to, epoch),
        OwnershipStep::Freeze { slice, to, epoch } => about(out, 7, slice, to, epoch),
        OwnershipStep::CancelExport { slice, to, epoch } => about(out, 8, slice, to, epoch),
    }
}

pub(super) fn decode(r: &mut Reader) -> Result<OwnershipStep, EntryError> {
    let kind = r.u8("ownership step")?;
    Ok(match kind {
        1 | 6 | 7 | 8 => {
            let (number, count) = (r.u32("slice")?, r.u32("slices")?);
            let slice =
                Slice::try_from((number, count)).map_err(|_| EntryError::Malformed { what: "slice" })?;
            let other = RaftGroupId(r.u64("group")?);
            let epoch = r.u64("epoch")?;
            match kind {
                1 => OwnershipStep::StartImport { slice, from: other, epoch },
                6 => OwnershipStep::StartExport { slice, to: other, epoch },
                7 => OwnershipStep::Freeze { slice, to: other, epoch },
                _ => OwnershipStep::CancelExport { slice, to: other, epoch },
            }
        }
        2 => {
            let epoch = r.u64("epoch")?;
            let settled = TxClock(r.u64("settled")?);
            let goes_on = r.u8("continuation flag")?;
            let next = bytes(r, "next")?;
            let next = match (goes_on, next.is_empty()) {
                (0, true) => None,
                (1, false) => Some(next),
                _ => return Err(EntryError::Malformed { what: "continuation flag" }),
            };
            OwnershipStep::ImportRows {
                epoch,
                settled,
                next,
                rows: r.u64("rows")?,
                chunk: bytes(r, "chunk")?,
            }
        }
        3 => OwnershipStep::ImportChanges { epoch: r.u64("epoch")?, items: bytes(r, "items")? },
        4 => OwnershipStep::Open { epoch: r.u64("epoch")? },
        5 => OwnershipStep::CancelImport { epoch: r.u64("epoch")? },
        _ => return Err(EntryError::Malformed { what: "ownership step" }),
    })
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn bytes(r: &mut Reader, what: &'static str) -> Result<Bytes, EntryError> {
    let length = r.u32(what)? as usize;
    r.bytes(length, usize::MAX, what)
}
