//! Builds a report on a stopped log for `skein doctor`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::LogError;
use super::group::Group;
use super::read::read;
use super::recover::scan;
use crate::disk::Disk;

/// The contents of a stopped log. The report is empty if no log exists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// The in-use and prepared segments, oldest first.
    pub segments: Vec<LogSegmentReport>,
    /// The groups in the log, by ID.
    pub groups: Vec<LogGroupReport>,
    /// The ID of the data directory in which the log was created, or 0 if it is unknown.
    pub store: u64,
    /// The total number of records in all segments.
    pub records: u64,
    /// The sequence number of the last record; 0 when there is none.
    pub last_sequence: u64,
    /// Whether the log was closed cleanly.
    pub closed: bool,
    /// The tail that opening the log would truncate. None of it was acknowledged.
    pub cut: Option<LogCut>,
    /// Files that opening the log would reuse or delete.
    pub unused: Vec<String>,
    /// Descriptions of recoverable corruption, for example in one of the control file's two slots.
    pub warnings: Vec<String>,
}

/// One segment of a stopped log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSegmentReport {
    /// The file's display path.
    pub file: String,
    /// The segment generation, starting at 1. A file gets a new generation each time it is reused.
    pub generation: u64,
    /// The size of the file, in bytes.
    pub bytes: u64,
    /// Bytes up to the end of the last record.
    pub used: u64,
    /// The number of records in the segment.
    pub records: u64,
    /// The sequence number of the segment's first record.
    pub first_sequence: Option<u64>,
}

/// One Raft group in a stopped log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogGroupReport {
    /// The group's ID.
    pub id: u64,
    /// The index of the group's first entry.
    pub first: Option<u64>,
    /// The index of the group's last entry.
    pub last: Option<u64>,
    /// The last index that was purged.
    pub purged: Option<u64>,
    /// Whether the group has a saved vote.
    pub has_vote: bool,
    /// The size of the group's entry records, in bytes.
    pub bytes: u64,
    /// The payload of the requested entry, or the log ID with which it was purged. `None` if the
    /// log has neither.
    pub entry: Option<Bytes>,
}

/// A torn tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogCut {
    /// The file's display path.
    pub file: String,
    /// The byte offset in the file at which the log ends.
    pub offset: u64,
    /// The number of complete records after `offset`. None of them was acknowledged.
    pub records: usize,
}

/// See [`super::Log::verify_with`].
pub(super) fn verify(disk: &dyn Disk, entries: &BTreeMap<u64, u64>) -> Result<LogReport, LogError> {
    let Some(found) = scan(disk, 0)? else { return Ok(LogReport::default()) };
    let segments: Vec<LogSegmentReport> = found
        .segments
        .iter()
        .map(|walked| LogSegmentReport {
            file: disk.describe(&walked.segment.name()),
            generation: walked.segment.generation,
            bytes: walked.segment.bytes,
            used: walked.end,
            records: walked.records,
            first_sequence: walked.first_sequence,
        })
        .collect();
    let describe = |(id, memory)| {
        let group = Group::new(id, memory);
        let (summary, bytes) = {
            let memory = group.lock();
            (memory.summary.clone(), memory.bytes_live())
        };
        let purged = summary.purged.as_ref().map(|(index, _)| *index);
        let entry = match (entries.get(&id), summary.purged) {
            (Some(wanted), Some((index, log_id))) if index == *wanted => Some(log_id),
            (Some(wanted), _) => {
                read(disk, &group, *wanted..wanted.saturating_add(1), 0)?.pop().map(|(_, payload)| payload)
            }
            (None, _) => None,
        };
        Ok(LogGroupReport {
            id,
            first: summary.span.map(|(first, _)| first),
            last: summary.span.map(|(_, last)| last),
            purged,
            has_vote: summary.vote.is_some(),
            bytes,
            entry,
        })
    };
    let groups = found.groups.into_iter().map(describe).collect::<Result<_, LogError>>()?;
    let cut = found.tail.filter(|_| !found.stale.is_empty()).map(|tail| LogCut {
        file: segments[tail.segment].file.clone(),
        offset: tail.at,
        records: found.stale.len(),
    });
    Ok(LogReport {
        store: found.control.store,
        records: segments.iter().map(|segment| segment.records).sum(),
        groups,
        last_sequence: found.last_sequence,
        closed: found.control.closed && found.control.durable == found.last_sequence,
        cut,
        unused: found.unused.iter().map(|name| disk.describe(name)).collect(),
        warnings: found.control_damage.iter().map(ToString::to_string).collect(),
        segments,
    })
}
