//! The catalog's backup metadata: the schedule, the targets that are expected to get backups, the
//! history that backups need, and the backup from which the cell was restored.

use serde::{Deserialize, Serialize};
use skein_model::access::AccessState;
use skein_model::limits::SKEW_MAX_MICROS;
use skein_model::schedule::Keep;
use skein_model::{HostId, TxClock};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What servers with a target for backups do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSchedule {
    /// The time between two increments.
    pub every_seconds: std::num::NonZeroU32,
    /// Which backups stay.
    pub keep: Keep,
    /// Whether the servers leave their targets alone.
    pub paused: bool,
}

impl Default for BackupSchedule {
    fn default() -> BackupSchedule {
        let every_seconds = const { std::num::NonZeroU32::new(3600).expect("it is not zero") };
        BackupSchedule { every_seconds, keep: Keep::default(), paused: false }
    }
}

/// The restore with which a cell began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The name of the cell whose backup it was.
    pub from: String,
    /// The restored moment.
    pub at: TxClock,
    /// When the new cell began. What the old one did between the two times is undone.
    pub start: TxClock,
}

/// A target that is expected to get scheduled backups, until an operator forgets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedTarget {
    /// Its absolute path or its URL.
    pub address: String,
    /// The host that has the directory. `None` for a URL, and for an inherited target.
    pub host: Option<HostId>,
    /// When the expectation began. Reports about an earlier expectation do not count.
    pub since: TxClock,
    /// Whether it comes from a restored backup. The cell's first own target replaces it.
    pub is_inherited: bool,
}

/// See the [module](self).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The schedule.
    pub schedule: BackupSchedule,
    /// The targets that are expected to get backups.
    pub expected: Vec<ExpectedTarget>,
    /// For each holder: the oldest time that it needs, and when the pin ends.
    pub(crate) pins: BTreeMap<u64, (TxClock, TxClock)>,
    /// The restore with which the cell began.
    pub restored: Option<Restored>,
}

/// A change of the [`BackupState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupChange {
    /// Replaces the schedule.
    Schedule(BackupSchedule),
    /// Replaces the pin of a holder, and removes the pins that have ended.
    Pin {
        /// The holder.
        holder: u64,
        /// The oldest time that it needs.
        time: TxClock,
        /// When the pin ends.
        ends: TxClock,
        /// The present.
        now: TxClock,
    },
    /// Records the restore of a new cell, with its users.
    Restored(Restored, Arc<AccessState>),
    /// Expects backups in a target. Changes nothing if it is expected already.
    Expect(ExpectedTarget),
    /// No longer expects backups at this address, on any host.
    Forget(String),
}

impl BackupState {
    /// The expectation that a server with this target has registered.
    pub fn registered(&self, address: &str, host: Option<HostId>) -> Option<&ExpectedTarget> {
        self.expected.iter().find(|it| it.address == address && it.host == host && !it.is_inherited)
    }

    /// The oldest time that a pin keeps readable.
    pub fn pinned(&self, now: TxClock) -> Option<TxClock> {
        self.pins.values().filter(|(_, ends)| now < *ends).map(|(time, _)| *time).min()
    }

    /// Whether a client that saw a row at this time may have seen writes that a restore has undone.
    pub fn is_undone(&self, time: TxClock) -> bool {
        self.restored.as_ref().is_some_and(|restored| restored.at < time && time < restored.start)
    }

    /// Transactions with an ID that a server drew before this time may be in the restored rows.
    /// Backups lack their outcomes.
    pub fn outcomes_from(&self) -> TxClock {
        let from = |it: &Restored| it.start.min(TxClock(it.at.0.saturating_add(SKEW_MAX_MICROS)));
        self.restored.as_ref().map_or(TxClock::ZERO, from)
    }

    /// The versions of the users' keys lie above this number, so none of the old cell returns.
    pub(crate) fn key_versions_from(&self) -> u64 {
        self.restored.as_ref().map_or(0, |restored| restored.start.0)
    }
}
