//! Alert kinds: the faults that a peer can report.

use serde::{Deserialize, Serialize};
use skein_model::CellVersion;
use std::time::Duration;

/// The kinds of faults. `docs/operations/monitoring.md` describes how to respond to each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AlertKind {
    /// This peer cannot reach any leader, or there is no atlas, so it cannot serve any row.
    NotServing,
    /// A cohort or the catalog has no leader with a quorum.
    NoMajority,
    /// A member of the cell cannot be reached.
    PeerDown,
    /// The atlas names a host that has not joined, or was forgotten.
    HostMissing,
    /// An address from `--hail` or a ticket does not respond.
    HailUnanswered,
    /// This peer's own address, given to `--advertise-peer-addr`, cannot be resolved.
    AddressUnresolved,
    /// A replica on this peer has stopped or failed to open.
    ReplicaFailed,
    /// This peer's log has failed and no longer accepts entries.
    LogFailed,
    /// The drive has no room for more writes.
    DiskFull,
    /// The wall clock of this or another peer differs from the other clocks by more than a second.
    ClockOff,
    /// Some rows have timestamps in the future.
    TimesAhead,
    /// The space used by deleted data cannot be reclaimed, because the drive lacks the temporary
    /// space required.
    NoRoomToReclaim,
    /// A disk write is hanging, or is taking several times as long as writes on the other peers.
    DiskSlow,
    /// A replica on this peer has lost data and is being rebuilt from the other replicas, or is not
    /// receiving its missing rows.
    ReplicaRebuilding,
    /// Backups to a target are failing, or are more than a minute behind.
    BackupLate,
    /// Backups are damaged, or cannot be checked or pruned.
    BackupUnverified,
    /// An additional drive is missing, out of date or broken.
    DriveFailed,
    /// A replica cannot be moved from a drive, or its old copy cannot be deleted.
    DriveStuck,
    /// Changes from another cell in a replication group are not arriving.
    LinkStalled,
    /// Another cell in a replication group has a clock that is more than a second ahead.
    CellClockAhead,
    /// History is no longer retained for another cell in a replication group.
    #[serde(rename = "cell-lapsed")]
    CellBeyondRetention,
    /// A check has found rows that differ between this cell and another cell in a replication
    /// group.
    CellsDiffer,
    /// An app's events are long overdue or have failed permanently, or a trigger's table is
    /// missing.
    AppStalled,
    /// Existing rows prevent an index from becoming ready, and must be changed first.
    IndexStuck,
    /// A replica on this peer has stopped, and cannot resume until an operator runs `skein
    /// recover`.
    RecoveryNeeded,
    /// A background job has crashed, or has been failing for five minutes.
    JobFailing,
    /// One of this peer's certificates, or its CA, is about to expire or has expired.
    CertificateExpiring,
    /// A token is about to expire or has expired, and has no replacement.
    TokenExpiring,
    /// This cell has lost writes that it had already replicated, and is fetching them back from the
    /// other cells.
    CellRolledBack,
    /// An initial copy, a writer change or a full sync has made no progress for a minute.
    GroupStuck,
    /// Some acknowledged writes had not reached the new writer at a failover, and no operator has
    /// resolved them yet.
    DivergentWrites,
    /// A peer cannot be reached directly, so a third peer relays the connection to it.
    PeerRelayed,
    /// The wall clocks have stepped, and the cell's time has not followed them.
    ClockStepped,
    /// History is being erased before the end of the default retention period, to free disk space.
    RetentionShortened,
    /// The loss of one zone would leave a cohort without a majority, although the cell has enough
    /// zones.
    ZoneAtRisk,
}

