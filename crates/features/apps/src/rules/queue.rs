//! An event queue with per-key FIFO ordering, which schedules the events for one handler in one
//! slice.
//!
//! Events with the same hash form a *lane* and run sequentially. Lanes run in parallel. Only the
//! keys of due events are held in memory. These include every event before `unread`, so table reads
//! start at `unread` and never need to skip deleted events.

use skein_model::TxClock;
use skein_model::apps::EventKey;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of events in memory. Paused lanes block other lanes only if their events use
/// up this limit, so that no more events can be loaded.
const EVENTS_MAX: usize = 100_000;
/// More events are loaded from the table when fewer than this many lanes are ready.
const READY_MIN: usize = 2048;
/// New events are left in the table when more than this many lanes are ready.
const READY_MAX: usize = 8192;

/// The outcome of a dispatched event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handled {
    /// The event's row no longer exists.
    Gone,
    /// The event's lane is paused until this wall-clock time.
    Later(TxClock),
    /// The event is due according to the cohort's clock, but not according to the wall clock. Its
    /// lane continues without it.
    NotDue,
}

/// The pending events for one handler in one slice.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    events: BTreeSet<(u32, EventKey)>,
    /// The first event of each lane that is neither running nor paused.
    ready: BTreeSet<EventKey>,
    /// The lanes that are running (true) or paused (false).
    busy: BTreeMap<u32, bool>,
    timers: BTreeSet<(TxClock, u32)>,
    /// The events that were [`Handled::NotDue`].
    early: BTreeSet<EventKey>,
    /// The number of dispatched batches that have not finished.
    running: usize,
    unread: Option<EventKey>,
    /// The approximate number of events at or after `unread`.
    unread_count: u64,
}

impl Queue {
    /// Creates a queue whose first stored event is `first`.
    pub(crate) fn starting_at(first: EventKey) -> Queue {
        Queue { unread: Some(first), unread_count: 1, ..Queue::default() }
    }

    /// Records a newly written event.
    pub(crate) fn arrived(&mut self, key: EventKey, now: TxClock) {
        if self.events.contains(&(key.hash, key)) || self.early.contains(&key) {
            return;
        }
        let has_room = self.ready.len() < READY_MAX && self.in_memory() < EVENTS_MAX;
        if self.unread.is_none_or(|unread| key < unread) && key.due <= now && has_room {
            return self.insert(key);
        }
        self.unread = Some(self.unread.map_or(key, |unread| unread.min(key)));
        self.unread_count += 1;
    }

    /// The key from which to read the table, if a read is needed now.
    pub(crate) fn wants(&self, now: TxClock) -> Option<EventKey> {
        self.unread.filter(|unread| unread.due <= now && self.has_room())
    }

    /// Records that an event has moved to another key before becoming due.
    pub(crate) fn moved(&mut self, key: EventKey) {
        if !self.early.remove(&key) && self.unread.is_some_and(|unread| unread <= key) {
            self.unread_count = self.unread_count.saturating_sub(1);
        }
    }

    fn in_memory(&self) -> usize {
        self.events.len() + self.early.len()
    }

    fn has_room(&self) -> bool {
        self.ready.len() < READY_MIN && self.in_memory() < EVENTS_MAX
    }

    /// Adds the next keys read from the table, in order. The caller must pass any events written
    /// during the read to `arrived` before it starts more events.
    pub(crate) fn loaded(&mut self, keys: &[EventKey], is_all: bool, now: TxClock) {
        let due = keys.partition_point(|key| key.due <= now);
        let due = if is_all { due } else { due.min(keys.len().saturating_sub(1)) };
        keys[..due].iter().for_each(|key| self.insert(*key));
        self.unread = keys.get(due).copied();
        let seen = (keys.len() - due) as u64;
        self.unread_count =
            if is_all { seen } else { self.unread_count.saturating_sub(due as u64).max(seen) };
    }

