//! The in-memory index of one Raft group's entries in the log: the location of each entry, and a
//! cache of recent payloads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::lock;
use super::record::Summary;
use super::segment::Segment;

/// A Raft group's in-memory state, shared by all its `GroupLog` handles.
pub(super) struct Group {
    pub id: u64,
    state: Mutex<GroupMemory>,
}

impl Group {
    pub fn new(id: u64, memory: GroupMemory) -> Group {
        Group { id, state: Mutex::new(memory) }
    }

    pub fn lock(&self) -> MutexGuard<'_, GroupMemory> {
        lock(&self.state)
    }
}

/// A group's state as seen by callers. Unlike the on-disk state, it includes operations that are
/// queued or being written.
#[derive(Default)]
pub(super) struct GroupMemory {
    pub summary: Summary,
    /// The number of entries at the start of `summary.span` that have no slot. During recovery,
    /// these are entries whose segments were deleted. No slots are allocated for them, because the
    /// span was read from disk and has not been verified.
    missing: u64,
    /// During recovery, the copies that were found for missing entries, by index.
    copies: BTreeMap<u64, Slot>,
    /// No entry from this index on was rewritten, so these entries are stored in index order.
    ordered_from: u64,
    /// The remaining entries in `summary.span`, in order.
    slots: VecDeque<Slot>,
    /// The cumulative record size of all entries appended and not truncated, in bytes. Each slot
    /// stores this running total, so that a range sum is a single subtraction.
    bytes_ever: u64,
    /// Whether the commit hint (`summary.committed`) has changed since it was last queued for
    /// writing.
    pub hint_unwritten: bool,
    /// Whether the log reserves space for this group's state in each new segment.
    pub counted: bool,
}

/// The in-memory metadata for one entry.
#[derive(Clone)]
pub(super) struct Slot {
    /// The ID of the append that wrote the entry. Used to ignore late completions for overwritten
    /// entries.
    pub op: u64,
    /// The group's `bytes_ever` after this entry was appended.
    bytes_through: u64,
    /// The segment that contains the record, or `None` until the record is written.
    pub segment: Option<Arc<Segment>>,
    /// Offset in the segment, in units of the record alignment.
    pub offset: u32,
    /// The record length in bytes, excluding padding.
    pub length: u32,
    pub payload: Option<Bytes>,
}

impl GroupMemory {
    /// Marks a recovered group as already having space reserved for its state.
    pub fn counted(mut self) -> GroupMemory {
        self.counted = true;
        self
    }

    pub fn append(&mut self, index: u64, slot: Slot) {
        self.summary.append(index);
        self.slots.push_back(slot);
    }

    /// Appends an entry that has not been written yet.
    pub fn append_unwritten(&mut self, index: u64, op: u64, length: u32, payload: Bytes) {
        self.bytes_ever += u64::from(length);
        let bytes_through = self.bytes_ever;
        let slot = Slot { op, bytes_through, segment: None, offset: 0, length, payload: Some(payload) };
        self.append(index, slot);
    }

    /// Appends an entry found on disk.
    pub fn append_found(&mut self, index: u64, op: u64, segment: Arc<Segment>, offset: u32, length: u32) {
        self.bytes_ever += u64::from(length);
        let bytes_through = self.bytes_ever;
        let slot = Slot { op, bytes_through, segment: Some(segment), offset, length, payload: None };
        self.append(index, slot);
    }

    /// Changes the location of an entry to that of its durable copy.
    pub fn relocate(&mut self, index: u64, segment: Arc<Segment>, offset: u32) {
        self.ordered_from = self.ordered_from.max(index + 1);
        if let Some(slot) = self.slot_mut(index) {
            (slot.segment, slot.offset) = (Some(segment), offset);
        }
    }

    /// Applies a copy found on disk. Returns false if the group has no matching entry.
    pub fn copy_found(
        &mut self,
        index: u64,
        op: u64,
        segment: Arc<Segment>,
        offset: u32,
        length: u32,
    ) -> bool {
        let exists = self.summary.span.is_some_and(|(first, last)| (first..=last).contains(&index));
        match self.slot(index) {
            Some(slot) if slot.length == length => self.relocate(index, segment, offset),
            None if exists => {
                self.ordered_from = self.ordered_from.max(index + 1);
                let slot =
                    Slot { op, bytes_through: 0, segment: Some(segment), offset, length, payload: None };
                self.copies.insert(index, slot);
            }
            _ => return false,
        }
        true
    }

    /// Ends recovery by replacing missing entries with their copies.
    pub fn adopt_copies(&mut self) {
        let mut copies = std::mem::take(&mut self.copies);
        while let Some(slot) =
            self.first_missing().and_then(|first| copies.remove(&(first + self.missing - 1)))
        {
            self.slots.push_front(slot);
            self.missing -= 1;
        }
        self.bytes_ever = 0;
        for slot in &mut self.slots {
            self.bytes_ever += u64::from(slot.length);
            slot.bytes_through = self.bytes_ever;
        }
    }

    /// Initialises the group from the state record at the start of the oldest segment. Any entries
    /// that the record refers to were in deleted segments, so later records must purge or rewrite
    /// them.
    pub fn install(&mut self, summary: &Summary) {
        self.summary = summary.clone();
        self.slots.clear();
        self.missing = self.len();
    }

    pub fn truncate_after(&mut self, after: Option<u64>) {
        self.summary.truncate_after(after);
        self.missing = self.missing.min(self.len());
        let keep = self.len() - self.missing;
        self.slots.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        if let Some(last) = self.slots.back() {
            self.bytes_ever = last.bytes_through;
        }
    }

