//! Decides whether an import can resume an earlier run, which requires that the table still
//! contains the rows written by that run.
//!
//! The saved progress records the key and timestamp of the last row that each lane wrote. A lane
//! writes its batches in order, so if its last row exists, all earlier rows were written. If that
//! row was never written, the target is a different database or an older copy. If the row was
//! deleted, other rows may have been deleted too, and the user must decide how to proceed. This
//! applies even if the row was later rewritten, since another import may have reloaded only some of
//! the rows.

use crate::progress::{Progress, Witness};
use bytes::Bytes;
use skein_client::{Client, Error, ScanOptions, Table};
use skein_model::{Pick, TxClock};

/// The state of a row that an earlier run wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// The row exists, possibly with a newer value.
    There,
    /// The row was never written to this table.
    Missing,
    /// The row was deleted after the import wrote it. It may have been written again since.
    Deleted,
    /// The row has a newer value, and its earlier history is no longer retained.
    Unclear,
}

/// What to do with the progress of an earlier run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Resume, because the previously written rows still exist.
    GoOn,
    /// Start over. Contains the reason.
    StartOver(String),
    /// Ask the user to decide. Contains the reason.
    Ask(String),
}

/// Checks the rows recorded in the saved progress. Fails if a row cannot be read.
pub async fn judge(client: &Client, table: &Table, notes: &Progress) -> Result<Verdict, Error> {
    let mut verdict = Verdict::GoOn;
    for witness in notes.reached.lanes.iter().filter_map(|lane| lane.last.as_ref()) {
        let found = look(client, table, witness).await?;
        let key: String = String::from_utf8_lossy(&witness.key).chars().take(40).collect();
        match found {
            Found::There => {}
            Found::Missing => {
                return Ok(Verdict::StartOver(format!(
                    "this table never contained row {key:?}, which an earlier run wrote"
                )));
            }
            Found::Deleted => {
                verdict =
                    Verdict::Ask(format!("row {key:?}, which an earlier run wrote, has since been deleted"));
            }
            Found::Unclear => {
                verdict = Verdict::Ask(format!(
                    "row {key:?} has been overwritten, and the table no longer keeps the version that an \
                     earlier run wrote"
                ));
            }
        }
    }
    Ok(verdict)
}

/// Determines the state of a previously written row. Fails if the row cannot be read.
pub async fn look(client: &Client, table: &Table, witness: &Witness) -> Result<Found, Error> {
    let newest = client.get(table, &witness.key).await?;
    let has_value = newest.value.is_some();
    if newest.time <= witness.time {
        // Once the tombstone has been purged, a deleted row looks as if it had never been written.
        if !has_value {
            match client.get_at(table, &witness.key, witness.time).await {
                Err(Error::HistoryGone(_)) => return Ok(Found::Deleted),
                read => drop(read?),
            }
        }
        return Ok(found(witness.time, &[(newest.time, has_value)]));
    }
    match versions_since(client, table, witness, newest.time).await {
        Ok(versions) => Ok(found(witness.time, &versions)),
        Err(Error::HistoryGone(_)) if has_value => Ok(Found::Unclear),
        Err(Error::HistoryGone(_)) => Ok(Found::Deleted),
        Err(error) => Err(error),
    }
}

/// Returns the versions of a row that are newer than the import's write, newest first, followed by
/// the version as of that write's timestamp. The flag indicates whether a version has a value.
async fn versions_since(
    client: &Client,
    table: &Table,
    witness: &Witness,
    until: TxClock,
) -> Result<Vec<(TxClock, bool)>, Error> {
    let start = Bytes::copy_from_slice(&witness.key);
    let options = ScanOptions {
        end: Some([&start[..], &[0]].concat().into()),
        start,
        pick: Pick::Through,
        since: witness.time,
        until: Some(until),
        ..ScanOptions::default()
    };
    let (mut scan, mut versions) = (client.scan(table, options).await?, Vec::new());
    while let Some(row) = scan.next().await {
        let row = row?;
        versions.push((row.time, row.value.is_some()));
    }
    Ok(versions)
}

/// `versions` has the versions since the write, newest first, followed by the version at the time
/// of the write.
fn found(written: TxClock, versions: &[(TxClock, bool)]) -> Found {
    match versions.last() {
        Some((then, _)) if *then == written => {}
        _ => return Found::Missing,
    }
    if versions.iter().all(|(_, has_value)| *has_value) { Found::There } else { Found::Deleted }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_very_version_that_was_written_proves_that_it_is_in() {
        let found = |versions: &[(u64, bool)]| {
            let versions: Vec<_> = versions.iter().map(|(time, value)| (TxClock(*time), *value)).collect();
            found(TxClock(7), &versions)
        };
        assert_eq!(found(&[(7, true)]), Found::There);
        assert_eq!(found(&[(9, true), (8, true), (7, true)]), Found::There);
        assert_eq!(found(&[(8, false), (7, true)]), Found::Deleted);
        assert_eq!(found(&[(9, true), (8, false), (7, true)]), Found::Deleted);
        assert_eq!(found(&[(0, false)]), Found::Missing);
        assert_eq!(found(&[(9, true), (6, true)]), Found::Missing);
        assert_eq!(found(&[(9, true)]), Found::Missing);
    }
}