    /// Records the total number of events in the table.
    pub(crate) fn counted(&mut self, events: u64) {
        if self.unread.is_some() {
            self.unread_count = events.saturating_sub(self.in_memory() as u64);
        }
    }

    fn lane(&self, hash: u32) -> impl Iterator<Item = EventKey> {
        self.events.range((hash, EventKey::default())..).take_while(move |it| it.0 == hash).map(|it| it.1)
    }

    fn insert(&mut self, key: EventKey) {
        let first = self.lane(key.hash).next();
        self.events.insert((key.hash, key));
        if !self.busy.contains_key(&key.hash) && first.is_none_or(|first| key < first) {
            first.map(|first| self.ready.remove(&first));
            self.ready.insert(key);
        }
    }

    fn release(&mut self, hash: u32) {
        self.busy.remove(&hash);
        let first = self.lane(hash).next();
        self.ready.extend(first);
    }

    /// Resumes all paused lanes.
    pub(crate) fn wake(&mut self) {
        std::mem::take(&mut self.timers).into_iter().for_each(|(_, hash)| self.release(hash));
    }

    /// Dispatches up to `size` events in order, unless `at_once` batches are already running.
    pub(crate) fn start(&mut self, now: TxClock, size: usize, at_once: usize) -> Option<Vec<EventKey>> {
        while let Some((time, hash)) = self.timers.first().copied().filter(|(time, _)| *time <= now) {
            self.timers.remove(&(time, hash));
            self.release(hash);
        }
        while let Some(key) = self.early.first().copied().filter(|key| key.due <= now) {
            self.early.remove(&key);
            self.insert(key);
        }
        let mut keys = Vec::new();
        while self.running < at_once
            && keys.len() < size
            && let Some(first) = self.ready.pop_first()
        {
            self.busy.insert(first.hash, true);
            keys.extend(self.lane(first.hash).take(size - keys.len()));
        }
        keys.sort();
        self.running += usize::from(!keys.is_empty());
        Some(keys).filter(|keys| !keys.is_empty())
    }

    /// Records the outcomes of all events in a batch.
    pub(crate) fn finished(&mut self, events: &[(EventKey, Handled)]) {
        self.running -= 1;
        for (key, handled) in events {
            match handled {
                Handled::Gone => _ = self.events.remove(&(key.hash, *key)),
                Handled::Later(time) if self.busy.insert(key.hash, false) == Some(true) => {
                    self.timers.insert((*time, key.hash));
                }
                Handled::Later(_) => {}
                Handled::NotDue => {
                    self.events.remove(&(key.hash, *key));
                    self.early.insert(*key);
                }
            }
        }
        for (key, _) in events {
            if self.busy.get(&key.hash) == Some(&true) {
                self.release(key.hash);
            }
        }
    }

    /// The time of the next timer-driven wake-up.
    pub(crate) fn wakes_at(&self) -> Option<TxClock> {
        let unread = self.unread.filter(|_| self.has_room()).map(|key| key.due);
        let early = self.early.first().map(|key| key.due);
        unread.into_iter().chain(early).chain(self.timers.first().map(|(time, _)| *time)).min()
    }

    /// The approximate number of events, including those that are running or due later.
    pub(crate) fn waiting(&self) -> u64 {
        self.in_memory() as u64 + self.unread_count
    }

