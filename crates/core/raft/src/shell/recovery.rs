//! Crash recovery: the state that a replica restores from its log and its store at startup.

use super::health::Failure;
use super::log_store::{LogStore, READ_BYTES_MAX, ReadError};
use crate::codec::Place;
use crate::core::{LogIds, Recovered};
use crate::membership::StoredMembership;
use crate::types::{LogId, Payload};
use skein_storage::log::LogError;

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::Log(error) => Failure::from(&error),
            error => Failure::Damaged(error.to_string()),
        }
    }
}

/// Makes the log and the store consistent. If the store holds a snapshot that the log does not
/// reflect yet, the log continues after the snapshot.
///
/// # Errors
///
/// Fails if the stored data is inconsistent or cannot be read.
pub(crate) fn recover(log: &LogStore, place: &Place) -> Result<Recovered, Failure> {
    let damaged = |error: std::io::Error| Failure::Damaged(error.to_string());
    if let Some(last) = place.rests_on() {
        // Entries are persisted before they are applied, so a log that ends before the last applied
        // entry is corrupt.
        log.reaches(last.index).map_err(Failure::Damaged)?;
    }
    let vote = log.vote().map_err(damaged)?;
    let (purged, end, hint) = log.extent().map_err(damaged)?;
    let mut ids = LogIds::find(purged.last(), end, |index| log.leader(index))?;
    ids.remember(purged);
    let applied = place.end();
    if applied < ids.start() {
        let text =
            format!("the log begins at entry {}, but the store ends before entry {applied}", ids.start());
        return Err(Failure::Damaged(text));
    }
    if let Some(last) = place.last
        && ids.get(last.index) != Some(last)
    {
        if place.rests_on().is_some() {
            let text = format!(
                "log entry {} differs from the entry that the store applied: the log and the store come \
                 from two directories, or one is older than the other",
                last.index
            );
            return Err(Failure::Damaged(text));
        }
        go_on_after(log, &mut ids, last).map_err(|error| Failure::from(&error))?;
    }
    let hint = hint.filter(|hint| ids.get(hint.index) == Some(*hint));
    let mut members = vec![place.membership.clone()];
    let mut next = applied;
    while next < ids.end() {
        let entries = log.read(next, ids.end(), READ_BYTES_MAX)?;
        next += entries.len() as u64;
        members.extend(entries.into_iter().filter_map(|entry| match entry.payload {
            Payload::Membership(membership) => Some(StoredMembership { at: Some(entry.id), membership }),
            _ => None,
        }));
    }
    Ok(Recovered {
        // A replica that is starting for the first time cannot have granted a lease to any leader.
        bound: vote.is_some() || place.last.is_some(),
        // A copied state machine has no log and therefore no saved vote. Start from the term of its
        // last entry, so that it cannot campaign in an earlier term.
        vote: vote.unwrap_or(crate::types::Vote { term: place.last.map_or(0, |it| it.leader.term), node: 0 }),
        committed: hint.map_or(0, |hint| hint.index + 1).max(applied),
        ids,
        members,
    })
}

/// Removes the entries up to `last`, which the snapshot replaces, and any conflicting ones.
fn go_on_after(log: &LogStore, ids: &mut LogIds, last: LogId) -> Result<(), LogError> {
    // There is no need to wait for the truncation, because it becomes durable before any later
    // write does.
    if last.index < ids.end() {
        log.truncate(last.index, Box::new(|_| ()))?;
        ids.truncate(last.index);
    }
    log.purge(&ids.lineage_of(last), Box::new(|_| ()))?;
    ids.purge(last);
    Ok(())
}
