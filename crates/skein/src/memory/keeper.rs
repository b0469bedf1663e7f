//! Keeps the process within its memory budget, and frees memory when the machine runs short.
//!
//! Caches and write buffers have size limits, but connections, indexes, compactions and the
//! allocator use additional memory. This task therefore regularly compares the memory usage of the
//! whole process with its budget, and checks how much is still available on the machine and in the
//! cgroup. Under memory pressure, it first makes the allocator return free memory to the operating
//! system. If that is not enough, it shrinks the stores' caches and write buffers, and later grows
//! them back in small steps. While the process exceeds its whole budget, heavy requests also run
//! one at a time.

use super::Split;
use super::machine::{self, Left};
use skein_cell::{Cell, MemoryBudget};
use std::path::Path;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Sampling intervals: `CALM` while the stores have their full limit, `SHORT` while it is reduced.
const CALM: Duration = Duration::from_millis(200);
const SHORT: Duration = Duration::from_millis(100);
/// The sampling interval while large requests arrive.
const SURGING: Duration = Duration::from_millis(20);
/// An eighth of the budget is kept as headroom for growth between samples.
const SPARE_PART: u64 = 8;
/// A sixteenth of machine or cgroup memory, up to `OTHERS_MAX` bytes, is left for other processes.
const OTHERS_PART: u64 = 16;
const OTHERS_MAX: u64 = 1 << 30;
/// The minimum write buffer size, in bytes. With less, the stores would spend most of their time
/// flushing.
const WRITE_BUFFER_MIN: u64 = 4 << 20;
/// If the allocator returns less than `WORTH_IT` bytes to the operating system, the next attempt is
/// delayed by `REST`.
const REST: Duration = Duration::from_secs(2);
const WORTH_IT: u64 = 1 << 20;
/// With less headroom than this, the allocator releases freed pages immediately.
const RETAINS_FROM: u64 = 128 << 20;

/// Controls the memory limit of the stores.
struct Keeper {
    budget: u64,
    /// Limits for caches and for write buffers while memory is sufficient, in bytes.
    cache: u64,
    write_buffer: u64,
    /// The current combined limit for caches and write buffers, in bytes.
    now: u64,
}

/// A memory usage sample.
#[derive(Debug, Clone)]
struct Seen {
    /// Resident memory of this process, in bytes.
    own: u64,
    /// Memory left on the machine and in each control group.
    left: Vec<Left>,
}

impl Seen {
    fn look(root: &Path) -> Option<Seen> {
        Some(Seen { own: machine::resident_bytes(root)?, left: machine::left(root) })
    }

    /// Returns how far the process exceeds its share and how much headroom it has, both in bytes.
    fn over_and_under(&self, budget: u64) -> (u64, u64) {
        let budget = budget - budget / SPARE_PART;
        let (mut over, mut under) = (self.own.saturating_sub(budget), budget.saturating_sub(self.own));
        for Left { bytes, of } in &self.left {
            let others = (of / OTHERS_PART).min(OTHERS_MAX);
            over = over.max(others.saturating_sub(*bytes));
            under = under.min(bytes.saturating_sub(others));
        }
        (over, under)
    }
}

impl Keeper {
    /// `log_cache` bytes of the write buffer budget are reserved for the log.
    fn new(split: Split, log_cache: u64) -> Keeper {
        let write_buffer = split.write_buffer.saturating_sub(log_cache);
        Keeper { budget: split.budget, cache: split.cache, write_buffer, now: split.cache + write_buffer }
    }

    fn full(&self) -> u64 {
        self.cache + self.write_buffer
    }

    /// Adjusts the stores' memory limit based on a sample.
    fn follow(&mut self, seen: &Seen) {
        let (over, under) = seen.over_and_under(self.budget);
        let full = self.full();
        if 0 < over {
            // Shrink by at least one step to guarantee progress. Keep at least an eighth, or every
            // read would go to disk.
            self.now = self.now.saturating_sub(over.max(full / 32)).max(full / 8);
        } else if self.budget / 32 < under {
            self.now = (self.now + (under / 16).max(full / 256)).min(full);
        }
    }

    /// Divides the current limit between caches and write buffers. The caches shrink first, because
    /// small write buffers produce many small table files and more compaction just when the write
    /// load is high.
    fn parts(&self) -> (u64, u64) {
        let full = self.full().max(1);
        let share = (u128::from(self.write_buffer) * u128::from(self.now) / u128::from(full)) as u64;
        let half = (self.write_buffer / 2).min(self.now / 2);
        let write_buffer = share.max(half).max(WRITE_BUFFER_MIN).min(self.write_buffer);
        (self.now.saturating_sub(write_buffer), write_buffer)
    }
}

/// Ends the wait for the next sample when a large request arrives.
#[derive(Default)]
struct Surge(Notify);

