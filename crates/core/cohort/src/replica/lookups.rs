//! Tracks the slow lookups in progress, so that the sequencer keeps the versions that they miss.

use skein_model::locked;
use std::sync::Mutex;

/// For each running lookup, the last entry that was applied before it began.
#[derive(Debug, Default)]
pub(crate) struct RunningLookups(Mutex<Vec<u64>>);

/// Marks a lookup as running until it is dropped.
pub(crate) struct RunningLookup<'a>(&'a RunningLookups, u64);

impl RunningLookups {
    /// Registers a lookup that began after entry `sequence` was applied.
    pub(crate) fn begin(&self, sequence: u64) -> RunningLookup<'_> {
        locked(&self.0).push(sequence);
        RunningLookup(self, sequence)
    }

    /// The sequence number of the oldest lookup.
    pub(crate) fn oldest(&self) -> Option<u64> {
        locked(&self.0).iter().copied().min()
    }
}

impl Drop for RunningLookup<'_> {
    fn drop(&mut self) {
        let mut running = locked(&self.0.0);
        if let Some(position) = running.iter().position(|sequence| *sequence == self.1) {
            running.swap_remove(position);
        }
    }
}
