//! State shared by a replica's tasks: the current leadership, its clock, the applied entries, and
//! the clients waiting for each entry.
//!
//! A *leadership period* is an uninterrupted period in which this replica leads, with one term, one
//! sequencer and one clock. Requests, entries and waiters identify the period to which they belong.
//! Entry sequence numbers keep increasing for the lifetime of the process, so lookups from
//! different periods are never confused.
//!
//! Invariants, checked by `tests/cohort/replicas` and by each file's unit tests:
//! * A leadership period begins once this replica has applied all entries from earlier terms. Its
//!   clock starts above the ceiling in effect at that point. Every timestamp that was ever
//!   promised, or issued in a valid entry, is at or below that ceiling.
//! * A waiter receives exactly one response. If its entry is applied, it receives the result. If
//!   the entry can never be applied, because it was invalid or the log has an entry from a later
//!   term, the waiter receives "not written". If this replica may not learn the result in time, the
//!   waiter receives "unknown".
//! * A current read takes its timestamp from a leadership period's clock, and returns rows only if
//!   the lease for that period's term is still valid *afterwards*. This proves that, at some point
//!   after the request arrived, no other replica had become leader in a later term. Every write
//!   acknowledged before the request was therefore acknowledged either by this replica or before
//!   its leadership period began. Such a write has been applied locally, at or before the read
//!   timestamp. The response can then safely be delayed for any length of time: writes that other
//!   leaders acknowledge in the meantime did not complete before the read began, and their
//!   timestamps exceed the ceiling and hence the read timestamp.
//! * A read at an explicit timestamp needs no lease: timestamps at or below the ceiling are final
//!   for all later leaders.

use crate::replica::arrivals::Arrivals;
use crate::replica::backlog::Backlog;
use crate::replica::change_log::ChangeLogs;
use crate::replica::lookups::RunningLookups;
use crate::replica::pins::Pins;
use crate::replica::recent::Recent;
use crate::replica::write_pause::WritePause;
use crate::rules::clock::CohortClock;
use crate::rules::closed::ClosedTime;
use crate::rules::error::RequestError;
use crate::rules::lock_table::{AppliedLocks, PreparedTx};
use crate::rules::ownership::{OwnedSlices, Ownership};
use crate::rules::two_phase::TxState;
use skein_model::planted::{self, Bug};
use skein_model::{TxClock, TxId, TxOutcome, VersionGate, locked};
use skein_raft::ReplicaAddr;
use skein_storage::rows::{Rows, RowsError};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::Instant;

/// How long the clock ceiling is kept at the current time in preparation for a leadership transfer.
/// By the end of this period, the group has stopped accepting entries.
const RELEASED_FOR: Duration = Duration::from_millis(250);
/// The minimum timeout for proposing the entry that lowers the clock ceiling to the current time
/// before a leadership transfer.
const RELEASE_WITHIN_MIN: Duration = Duration::from_millis(50);

/// A clock that returns microseconds since the Unix epoch.
pub type WallClock = std::sync::Arc<dyn Fn() -> u64 + Send + Sync>;

/// The sequencer's reply to a request.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The transaction is durably decided.
    Done(TxOutcome),
    /// The durable state of a multi-cohort transaction.
    Stands(TxState),
    /// A different transaction with the same ID is durable.
    IdReused,
    /// The ownership change is durable.
    OwnershipChanged,
    /// The lookup was too old. Repeat it and submit the request again.
    Reread,
    /// The request failed.
    Failed(RequestError),
}

/// A request waiting for its entry to be applied.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) id: TxId,
    /// The reply to send once the entry is applied.
    pub(crate) answer: Reply,
    pub(crate) reply: oneshot::Sender<Reply>,
}

/// One uninterrupted period of leadership by this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// The sequence number of the first entry in this leadership period.
    pub(crate) first: u64,
    /// When the leadership began.
    pub(crate) since: Instant,
    /// The timestamp at which the leadership began, if the group had no earlier leader. No earlier
    /// timestamp was ever issued or promised.
    pub(crate) bootstrapped_at: Option<TxClock>,
}

