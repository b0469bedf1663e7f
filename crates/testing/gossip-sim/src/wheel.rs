//! The event queue, a hierarchical timing wheel: ordered by time, and first in, first out within a
//! microsecond.
//!
//! Each wheel in the hierarchy has 2048 slots. Insertion and removal take constant time, whereas a
//! binary heap incurs a logarithmic number of cache misses. A slot's events occupy only a few
//! memory blocks, so reading them in order rarely stalls. The lowest level is not a wheel: the
//! events in the next 2048 microseconds are sorted when their slot is reached.
//! * Source: Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (SOSP 1987), scheme 7.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

const BITS: u32 = 11;
const SLOTS: usize = 1 << BITS;
const WORDS: usize = SLOTS / 64;
/// The number of levels. Each level covers one 11-bit digit of an event's time, so six levels cover
/// any 64-bit time. The lowest level has no wheel.
const LEVELS: usize = 6;

/// The number of events per chunk. Larger chunks make memory access more sequential, but waste more
/// space in slots that hold a single event.
const CHUNK: usize = 32;
/// A sentinel meaning "no chunk".
const NONE: u32 = u32::MAX;
/// The number of empty chunks kept allocated for reuse, on top of one spare for each chunk in use.
const SPARE: usize = 64;

/// Events with their times, in the order of insertion.
#[derive(Debug)]
struct Chunk<T> {
    events: Vec<(u64, Option<T>)>,
    /// The next chunk of the same slot.
    next: u32,
}

/// A slot's event list, represented by its first and last chunks.
#[derive(Clone, Copy, Debug)]
struct Slot {
    first: u32,
    last: u32,
}

const EMPTY: Slot = Slot { first: NONE, last: NONE };

/// Event storage, in fixed-size chunks. Slots reuse the same memory as they fill and drain, and
/// growing a slot never moves an event.
#[derive(Debug)]
struct Store<T> {
    chunks: Vec<Chunk<T>>,
    free: Vec<u32>,
}

impl<T> Store<T> {
    #[inline]
    fn append(&mut self, slot: &mut Slot, at: u64, value: Option<T>) {
        match self.chunks.get_mut(slot.last as usize) {
            Some(chunk) if chunk.events.len() < CHUNK => chunk.events.push((at, value)),
            _ => self.append_chunk(slot, at, value),
        }
    }

    fn append_chunk(&mut self, slot: &mut Slot, at: u64, value: Option<T>) {
        let new = self.free.pop().unwrap_or_else(|| {
            self.chunks.push(Chunk { events: Vec::new(), next: NONE });
            (self.chunks.len() - 1) as u32
        });
        let chunk = &mut self.chunks[new as usize];
        chunk.next = NONE;
        chunk.events.reserve_exact(CHUNK);
        chunk.events.push((at, value));
        match self.chunks.get_mut(slot.last as usize) {
            Some(last) => last.next = new,
            None => slot.first = new,
        }
        slot.last = new;
    }

    /// Frees an empty chunk. Its memory is kept for reuse, within a limit.
    fn release(&mut self, chunk: u32) {
        let spare = 2 * self.free.len() > SPARE + self.chunks.len();
        let emptied = &mut self.chunks[chunk as usize];
        emptied.events.clear();
        if spare {
            emptied.events = Vec::new();
        }
        self.free.push(chunk);
    }
}

#[derive(Debug)]
struct Level {
    slots: Vec<Slot>,
    occupied: [u64; WORDS],
}

impl Level {
    /// The first occupied slot at or after `from`.
    fn first_from(&self, from: usize) -> Option<usize> {
        let mut word = from / 64;
        if word >= WORDS {
            return None;
        }
        let mut bits = self.occupied[word] & (u64::MAX << (from % 64));
        while bits == 0 {
            word += 1;
            if word == WORDS {
                return None;
            }
            bits = self.occupied[word];
        }
        Some(word * 64 + bits.trailing_zeros() as usize)
    }
}

/// An event inserted after its slot became current.
#[derive(Debug)]
struct Soon<T> {
    at: u64,
    serial: u64,
    value: T,
}

impl<T> Ord for Soon<T> {
    /// Reversed, so that [`BinaryHeap`] returns the earliest event first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.serial).cmp(&(self.at, self.serial))
    }
}

impl<T> PartialOrd for Soon<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Soon<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<T> Eq for Soon<T> {}

