//! The transaction outcomes that backups keep, exposed as a virtual table that only scans can read.
//!
//! These are the commits of transactions whose ID the client chose. A row's key is the ID, its
//! timestamp that of the commit, and its value the fingerprint as a number. Each participant stores
//! the record together with the versions. So a scan of all cohorts finds a commit if and only if it
//! finds the versions, and may find it several times.

use super::{TxOutcome, TxRecord, Version};
use skein_model::{ContentType, TxClock, Value};

impl TxRecord {
    /// The timestamp of the commit, if backups keep this record.
    pub(super) fn backed_up_at(&self) -> Option<TxClock> {
        match self.outcome {
            TxOutcome::Committed(time) if self.fingerprint != 0 => Some(time),
            _ => None,
        }
    }

    /// The version that represents this record, with that timestamp.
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
