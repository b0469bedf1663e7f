//! Limits on the memory and the work of one request.

use super::error::{Error, Result, code};
use bytes::Bytes;
use skein_cell::{MemoryBudget, Permit};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size limit for a response that the writer assembles, and the lowest limit for any other.
const BYTES_MAX: usize = 16 << 20;

/// The size of a response so far. The default enforces a size limit, but reserves no memory.
#[derive(Default)]
pub struct ResponseBudget {
    bytes: usize,
    /// The reservation, and the size of the budget from which it is taken.
    reserved: Option<(Permit, usize)>,
}

impl ResponseBudget {
    /// A budget that reserves memory from a user's share.
    pub(crate) fn new(memory: &MemoryBudget) -> Result<ResponseBudget> {
        let permit = memory.try_reserve_for_answer(0).ok_or(Error::TOO_MANY_REQUESTS)?;
        Ok(ResponseBudget { bytes: 0, reserved: Some((permit, memory.limit())) })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        let total = self.bytes + bytes;
        let max = self.reserved.as_ref().map_or(0, |(_, limit)| limit / 4).max(BYTES_MAX);
        if max < total {
            let text = format!("the response would exceed {} MiB; request fewer keys at a time", max >> 20);
            return Err(Error::new(code::RESOURCE_EXHAUSTED, &text));
        }
        // The encoded response is a second copy.
        if self.reserved.as_mut().is_some_and(|(permit, _)| !permit.try_cover(2 * total)) {
            return Err(Error::TOO_MANY_REQUESTS);
        }
        self.bytes = total;
        Ok(())
    }

    pub(crate) fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    /// Keeps memory reserved for the encoded response until it has been sent.
    pub(crate) fn hold(self, encoded: Bytes) -> Result<Bytes> {
        /// The charge for a connection or stream covers a response of this size.
        const FREE_BYTES: usize = 4 << 10;
        let Some((mut permit, _)) = self.reserved.filter(|_| FREE_BYTES < encoded.len()) else {
            return Ok(encoded);
        };
        if !permit.try_cover(encoded.len()) {
            return Err(Error::new(
                code::UNAVAILABLE,
                "the request ran, but there is no memory for its response",
            ));
        }
        Ok(permit.hold(encoded))
    }
}

/// The reads of one write request, in keys. They are limited because all other writes wait for
/// them.
#[derive(Default)]
pub(crate) struct ReadBudget(AtomicUsize);

impl ReadBudget {
    const KEYS_MAX: usize = 100_000;
    /// The cost of starting a scan.
    pub(crate) const SCAN: usize = 250;

    /// The cost of a key with a value of this length.
    pub(crate) fn of_value(bytes: usize) -> usize {
        1 + bytes / 4096
    }

    pub(crate) fn charge(&self, keys: usize) -> Result<()> {
        if ReadBudget::KEYS_MAX < self.0.fetch_add(keys, Ordering::Relaxed) + keys {
            let text =
                "the request reads too much for a write; use fewer or smaller ranges, or a separate Range";
            return Err(Error::new(code::RESOURCE_EXHAUSTED, text));
        }
        Ok(())
    }
}