/// The current leader and the clock.
pub(crate) struct LeaderState {
    /// The current leadership period, if this replica is the leader.
    pub(crate) leadership: Option<Leadership>,
    /// The leader, as far as this replica knows.
    pub(crate) leader: Option<ReplicaAddr>,
    /// The clock for the current or most recent leadership period.
    pub(crate) clock: CohortClock,
    /// The current rows. A snapshot from another replica replaces them.
    pub(crate) rows: Rows,
    /// The number of reads since the proposer last reset this counter.
    pub(crate) reads: u32,
    /// Until this instant, ceilings are not set ahead of the clock, because a leadership transfer
    /// is imminent.
    pub(crate) released_until: Option<Instant>,
}

impl LeaderState {
    /// Returns the current leadership period, or an error that redirects to the leader.
    pub(crate) fn leadership(&self) -> Result<Leadership, RequestError> {
        self.leadership.ok_or(RequestError::NotLeader { leader: self.leader })
    }
}

/// Requests waiting for entries from the current or earlier leadership periods.
#[derive(Default)]
struct Waiting {
    entries: VecDeque<Pending>,
    /// The latest term with an applied entry. Pending entries of earlier terms will never be
    /// written.
    superseded: u64,
    /// Entries up to this sequence number are no longer awaited.
    given_up: u64,
}

/// The waiters for one proposed entry.
struct Pending {
    term: u64,
    sequence: u64,
    waiters: Vec<Waiter>,
}

pub(crate) struct Shared {
    pub(crate) wall: WallClock,
    pub(crate) versions: VersionGate,
    leader_state: Mutex<LeaderState>,
    /// The sequence number of this replica's last applied entry. Readers load it before looking up
    /// rows.
    applied: AtomicU64,
    /// Notified when `applied` changes, when leadership ends, and when the replica fails.
    applied_watch: watch::Sender<u64>,
    waiting: Mutex<Waiting>,
    /// The prepared transactions according to the applied entries.
    locks: Mutex<AppliedLocks>,
    /// The number of prepared transactions. If there are none, `locks` need not be read.
    locks_held: watch::Sender<usize>,
    any_locks: AtomicBool,
    /// According to the applied entries, the latest timestamp that this replica has exposed or is
    /// about to expose to any client.
    max_exposed_time: AtomicU64,
    /// Like `max_exposed_time`, but never estimated from a clock ceiling, so some leader's clock
    /// has actually reached this value.
    max_applied_time: AtomicU64,
    /// Asks the proposer for an entry that lowers the clock ceiling to the current time.
    pub(crate) release_wanted: Notify,
    /// Notified when the entry requested through `release_wanted` is proposed.
    pub(crate) released: Notify,
    write_pause: Mutex<WritePause>,
    /// How long requests wait for the sequencer.
    pub(crate) backlog: Backlog,
    pub(crate) lookups: RunningLookups,
    /// The timestamp up to which this replica can be read, under any leader.
    pub(crate) closed: Mutex<ClosedTime>,
    /// Recently written rows, for watchers. Lock order: acquire `closed` before this lock.
    pub(crate) recent: Mutex<Recent>,
    pub(crate) arrivals: Arrivals,
    /// Notified when a range operation is applied.
    pub(crate) range_applied: Arc<Notify>,
    /// Notified when the closed timestamp may have advanced.
    pub(crate) closed_watch: watch::Sender<()>,
    /// The cohort's ownership according to the applied entries.
    ownership: Mutex<Arc<Ownership>>,
    owned: Mutex<Arc<OwnedSlices>>,
    whole: AtomicBool,
    /// When this replica last saw the cohort take ownership of an imported slice.
    opened: Mutex<Option<Instant>>,
    /// Changes to rows that are being exported.
    pub(crate) change_logs: ChangeLogs,
    /// The history that running scans still need.
    pub(crate) pins: Pins,
    /// See [`CohortOptions::scans_at_once`](crate::CohortOptions::scans_at_once).
    pub(crate) scans_at_once: Arc<Semaphore>,
    failure: OnceLock<RequestError>,
    /// Whether new transactions are rejected.
    shutting_down: AtomicBool,
    /// While a full store prevents a durable entry from being applied, holds a description of the
    /// problem.
    store_full: watch::Sender<Option<String>>,
}

