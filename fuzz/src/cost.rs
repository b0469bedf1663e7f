//! Reports excessive allocation or CPU time as a fuzzing failure.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// The size up to which [`expand`] repeats text.
const EXPANDED_BYTES_MAX: usize = 256 << 10;
/// Marks repeated text in the input of [`expand`].
const REPEAT: u8 = b'`';

/// Runs a fuzz target, and panics if its cost is disproportionate to the input size, `input_bytes`.
/// The target is allowed `extra_bytes` of memory in addition to the size-based limit.
pub(crate) fn bounded(input_bytes: usize, extra_bytes: usize, target: impl FnOnce()) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let began = cpu_time();
    let allocated = allocation_counter::measure(target);
    let took = cpu_time() - began;
    let held_max = (64 << 10) + 16 * input_bytes + extra_bytes;
    assert!(
        allocated.bytes_max <= held_max as u64,
        "{input_bytes} bytes of input held {} bytes of memory",
        allocated.bytes_max
    );
    // Also use allocations as a measure of work, because unlike CPU time they are the same on every
    // machine.
    assert!(
        allocated.bytes_total <= 32 * held_max as u64,
        "{input_bytes} bytes of input allocated {} bytes in total",
        allocated.bytes_total
    );
    // The time limit is generous enough for linear work in an unoptimised or instrumented build.
    let took_max = Duration::from_millis(250) + Duration::from_micros(5 * input_bytes as u64);
    assert!(took <= took_max, "{input_bytes} bytes of input took {took:?} of CPU time");
}

/// Expands repeat markers, so that short inputs reach the sizes that a compressed request body can
/// have. Text between two backticks is repeated 2^n times, where n is its first byte modulo 16.
pub(crate) fn expand(data: &[u8]) -> Vec<u8> {
    let mut expanded = Vec::new();
    for (number, piece) in data.split(|byte| *byte == REPEAT).enumerate() {
        match piece {
            [exponent, text @ ..] if number % 2 == 1 => {
                let room = EXPANDED_BYTES_MAX.saturating_sub(expanded.len()) / text.len().max(1);
                expanded.extend(text.repeat(room.min(1 << (exponent % 16))));
            }
            text => expanded.extend(text),
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hint::black_box;

    #[test]
    #[should_panic(expected = "bytes of memory")]
    fn a_large_allocation_is_a_finding() {
        bounded(10, 0, || drop(black_box(vec![1u8; 1 << 20])));
    }

    #[test]
    #[should_panic(expected = "bytes in total")]
    fn repeated_copying_is_a_finding() {
        bounded(10, 0, || (0..1000).for_each(|_| drop(black_box(vec![1u8; 10_000]))));
    }

    #[test]
    fn marked_text_is_repeated() {
        assert_eq!(expand(b"[`20,`1]"), b"[0,0,0,0,1]");
    }
}