impl AlertKind {
    /// All alert kinds. The metrics report 0 for kinds with no active alert.
    pub const ALL: [AlertKind; 35] = [
        AlertKind::NotServing,
        AlertKind::NoMajority,
        AlertKind::PeerDown,
        AlertKind::HostMissing,
        AlertKind::HailUnanswered,
        AlertKind::AddressUnresolved,
        AlertKind::ReplicaFailed,
        AlertKind::LogFailed,
        AlertKind::DiskFull,
        AlertKind::ClockOff,
        AlertKind::TimesAhead,
        AlertKind::NoRoomToReclaim,
        AlertKind::DiskSlow,
        AlertKind::ReplicaRebuilding,
        AlertKind::BackupLate,
        AlertKind::BackupUnverified,
        AlertKind::DriveFailed,
        AlertKind::DriveStuck,
        AlertKind::LinkStalled,
        AlertKind::CellClockAhead,
        AlertKind::CellBeyondRetention,
        AlertKind::CellsDiffer,
        AlertKind::AppStalled,
        AlertKind::IndexStuck,
        AlertKind::RecoveryNeeded,
        AlertKind::JobFailing,
        AlertKind::CertificateExpiring,
        AlertKind::TokenExpiring,
        AlertKind::CellRolledBack,
        AlertKind::GroupStuck,
        AlertKind::DivergentWrites,
        AlertKind::PeerRelayed,
        AlertKind::ClockStepped,
        AlertKind::RetentionShortened,
        AlertKind::ZoneAtRisk,
    ];

    /// The first cell version whose peers can decode this kind.
    pub fn since(self) -> CellVersion {
        if self <= AlertKind::PeerRelayed { CellVersion::FIRST } else { CellVersion::V0_10 }
    }

    /// The name in metrics, in JSON and in alert rules.
    pub fn name(self) -> &'static str {
        match self {
            AlertKind::NotServing => "not-serving",
            AlertKind::NoMajority => "no-majority",
            AlertKind::PeerDown => "peer-down",
            AlertKind::PeerRelayed => "peer-relayed",
            AlertKind::HostMissing => "host-missing",
            AlertKind::HailUnanswered => "hail-unanswered",
            AlertKind::AddressUnresolved => "address-unresolved",
            AlertKind::ReplicaFailed => "replica-failed",
            AlertKind::LogFailed => "log-failed",
            AlertKind::DiskFull => "disk-full",
            AlertKind::ClockOff => "clock-off",
            AlertKind::TimesAhead => "times-ahead",
            AlertKind::NoRoomToReclaim => "no-room-to-reclaim",
            AlertKind::DiskSlow => "disk-slow",
            AlertKind::DriveFailed => "drive-failed",
            AlertKind::DriveStuck => "drive-stuck",
            AlertKind::LinkStalled => "link-stalled",
            AlertKind::CellClockAhead => "cell-clock-ahead",
            AlertKind::CellBeyondRetention => "cell-lapsed",
            AlertKind::CellsDiffer => "cells-differ",
            AlertKind::AppStalled => "app-stalled",
            AlertKind::JobFailing => "job-failing",
            AlertKind::IndexStuck => "index-stuck",
            AlertKind::ReplicaRebuilding => "replica-rebuilding",
            AlertKind::RecoveryNeeded => "recovery-needed",
            AlertKind::BackupLate => "backup-late",
            AlertKind::BackupUnverified => "backup-unverified",
            AlertKind::CertificateExpiring => "certificate-expiring",
            AlertKind::TokenExpiring => "token-expiring",
            AlertKind::CellRolledBack => "cell-rolled-back",
            AlertKind::GroupStuck => "group-stuck",
            AlertKind::DivergentWrites => "divergent-writes",
            AlertKind::ClockStepped => "clock-stepped",
            AlertKind::RetentionShortened => "retention-shortened",
            AlertKind::ZoneAtRisk => "zone-at-risk",
        }
    }

    /// The interval at which an alert is logged again while it remains active.
    pub fn remind_after(self) -> Duration {
        match self {
            // These alerts may stay active for days, so they are logged less often.
            AlertKind::TimesAhead
            | AlertKind::CertificateExpiring
            | AlertKind::TokenExpiring
            | AlertKind::ZoneAtRisk
            | AlertKind::DivergentWrites => Duration::from_secs(3600),
            _ => Duration::from_secs(60),
        }
    }

    /// Whether the fault prevents this peer from serving rows, so that load balancers should skip
    /// it.
    pub fn stops_rows(self) -> bool {
        matches!(self, AlertKind::NotServing | AlertKind::ReplicaFailed | AlertKind::LogFailed)
    }
}

/// A currently active fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// The kind of fault.
    #[serde(rename = "name")]
    pub kind: AlertKind,
    /// What is affected: a peer, a cohort or a directory. There is one alert for each kind and
    /// subject.
    pub subject: String,
    /// What is wrong, and what to do about it.
    pub detail: String,
}
