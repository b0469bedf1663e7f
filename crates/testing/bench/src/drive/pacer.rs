//! The pacer of an open-loop run: releases requests on schedule, with a precision of about 0.1 ms.

use super::{Moments, Queue};
use crate::error::BenchError;
use std::sync::Arc;
use std::time::Instant;

/// Adds a permit to the queue's semaphore when an arrival is due, and closes the semaphore at the
/// end of the run.
///
/// The pacer runs on a dedicated thread that sleeps in the kernel, because the runtime's timers
/// would round each wait up to a full millisecond, which is longer than most responses take. The
/// thread exits when the run ends.
///
/// # Errors
///
/// Returns [`BenchError::Start`].
pub(super) fn release(queue: Arc<Queue>, moments: Moments) -> Result<(), BenchError> {
    let pace = move || {
        let mut released = 0;
        loop {
            let now = Instant::now();
            let due = queue.arrivals.due(now.saturating_duration_since(moments.start));
            queue.gate.add_permits((due - released) as usize);
            released = due;
            if moments.ended(now) {
                queue.gate.close();
                return;
            }
            let next = moments.start + queue.arrivals.offset(released);
            let next = moments.end.map_or(next, |end| next.min(end));
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    };
    std::thread::Builder::new()
        .name("skein-bench-pace".to_owned())
        .spawn(pace)
        .map_err(|source| BenchError::Start { what: "the arrival timer", source })?;
    Ok(())
}
