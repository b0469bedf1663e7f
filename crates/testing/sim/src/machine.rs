//! A simulated machine, with the parts of a server that outlive a process: its drives, the ID of
//! its directory, and a wall clock that may be wrong.

use super::rng::Rng;
use skein_model::{HostId, StoreId};
use skein_storage::disk::Disk as _;
use skein_storage::drives::MemDrives;
use skein_storage::log::Log;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// 2026-01-01 in microseconds: the time at which every run begins.
pub const EPOCH_MICROS: u64 = 1_767_225_600_000_000;

/// The number of random positions to try when flipping a bit.
const TRIES_TO_FLIP: usize = 20;

/// The sync latency of a healthy disk.
const SYNC_MICROS: u64 = 300;

/// A wall clock. Its error consists of an offset and a drift, and it may jump.
#[derive(Clone)]
pub struct Clock {
    /// The true time since the run began in µs, shared by all clocks of the run.
    now: Arc<AtomicU64>,
    offset: Arc<AtomicI64>,
    /// The drift in parts per million.
    drift: Arc<AtomicI64>,
    /// The total time spent suspended in µs, which `now` does not include.
    suspended: Arc<AtomicU64>,
}

impl Clock {
    /// Creates an accurate clock that follows the true time `now`.
    pub fn new(now: Arc<AtomicU64>) -> Clock {
        Clock { now, offset: Arc::default(), drift: Arc::default(), suspended: Arc::default() }
    }

    /// Reads the clock, in microseconds since the Unix epoch.
    pub fn read(&self) -> u64 {
        let now = self.now.load(Ordering::Relaxed);
        let drifted = (now as i64).saturating_mul(self.drift.load(Ordering::Relaxed)) / 1_000_000;
        let wrong = self.offset.load(Ordering::Relaxed).saturating_add(drifted);
        self.true_time().saturating_add_signed(wrong)
    }

    /// What an accurate clock would read.
    pub fn true_time(&self) -> u64 {
        EPOCH_MICROS + self.now.load(Ordering::Relaxed) + self.suspended.load(Ordering::Relaxed)
    }

    /// Lets time pass as in a suspension: the wall clock counts it, and timers do not.
    pub fn suspend(&self, micros: i64) {
        self.suspended.fetch_add(micros.unsigned_abs(), Ordering::Relaxed);
    }

    /// The total time spent suspended.
    pub fn suspended(&self) -> Duration {
        Duration::from_micros(self.suspended.load(Ordering::Relaxed))
    }

    /// Moves the clock by this many microseconds.
    pub fn jump(&self, micros: i64) {
        self.offset.fetch_add(micros, Ordering::Relaxed);
    }

    /// Sets the drift in parts per million, without making the clock jump.
    pub fn set_drift(&self, parts: i64) {
        let before = self.drift.swap(parts, Ordering::Relaxed);
        let now = self.now.load(Ordering::Relaxed) as i64;
        self.jump(now.saturating_mul(before - parts) / 1_000_000);
    }
}

/// Duration of a sync in µs. A fault may change it at any time.
#[derive(Clone, Debug)]
pub struct SyncMicros(Arc<AtomicU64>);

impl SyncMicros {
    /// Creates a sync latency of `micros` microseconds.
    pub fn new(micros: u64) -> SyncMicros {
        SyncMicros(Arc::new(AtomicU64::new(micros)))
    }

    /// The current sync latency, in microseconds.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Sets the sync latency, in microseconds.
    pub fn set(&self, micros: u64) {
        self.0.store(micros, Ordering::Relaxed);
    }
}

/// A server. Clones share its clock and disk until it crashes.
#[derive(Clone)]
pub struct Machine {
    /// The machine index, which also appears in the hostname.
    pub index: usize,
    /// The host ID.
    pub host: HostId,
    /// The data directory ID.
    pub store: StoreId,
    /// The machine's drives.
    pub drives: MemDrives,
    /// The machine's wall clock.
    pub clock: Clock,
    /// The disk's sync latency.
    pub sync: SyncMicros,
    /// The number of times the process has restarted.
    pub starts: u64,
    /// The true time, in µs, at which the operator stops replacing this machine's drives.
    pub drives_change_until: u64,
    /// Whether the machine may be paused, which rules out leases.
    pub may_pause: bool,
}