    pub fn purge(&mut self, index: u64, log_id: Bytes) {
        let before = self.len();
        self.summary.purge(index, log_id);
        let dropped = before - self.len();
        let missing = dropped.min(self.missing);
        self.missing -= missing;
        self.slots.drain(..(dropped - missing) as usize);
        // Release excess capacity, which can be large because Raft purges thousands of entries at a
        // time.
        if self.slots.capacity() > 1024 && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(2 * self.slots.len());
        }
    }

    fn len(&self) -> u64 {
        self.summary.span.map_or(0, |(first, last)| last - first + 1)
    }

    /// The position of an entry in `slots`.
    fn slot_at(&self, index: u64) -> Option<usize> {
        let (first, _) = self.summary.span?;
        usize::try_from(index.checked_sub(first)?.checked_sub(self.missing)?).ok()
    }

    pub fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(self.slot_at(index)?)
    }

    pub fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let at = self.slot_at(index)?;
        self.slots.get_mut(at)
    }

    /// The first entry whose record is missing from all segments after recovery.
    pub fn first_missing(&self) -> Option<u64> {
        let (first, _) = self.summary.span?;
        (self.missing > 0).then_some(first)
    }

    /// The oldest generation that holds one of the entries. Unwritten entries do not count.
    pub fn oldest_generation(&self) -> Option<u64> {
        let (first, _) = self.summary.span?;
        let candidates = self.written().take_while(|(index, ..)| *index <= self.ordered_from.max(first));
        candidates.map(|(_, generation, _)| generation).min()
    }

    /// The index, generation and slot of each entry that has been written, in index order.
    pub fn written(&self) -> impl Iterator<Item = (u64, u64, &Slot)> {
        let first = self.summary.span.map_or(0, |(first, _)| first + self.missing);
        self.slots
            .iter()
            .zip(first..)
            .map_while(|(slot, index)| Some((index, slot.segment.as_ref()?.generation, slot)))
    }

    /// The total record size of the entries after `index`, in bytes.
    pub fn bytes_since(&self, index: u64) -> u64 {
        let Some((first, last)) = self.summary.span else { return 0 };
        if index < first {
            return self.bytes_live();
        }
        match self.slot(index.min(last)) {
            Some(slot) => self.bytes_ever - slot.bytes_through,
            None => 0,
        }
    }

    /// The total record size of all existing entries, in bytes.
    pub fn bytes_live(&self) -> u64 {
        self.slots
            .front()
            .map_or(0, |front| self.bytes_ever - (front.bytes_through - u64::from(front.length)))
    }
}

/// A FIFO cache of entry payloads.
#[derive(Default)]
pub(super) struct Cache {
    order: VecDeque<(Arc<Group>, u64, u64, u32)>,
    bytes: usize,
}

/// The memory overhead of a cached entry in addition to its payload, in bytes.
pub(super) const CACHED_OVERHEAD: usize = 96;

impl Cache {
    /// Adds the payload of the entry `index`, written by `op`.
    pub fn push(&mut self, group: Arc<Group>, index: u64, op: u64, payload_bytes: u32) {
        self.bytes += payload_bytes as usize + CACHED_OVERHEAD;
        self.order.push_back((group, index, op, payload_bytes));
    }

    /// Evicts the oldest payloads until the cache fits in `bytes_max`.
    pub fn trim(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let Some((group, index, op, payload_bytes)) = self.order.pop_front() else { return };
            self.bytes -= payload_bytes as usize + CACHED_OVERHEAD;
            if let Some(slot) = group.lock().slot_mut(index).filter(|slot| slot.op == op) {
                slot.payload = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn a_span_costs_nothing_until_its_entries_are_found() {
        let mut group = GroupMemory::default();
        group.install(&Summary { span: Some((1, 1 << 60)), ..Summary::default() });
        assert_eq!(group.first_missing(), Some(1));
        let segment = Arc::new(Segment::prepare(&MemDisk::new(), 1, 1, 16_384, None, false).unwrap());
        for index in [(1 << 60) + 1, (1 << 60) + 2] {
            group.append_found(index, index, segment.clone(), 512, 50);
        }
        assert!(group.slot(1 << 60).is_none());
        assert_eq!(group.slot((1 << 60) + 2).map(|slot| slot.op), Some((1 << 60) + 2));
        assert_eq!((group.bytes_live(), group.bytes_since((1 << 60) + 1)), (100, 50));

        group.purge(7, Bytes::new());
        assert_eq!(group.first_missing(), Some(8));
        group.purge((1 << 60) + 1, Bytes::new());
        assert_eq!((group.first_missing(), group.bytes_live()), (None, 50));
        assert_eq!(group.slot((1 << 60) + 2).map(|slot| slot.op), Some((1 << 60) + 2));
    }

    #[test]
    fn truncating_into_missing_entries_leaves_the_others_missing() {
        let mut group = GroupMemory::default();
        group.install(&Summary { span: Some((5, 9)), ..Summary::default() });
        let segment = Arc::new(Segment::prepare(&MemDisk::new(), 1, 1, 16_384, None, false).unwrap());
        group.append_found(10, 1, segment.clone(), 512, 50);
        group.truncate_after(Some(6));
        assert_eq!((group.summary.span, group.first_missing()), (Some((5, 6)), Some(5)));
        group.append_found(7, 2, segment, 512, 60);
        assert_eq!(group.slot(7).map(|slot| slot.op), Some(2));
        group.purge(6, Bytes::new());
        assert_eq!((group.first_missing(), group.bytes_live()), (None, 60));
        group.truncate_after(None);
        assert_eq!((group.summary.span, group.bytes_live()), (None, 0));
    }
}
