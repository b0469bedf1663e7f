//! A FIFO queue of requests that are waiting for row locks.
//!
//! No request overtakes an earlier request for any of the same rows. A large transaction therefore
//! waits only for the current locks and for earlier requests, and cannot be starved by small
//! transactions.

use crate::rules::lock_table::Row;
use hashbrown::HashMap;
use std::collections::VecDeque;
use tokio::time::Instant;

/// The maximum number of waiting requests.
pub(crate) const PARKED_MAX: usize = 4096;
/// The maximum total size of waiting requests, in bytes.
pub(crate) const PARKED_BYTES_MAX: usize = 64 << 20;

/// The rows of a request, each with a flag that is set if the request writes the row.
pub(crate) type Rows = Vec<(Row, bool)>;

struct QueuedRequest<T> {
    rows: Rows,
    until: Instant,
    bytes: usize,
    request: T,
}

/// The number of waiting requests that will write a row, and the number that only require it to
/// stay unchanged.
#[derive(Default, Clone, Copy)]
struct Wanted {
    writers: u32,
    holders: u32,
}

impl Wanted {
    fn blocks(self, writes: bool) -> bool {
        self.writers != 0 || (writes && self.holders != 0)
    }
}

pub(crate) struct LockQueue<T> {
    queue: VecDeque<QueuedRequest<T>>,
    wanted: HashMap<Row, Wanted>,
    bytes: usize,
}

impl<T> LockQueue<T> {
    pub(crate) fn new() -> LockQueue<T> {
        LockQueue { queue: VecDeque::new(), wanted: HashMap::new(), bytes: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        PARKED_MAX <= self.queue.len() || PARKED_BYTES_MAX <= self.bytes
    }

    /// Whether an earlier request in the queue blocks these rows.
    pub(crate) fn blocks(&self, rows: &Rows) -> bool {
        rows.iter().any(|(row, writes)| self.wanted.get(row).is_some_and(|it| it.blocks(*writes)))
    }

    /// Adds a request to the end of the queue.
    pub(crate) fn push(&mut self, rows: Rows, until: Instant, bytes: usize, request: T) {
        want(&mut self.wanted, &rows);
        self.bytes += bytes;
        self.queue.push_back(QueuedRequest { rows, until, bytes, request });
    }

    /// The earliest deadline of any waiting request.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.queue.iter().map(|lock_queue| lock_queue.until).min()
    }

    /// All waiting requests.
    pub(crate) fn each(&mut self) -> impl Iterator<Item = &mut T> {
        self.queue.iter_mut().map(|lock_queue| &mut lock_queue.request)
    }

    /// Removes, in order, the requests that have timed out or are no longer blocked. A request
    /// remains blocked if an earlier request conflicts on its rows or if `locked` returns true.
    /// `locks` indicates which requests will lock their rows when validated; other requests do not
    /// delay their successors.
    pub(crate) fn admit(
        &mut self,
        now: Instant,
        locked: impl Fn(&T) -> bool,
        locks: impl Fn(&T) -> bool,
    ) -> Admitted<T> {
        let mut admitted = Admitted { late: Vec::new(), ready: Vec::new() };
        let mut ahead: HashMap<Row, Wanted> = HashMap::new();
        for lock_queue in std::mem::take(&mut self.queue) {
            if lock_queue.until <= now {
                self.bytes -= lock_queue.bytes;
                admitted.late.push(lock_queue.request);
                continue;
            }
            let blocked = |(row, writes): &(Row, bool)| ahead.get(row).is_some_and(|it| it.blocks(*writes));
            let waits = lock_queue.rows.iter().any(blocked) || locked(&lock_queue.request);
            if waits || locks(&lock_queue.request) {
                want(&mut ahead, &lock_queue.rows);
            }
            if waits {
                self.queue.push_back(lock_queue);
            } else {
                self.bytes -= lock_queue.bytes;
                admitted.ready.push(lock_queue.request);
            }
        }
        self.wanted.clear();
        for lock_queue in &self.queue {
            want(&mut self.wanted, &lock_queue.rows);
        }
        admitted
    }

