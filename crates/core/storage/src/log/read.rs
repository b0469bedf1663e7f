//! Reads entries back: recent ones from memory, others from their segments.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::error::LogError;
use super::group::Group;
use super::record::{ALIGN, Body, decode};
use super::segment::Segment;
use crate::disk::Disk;

/// The maximum size of a single disk read that covers several neighbouring entries, in bytes.
const RUN_BYTES: u64 = 1 << 20;

pub(super) struct ReadWanted {
    index: u64,
    op: u64,
    length: u32,
    source: ReadSource,
}

enum ReadSource {
    Memory(Bytes),
    Disk { segment: Arc<Segment>, at: u64 },
}

/// Reads the existing entries in `range` until their payloads total `bytes_max` bytes. The limit
/// never excludes the first entry.
pub(super) fn read(
    disk: &dyn Disk,
    group: &Group,
    range: Range<u64>,
    bytes_max: usize,
) -> Result<Vec<(u64, Bytes)>, LogError> {
    fetch(disk, group, &choose(group, range, bytes_max))
}

/// Reads located entries, which may have been removed or rewritten since.
pub(super) fn fetch(
    disk: &dyn Disk,
    group: &Group,
    wanted: &[ReadWanted],
) -> Result<Vec<(u64, Bytes)>, LogError> {
    let mut entries = Vec::with_capacity(wanted.len());
    let mut rest = wanted;
    while let Some(next) = rest.first() {
        match &next.source {
            ReadSource::Memory(payload) => {
                entries.push((next.index, payload.clone()));
                rest = &rest[1..];
            }
            ReadSource::Disk { segment, at } => {
                let run = run_length(rest, segment, *at);
                if !read_run(disk, group, segment, *at, &rest[..run], &mut entries)? {
                    return Ok(entries);
                }
                rest = &rest[run..];
            }
        }
    }
    Ok(entries)
}

/// Locates the entries to read.
pub(super) fn choose(group: &Group, range: Range<u64>, bytes_max: usize) -> Vec<ReadWanted> {
    let memory = group.lock();
    let Some((first, last)) = memory.summary.span else { return Vec::new() };
    let mut wanted = Vec::new();
    let mut bytes = 0;
    for index in range.start.max(first)..range.end.min(last.saturating_add(1)) {
        let Some(slot) = memory.slot(index) else { break };
        let source = match (&slot.payload, &slot.segment) {
            (Some(payload), _) => ReadSource::Memory(payload.clone()),
            (None, Some(segment)) => {
                ReadSource::Disk { segment: segment.clone(), at: u64::from(slot.offset) * ALIGN }
            }
            // This case should not occur, because a slot keeps its payload at least until its
            // record is written.
            (None, None) => break,
        };
        bytes += slot.length as usize;
        if !wanted.is_empty() && bytes_max < bytes {
            break;
        }
        wanted.push(ReadWanted { index, op: slot.op, length: slot.length, source });
    }
    wanted
}

/// The number of leading entries in `wanted` that are stored close together in `segment`.
fn run_length(wanted: &[ReadWanted], segment: &Arc<Segment>, start: u64) -> usize {
    let inside = wanted.iter().position(|wanted| match &wanted.source {
        ReadSource::Disk { segment: other, at } => {
            // A rewritten entry can be stored after its successors.
            !Arc::ptr_eq(segment, other) || *at < start || RUN_BYTES < at + u64::from(wanted.length) - start
        }
        ReadSource::Memory(_) => true,
    });
    inside.unwrap_or(wanted.len()).max(1)
}

/// Reads one run and appends its entries. Returns false if an entry was removed during the read.
fn read_run(
    disk: &dyn Disk,
    group: &Group,
    segment: &Arc<Segment>,
    start: u64,
    run: &[ReadWanted],
    entries: &mut Vec<(u64, Bytes)>,
) -> Result<bool, LogError> {
    let end = run.iter().map(|wanted| place(wanted) + u64::from(wanted.length)).max().unwrap_or(start);
    let mut buffer = vec![0; (end - start) as usize];
    let path = || disk.describe(&segment.name());
    let read = segment.file.read_at(&mut buffer, start).map_err(LogError::io("read", path()))?;
    let buffer = Bytes::from(buffer);
    for wanted in run {
        let at = place(wanted);
        let from = (at - start) as usize;
        let to = from + wanted.length as usize;
        let found = match buffer.get(from..to.min(read)).map(|bytes| decode(segment.seed, bytes)) {
            Some(Ok((head, Body::Entry { index, payload } | Body::Rewrite { index, payload })))
                if (head.group, index) == (group.id, wanted.index) =>
            {
                // An entry must not pin the memory of its neighbours.
                let is_alone = run.len() == 1;
                entries.push((
                    index,
                    if is_alone { buffer.slice_ref(payload) } else { Bytes::copy_from_slice(payload) },
                ));
                continue;
            }
            Some(Ok((head, _))) => format!("record {} of group {}", head.sequence, head.group),
            Some(Err(damage)) => damage.to_string(),
            None => "the end of the file".to_owned(),
        };
        // If the entry was removed or rewritten during the read, its segment may have been reused.
        let slot = group.lock().slot(wanted.index).filter(|slot| slot.op == wanted.op).cloned();
        let Some(slot) = slot else { return Ok(false) };
        if let Some(newer) = slot.segment.filter(|it| segment.generation < it.generation) {
            let at = u64::from(slot.offset) * ALIGN;
            let copy = ReadWanted { source: ReadSource::Disk { segment: newer.clone(), at }, ..*wanted };
            if read_run(disk, group, &newer, at, &[copy], entries)? {
                continue;
            }
            return Ok(false);
        }
        let expected = format!("entry {} of group {}", wanted.index, group.id);
        return Err(LogError::Corrupt { file: path(), offset: at, expected, found });
    }
    Ok(true)
}

fn place(wanted: &ReadWanted) -> u64 {
    match &wanted.source {
        ReadSource::Disk { at, .. } => *at,
        ReadSource::Memory(_) => 0,
    }
}
