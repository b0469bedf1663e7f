//! Crash recovery of the write-ahead log: reads a stopped log, finds its end, and distinguishes a
//! torn write from corruption.
//!
//! Recovery scans the records in sequence across segments. The scan stops at the end of the log, at
//! a torn tail (writes that were only partly persisted before a crash), or at corruption.
//! Durability marks distinguish these cases. If the control file or any later valid record shows
//! that the missing record was durable, the log is corrupt and cannot be opened. Otherwise the
//! missing records were never acknowledged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::control::{self, Control, ControlRead};
use super::error::LogError;
use super::group::{CACHED_OVERHEAD, GroupMemory};
use super::record::{
    ALIGN, Body, COUNT_MAX, RECORD_HEADER, RecordDamage, RecordHead, decode, may_begin, padded, peek_length,
};
use super::segment::{SEGMENT_HEADER, Segment, parse_segment_name, segment_name};
use crate::disk::Disk;

/// The contents of a stopped log.
pub(super) struct Scan {
    pub control: Control,
    /// The counter of the control file's newest slot.
    pub counter: u64,
    /// Corruption in one slot of the control file, if any. Recovery used the other slot.
    pub control_damage: Option<LogError>,
    /// The segments in use, oldest first. Their generations are consecutive.
    pub segments: Vec<Walked>,
    /// Unused segment files.
    pub unused: Vec<String>,
    pub groups: BTreeMap<u64, GroupMemory>,
    /// The sequence number of the last record, or 0 if the log is empty.
    pub last_sequence: u64,
    /// Whether the last record is a durability mark that covers all other records.
    pub ends_in_mark: bool,
    /// The segment and offset for the next record. `None` only if there are no segments.
    pub tail: Option<Tail>,
    /// Valid records after the tail, none of which was acknowledged. They are erased before the log
    /// continues.
    pub stale: Vec<Stale>,
    /// Payloads of the newest entries: group, index, operation, payload.
    pub recent: VecDeque<(u64, u64, u64, Bytes)>,
}

/// The scan results for one segment.
pub(super) struct Walked {
    pub segment: Arc<Segment>,
    /// The sequence number of the segment's first record, or `None` if it is empty.
    pub first_sequence: Option<u64>,
    pub records: u64,
    /// The byte offset at which the records end.
    pub end: u64,
}

/// The position at which writing resumes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    pub segment: usize,
    pub at: u64,
    /// The position from which records may never have been synced. These records extend to the tail
    /// and may span several segments.
    pub uncovered: (usize, u64),
}

/// A record that must be erased, so that a later recovery does not find it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stale {
    pub segment: usize,
    pub at: u64,
    pub mark: u64,
}

/// Scans the log on `disk` without modifying it, and returns `None` if there is no log. Caches up
/// to `cache_bytes` of the most recent payloads.
pub(super) fn scan(disk: &dyn Disk, cache_bytes: usize) -> Result<Option<Scan>, LogError> {
    let generations = generations(disk)?;
    let (control, counter, control_damage) = match control::read(disk)? {
        ControlRead::Control { control, counter, other_damaged } => (control, counter, other_damaged),
        ControlRead::Nothing if generations.is_empty() => return Ok(None),
        ControlRead::Nothing => {
            return Err(LogError::Missing {
                file: disk.describe(control::CONTROL_NAME),
                why: format!("{} log segments depend on this file", generations.len()),
            });
        }
    };
    let segments = open_segments(disk, &control, control_damage.is_some(), &generations)?;
    let used: BTreeSet<u64> = segments.iter().map(|segment| segment.generation).collect();
    let unused = generations.difference(&used).copied().map(segment_name).collect();
    let expected = match segments.first() {
        // A stale control file slot may refer to a segment that has since been dropped. The first
        // sequence number is then unknown.
        Some(segment) if segment.generation != control.first => None,
        _ => Some(control.first_sequence),
    };
    let walk = LogWalk {
        disk,
        control,
        trust_closed: control.closed && control_damage.is_none(),
        cache_bytes,
        expected: expected.unwrap_or(control.first_sequence),
        any_first: expected.is_none(),
        covered: control.durable,
        segments: segments.into_iter().map(Walked::new).collect(),
        groups: BTreeMap::new(),
        recent: VecDeque::new(),
        recent_bytes: 0,
        uncovered: VecDeque::new(),
        ends_in_mark: false,
    };
    let mut scan = walk.run()?;
    scan.counter = counter;
    scan.control_damage = control_damage;
    scan.unused = unused;
    Ok(Some(scan))
}

