//! Checks that watchers receive every version between two closed timestamps exactly once, and no
//! other versions. A timestamp is *closed* when the watch reports that all versions up to it have
//! been delivered.

use super::{Row, Truth, Violation};
use bytes::Bytes;
use skein_model::{TableId, TxClock};
use std::collections::BTreeMap;

/// The notifications that a watcher received between two consecutive closed timestamps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watched {
    /// The table.
    pub table: TableId,
    /// The closed timestamp after which all versions must be reported.
    pub from: TxClock,
    /// The reported versions in the order of arrival: key, timestamp and value.
    pub versions: Vec<(Bytes, TxClock, Option<Bytes>)>,
    /// The next closed timestamp; `None` if the watch ended first.
    pub to: Option<TxClock>,
}

/// Compares all notifications with the stored versions.
pub fn check(watched: &[Watched], truth: &Truth) -> Result<(), Violation> {
    watched.iter().try_for_each(|watched| {
        fits(watched, truth).map_err(|why| {
            Violation(format!(
                "a watcher was told of what came after {} up to {:?}: {why}",
                watched.from, watched.to
            ))
        })
    })
}

fn fits(watched: &Watched, truth: &Truth) -> Result<(), String> {
    let to = watched.to.unwrap_or(TxClock::MAX);
    let mut left: BTreeMap<(&Bytes, TxClock), Option<&Bytes>> = truth
        .versions()
        .filter(|(row, time, _)| row.table == watched.table && watched.from < *time && *time <= to)
        .map(|(Row { key, .. }, time, value)| ((key, time), value))
        .collect();
    let mut latest: BTreeMap<&Bytes, TxClock> = BTreeMap::new();
    for (key, time, value) in &watched.versions {
        match left.remove(&(key, *time)) {
            Some(there) if there == value.as_ref() => {}
            there => return Err(format!("{key:?} of {time} is {value:?} to it, and there is {there:?}")),
        }
        if latest.insert(key, *time).is_some_and(|before| *time < before) {
            return Err(format!("{key:?} of {time} came after a later version"));
        }
    }
    match (watched.to, left.first_key_value()) {
        (Some(_), Some(((key, time), _))) => Err(format!("{key:?} of {time} is missing")),
        _ => Ok(()),
    }
}