impl Shared {
    pub(crate) fn new(
        wall: WallClock,
        rows: Rows,
        scans_at_once: Arc<Semaphore>,
        change_logs: ChangeLogs,
        pins: Pins,
        versions: VersionGate,
    ) -> Shared {
        let ceiling = rows.meta().ceiling;
        let mut clock = CohortClock::starting_at(TxClock::ZERO);
        clock.saw_ceiling(ceiling);
        Shared {
            wall,
            versions,
            leader_state: Mutex::new(LeaderState {
                leadership: None,
                leader: None,
                clock,
                rows,
                reads: 0,
                released_until: None,
            }),
            applied: AtomicU64::new(0),
            applied_watch: watch::channel(0).0,
            waiting: Mutex::new(Waiting::default()),
            locks: Mutex::new(AppliedLocks::default()),
            locks_held: watch::channel(0).0,
            any_locks: AtomicBool::new(false),
            // Start from the clock ceiling, which is an upper bound on all applied timestamps.
            max_exposed_time: AtomicU64::new(ceiling.0),
            max_applied_time: AtomicU64::new(0),
            release_wanted: Notify::new(),
            released: Notify::new(),
            write_pause: Mutex::new(WritePause::default()),
            backlog: Backlog::new(),
            lookups: RunningLookups::default(),
            closed: Mutex::default(),
            recent: Mutex::default(),
            arrivals: Arrivals::default(),
            range_applied: Arc::default(),
            closed_watch: watch::channel(()).0,
            ownership: Mutex::default(),
            owned: Mutex::default(),
            whole: AtomicBool::new(true),
            opened: Mutex::new(None),
            change_logs,
            scans_at_once,
            pins,
            failure: OnceLock::new(),
            shutting_down: AtomicBool::new(false),
            store_full: watch::channel(None).0,
        }
    }

    pub(crate) fn wall(&self) -> u64 {
        (self.wall)()
    }

