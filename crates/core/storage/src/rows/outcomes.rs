//! How long transaction outcomes are retained, and those that backups keep, which are exposed as a
//! virtual table that only scans can read.
//!
//! The table contains committed transactions with client-chosen IDs. Each row has the transaction
//! ID as its key, the commit timestamp as its timestamp, and the numeric fingerprint as its value.
//! Each participant stores the record together with the versions, so a scan of all cohorts finds a
//! commit if and only if it finds the versions. The same commit may appear more than once.

use super::{StoredOutcome, TxRecord, Version};
use skein_model::{ContentType, TxClock, Value};

/// How long a `Tx` entry is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// Until the default horizon, which is at least a day old, has passed it.
    Default,
    /// Eight days longer, because a client has chosen the ID and may send it again.
    ClientId,
}

impl Lifetime {
    /// The timestamp from which entries are retained, given the default horizon.
    pub fn kept_from(self, default_horizon: TxClock) -> TxClock {
        match self {
            Lifetime::Default => default_horizon,
            Lifetime::ClientId => TxClock(default_horizon.0.saturating_sub(8 * 86_400_000_000)),
        }
    }
}

impl TxRecord {
    /// An abort has no fingerprint, but must outlast the retries that it prevents.
    pub(super) fn lifetime(&self) -> Lifetime {
        let is_of_client = self.fingerprint != 0 || self.outcome == StoredOutcome::Aborted;
        if is_of_client { Lifetime::ClientId } else { Lifetime::Default }
    }

    /// The commit timestamp, if this record is included in backups.
    pub(super) fn backed_up_at(&self) -> Option<TxClock> {
        match self.outcome {
            StoredOutcome::Committed(time) if self.fingerprint != 0 => Some(time),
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
        Some(TxRecord { outcome: StoredOutcome::Committed(time), fingerprint, decided_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Keyspace;
    use crate::rows::{Horizons, codec};

    #[test]
    fn the_outcome_of_a_clients_id_outlasts_the_default_horizon_by_eight_days() {
        let day = |it: u64| TxClock(it * 86_400_000_000);
        let key = codec::tx_key(&skein_model::TxId::from_be_bytes(&[7]));
        let dropped_on = |outcome, fingerprint| {
            let record = TxRecord { outcome, fingerprint, decided_at: day(100) }.encode();
            let horizons = |it| Horizons { default: day(it), ..Horizons::default() };
            (0..200).find(|it| horizons(*it).has_passed(Keyspace::Tx, &key, &record))
        };
        let committed = StoredOutcome::Committed(day(100));
        assert_eq!(dropped_on(committed, 0), Some(101));
        assert_eq!([dropped_on(committed, 5), dropped_on(StoredOutcome::Aborted, 0)], [Some(109); 2]);
    }
}