fn generations(disk: &dyn Disk) -> Result<BTreeSet<u64>, LogError> {
    let names = disk.list().map_err(LogError::io("list", disk.describe("")))?;
    let generations = names.iter().filter_map(|name| parse_segment_name(name));
    Ok(generations.filter(|generation| *generation <= COUNT_MAX).collect())
}

/// The segments that must exist, and those prepared since the control file was last written.
fn open_segments(
    disk: &dyn Disk,
    control: &Control,
    control_is_old: bool,
    generations: &BTreeSet<u64>,
) -> Result<Vec<Arc<Segment>>, LogError> {
    let mut first = control.first;
    if control_is_old {
        // The control file is stale, so some segments that it lists may have been deleted or set
        // aside for reuse. Use the contiguous range of generations that ends at `last`. Scanning
        // these segments reveals whether a required earlier segment is missing.
        let row = (first..control.last).rev().take_while(|generation| generations.contains(generation));
        first = row.last().unwrap_or(control.last.max(first));
    }
    let mut segments = Vec::new();
    for generation in first..=control.last {
        if !generations.contains(&generation) {
            return Err(LogError::Missing {
                file: disk.describe(&segment_name(generation)),
                why: format!("the log requires segments {first} to {}", control.last),
            });
        }
        segments.push(Arc::new(Segment::open(disk, control.salt, generation)?));
    }
    for generation in first.max(control.last + 1).. {
        if !generations.contains(&generation) {
            break;
        }
        match Segment::open(disk, control.salt, generation) {
            Ok(segment) => segments.push(Arc::new(segment)),
            // The segment's preparation was interrupted, so nothing was ever written to it.
            Err(LogError::Corrupt { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(segments)
}

impl Walked {
    fn new(segment: Arc<Segment>) -> Walked {
        Walked { segment, first_sequence: None, records: 0, end: SEGMENT_HEADER }
    }
}

struct LogWalk<'a> {
    disk: &'a dyn Disk,
    control: Control,
    trust_closed: bool,
    cache_bytes: usize,
    /// The sequence number of the next record.
    expected: u64,
    /// Whether to accept any sequence number for the first record, because the expected number is
    /// unknown.
    any_first: bool,
    /// The highest sequence number known to be durable, according to the control file and the
    /// records scanned so far.
    covered: u64,
    segments: Vec<Walked>,
    groups: BTreeMap<u64, GroupMemory>,
    recent: VecDeque<(u64, u64, u64, Bytes)>,
    recent_bytes: usize,
    /// The sequence number, segment and offset of each record not yet covered by a durability mark.
    /// The records can span segments, because the final sync of a segment may have failed.
    uncovered: VecDeque<(u64, usize, u64)>,
    ends_in_mark: bool,
}

/// The reason that a segment scan stopped.
enum Stop {
    /// The scan reached the end-of-segment record.
    End,
    /// The scan found something other than the expected record.
    Hole { at: u64, found: String },
}

impl LogWalk<'_> {
    fn run(mut self) -> Result<Scan, LogError> {
        let mut hole = None;
        for at in 0..self.segments.len() {
            if let Stop::Hole { at: offset, found } = self.walk_segment(at)? {
                hole = Some((at, offset, found));
                break;
            }
        }
        let (tail, stale) = match hole {
            Some((segment, at, found)) => {
                let (tail, stale) = self.judge(segment, at, found)?;
                (Some(tail), stale)
            }
            None if self.segments.is_empty() && self.covered == 0 => (None, Vec::new()),
            // A segment is missing: the last segment or the control file refers to a further
            // segment that was not found.
            None => {
                let last = self.segments.last().map_or(self.control.last, |last| last.segment.generation);
                return Err(LogError::Missing {
                    file: self.disk.describe(&segment_name(last + 1)),
                    why: format!("the log continues after record {}", self.expected - 1),
                });
            }
        };
        self.groups.values_mut().for_each(GroupMemory::adopt_copies);
        self.check_whole()?;
        Ok(Scan {
            control: self.control,
            counter: 0,
            control_damage: None,
            segments: self.segments,
            unused: Vec::new(),
            groups: self.groups,
            last_sequence: self.expected - 1,
            ends_in_mark: self.ends_in_mark,
            tail,
            stale,
            recent: self.recent,
        })
    }

    fn path(&self, segment: usize) -> String {
        self.disk.describe(&self.segments[segment].segment.name())
    }

    fn walk_segment(&mut self, number: usize) -> Result<Stop, LogError> {
        let segment = self.segments[number].segment.clone();
        let mut window = Window::new(&segment, self.path(number));
        let known: BTreeSet<u64> = self.groups.keys().copied().collect();
        let (first_expected, mut states, mut only_states) = (self.expected, BTreeSet::new(), true);
        let mut at = SEGMENT_HEADER;
        let stop = loop {
            let found = match window.record(at)? {
                Ok((head, body)) if head.sequence == self.expected || self.any_first => {
                    self.any_first = false;
                    self.expected = head.sequence + 1;
                    let walked = &mut self.segments[number];
                    walked.first_sequence.get_or_insert(head.sequence);
                    walked.records += 1;
                    if let Body::State(_) = body {
                        states.insert(head.group);
                    } else if number > 0 && states.len() < known.len() {
                        return Err(self.opening_incomplete(number, at, head.sequence));
                    } else {
                        only_states = false;
                    }
                    self.note_mark(&head, (number, at), matches!(body, Body::Mark));
                    let is_end = body == Body::End;
                    let place = Place { number, segment: &segment, at };
                    self.apply(&place, &head, body)?;
                    at += padded(u64::from(head.length));
                    self.segments[number].end = at;
                    if is_end {
                        break Stop::End;
                    }
                    continue;
                }
                Ok((head, _)) => format!("record {}", head.sequence),
                Err(damage) => damage.to_string(),
            };
            break Stop::Hole { at, found };
        };
        // A crash during the first write to a segment can leave its initial state records
        // incomplete. Appending after them would lose the missing states once older segments are
        // dropped, so the segment is rewritten from the start.
        let torn_opening = number > 0 && only_states && states.len() < known.len();
        if let Stop::Hole { at, .. } = stop
            && torn_opening
        {
            if self.covered < first_expected {
                self.expected = first_expected;
                self.uncovered.retain(|(_, segment, _)| *segment != number);
                self.ends_in_mark = false;
                let fresh = Walked::new(segment.clone());
                self.segments[number] = fresh;
                return Ok(Stop::Hole {
                    at: SEGMENT_HEADER,
                    found: "part of a segment's opening state".to_owned(),
                });
            }
            // The segment's initial state records are incomplete, but some are known to be durable,
            // so the segment can be neither rewritten nor appended to. If the missing record was
            // also durable, leave it to `judge` to report the corruption.
            if self.covered < self.expected {
                return Err(self.opening_incomplete(number, at, self.expected));
            }
        }
        Ok(stop)
    }

    /// Builds the error for a segment whose initial group state records are incomplete at record
    /// `sequence`. The missing states would be lost when the older segments are dropped.
    fn opening_incomplete(&self, number: usize, at: u64, sequence: u64) -> LogError {
        LogError::Corrupt {
            file: self.path(number),
            offset: at,
            expected: "the state of every group at the start of the segment".to_owned(),
            found: format!("record {sequence} after the state of only some groups"),
        }
    }

    fn note_mark(&mut self, head: &RecordHead, (segment, at): (usize, u64), is_mark: bool) {
        self.covered = self.covered.max(head.mark);
        self.uncovered.push_back((head.sequence, segment, at));
        while self.uncovered.front().is_some_and(|(sequence, ..)| *sequence <= self.covered) {
            self.uncovered.pop_front();
        }
        self.ends_in_mark = is_mark && head.mark + 1 == head.sequence;
    }

    fn apply(&mut self, place: &Place<'_>, head: &RecordHead, body: Body<'_>) -> Result<(), LogError> {
        let contradiction = |expected: String, found: String| LogError::Corrupt {
            file: self.disk.describe(&place.segment.name()),
            offset: place.at,
            expected,
            found,
        };
        if matches!(body, Body::Mark | Body::End) {
            return Ok(());
        }
        if body == Body::Forget {
            self.groups.remove(&head.group);
            return Ok(());
        }
        let is_new = !self.groups.contains_key(&head.group);
        let group = self.groups.entry(head.group).or_default();
        match body {
            Body::Entry { index, payload } => {
                if let Some(next) = group.summary.next_index()
                    && next != index
                {
                    return Err(contradiction(
                        format!("entry {next} of group {}", head.group),
                        format!("entry {index}"),
                    ));
                }
                let units = (place.at / ALIGN) as u32;
                group.append_found(index, head.sequence, place.segment.clone(), units, head.length);
                if payload.len() + CACHED_OVERHEAD <= self.cache_bytes {
                    self.recent_bytes += payload.len() + CACHED_OVERHEAD;
                    let payload = Bytes::copy_from_slice(payload);
                    self.recent.push_back((head.group, index, head.sequence, payload));
                    while self.cache_bytes < self.recent_bytes {
                        let Some((.., dropped)) = self.recent.pop_front() else { break };
                        self.recent_bytes -= dropped.len() + CACHED_OVERHEAD;
                    }
                }
            }
            Body::Rewrite { index, .. } => {
                let units = (place.at / ALIGN) as u32;
                if !group.copy_found(index, head.sequence, place.segment.clone(), units, head.length) {
                    let expected = format!("a copy of an existing entry of group {}", head.group);
                    return Err(contradiction(expected, format!("a different entry {index}")));
                }
            }
            Body::Vote(vote) => group.summary.vote = Some(Bytes::copy_from_slice(vote)),
            Body::Truncate { after } => group.truncate_after(after),
            Body::Purge { index, log_id } => group.purge(index, Bytes::copy_from_slice(log_id)),
            Body::Committed(committed) => group.summary.committed = Some(Bytes::copy_from_slice(committed)),
            Body::State(state) if place.number == 0 && is_new => group.install(&state),
            Body::State(state) => {
                let known = &group.summary;
                if (&state.vote, &state.purged, state.span) != (&known.vote, &known.purged, known.span) {
                    return Err(contradiction(
                        format!(
                            "a state for group {} that is consistent with the preceding records",
                            head.group
                        ),
                        format!(
                            "entries {:?}, whereas the preceding records imply {:?}",
                            state.span, known.span
                        ),
                    ));
                }
            }
            Body::Mark | Body::End | Body::Forget => {}
        }
        Ok(())
    }

    /// Determines whether the scan stopped at the end of the log, at a torn tail or at corruption.
    fn judge(&mut self, number: usize, at: u64, found: String) -> Result<(Tail, Vec<Stale>), LogError> {
        let mut stale = Vec::new();
        // Skip the search for later records if the log was closed cleanly at this point, because
        // there cannot be any.
        if !(self.trust_closed && self.control.durable + 1 == self.expected) {
            for later in number..self.segments.len() {
                let from = if later == number { at } else { SEGMENT_HEADER };
                self.search(later, from, &mut stale)?;
            }
        }
        let witness = stale.iter().max_by_key(|stale| stale.mark);
        let marked = witness.map_or(0, |witness| witness.mark);
        if self.expected <= self.covered.max(marked) {
            let why = match witness {
                Some(witness) if self.covered <= witness.mark => format!(
                    "record {} (byte {} of {} marks it as durable)",
                    self.expected,
                    witness.at,
                    self.path(witness.segment),
                ),
                _ => format!("record {} (the log was durable through {})", self.expected, self.covered),
            };
            return Err(LogError::Corrupt { file: self.path(number), offset: at, expected: why, found });
        }
        let uncovered = self.uncovered.front().map_or((number, at), |(_, segment, at)| (*segment, *at));
        Ok((Tail { segment: number, at, uncovered }, stale))
    }

    /// Searches from byte offset `from` for valid records that could have been written after the
    /// missing record.
    fn search(&self, number: usize, from: u64, stale: &mut Vec<Stale>) -> Result<(), LogError> {
        let segment = &self.segments[number].segment;
        let mut window = Window::new(segment, self.path(number));
        // The total segment size bounds the possible sequence numbers.
        let bytes: u64 = self.segments.iter().map(|walked| walked.segment.bytes).sum();
        let sequences = self.expected..self.expected + 1 + bytes / RECORD_HEADER as u64;
        let mut at = from;
        while at + RECORD_HEADER as u64 <= segment.bytes {
            // Skip all-zero blocks, which make up most of a new segment. No record can start in
            // such a block, because a record's first word contains its non-zero length.
            if at.is_multiple_of(ZEROS.len() as u64) && window.bytes(at, ZEROS.len())? == ZEROS {
                at += ZEROS.len() as u64;
                continue;
            }
            let head = window.bytes(at, RECORD_HEADER)?;
            if head.len() == RECORD_HEADER
                && may_begin(head, &sequences)
                && let Ok((head, _)) = window.record(at)?
            {
                stale.push(Stale { segment: number, at, mark: head.mark });
                at += padded(u64::from(head.length));
            } else {
                at += ALIGN;
            }
        }
        Ok(())
    }

    /// Checks that every group's entries are all in existing segments.
    fn check_whole(&self) -> Result<(), LogError> {
        for (group, memory) in &self.groups {
            if let Some(index) = memory.first_missing() {
                return Err(LogError::Corrupt {
                    file: self.path(0),
                    offset: SEGMENT_HEADER,
                    expected: format!("a log with entry {index} of group {group}"),
                    found: "that its segment is missing, although the entry was not purged".to_owned(),
                });
            }
        }
        Ok(())
    }
}

struct Place<'a> {
    number: usize,
    segment: &'a Arc<Segment>,
    at: u64,
}

/// A sliding window over a segment file.
struct Window<'a> {
    segment: &'a Segment,
    path: String,
    start: u64,
    buffer: Vec<u8>,
}

