//! Counts the memory of a watch. A pass over the history holds several rows before it returns one,
//! so large rows count from the moment they are read until their last reference is dropped.

use crate::cell::scans::merge::{Chunk, RowSource};
use crate::peer::memory::Permit;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_cohort::RequestError;
use skein_model::locked;
use skein_storage::rows::{ChunkBudget, ScanPosition};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Smaller values are covered by the fixed reservation of a watch.
const COUNTED_BYTES_MIN: usize = 128 << 10;

/// The memory of one watch. Clones share it. Without a permit, everything fits.
#[derive(Clone, Default)]
pub(super) struct WatchMeter(Arc<Mutex<MeterState>>);

#[derive(Default)]
struct MeterState {
    permit: Option<Permit>,
    /// The large values that are in memory.
    values_bytes: usize,
    /// What the watch's consumer needs.
    consumer_bytes: usize,
}

impl MeterState {
    fn try_cover(&mut self, values_bytes: usize, consumer_bytes: usize) -> bool {
        let fits = self.permit.as_mut().is_none_or(|it| it.try_cover(values_bytes + consumer_bytes));
        if fits {
            (self.values_bytes, self.consumer_bytes) = (values_bytes, consumer_bytes);
        }
        fits
    }
}

impl WatchMeter {
    pub(super) fn set_permit(&self, permit: Permit) {
        let mut state = locked(&self.0);
        state.consumer_bytes = permit.bytes();
        state.permit = Some(permit);
    }

    pub(super) fn try_cover_consumer(&self, bytes: usize) -> bool {
        let state = &mut *locked(&self.0);
        state.try_cover(state.values_bytes, bytes)
    }

    /// Returns the same bytes, which count until they are dropped. `None` if they do not fit.
    fn count(&self, bytes: Bytes) -> Option<Bytes> {
        let state = &mut *locked(&self.0);
        let fits = state.try_cover(state.values_bytes + bytes.len(), state.consumer_bytes);
        fits.then(|| Bytes::from_owner(CountedValue { bytes, meter: self.clone() }))
    }
}

struct CountedValue {
    bytes: Bytes,
    meter: WatchMeter,
}

impl AsRef<[u8]> for CountedValue {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedValue {
    fn drop(&mut self) {
        let state = &mut *locked(&self.meter.0);
        state.values_bytes -= self.bytes.len();
        state.try_cover(state.values_bytes, state.consumer_bytes);
    }
}

/// A source whose large values count on a meter.
pub(super) struct MeteredRows<S> {
    pub(super) source: S,
    pub(super) meter: WatchMeter,
}

impl<S: RowSource> RowSource for MeteredRows<S> {
    fn chunk(
        &self,
        from: ScanPosition,
        budget: ChunkBudget,
    ) -> BoxFuture<'static, Result<Chunk, RequestError>> {
        let (chunk, meter) = (self.source.chunk(from, budget), self.meter.clone());
        Box::pin(async move {
            let (mut rows, next) = chunk.await?;
            let values = rows.iter_mut().filter_map(|row| row.value.as_mut());
            for value in values.filter(|value| COUNTED_BYTES_MIN <= value.bytes.len()) {
                value.bytes = meter.count(value.bytes.clone()).ok_or_else(|| RequestError::Overloaded {
                    detail: "there is no request memory for the next rows of the watch".into(),
                    retry_after: Duration::from_secs(1),
                })?;
            }
            Ok((rows, next))
        })
    }
}
