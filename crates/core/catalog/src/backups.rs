//! The catalog's backup metadata: the schedule, the targets that are expected to get backups, the
//! history that backups need, and the backup from which the cell was restored.

use serde::{Deserialize, Serialize};
use skein_model::access::{AccessState, GrantTimes};
use skein_model::limits::SKEW_MAX_MICROS;
use skein_model::schedule::Keep;
use skein_model::{HostId, TxClock};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The schedule followed by servers that have a backup target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSchedule {
    /// The interval between incremental backups.
    pub every_seconds: std::num::NonZeroU32,
    /// The retention policy for backups.
    pub keep: Keep,
    /// Whether the schedule is paused. While it is paused, servers do not access their backup
    /// targets.
    pub paused: bool,
}

impl Default for BackupSchedule {
    fn default() -> BackupSchedule {
        let every_seconds = const { std::num::NonZeroU32::new(3600).expect("it is not zero") };
        BackupSchedule { every_seconds, keep: Keep::default(), paused: false }
    }
}

/// The restore that created a cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The name of the cell from which the backup was taken.
    pub from: String,
    /// The point in time that was restored.
    pub at: TxClock,
    /// When the new cell started. The old cell's writes between `at` and this timestamp are undone.
    pub start: TxClock,
}

impl Restored {
    /// Whether a client that read a row at this timestamp may have seen writes that the restore has
    /// undone.
    pub fn undoes(&self, time: TxClock) -> bool {
        self.at < time && time < self.start
    }
}

/// A target that is expected to receive scheduled backups until an operator deregisters it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedTarget {
    /// The target's absolute path or URL.
    pub address: String,
    /// The host on which the target directory is located. `None` if the target is a URL or was
    /// inherited.
    pub host: Option<HostId>,
    /// When the target was registered. Reports about an earlier registration are ignored.
    pub since: TxClock,
    /// Whether the target was inherited from a restored backup. If so, it is replaced by the first
    /// target that the cell registers itself.
    pub is_inherited: bool,
}

/// The cell's backup metadata. See the [module documentation](self).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The schedule.
    pub schedule: BackupSchedule,
    /// The targets that are expected to get backups.
    pub expected: Vec<ExpectedTarget>,
    /// The pins that protect history from garbage collection. Maps each holder to the oldest
    /// timestamp that it needs and the pin's expiry time.
    pub(crate) pins: BTreeMap<u64, (TxClock, TxClock)>,
    /// The restore that created the cell.
    pub restored: Option<Restored>,
}

/// A change to the [`BackupState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupChange {
    /// Replaces the schedule.
    Schedule(BackupSchedule),
    /// Replaces a holder's pin, and removes expired pins.
    Pin {
        /// The ID of the pin's holder.
        holder: u64,
        /// The oldest timestamp that the holder needs.
        time: TxClock,
        /// When the pin expires.
        ends: TxClock,
        /// The current timestamp.
        now: TxClock,
    },
    /// Records that this cell was restored from a backup, and installs the restored users.
    Restored(Restored, Arc<AccessState>),
    /// Registers an expected backup target. Has no effect if the target is already registered.
    Expect(ExpectedTarget),
    /// Deregisters the target at this address, on all hosts.
    Forget(String),
    /// Installs the times of the restored users' grants. Needs cell version 0.10.
    GrantTimes(GrantTimes),
    /// Records the restores that preceded this cell's own. Needs cell version 0.10.
    EarlierRestores(Vec<Restored>),
}

impl BackupState {
    /// Returns the registration for a server's backup target.
    pub fn registered(&self, address: &str, host: Option<HostId>) -> Option<&ExpectedTarget> {
        self.expected.iter().find(|it| it.address == address && it.host == host && !it.is_inherited)
    }

    /// The oldest timestamp that any pin keeps readable.
    pub fn pinned(&self, now: TxClock) -> Option<TxClock> {
        self.pins.values().filter(|(_, ends)| now < *ends).map(|(time, _)| *time).min()
    }

    /// The timestamp from which transaction outcomes are known. If a server generated a
    /// transaction's ID before this time, the restored rows may include the transaction's writes,
    /// but backups do not record its outcome.
    pub fn outcomes_from(&self) -> TxClock {
        let from = |it: &Restored| it.start.min(TxClock(it.at.0.saturating_add(SKEW_MAX_MICROS)));
        self.restored.as_ref().map_or(TxClock::ZERO, from)
    }

    /// The lower bound for key versions in the user key-value store. It prevents a restored cell
    /// from reusing the original cell's versions.
    pub(crate) fn key_versions_from(&self) -> u64 {
        self.restored.as_ref().map_or(0, |restored| restored.start.0)
    }
}