impl Wake for Surge {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Regulates the process's memory use until the future is dropped. On systems that do not report a
/// process's memory use, only configures the allocator.
pub async fn keep(split: Split, log_cache: u64, cell: Cell, requests: MemoryBudget) {
    let mut retains = true;
    skein_allocator::retain_freed_pages(retains);
    let root = Path::new("/");
    let Some(mut seen) = Seen::look(root) else { return };
    let mut keeper = Keeper::new(split, log_cache);
    let full = keeper.full();
    let surge = Arc::new(Surge::default());
    requests.wake_on_surge(Waker::from(surge.clone()));
    let mut give_back_from = Instant::now();
    // Whether the stores have just freed memory. The allocator retains freed memory for a while, so
    // the next sample would not show the reduction unless it is released explicitly.
    let mut let_go = false;
    metrics::gauge!("skein_memory_budget_bytes").set(split.budget as f64);
    loop {
        let room_needed = if retains { RETAINS_FROM } else { 2 * RETAINS_FROM };
        if retains != (room_needed <= seen.over_and_under(split.budget).1) {
            retains = !retains;
            // Release pending pages first, because they would never be released once the setting
            // has changed.
            let _ = tokio::task::spawn_blocking(skein_allocator::give_back).await;
            skein_allocator::retain_freed_pages(retains);
        }
        if 0 < seen.over_and_under(split.budget).0 && (let_go || give_back_from <= Instant::now()) {
            // A panic in this task can be ignored, because the next sample shows whether memory was
            // released.
            let _ = tokio::task::spawn_blocking(skein_allocator::give_back).await;
            let before = seen.own;
            seen = Seen::look(root).unwrap_or(seen);
            if before < seen.own + WORTH_IT {
                give_back_from = Instant::now() + REST;
            }
        }
        requests.set_scarce(split.budget < seen.own);
        let before = keeper.now;
        keeper.follow(&seen);
        let now = keeper.now;
        let_go = now < before;
        if now < full || now != before {
            let ((cache, write_buffer), cell) = (keeper.parts(), cell.clone());
            let _ = tokio::task::spawn_blocking(move || cell.admin().set_memory(cache, write_buffer)).await;
        }
        if now < before && before == full {
            let Seen { own, left } = &seen;
            tracing::info!(own, budget = split.budget, ?left, "shrinking caches: memory is low");
        }
        let interval = if now < full { SHORT } else { CALM };
        if tokio::time::timeout(interval, surge.0.notified()).await.is_ok() {
            tokio::time::sleep(SURGING).await;
        }
        // Sampling can itself fail under memory pressure. If so, reuse the previous sample.
        seen = Seen::look(root).unwrap_or(seen);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Available, LimitSource};
    use super::*;

    const MIB: u64 = 1 << 20;

    fn split() -> Split {
        Split { budget: 256 * MIB, cache: 110 * MIB, write_buffer: 50 * MIB, requests: 64 * MIB }
    }

    /// Simulates `looks` samples of a process that uses the stores' full limit plus `besides`
    /// bytes. Returns the final memory usage.
    fn after(keeper: &mut Keeper, looks: usize, besides: u64, left: impl Fn(u64) -> Vec<Left>) -> u64 {
        for _ in 0..looks {
            let own = besides + keeper.now;
            keeper.follow(&Seen { own, left: left(own) });
        }
        besides + keeper.now
    }

    #[test]
    fn stores_get_less_while_the_process_takes_more_than_its_budget() {
        let mut keeper = Keeper::new(split(), 0);
        assert_eq!(after(&mut keeper, 100, 40 * MIB, |_| vec![]), 200 * MIB, "nothing is short");
        let taken = after(&mut keeper, 4, 140 * MIB, |_| vec![]);
        assert!((200 * MIB..=224 * MIB).contains(&taken), "{taken}");
        let steady = after(&mut keeper, 100, 140 * MIB, |_| vec![]);
        assert!((200 * MIB..=224 * MIB).contains(&steady), "{steady}");
        assert_eq!(after(&mut keeper, 300, 40 * MIB, |_| vec![]), 200 * MIB, "they get it back");
    }

    #[test]
    fn stores_get_less_while_others_leave_too_little() {
        let mut keeper = Keeper::new(split(), 0);
        let group = |others: u64| {
            move |own: u64| vec![Left { bytes: (512 * MIB).saturating_sub(others + own), of: 512 * MIB }]
        };
        assert_eq!(after(&mut keeper, 100, 40 * MIB, group(100 * MIB)), 200 * MIB);
        let taken = after(&mut keeper, 5, 40 * MIB, group(360 * MIB));
        assert!(taken <= 120 * MIB, "a sixteenth of 512 MiB is free again, not with {taken} bytes");
    }

    #[test]
    fn a_small_group_that_is_short_counts_beside_a_large_machine_that_is_nearly_full() {
        let machine = Left { bytes: 7 << 29, of: 256 << 30 };
        let group = Left { bytes: 512 * MIB, of: 16 << 30 };
        let seen = Seen { own: 100 * MIB, left: vec![machine, group] };
        assert_eq!(seen.over_and_under(256 * MIB), (512 * MIB, 0));
    }

    #[test]
    fn something_is_left_to_the_stores_however_short_memory_is() {
        let mut keeper = Keeper::new(split(), 0);
        after(&mut keeper, 1000, 400 * MIB, |_| vec![Left { bytes: 0, of: 512 * MIB }]);
        assert_eq!(keeper.now, 20 * MIB);
    }

    #[test]
    fn write_buffers_stay_large_enough_to_be_worth_writing_out() {
        let available = Available { bytes: 8 << 30, source: LimitSource::Ram };
        let split = Split::of("128MiB".parse().unwrap(), available).unwrap();
        let mut keeper = Keeper::new(split, split.write_buffer / 4);
        let (cache, write_buffer) = keeper.parts();
        assert_eq!((cache, write_buffer), (split.cache, split.write_buffer - split.write_buffer / 4));
        after(&mut keeper, 1000, 400 * MIB, |_| vec![]);
        let (cache, write_buffer) = keeper.parts();
        assert!(cache <= split.cache / 8 && WRITE_BUFFER_MIN == write_buffer, "{cache}, {write_buffer}");
    }

    #[test]
    fn others_who_take_nearly_all_of_a_large_machine_leave_the_stores_theirs() {
        let mut keeper = Keeper::new(split(), 0);
        assert_eq!(
            after(&mut keeper, 100, 40 * MIB, |_| vec![Left { bytes: 15 << 30, of: 256 << 30 }]),
            200 * MIB
        );
    }
}