impl Machine {
    /// Creates a server with empty drives.
    pub fn new(index: usize, now: Arc<AtomicU64>) -> Machine {
        let host = HostId(index as u64 + 1);
        Machine {
            index,
            host,
            store: StoreId(host.0 << 8 | 1),
            drives: MemDrives::new(),
            clock: Clock::new(now),
            sync: SyncMicros::new(SYNC_MICROS),
            starts: 0,
            drives_change_until: 0,
            may_pause: false,
        }
    }

    /// Whether the operator is still replacing this machine's drives.
    pub fn changes_drives(&self) -> bool {
        self.clock.now.load(Ordering::Relaxed) < self.drives_change_until
    }

    /// The hostname of the machine at `index`.
    pub fn name(index: usize) -> String {
        format!("peer-{index}")
    }

    /// Makes all subsequent syncs hang.
    pub fn hang(&self) {
        self.sync.set(u64::MAX);
    }

    /// Restores the normal speed of the disk.
    pub fn fast(&self) {
        self.sync.set(SYNC_MICROS);
    }

    /// Simulates a power loss. `seed` selects which unsynced data is lost.
    pub fn lose_power(&mut self, seed: u64) {
        self.drives = self.drives.crash(seed);
    }

    /// Kills the machine's process.
    pub fn be_killed(&mut self) {
        self.drives = self.drives.killed();
    }

    /// Replaces the machine's directory with a copy. A running process keeps the original open.
    pub fn be_displaced(&mut self) {
        let copy = self.drives.killed();
        for drives in self.drives.additional().values().chain([&self.drives]) {
            drives.log().displace();
            drives.files().displace();
        }
        self.drives = copy;
    }

    /// Flips a random bit in the log or a small file, and returns whether a bit was flipped. The
    /// tail of the log is never damaged, because that would look like a torn write.
    pub fn flip_a_bit(&self, rng: &mut Rng) -> bool {
        let is_log = !rng.one_in(4);
        let disk = if is_log { self.drives.log() } else { self.drives.files() };
        let end = || Log::verify(self.drives.log()).ok().map(|found| found.last_sequence);
        let before = end();
        let names = disk.list().unwrap_or_default();
        for _ in 0..TRIES_TO_FLIP {
            let Some(name) = rng.pick(&names) else { return false };
            let contents = disk.contents(name).unwrap_or_default();
            let written: Vec<u64> =
                (0..).zip(&contents).filter(|(_, byte)| **byte != 0).map(|(at, _)| at).collect();
            let Some(byte) = rng.pick(&written) else { continue };
            let bit = 8 * byte + rng.below(8);
            if disk.flip_bit(name, bit).is_err() {
                continue;
            }
            // Keep the flipped bit only if the log still has its full length or reports corruption.
            if end().is_none_or(|after| Some(after) == before) {
                return true;
            }
            // Restore the bit.
            let _ = disk.flip_bit(name, bit);
        }
        false
    }

    /// Discards up to `bytes` already synced bytes from the end of the log. Returns whether an
    /// entry was lost.
    pub fn tear_log(&self, bytes: usize) -> bool {
        let disk = self.drives.log();
        let end = || Log::verify(disk).ok().map(|found| found.last_sequence);
        let before = end();
        let mut names = disk.list().unwrap_or_default();
        names.retain(|name| name.ends_with(".segment"));
        names.sort();
        for name in names.iter().rev() {
            let content = disk.contents(name).unwrap_or_default();
            let Some(last) = content.iter().rposition(|byte| *byte != 0) else { continue };
            let from = (last + 1).saturating_sub(bytes);
            let write = |bytes: &[u8]| {
                let written = disk.open(name).and_then(|file| {
                    file.write_at(bytes, from as u64)?;
                    file.sync_data()
                });
                written.is_ok()
            };
            if write(&vec![0; last + 1 - from]) && end().is_some_and(|after| Some(after) < before) {
                return true;
            }
            // The attempt either corrupted the rest of the log or removed no entry, so restore the
            // original bytes.
            write(&content[from..=last]);
        }
        false
    }

    /// Replaces the disk with an empty disk that has a different ID.
    pub fn be_wiped(&mut self) {
        self.drives = MemDrives::new();
        self.store = StoreId(self.store.0 + 1);
    }
}