    /// Locks the leader state and clock. The lock is held for only nanoseconds.
    pub(crate) fn leader_state(&self) -> MutexGuard<'_, LeaderState> {
        locked(&self.leader_state)
    }

    /// The current rows.
    pub(crate) fn rows(&self) -> Rows {
        self.leader_state().rows.clone()
    }

    /// Starts a leadership period whose first entry has sequence number `first`, which exceeds
    /// every previously used number by at least two. Every entry from earlier terms and periods
    /// either has been applied or never will be. `resumes` indicates that the previous period was
    /// in the same term.
    pub(crate) fn begin_leadership(&self, term: u64, first: u64, leader: Option<ReplicaAddr>, resumes: bool) {
        {
            let mut leader_state = self.leader_state();
            let ceiling = leader_state.rows.meta().ceiling;
            leader_state.clock = match planted::is(Bug::LostCeiling) {
                true => CohortClock::starting_at(TxClock::ZERO),
                false if resumes => CohortClock::resuming(leader_state.clock.last(), ceiling),
                false => CohortClock::starting_at(ceiling),
            };
            self.max_exposed_time.store(leader_state.clock.last().0, Ordering::SeqCst);
            leader_state.released_until = None;
            let bootstrapped_at = (ceiling == TxClock::ZERO).then(|| TxClock(self.wall()));
            leader_state.leadership =
                Some(Leadership { term, first, since: Instant::now(), bootstrapped_at });
            leader_state.leader = leader;
        }
        self.pins.forget_intentions();
        self.applied.store(first.saturating_sub(1), Ordering::Release);
        self.applied_watch.send_replace(first.saturating_sub(1));
    }

    /// Ends the current leadership period, if any. Subsequent requests are redirected to `leader`.
    /// Clients with in-flight entries continue to wait.
    pub(crate) fn end_leadership(&self, leader: Option<ReplicaAddr>) {
        let ended = {
            let mut leader_state = self.leader_state();
            leader_state.leader = leader;
            leader_state.leadership.take().is_some()
        };
        if ended {
            self.applied_watch.send_modify(|_| ());
        }
    }

    /// Whether the given leadership period is still current.
    pub(crate) fn leaderships(&self, leadership: &Leadership) -> bool {
        self.leader_state().leadership.is_some_and(|now| now.first == leadership.first)
    }

    /// The sequence number of this replica's latest entry that is visible to readers.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// An upper bound on the timestamps that this replica has exposed to clients in
    /// acknowledgements, rows or rejections.
    pub(crate) fn max_exposed_time(&self) -> TxClock {
        TxClock(self.max_exposed_time.load(Ordering::SeqCst))
    }

    /// Records that a timestamp is about to be exposed.
    pub(crate) fn raise_exposed(&self, time: TxClock) {
        self.max_exposed_time.fetch_max(time.0, Ordering::SeqCst);
        self.max_applied_time.fetch_max(time.0, Ordering::Relaxed);
    }

    /// The latest write timestamp that this replica has applied since startup.
    pub(crate) fn max_applied_time(&self) -> TxClock {
        TxClock(self.max_applied_time.load(Ordering::Relaxed))
    }

    /// Requests that the clock ceiling be lowered to the current time, so that the next leader need
    /// not wait for the wall clock to reach it.
    pub(crate) async fn release_ceiling(&self) {
        // Allow time for the entry to queue behind earlier entries. If it is not proposed, the next
        // leader cannot serve requests until the wall clock passes the old ceiling.
        let ceiling = self.leader_state().clock.ceiling();
        let within = CohortClock::wait_for(ceiling, self.wall()).max(RELEASE_WITHIN_MIN);
        self.leader_state().released_until = Some(Instant::now() + within + RELEASED_FOR);
        let released = self.released.notified();
        self.release_wanted.notify_one();
        let _ = tokio::time::timeout(within, released).await;
        if let Some(until) = &mut self.leader_state().released_until {
            *until = Instant::now() + RELEASED_FOR;
        }
    }

    /// Whether this replica is about to shut down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Acquire)
    }

    /// Stops issuing timestamps for the given duration, unless there was a recent pause.
    pub(crate) fn begin_write_pause(&self, length: Duration) {
        locked(&self.write_pause).begin(Instant::now(), length);
    }

    /// The end of the current write pause, if there is one.
    pub(crate) fn write_pause(&self) -> Option<Instant> {
        locked(&self.write_pause).until(Instant::now())
    }

    /// Records that an entry proposed by this replica is applied and visible. Notifies current
    /// reads first, then the entry's waiters.
    pub(crate) fn entry_applied(&self, sequence: u64, ceiling: TxClock) {
        self.leader_state().clock.applied(sequence, ceiling);
        self.applied.fetch_max(sequence, Ordering::AcqRel);
        self.applied_watch.send_modify(|at| *at = sequence.max(*at));
        for Waiter { answer, reply, .. } in self.take_waiters(sequence) {
            let _ = reply.send(answer);
        }
    }

    /// Records that an entry proposed by another replica, or before a restart, has been applied.
    pub(crate) fn foreign_entry_applied(&self, ceiling: TxClock) {
        self.leader_state().clock.saw_ceiling(ceiling);
    }

    /// Records that an entry from `term` was applied, so pending entries from earlier terms will
    /// never be written.
    pub(crate) fn term_applied(&self, term: u64) {
        let never = {
            let mut waiting = locked(&self.waiting);
            waiting.superseded = waiting.superseded.max(term);
            take_where(&mut waiting.entries, |pending| pending.term < term)
        };
        self.refuse(never);
    }

    /// Replaces the rows with a snapshot from another replica. The snapshot may or may not include
    /// the pending entries.
    ///
    /// Returns the old rows. Dropping them may delete their store, which takes time.
    #[must_use]
    pub(crate) fn rows_replaced(&self, rows: Rows) -> Rows {
        self.max_exposed_time.fetch_max(rows.meta().ceiling.0, Ordering::SeqCst);
        let old = {
            let mut leader_state = self.leader_state();
            leader_state.clock.saw_ceiling(rows.meta().ceiling);
            std::mem::replace(&mut leader_state.rows, rows)
        };
        // Drop the change logs. They are incomplete, because they did not record the changes
        // contained in the snapshot.
        self.change_logs.clear();
        self.give_up(u64::MAX, "a snapshot replaced the replica's data");
        old
    }

    /// Records the intents changed by an entry; `None` marks a removed intent.
    pub(crate) fn intents_changed(&self, changed: Vec<(TxId, Option<Arc<PreparedTx>>)>) {
        if changed.is_empty() {
            return;
        }
        let mut locks = self.locks();
        let now = Instant::now();
        for (id, intent) in changed {
            match intent {
                Some(intent) => locks.insert(intent, now),
                None => drop(locks.remove(&id)),
            }
        }
        self.count_intents(&locks);
        drop(locks);
        // Wake any readers waiting for these intents.
        self.applied_watch.send_modify(|_| ());
    }

    /// Replaces all intents.
    pub(crate) fn intents_replaced(&self, held: Vec<PreparedTx>) {
        let mut locks = self.locks();
        *locks = AppliedLocks::default();
        let now = Instant::now();
        held.into_iter().for_each(|intent| locks.insert(Arc::new(intent), now));
        self.count_intents(&locks);
    }

    fn count_intents(&self, locks: &AppliedLocks) {
        let held = locks.len();
        self.any_locks.store(held != 0, Ordering::Release);
        self.locks_held.send_if_modified(|count| std::mem::replace(count, held) != held);
    }

    /// The prepared transactions as of the last applied entry.
    pub(crate) fn locks(&self) -> MutexGuard<'_, AppliedLocks> {
        locked(&self.locks)
    }

    /// Whether there are any prepared transactions.
    pub(crate) fn has_locks(&self) -> bool {
        self.any_locks.load(Ordering::Acquire)
    }

    /// Subscribes to the number of prepared transactions.
    pub(crate) fn watch_intents(&self) -> watch::Receiver<usize> {
        self.locks_held.subscribe()
    }

    /// Records the new ownership, and the slices that callers may see as owned.
    pub(crate) fn ownership_changed(&self, ownership: Arc<Ownership>, owned: OwnedSlices) {
        self.whole.store(owned.is_whole(), Ordering::Release);
        *locked(&self.ownership) = ownership;
        *locked(&self.owned) = Arc::new(owned);
    }

    /// Records that the cohort has taken ownership of an imported slice.
    pub(crate) fn slice_opened(&self) {
        *locked(&self.opened) = Some(Instant::now());
    }

    /// When the cohort last took ownership of an imported slice.
    pub(crate) fn opened(&self) -> Option<Instant> {
        *locked(&self.opened)
    }

    /// The ownership as of the last applied entry.
    pub(crate) fn ownership(&self) -> Arc<Ownership> {
        locked(&self.ownership).clone()
    }

    /// The owned slices as of the last applied entry.
    pub(crate) fn owned(&self) -> Arc<OwnedSlices> {
        locked(&self.owned).clone()
    }

    /// Whether the cohort owns all rows.
    pub(crate) fn is_whole(&self) -> bool {
        self.whole.load(Ordering::Acquire)
    }

    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied_watch.subscribe()
    }

    /// Registers the waiters of an entry before it is proposed.
    pub(crate) fn register(&self, term: u64, sequence: u64, waiters: Vec<Waiter>) {
        locked(&self.waiting).entries.push_back(Pending { term, sequence, waiters });
    }

    /// Whether any client is waiting for an entry.
    pub(crate) fn awaits_entries(&self) -> bool {
        !locked(&self.waiting).entries.is_empty()
    }

    /// Adds a waiter to an entry that was proposed earlier. Responds immediately if that entry is
    /// applied.
    pub(crate) fn join(&self, sequence: u64, waiter: Waiter) {
        let mut waiting = locked(&self.waiting);
        if self.applied() < sequence
            && let Some(pending) = waiting.entries.iter_mut().find(|pending| pending.sequence == sequence)
        {
            pending.waiters.push(waiter);
            return;
        }
        drop(waiting);
        let Waiter { id, answer, reply } = waiter;
        let answer = if sequence <= self.applied() {
            answer
        } else {
            let why = self.why_unknown("the result of its log entry is unknown");
            Reply::Failed(RequestError::Unknown { id, why })
        };
        let _ = reply.send(answer);
    }

    fn take_waiters(&self, sequence: u64) -> Vec<Waiter> {
        let mut waiting = locked(&self.waiting);
        match waiting.entries.iter().position(|pending| pending.sequence == sequence) {
            Some(at) => waiting.entries.remove(at).map(|pending| pending.waiters).unwrap_or_default(),
            None => Vec::new(),
        }
    }

    /// Records that the entry was not written anywhere and never will be.
    pub(crate) fn not_written(&self, sequence: u64) {
        self.refuse(self.take_waiters(sequence));
    }

    /// Records that Raft will not report a result for the entry. Unless this replica has stopped,
    /// it may still learn whether the entry was written.
    pub(crate) fn not_reported(&self, term: u64, sequence: u64, why: &str) {
        let (never, lost) = {
            let waiting = locked(&self.waiting);
            (term < waiting.superseded, sequence <= waiting.given_up)
        };
        if never {
            self.not_written(sequence);
        } else if lost || self.failure().is_some() {
            self.lose(self.take_waiters(sequence), why);
        }
    }

    /// Stops waiting for entries up to `sequence`. This replica does not know their results.
    pub(crate) fn give_up(&self, sequence: u64, why: &str) {
        let lost = {
            let mut waiting = locked(&self.waiting);
            if sequence != u64::MAX {
                waiting.given_up = waiting.given_up.max(sequence);
            }
            take_where(&mut waiting.entries, |pending| pending.sequence <= sequence)
        };
        self.lose(lost, why);
    }

    fn refuse(&self, waiters: Vec<Waiter>) {
        if waiters.is_empty() {
            return;
        }
        let leader = self.leader_state().leader;
        let error = self.refusal().unwrap_or(RequestError::NotLeader { leader });
        for waiter in waiters {
            let _ = waiter.reply.send(Reply::Failed(error.clone()));
        }
    }

    fn lose(&self, waiters: Vec<Waiter>, why: &str) {
        for waiter in waiters {
            let error = RequestError::Unknown { id: waiter.id, why: self.why_unknown(why) };
            let _ = waiter.reply.send(Reply::Failed(error));
        }
    }

    /// The reason to report for an unknown outcome: this replica's failure, if any. `otherwise` is
    /// the fallback.
    fn why_unknown(&self, otherwise: &str) -> String {
        self.failure().map_or_else(|| otherwise.to_owned(), |failure| failure.to_string())
    }

    /// The error that stopped this replica from writing, if any.
    pub(crate) fn failure(&self) -> Option<RequestError> {
        self.failure.get().cloned()
    }

    /// Converts the error. A fatal error also stops this replica.
    pub(crate) fn note(&self, error: RowsError) -> RequestError {
        let error = RequestError::from(error);
        if error.is_fatal() {
            self.fail(error.clone());
        }
        error
    }

    /// Stops writes on this replica, and also reads if the error is corruption. Only the first
    /// error is kept.
    pub(crate) fn fail(&self, error: RequestError) {
        if self.fail_quietly(error.clone()) {
            tracing::error!(%error, "this replica has stopped accepting writes");
        }
    }

    /// Like [`Shared::fail`], but does not log an error. Use this for expected failures. Returns
    /// whether this was the first failure.
    pub(crate) fn fail_quietly(&self, reason: RequestError) -> bool {
        let first = self.failure.set(reason).is_ok();
        if first {
            // Notify waiting clients that their entries may never be applied.
            self.give_up(u64::MAX, "the replica stopped");
            self.applied_watch.send_modify(|_| ());
        }
        first
    }

    /// Starts rejecting new transactions. Transactions in progress continue.
    pub(crate) fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Release);
    }

    /// The error with which new transactions are currently rejected, if any.
    pub(crate) fn refusal(&self) -> Option<RequestError> {
        self.failure().or_else(|| self.is_shutting_down().then_some(RequestError::Closing))
    }

    /// Records why a durable entry is waiting for space in the store; `None` if no entry is
    /// waiting.
    pub(crate) fn set_store_full(&self, detail: Option<String>) {
        self.store_full.send_replace(detail);
    }

    /// The reason that the store is full, if an entry is waiting for space.
    pub(crate) fn store_full(&self) -> Option<String> {
        self.store_full.borrow().clone()
    }

    /// Waits until an entry is blocked by a full store.
    pub(crate) async fn store_fills_up(&self) {
        // This struct owns the sender, so the channel is open.
        let _ = self.store_full.subscribe().wait_for(Option::is_some).await;
    }
}

/// Removes the entries selected by `which` and returns their waiters.
fn take_where(entries: &mut VecDeque<Pending>, which: impl Fn(&Pending) -> bool) -> Vec<Waiter> {
    let mut taken = Vec::new();
    entries.retain_mut(|pending| {
        let picked = which(pending);
        if picked {
            taken.append(&mut pending.waiters);
        }
        !picked
    });
    taken
}
