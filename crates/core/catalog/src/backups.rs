//! The catalog's backup metadata: the schedule, the history that backups need, and the backup from
//! which the cell was restored.

use serde::{Deserialize, Serialize};
use skein_model::TxClock;
use skein_model::limits::SKEW_MAX_MICROS;
use skein_model::schedule::Keep;
use std::collections::BTreeMap;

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

/// See the [module](self).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The schedule.
    pub schedule: BackupSchedule,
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
    /// Records the restore of a new cell, with the names of the authors of its versions.
    Restored(Restored, Vec<String>),
}

impl BackupState {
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
