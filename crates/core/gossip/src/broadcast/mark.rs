//! The hash of a broadcast's content, which is part of its ID.

use super::{Channel, MessageId};
use crate::wire::{DecodeError, Reader, Writer};
use aws_lc_rs::digest::{Context, SHA256};

/// A truncated SHA-256 hash of a broadcast's origin, incarnation, sequence number, channel and
/// payload.
///
/// A forged broadcast with the same sequence number has a different ID, so it cannot displace the
/// genuine broadcast. Finding a collision takes 2⁴⁷ attempts on average, while a broadcast is in
/// flight for only seconds. The hash is not a signature: any peer can forge new broadcasts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mark(pub [u8; Mark::BYTES]);

impl Mark {
    /// The length of a mark, in bytes.
    pub const BYTES: usize = 6;

    /// Computes a broadcast's mark. The mark in `id` is ignored.
    pub(super) fn of(id: MessageId, channel: Channel, payload: &[u8]) -> Self {
        let mut context = Context::new(&SHA256);
        let mut head = [0; 21];
        head[0] = channel as u8;
        head[1..9].copy_from_slice(&id.origin.0.to_le_bytes());
        head[9..17].copy_from_slice(&id.incarnation.to_le_bytes());
        head[17..].copy_from_slice(&id.seq.to_le_bytes());
        context.update(&head);
        context.update(payload);
        let digest = context.finish();
        Self(digest.as_ref().first_chunk().copied().unwrap_or_default())
    }

    pub(crate) fn write(self, writer: &mut Writer) {
        writer.raw(&self.0);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array("the mark of a broadcast").map(Self)
    }
}