const WINDOW_BYTES: usize = 256 << 10;
const ZEROS: &[u8] = &[0; 4096];

impl<'a> Window<'a> {
    fn new(segment: &'a Segment, path: String) -> Window<'a> {
        Window { segment, path, start: 0, buffer: Vec::new() }
    }

    /// Returns `len` bytes starting at `at`, or fewer at the end of the segment.
    fn bytes(&mut self, at: u64, len: usize) -> Result<&[u8], LogError> {
        let len = len.min(usize::try_from(self.segment.bytes.saturating_sub(at)).unwrap_or(usize::MAX));
        let inside = self.start <= at && at + len as u64 <= self.start + self.buffer.len() as u64;
        if !inside {
            let want = len.max(WINDOW_BYTES);
            let rest = self.segment.bytes.saturating_sub(at);
            let want = want.min(usize::try_from(rest).unwrap_or(usize::MAX));
            if self.buffer.len() != want {
                self.buffer = vec![0; want];
            }
            let read = self.segment.file.read_at(&mut self.buffer, at);
            let read = read.map_err(LogError::io("read", self.path.clone()))?;
            self.buffer.truncate(read);
            self.start = at;
        }
        let from = (at - self.start) as usize;
        let to = (from + len).min(self.buffer.len());
        Ok(&self.buffer[from..to])
    }

    /// The record at `at`, if there is one.
    fn record(&mut self, at: u64) -> Result<Result<(RecordHead, Body<'_>), RecordDamage>, LogError> {
        let head = self.bytes(at, RECORD_HEADER)?;
        if head.len() < RECORD_HEADER {
            return Ok(Err(RecordDamage::Length(0)));
        }
        let length = peek_length(head);
        if (length as usize) < RECORD_HEADER || self.segment.bytes - at < u64::from(length) {
            return Ok(Err(RecordDamage::Length(length)));
        }
        let seed = self.segment.seed;
        let bytes = self.bytes(at, length as usize)?;
        Ok(decode(seed, bytes))
    }
}