/// A queue of events of type `T`, ordered by time in microseconds.
#[derive(Debug)]
pub struct Wheel<T> {
    store: Store<T>,
    /// The chunks of the current slot.
    due: Vec<u32>,
    /// Sort keys for the events in the current slot. The upper half of a key is the lowest digit of
    /// the event's time, and the lower half is the event's index in `due`.
    order: Vec<u64>,
    /// The number of entries in `order` already popped.
    taken: usize,
    /// Events inserted for the current slot after it was reached.
    soon: BinaryHeap<Soon<T>>,
    serial: u64,
    /// One wheel per digit, starting with the second.
    levels: Vec<Level>,
    now: u64,
    len: usize,
}

impl<T> Default for Wheel<T> {
    fn default() -> Self {
        let level = || Level { slots: vec![EMPTY; SLOTS], occupied: [0; WORDS] };
        Self {
            store: Store { chunks: Vec::new(), free: Vec::new() },
            due: Vec::new(),
            order: Vec::new(),
            taken: 0,
            soon: BinaryHeap::new(),
            serial: 0,
            levels: (1..LEVELS).map(|_| level()).collect(),
            now: 0,
            len: 0,
        }
    }
}

/// Extracts the digit of `at` for the given level.
fn digit(at: u64, level: usize) -> usize {
    (at >> (level as u32 * BITS)) as usize & (SLOTS - 1)
}

impl<T> Wheel<T> {
    /// The number of queued events.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts an event at time `at`. A time in the past is clamped to the queue's current time.
    /// The current time is the time of the last event popped or, if the last `pop` found no event,
    /// its `until` argument.
    #[inline]
    pub fn push(&mut self, at: u64, value: T) {
        let at = at.max(self.now);
        self.len += 1;
        match self.level(at) {
            0 => {
                self.serial += 1;
                self.soon.push(Soon { at, serial: self.serial, value });
            }
            level => self.put(level, at, Some(value)),
        }
    }

    /// Removes the earliest event, if it is not after `until`, and returns it with its time.
    #[inline]
    pub fn pop(&mut self, until: u64) -> Option<(u64, T)> {
        if self.len == 0 {
            return None;
        }
        loop {
            let due = self.order.get(self.taken).map(|key| (self.window() | key >> 32, *key as u32 as usize));
            let soon = self.soon.peek().map(|soon| soon.at);
            let at = match (due, soon) {
                // On a tie, prefer the event that was already in the slot, because it was inserted
                // earlier.
                (Some((at, _)), soon) if soon.is_none_or(|soon| at <= soon) => at,
                (_, Some(at)) => at,
                (_, None) if self.turn(until) => continue,
                (_, None) => return None,
            };
            if at > until {
                return None;
            }
            self.now = at;
            self.len -= 1;
            let value = match due {
                Some((due, place)) if due == at => {
                    self.taken += 1;
                    self.store.chunks[self.due[place / CHUNK] as usize].events[place % CHUNK].1.take()
                }
                _ => self.soon.pop().map(|soon| soon.value),
            };
            return value.map(|value| (at, value));
        }
    }

    /// The next events of the current slot, for prefetching; may miss some.
    pub fn upcoming(&self) -> impl Iterator<Item = &T> {
        let places = self.order[self.taken..].iter().map(|key| *key as u32 as usize);
        places.filter_map(|place| {
            self.store.chunks[self.due[place / CHUNK] as usize].events[place % CHUNK].1.as_ref()
        })
    }