    /// The earliest due time of any event. Scans all events in memory.
    pub(crate) fn oldest(&self) -> Option<TxClock> {
        self.events.iter().map(|(_, key)| key).chain(&self.unread).map(|key| key.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key(due: u64, hash: u32) -> EventKey {
        EventKey { due: TxClock(due), hash, ..EventKey::default() }
    }

    #[test]
    fn an_event_that_waits_holds_up_its_own_row_only() {
        let (mut queue, now) = (Queue::default(), TxClock(10));
        [key(1, 7), key(2, 7), key(3, 8), key(50, 9)].into_iter().for_each(|key| queue.arrived(key, now));
        let started: Vec<_> = std::iter::from_fn(|| queue.start(now, 1, 99)).flatten().collect();
        assert_eq!(started, [key(1, 7), key(3, 8)]);
        queue.finished(&[(key(1, 7), Handled::Later(TxClock(20)))]);
        queue.finished(&[(key(3, 8), Handled::Gone)]);
        assert_eq!(
            (queue.start(now, 9, 99), queue.wakes_at(), queue.waiting()),
            (None, Some(TxClock(20)), 3)
        );
        assert_eq!(queue.start(TxClock(20), 9, 99), Some(vec![key(1, 7), key(2, 7)]));
        assert_eq!((queue.wants(TxClock(49)), queue.wants(TxClock(50))), (None, Some(key(50, 9))));
    }

    #[test]
    fn no_event_waits_behind_one_that_is_due_only_by_the_cohorts_clock() {
        let (mut queue, wall, cohort) = (Queue::default(), TxClock(10), TxClock(1000));
        let (sleeper, trigger) = (key(500, 7), key(1000, 7));
        [sleeper, trigger].into_iter().for_each(|key| queue.arrived(key, cohort));
        assert_eq!(queue.start(wall, 1, 9), Some(vec![sleeper]));
        queue.finished(&[(sleeper, Handled::NotDue)]);
        assert_eq!(queue.start(wall, 1, 9), Some(vec![trigger]));
        queue.finished(&[(trigger, Handled::Gone)]);
        assert_eq!(
            (queue.start(wall, 1, 9), queue.wakes_at(), queue.waiting()),
            (None, Some(sleeper.due), 1)
        );
        assert_eq!(queue.start(sleeper.due, 1, 9), Some(vec![sleeper]));
    }

    #[test]
    fn a_backlog_stays_in_the_table() {
        let mut queue = Queue::default();
        (1..50_000).for_each(|n| queue.arrived(key(n, n as u32), TxClock::MAX));
        assert_eq!(
            (queue.events.len(), queue.waiting(), queue.wants(TxClock::MAX)),
            (READY_MAX, 49_999, None)
        );
    }

    proptest! {
        #[test]
        fn each_event_runs_once_and_after_those_before_it_in_its_lane(
            steps in prop::collection::vec((0..4u8, 0..4u32, 1..4usize), 0..200),
        ) {
            let (mut queue, mut table) = (Queue::default(), BTreeSet::new());
            let mut running: Vec<Vec<EventKey>> = Vec::new();
            let rest = (0..3000).map(|n| (1 + (n % 3) as u8, 1, 2));
            for (now, (what, hash, size)) in (1..).map(TxClock).zip(steps.into_iter().chain(rest)) {
                match what {
                    0 => {
                        // Events in lane 0 are due later.
                        let new = key(now.0 + if hash == 0 { 9 } else { 0 }, hash);
                        table.insert(new);
                        queue.arrived(new, now);
                    }
                    1 => if let Some(from) = queue.wants(now) {
                        let keys: Vec<_> = table.range(from..).take(size + 1).copied().collect();
                        queue.loaded(&keys, keys.len() <= size, now);
                    }
                    2 => if let Some(keys) = queue.start(now, size, 3) {
                        for key in &keys {
                            prop_assert!(table.contains(key) && key.due <= now);
                            prop_assert!(running.iter().flatten().all(|it| it.hash != key.hash));
                            prop_assert!(table.range(..key).all(|it| it.hash != key.hash || keys.contains(it)));
                        }
                        running.push(keys);
                    }
                    _ => if let Some(keys) = running.pop() {
                        let handled = if hash == 0 { Handled::Later(TxClock(now.0 + 5)) } else { Handled::Gone };
                        table.retain(|it| handled != Handled::Gone || !keys.contains(it));
                        queue.finished(&keys.iter().map(|key| (*key, handled)).collect::<Vec<_>>());
                    }
                }
            }
            prop_assert_eq!((table.len(), queue.waiting()), (0, 0));
        }
    }
}
