//! The transaction outcomes that backups keep, exposed as a virtual table that only scans can read.
//!
//! The table contains committed transactions with client-chosen IDs. Each row has the transaction
//! ID as its key, the commit timestamp as its timestamp, and the numeric fingerprint as its value.
//! Each participant stores the record together with the versions, so a scan of all cohorts finds a
//! commit if and only if it finds the versions. The same commit may appear more than once.

use super::{TxOutcome, TxRecord, Version};
use skein_model::{ContentType, TxClock, Value};

impl TxRecord {
    /// The commit timestamp, if this record is included in backups.
    pub(super) fn backed_up_at(&self) -> Option<TxClock> {
        match self.outcome {
            TxOutcome::Committed(time) if self.fingerprint != 0 => Some(time),
            _ => None,
        }
    }

    /// Converts this record to a version with the given timestamp.
    pub(super) fn version_at(&self, time: TxClock) -> Version {
        let value = Value { content_type: ContentType::Json, bytes: self.fingerprint.to_string().into() };
        Version { time, value: Some(value), info: Default::default() }
    }

    /// The record that a version represents; `None` if it is malformed.
    pub(super) fn of_version(time: TxClock, value: &Value, decided_at: TxClock) -> Option<TxRecord> {
        let fingerprint = std::str::from_utf8(&value.bytes).ok()?.parse().ok()?;
        Some(TxRecord { outcome: TxOutcome::Committed(time), fingerprint, decided_at })
    }
}