    /// All waiting events with their times, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        // Free chunks contain no events, so they need not be filtered out.
        let waiting = self.store.chunks.iter().flat_map(|chunk| &chunk.events);
        let waiting = waiting.filter_map(|(at, value)| value.as_ref().map(|value| (*at, value)));
        waiting.chain(self.soon.iter().map(|soon| (soon.at, &soon.value)))
    }

    /// Memory usage in bytes, excluding heap memory owned by the events.
    pub fn bytes(&self) -> usize {
        let chunks = self.store.chunks.iter().map(|chunk| chunk.events.capacity()).sum::<usize>();
        chunks * size_of::<(u64, Option<T>)>()
            + self.store.chunks.capacity() * size_of::<Chunk<T>>()
            + (self.store.free.capacity() + self.due.capacity()) * size_of::<u32>()
            + self.order.capacity() * size_of::<u64>()
            + self.soon.capacity() * size_of::<Soon<T>>()
            + self.levels.len() * (SLOTS * size_of::<Slot>() + WORDS * 8)
    }

    /// The first microsecond of the current slot.
    fn window(&self) -> u64 {
        self.now & !(SLOTS as u64 - 1)
    }

    /// The level at which an event waits: the highest digit in which its time differs from the
    /// current time.
    fn level(&self, at: u64) -> usize {
        match at ^ self.now {
            0 => 0,
            apart => ((63 - apart.leading_zeros()) / BITS) as usize,
        }
    }

    #[inline]
    fn put(&mut self, level: usize, at: u64, value: Option<T>) {
        let slot = digit(at, level);
        let level = &mut self.levels[level - 1];
        self.store.append(&mut level.slots[slot], at, value);
        level.occupied[slot / 64] |= 1 << (slot % 64);
    }

    /// Advances to the next occupied slot in the lowest non-empty wheel, and redistributes its
    /// events to the levels below. Called when the current slot is empty. Events with equal times
    /// stay in order, because a slot is redistributed before any new event can be inserted directly
    /// into the destination slots.
    fn turn(&mut self, until: u64) -> bool {
        for level in 1..LEVELS {
            let shift = level as u32 * BITS;
            let wheel = &mut self.levels[level - 1];
            let Some(slot) = wheel.first_from(digit(self.now, level) + 1) else { continue };
            let above = if level + 1 == LEVELS { 0 } else { self.now >> (shift + BITS) << (shift + BITS) };
            let start = above | (slot as u64) << shift;
            if start > until {
                return false;
            }
            wheel.occupied[slot / 64] &= !(1 << (slot % 64));
            let mut coming = std::mem::replace(&mut wheel.slots[slot], EMPTY);
            self.now = start;
            for chunk in self.due.drain(..) {
                self.store.release(chunk);
            }
            if level > 1 {
                coming = self.spread(coming);
            }
            self.set_order(coming);
            return true;
        }
        false
    }

    /// Redistributes a slot's events to the lower levels. Returns the events that belong to level
    /// 0, which are due next.
    fn spread(&mut self, slot: Slot) -> Slot {
        let (mut due, mut next) = (EMPTY, slot.first);
        while let Some(chunk) = self.store.chunks.get_mut(next as usize) {
            let behind = chunk.next;
            let mut events = std::mem::take(&mut chunk.events);
            for (at, value) in events.drain(..) {
                match self.level(at) {
                    0 => self.store.append(&mut due, at, value),
                    lower => self.put(lower, at, value),
                }
            }
            self.store.chunks[next as usize].events = events;
            self.store.release(next);
            next = behind;
        }
        due
    }

    /// Sorts the events in the slot that has just become current.
    fn set_order(&mut self, slot: Slot) {
        self.order.clear();
        self.taken = 0;
        let mut next = slot.first;
        while let Some(chunk) = self.store.chunks.get(next as usize) {
            let first = self.due.len() * CHUNK;
            let keys = chunk.events.iter().zip(first as u64..);
            self.order.extend(keys.map(|((at, _), place)| (digit(*at, 0) as u64) << 32 | place));
            self.due.push(next);
            next = chunk.next;
        }
        if !self.order.is_sorted() {
            self.order.sort_unstable();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn events_come_out_by_time_and_then_as_they_went_in(
            steps in proptest::collection::vec((0_u64..4, 0_u32..45, any::<u64>()), 1..300),
        ) {
            let mut wheel = Wheel::default();
            let mut model = BTreeMap::new();
            let mut now = 0;
            for (serial, (kind, bits, random)) in steps.into_iter().enumerate() {
                let wait = random & ((1 << bits) - 1);
                if kind > 0 {
                    wheel.push(now + wait, serial);
                    model.insert((now + wait, serial), ());
                } else {
                    let until = now + wait;
                    let expected = model.first_key_value().map(|(key, ())| *key).filter(|key| key.0 <= until);
                    prop_assert_eq!(wheel.pop(until), expected);
                    now = expected.map_or(until, |key| key.0);
                    model.retain(|key, ()| Some(*key) != expected);
                }
                prop_assert_eq!(wheel.len(), model.len());
            }
            while let Some((key, ())) = model.pop_first() {
                prop_assert_eq!(wheel.pop(u64::MAX), Some(key));
            }
            prop_assert_eq!(wheel.pop(u64::MAX), None);
        }
    }

    #[test]
    fn the_furthest_time_is_a_time_too() {
        let mut wheel = Wheel::default();
        wheel.push(u64::MAX, 'z');
        wheel.push(1, 'a');
        assert_eq!(wheel.pop(0), None);
        assert_eq!(wheel.pop(u64::MAX), Some((1, 'a')));
        assert_eq!(wheel.pop(u64::MAX - 1), None);
        assert_eq!(wheel.pop(u64::MAX), Some((u64::MAX, 'z')));
    }
}
