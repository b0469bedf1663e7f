//! Memory accounting for scans and watches. A merge buffers rows from every cohort before returning
//! any, so large values are charged from when they are read until their last reference is dropped.

use bytes::Bytes;
use skein_cohort::RequestError;
use skein_model::locked;
use skein_model::memory::{Permit, holding};
use skein_storage::rows::ScanRow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Tracks the memory used by one scan or watch: a reservation chosen by the consumer, plus
/// individually charged buffers. Clones share the same state. Without a permit, there is no limit.
#[derive(Clone, Default)]
pub struct MemoryMeter(Arc<Mutex<MeterState>>);

#[derive(Default)]
struct MeterState {
    permit: Option<Permit>,
    counted_bytes: usize,
    reserved_bytes: usize,
}

impl MeterState {
    fn try_cover(&mut self, counted_bytes: usize, reserved_bytes: usize) -> bool {
        let fits = self.permit.as_mut().is_none_or(|it| it.try_cover(counted_bytes + reserved_bytes));
        if fits {
            (self.counted_bytes, self.reserved_bytes) = (counted_bytes, reserved_bytes);
        }
        fits
    }
}

impl MemoryMeter {
    /// Charges memory to this permit from now on. The permit's current size becomes the
    /// reservation.
    pub fn set_permit(&self, permit: Permit) {
        let mut state = locked(&self.0);
        state.reserved_bytes = permit.bytes();
        state.permit = Some(permit);
    }

    /// Sets the reservation. Returns `false`, and changes nothing, if it would exceed the memory
    /// budget.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let state = &mut *locked(&self.0);
        state.try_cover(state.counted_bytes, bytes)
    }

    /// Wraps `bytes` so that they are charged to the meter until dropped. Returns `None` if they
    /// would exceed the memory budget.
    pub fn count(&self, bytes: Bytes) -> Option<Bytes> {
        self.count_within(bytes, usize::MAX)
    }

    /// Like [`MemoryMeter::count`], but also fails if other buffers are charged, and the total
    /// would exceed `total_max`.
    pub(crate) fn count_within(&self, bytes: Bytes, total_max: usize) -> Option<Bytes> {
        let state = &mut *locked(&self.0);
        let total = state.counted_bytes + bytes.len();
        let fits =
            (state.counted_bytes == 0 || total <= total_max) && state.try_cover(total, state.reserved_bytes);
        fits.then(|| Bytes::from_owner(CountedBytes { bytes, meter: self.clone() }))
    }

    /// Wraps `bytes` so that the meter's reservation is held until they are dropped.
    pub fn hold(self, bytes: Bytes) -> Bytes {
        holding(bytes, self)
    }

    /// Charges the values that exceed `reserved_bytes`, the chunk size that the reservation covers.
    pub(crate) fn count_rows(&self, rows: &mut [ScanRow], reserved_bytes: usize) -> Result<(), RequestError> {
        let values = rows.iter_mut().filter_map(|row| row.value.as_mut());
        for value in values.filter(|value| reserved_bytes < value.bytes.len()) {
            value.bytes = self.count(value.bytes.clone()).ok_or_else(|| RequestError::Overloaded {
                detail: "not enough request memory to read more rows".into(),
                retry_after: Duration::from_secs(1),
            })?;
        }
        Ok(())
    }
}

struct CountedBytes {
    bytes: Bytes,
    meter: MemoryMeter,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        let state = &mut *locked(&self.meter.0);
        state.counted_bytes -= self.bytes.len();
        state.try_cover(state.counted_bytes, state.reserved_bytes);
    }
}
