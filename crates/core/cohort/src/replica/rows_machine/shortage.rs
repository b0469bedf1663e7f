//! Backoff for retrying a row copy that ran out of disk space.

use skein_model::locked;
use skein_model::probe::{self, Probe};
use skein_raft::MachineError;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The backoff after a failed attempt, as a multiple of the attempt's duration.
const REST: u32 = 10;
/// The minimum and maximum backoff.
const REST_MIN: Duration = Duration::from_secs(5);
const REST_MAX: Duration = Duration::from_secs(600);

/// When an attempt began, and the free bytes at that time, as reported by the drive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Begun {
    at: Instant,
    free: u64,
}

/// The last attempt, if it ran out of space.
#[derive(Debug, Default)]
pub(super) struct Shortage(Mutex<Option<Short>>);

#[derive(Debug, Clone, Copy)]
struct Short {
    /// The free space at the start of the attempt, in bytes.
    free: u64,
    until: Instant,
}

impl Shortage {
    /// Checks whether an attempt may start with `free` bytes available. Fails if the last attempt
    /// recently ran out of space and free space has not increased.
    pub(super) fn begin(&self, free: u64) -> Result<Begun, MachineError> {
        let now = Instant::now();
        if let Some(short) = *locked(&self.0)
            && free <= short.free
            && now < short.until
        {
            probe::reached(Probe::CopyPutOff);
            let why = format!(
                "an earlier copy did not fit into {} bytes of free space, and {free} are free now",
                short.free
            );
            return Err(MachineError::Full(why));
        }
        Ok(Begun { at: now, free })
    }

    /// Records an out-of-space error, if any, and returns the step's result unchanged.
    pub(super) fn note<T>(&self, begun: Begun, step: Result<T, MachineError>) -> Result<T, MachineError> {
        if let Err(MachineError::Full(_)) = &step {
            let rest = (begun.at.elapsed() * REST).clamp(REST_MIN, REST_MAX);
            let until = Instant::now() + rest;
            *locked(&self.0) = Some(Short { free: begun.free, until });
        }
        step
    }
}