    /// Removes all requests.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.wanted.clear();
        self.bytes = 0;
        std::mem::take(&mut self.queue).into_iter().map(|lock_queue| lock_queue.request)
    }
}

/// See [`LockQueue::admit`].
pub(crate) struct Admitted<T> {
    pub(crate) late: Vec<T>,
    pub(crate) ready: Vec<T>,
}

fn want(wanted: &mut HashMap<Row, Wanted>, rows: &Rows) {
    for (row, writes) in rows {
        let it = wanted.entry(row.clone()).or_default();
        *if *writes { &mut it.writers } else { &mut it.holders } += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use skein_model::TableId;
    use std::time::Duration;

    fn rows(keys: &[(&'static str, bool)]) -> Rows {
        keys.iter().map(|(key, writes)| ((TableId(1), Bytes::from_static(key.as_bytes())), *writes)).collect()
    }

    #[test]
    fn who_comes_later_does_not_overtake_and_others_do() {
        let (mut queue, now) = (LockQueue::new(), Instant::now());
        let later = now + Duration::from_secs(9);
        queue.push(rows(&[("a", true), ("b", true)]), later, 1, 1);
        assert!(queue.blocks(&rows(&[("b", false)])) && queue.blocks(&rows(&[("c", true), ("a", true)])));
        assert!(!queue.blocks(&rows(&[("c", true)])));
        queue.push(rows(&[("b", true)]), later, 1, 2);
        queue.push(rows(&[("c", true)]), later, 1, 3);
        // The first request is still blocked. The third has no rows in common with it.
        let admitted = queue.admit(now, |request| *request == 1, |_| true);
        assert_eq!((admitted.ready, admitted.late), (vec![3], vec![]));
        // The second request is admitted only after the first.
        assert_eq!(queue.admit(now, |_| false, |_| true).ready, [1]);
        assert_eq!(queue.admit(now, |_| false, |_| true).ready, [2]);
        assert!(queue.is_empty() && queue.bytes == 0 && queue.wanted.is_empty());
    }

    #[test]
    fn holders_go_together_and_a_writer_among_them_keeps_its_place() {
        let (mut queue, now) = (LockQueue::new(), Instant::now());
        let later = now + Duration::from_secs(9);
        for (request, writes) in [(1, false), (2, false), (3, true), (4, false)] {
            queue.push(rows(&[("a", writes)]), later, 1, request);
        }
        assert_eq!(queue.admit(now, |_| false, |_| true).ready, [1, 2]);
        assert_eq!(queue.admit(now, |_| false, |_| true).ready, [3]);
        assert_eq!(queue.admit(now, |_| false, |_| true).ready, [4]);
    }

    #[test]
    fn those_who_lock_nothing_go_in_together_and_in_order() {
        let (mut queue, now) = (LockQueue::new(), Instant::now());
        for request in 1..=5 {
            queue.push(rows(&[("a", true)]), now + Duration::from_secs(9), 1, request);
        }
        assert_eq!(queue.admit(now, |_| false, |request| *request == 3).ready, [1, 2, 3]);
        assert_eq!(queue.admit(now, |_| false, |request| *request == 3).ready, [4, 5]);
    }

    #[test]
    fn whoever_waited_long_enough_is_let_go_and_blocks_nobody() {
        let (mut queue, now) = (LockQueue::new(), Instant::now());
        queue.push(rows(&[("a", true)]), now + Duration::from_secs(1), 1, 1);
        queue.push(rows(&[("a", true)]), now + Duration::from_secs(9), 1, 2);
        assert_eq!(queue.next_deadline(), Some(now + Duration::from_secs(1)));
        let admitted = queue.admit(now + Duration::from_secs(1), |_| false, |_| true);
        assert_eq!((admitted.late, admitted.ready), (vec![1], vec![2]));
        assert_eq!(queue.next_deadline(), None);
    }
}
