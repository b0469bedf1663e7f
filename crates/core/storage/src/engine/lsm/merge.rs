//! A k-way merge iterator over sorted sources, in which the newest entry of each key wins.

use super::buffer::{Buffer, BufferEntry};
use lsm_tree::SeqNo;
use skein_model::Order;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// Yields entries in key order, without duplicate keys, or a read error.
pub(super) type Source<'a> = Box<dyn Iterator<Item = lsm_tree::Result<BufferEntry>> + Send + 'a>;

/// Merges sources that are ordered newest first. If several sources contain a key, only the entry
/// from the first source is returned.
pub(super) struct Merge<'a> {
    order: Order,
    sources: Vec<Head<'a>>,
}

struct Head<'a> {
    /// The next entry, if it was already read from `rest`.
    next: Option<BufferEntry>,
    rest: Source<'a>,
}

impl<'a> Merge<'a> {
    pub(super) fn new(order: Order, sources: impl IntoIterator<Item = Source<'a>>) -> Merge<'a> {
        Merge { order, sources: sources.into_iter().map(|rest| Head { next: None, rest }).collect() }
    }
}

/// Creates sources that yield the buffers' entries between two bounds.
pub(super) fn of_buffers<'a>(
    buffers: &[Arc<Buffer>],
    order: Order,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
    seqnos: std::ops::Range<SeqNo>,
) -> impl Iterator<Item = Source<'a>> {
    buffers.iter().map(move |buffer| -> Source<'a> {
        Box::new(buffer.range_in(order, from, to, seqnos.clone()).map(Ok))
    })
}

impl Iterator for Merge<'_> {
    type Item = lsm_tree::Result<BufferEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut ended = false;
        for source in &mut self.sources {
            if source.next.is_none() {
                source.next = match source.rest.next().transpose() {
                    Ok(next) => next,
                    Err(e) => return Some(Err(e)),
                };
                ended |= source.next.is_none();
            }
        }
        if ended {
            self.sources.retain(|source| source.next.is_some());
        }
        let (first, rest) = self.sources.split_first_mut()?;
        let mut first = &mut first.next;
        for Head { next, .. } in rest {
            let (Some(a), Some(b)) = (&*first, &*next) else { continue };
            match self.order.compare(&b.key, &a.key) {
                Ordering::Less => first = next,
                // Discard `next`, which is an older entry for the same key.
                Ordering::Equal => *next = None,
                Ordering::Greater => {}
            }
        }
        first.take().map(Ok)
    }
}
