//! Group commit with pipelined Raft proposals: a single task takes all waiting requests, has the
//! sequencer validate them, and proposes the decisions as one Raft entry. Earlier entries may still
//! be in progress.
//!
//! The same task starts and ends this replica's leadership periods, so no entry spans two periods.
//! A period ends when the replica stops being the leader. It also ends when the log rejects an
//! entry, because later entries may depend on the rejected entry. The next period may start in the
//! same term, once all earlier entries are resolved.

mod build;
mod commit_delay;
mod report;
mod request;

pub(crate) use request::{CancelState, Command, Request, Rise, WaitedFor};

use crate::leader::lock_queue::{self, LockQueue};
use crate::leader::sequencer::Sequencer;
use crate::replica::rows_machine::RowsMachine;
use crate::replica::shared::{Reply, Shared};
use crate::rules::clock::CohortClock;
use crate::rules::entry::EntryLeadership;
use crate::rules::error::RequestError;
use crate::rules::ownership::Ownership;
use commit_delay::{CommitDelay, Gathering, Pipelining};
use metrics::{Counter, Histogram};
use skein_model::probe::{self, Probe};
use skein_raft::{Group, Role, Throttle};
use skein_storage::log::GroupLog;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// After leadership is lost, how long clients wait to learn whether their entries committed anyway.
const GRACE: Duration = Duration::from_millis(500);
/// The maximum number of requests dequeued at a time.
const BATCH_MAX: usize = 4096;
/// How long an idle proposer waits before it trims the sequencer's oversized cache.
const TRIM_AFTER: Duration = Duration::from_millis(50);

/// What a request needs disk space for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceUse {
    /// New data, which must leave the disk reserve alone.
    NewData,
    /// Deletions, expiry and the extension of sliding TTLs, which continue on a full disk.
    Upkeep,
}

/// Checks whether the disk has space for a request. The error gives the reason.
pub type Room = Arc<dyn Fn(SpaceUse) -> Result<(), String> + Send + Sync>;

pub(crate) struct Proposer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) group: Group<RowsMachine>,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) log: GroupLog,
    pub(crate) room: Room,
    /// See [`crate::rules::entry::WriteEntry::proposer`].
    pub(crate) run: u64,
    pub(crate) in_flight_max: usize,
    /// See [`CohortOptions::overlap_from`](crate::CohortOptions::overlap_from).
    pub(crate) overlap_from: usize,
    /// Whether a disk write may block a runtime thread, because other threads can do the remaining
    /// work.
    pub(crate) may_block: bool,
    /// Notified of each entry's latency.
    pub(crate) throttle: Option<Arc<dyn Throttle>>,
    pub(crate) state: ProposerState,
    pub(crate) entry_transactions: Histogram,
    pub(crate) entries: Counter,
}

/// The proposer's own state.
pub(crate) struct ProposerState {
    /// The current leadership period, if this replica is the leader.
    leadership: Option<OwnLeadership>,
    /// The previous leadership period in the current term, kept until its entries are resolved.
    settling: Option<OwnLeadership>,
    /// The term of the most recent leadership period.
    last_term: Option<u64>,
    /// The term in which this replica is waiting for the wall clock to pass the previous leader's
    /// clock ceiling, and when the wait ends.
    starts: Option<(u64, Instant)>,
    /// The last sequence number used.
    last: u64,
    /// When to stop waiting for entries from earlier leadership periods, and the last sequence
    /// number affected.
    give_up: Option<(Instant, u64)>,
    /// Notified when an entry is rejected, and when the last entry from a finished leadership
    /// period is resolved.
    news: Arc<Notify>,
    commit_delay: CommitDelay,
    /// When the last entry was proposed.
    proposed: Instant,
}

struct OwnLeadership {
    term: u64,
    sequencer: Sequencer,
    /// Requests waiting for row locks.
    lock_queue: LockQueue<Request>,
    /// Whether any requests have been admitted since the last check, which may unblock those queued
    /// behind them.
    admitted_some: bool,
    in_flight: Arc<Semaphore>,
    /// Whether an entry was rejected.
    broken: Arc<AtomicBool>,
    /// The time until which multi-cohort transactions are paused so that a slice can change owner.
    paused_until: Option<Instant>,
}

impl OwnLeadership {
    /// Informs the sequencer of newly applied entries, so that it can evict them. `batch` holds the
    /// requests that are to be validated next.
    fn follow_applied(&mut self, shared: &Shared, batch: &VecDeque<Request>) {
        let applied = shared.applied();
        for request in self.lock_queue.each() {
            request.keep_current(&self.sequencer);
        }
        self.sequencer.applied(applied);
        // After a full batch, more requests may be waiting, whose lookups are unknown.
        if self.sequencer.is_oversized() && batch.len() < BATCH_MAX {
            let parked = self.lock_queue.each().filter_map(|request| request.looked_up_after());
            let lookups = batch.iter().filter_map(Request::looked_up_after).chain(parked);
            self.sequencer.trim(lookups.chain(shared.lookups.oldest()).min().unwrap_or(applied));
        }
    }

    /// Whether waiting requests may have become ready since the last call.
    fn may_admit(&mut self) -> bool {
        let unlocked = self.sequencer.take_unlocked();
        let follow = std::mem::take(&mut self.admitted_some);
        (unlocked || follow) && !self.lock_queue.is_empty()
    }
}

impl ProposerState {
    pub(crate) fn new() -> ProposerState {
        ProposerState {
            leadership: None,
            settling: None,
            last_term: None,
            starts: None,
            last: 0,
            give_up: None,
            news: Arc::new(Notify::new()),
            commit_delay: CommitDelay::default(),
            proposed: Instant::now(),
        }
    }
}

/// The result of waiting for a permit to propose.
enum ProposalPermit {
    /// The permit was granted. If the task had to wait for an in-flight entry to complete, the
    /// duration is the time since that entry was proposed.
    Granted(OwnedSemaphorePermit, Option<Duration>),
    /// In-flight entries are waiting for space in the store, which may take arbitrarily long.
    StoreFull,
    /// Leadership may have been lost.
    Look,
}

impl Proposer {
    pub(crate) async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut arrived = Vec::new();
        let mut batch: VecDeque<Request> = VecDeque::new();
        // Whether the last entry filled up before all requests were added.
        let mut left_over = false;
        loop {
            self.follow();
            self.admit(&mut batch);
            self.shared.backlog.begins(batch.front().map(|request| request.arrived));
            if batch.is_empty() {
                let give_up = self.state.give_up.map(|(at, _)| at);
                let lock_queue = self
                    .state
                    .leadership
                    .as_ref()
                    .and_then(|leadership| leadership.lock_queue.next_deadline());
                let (news, starts) = (self.state.news.clone(), self.state.starts.map(|(_, at)| at));
                let oversized = self.state.leadership.as_ref().filter(|it| it.sequencer.is_oversized());
                let trim = oversized.map(|_| Instant::now() + TRIM_AFTER);
                tokio::select! {
                    biased;
                    changed = self.role.changed() => if changed.is_err() {
                        // The group has stopped, so no more proposals are possible.
                        return self.end(&mut requests).await;
                    },
                    () = news.notified() => {}
                    () = at(give_up) => {}
                    () = at(lock_queue) => {}
                    () = at(starts) => {}
                    () = self.shared.release_wanted.notified() => {
                        batch.extend(self.state.leadership.as_ref().map(|it| Request::empty_entry(it.sequencer.first())));
                    }
                    n = requests.recv_many(&mut arrived, BATCH_MAX) => if n == 0 { return },
                    () = at(trim) => if let Some(leadership) = &mut self.state.leadership {
                        leadership.follow_applied(&self.shared, &batch);
                    },
                }
                batch.extend(arrived.drain(..));
                if batch.is_empty() {
                    continue;
                }
                self.shared.backlog.begins(batch.front().map(|request| request.arrived));
            }
            // This task wakes as soon as the first request arrives. Yield so that other ready
            // clients can submit their requests in time for the same entry.
            if !self.state.commit_delay.is_one() {
                tokio::task::yield_now().await;
            }
            // Leadership may have changed while the task was waiting for the request.
            self.follow();
            let Some(leadership) = &self.state.leadership else {
                batch.drain(..).for_each(|request| self.refuse_as_follower(request));
                continue;
            };
            let overlap_from = self.overlap_from.saturating_mul(self.group.size());
            let flight = match left_over {
                true => Pipelining::Overlapping,
                false => self.state.commit_delay.flight(batch.len() + requests.len(), overlap_from),
            };
            let in_flight = leadership.in_flight.clone();
            let (permit, took) = match self.permit(&in_flight, flight).await {
                ProposalPermit::Granted(permit, took) => (permit, took),
                ProposalPermit::Look => continue,
                ProposalPermit::StoreFull => {
                    batch.drain(..).for_each(|request| self.refuse_for_the_store(request));
                    continue;
                }
            };
            // Add any requests that arrived while earlier entries were being written, so that they
            // share this entry.
            fill(&mut batch, &mut requests);
            let before = batch.len();
            let beside = in_flight.available_permits() + 1 < self.in_flight_max;
            if !left_over && let Some(wait) = self.state.commit_delay.wait(before, beside, flight, took) {
                gather(&mut batch, &mut requests, wait).await;
                self.state.commit_delay.waited(wait, before, batch.len());
            }
            self.state.commit_delay.proposed(batch.len());
            self.state.proposed = Instant::now();
            self.build(&mut batch, permit).await;
            left_over = !batch.is_empty();
        }
    }

    /// Rejects all requests until the channel is closed.
    async fn end(&mut self, requests: &mut mpsc::Receiver<Request>) {
        if let Some(mut leadership) = self.state.leadership.take() {
            leadership.lock_queue.drain().for_each(|request| self.refuse_as_follower(request));
        }
        if !reads_alone(&self.shared, &self.group) {
            self.shared.end_leadership(None);
        }
        self.shared.give_up(self.state.last, "the replica stopped");
        while let Some(request) = requests.recv().await {
            self.refuse_as_follower(request);
        }
    }

    /// Starts or ends a leadership period to match the Raft role, and stops waiting for entries
    /// that take too long to resolve.
    fn follow(&mut self) {
        let role = *self.role.borrow_and_update();
        let over = self.state.leadership.as_ref().is_some_and(|leadership| {
            let lost = !role.leading || role.term != leadership.term;
            // In a single-member group, no other replica can take over the data, so this replica
            // keeps serving reads after it stops writing.
            (lost && !reads_alone(&self.shared, &self.group)) || leadership.broken.load(Ordering::Acquire)
        });
        if over && let Some(mut leadership) = self.state.leadership.take() {
            if role.leading && role.term == leadership.term {
                probe::reached(Probe::LeadershipResumed);
            }
            let lock_queue: Vec<Request> = leadership.lock_queue.drain().collect();
            // From now on, this task is notified as the remaining entries are resolved.
            leadership.broken.store(true, Ordering::Release);
            self.state.settling = Some(leadership);
            self.state.give_up = Some((Instant::now() + GRACE, self.state.last));
            self.shared.end_leadership(role.leader);
            lock_queue.into_iter().for_each(|request| self.refuse_as_follower(request));
        }
        if self.state.leadership.is_none() && role.leading {
            let max = self.in_flight_max;
            let settling = self.state.settling.take_if(|leadership| {
                // The previous period is settled if it has no entries in flight or belongs to an
                // earlier term. In the latter case, all of that period's entries were resolved when
                // an entry from the current term was applied.
                leadership.term != role.term || max <= leadership.in_flight.available_permits()
            });
            drop(settling);
            if self.state.settling.is_none() && self.has_waited_for_ceiling(role.term) {
                self.begin(role);
            }
        } else {
            self.state.starts = None;
        }
        if self.state.leadership.is_none() {
            self.shared.leader_state().leader = role.leader;
        }
        if let Some((at, last)) = self.state.give_up
            && at <= Instant::now()
        {
            self.state.give_up = None;
            self.shared.give_up(last, "this replica lost leadership before the transaction was written");
        }
    }

    /// Whether this replica can start leading in this term without issuing future timestamps.
    fn has_waited_for_ceiling(&mut self, term: u64) -> bool {
        if self.state.last_term == Some(term) {
            return true;
        }
        let wait = || CohortClock::wait_for(self.shared.rows().meta().ceiling, self.shared.wall());
        let starts = self
            .state
            .starts
            .filter(|(of, _)| *of == term)
            .unwrap_or_else(|| (term, Instant::now() + wait()));
        self.state.starts = Some(starts).filter(|(_, at)| Instant::now() < *at);
        self.state.starts.is_none()
    }

    fn begin(&mut self, role: Role) {
        let resumes = self.state.last_term.replace(role.term) == Some(role.term);
        let first = self.state.last + 2;
        self.state.last = first;
        let leadership = EntryLeadership { term: role.term, first };
        self.shared.begin_leadership(role.term, first, role.leader, resumes);
        self.state.leadership = Some(OwnLeadership {
            term: role.term,
            sequencer: Sequencer::new(leadership, self.run)
                .holding(self.shared.locks().iter().cloned())
                .with_ownership(Ownership::clone(&self.shared.ownership())),
            lock_queue: LockQueue::new(),
            admitted_some: false,
            in_flight: Arc::new(Semaphore::new(self.in_flight_max)),
            broken: Arc::new(AtomicBool::new(false)),
            paused_until: None,
        });
    }

    /// Waits for a permit to propose an entry.
    async fn permit(&mut self, in_flight: &Arc<Semaphore>, flight: Pipelining) -> ProposalPermit {
        if let Some(until) = self.shared.write_pause() {
            tokio::select! {
                biased;
                _ = self.role.changed() => return ProposalPermit::Look,
                () = tokio::time::sleep_until(until) => {}
            }
        }
        let max = u32::try_from(self.in_flight_max).unwrap_or(u32::MAX);
        let wanted = match flight {
            Pipelining::Overlapping => 1,
            Pipelining::Alone => max,
        };
        // Without pipelining, the task acquires every permit in order to wait for earlier entries.
        // It keeps only one for the new entry.
        let one = |mut permit: OwnedSemaphorePermit, took| match permit.split(1) {
            Some(one) => ProposalPermit::Granted(one, took),
            None => ProposalPermit::Look,
        };
        if let Ok(permit) = in_flight.clone().try_acquire_many_owned(wanted) {
            return one(permit, None);
        }
        let proposed = self.state.proposed;
        let give_up = self.state.give_up.map(|(at, _)| at);
        tokio::select! {
            biased;
            permit = in_flight.clone().acquire_many_owned(wanted) => match permit {
                Ok(permit) => one(permit, Some(proposed.elapsed())),
                Err(_) => ProposalPermit::Look,
            },
            _ = self.role.changed() => ProposalPermit::Look,
            () = self.state.news.notified() => ProposalPermit::Look,
            () = at(give_up) => ProposalPermit::Look,
            () = self.shared.store_fills_up() => ProposalPermit::StoreFull,
        }
    }

    /// When a check is due, admits requests whose rows are no longer locked and rejects requests
    /// that have timed out.
    fn admit(&mut self, batch: &mut VecDeque<Request>) {
        let Some(mut leadership) = self.state.leadership.take() else { return };
        let due = leadership.lock_queue.next_deadline().is_some_and(|at| at <= Instant::now());
        if due || (batch.is_empty() && leadership.may_admit()) {
            self.admit_into(&mut leadership, batch);
        }
        self.state.leadership = Some(leadership);
    }

    fn admit_into(&self, leadership: &mut OwnLeadership, batch: &mut VecDeque<Request>) {
        let OwnLeadership { sequencer, lock_queue, .. } = &mut *leadership;
        let locked = |request: &Request| {
            !request.reply.is_closed() && request.transaction().is_some_and(|tx| sequencer.is_blocked(tx))
        };
        let lock_queue::Admitted { late, ready } = lock_queue.admit(Instant::now(), locked, Request::locks);
        leadership.admitted_some = !ready.is_empty();
        for request in late {
            probe::reached(Probe::LockedOut);
            if let Some(tx) = request.transaction() {
                leadership.sequencer.awaited_no_more(&tx.id);
            }
            let _ = request.reply.send(Reply::Failed(RequestError::RowsLocked));
        }
        // Put admitted requests at the front, so that later requests cannot overtake them.
        for mut request in ready.into_iter().rev() {
            // Time spent waiting for row locks does not count as queueing delay.
            (request.admitted, request.arrived) = (true, Instant::now());
            batch.push_front(request);
        }
    }

    fn refuse_for_the_store(&mut self, request: Request) {
        if request.admitted
            && let (Some(tx), Some(leadership)) = (request.transaction(), &mut self.state.leadership)
        {
            leadership.sequencer.awaited_no_more(&tx.id);
        }
        probe::reached(Probe::StoreFull);
        let detail = self.shared.store_full().unwrap_or_else(|| "the store ran out of space".to_owned());
        let error = self.shared.failure().unwrap_or(RequestError::Full { detail });
        let _ = request.reply.send(Reply::Failed(error));
    }

    fn refuse_as_follower(&self, request: Request) {
        let leader = self.shared.leader_state().leader;
        let error = self.shared.refusal().unwrap_or(RequestError::NotLeader { leader });
        let _ = request.reply.send(Reply::Failed(error));
    }
}

/// Whether this replica is the only member and has stopped writing. No other replica can write in
/// that case, so reads can still be served.
pub(crate) fn reads_alone(shared: &Shared, group: &Group<RowsMachine>) -> bool {
    if shared.failure().is_none() {
        return false;
    }
    let status = group.status();
    status.members.iter().all(|member| member.replica == status.me)
}

/// Takes all waiting requests, up to the limit.
fn fill(batch: &mut VecDeque<Request>, requests: &mut mpsc::Receiver<Request>) {
    while batch.len() < BATCH_MAX
        && let Ok(request) = requests.try_recv()
    {
        batch.push_back(request);
    }
}

/// Waits for more requests.
async fn gather(batch: &mut VecDeque<Request>, requests: &mut mpsc::Receiver<Request>, wait: Gathering) {
    let until = Instant::now() + wait.patience;
    while batch.len() < wait.requests.min(BATCH_MAX)
        && let Ok(Some(request)) = tokio::time::timeout_at(until, requests.recv()).await
    {
        batch.push_back(request);
        // Yielding lets other clients that are ready submit their requests first.
        tokio::task::yield_now().await;
        fill(batch, requests);
    }
}

/// Completes at the given instant, or never if there is none.
async fn at(when: Option<Instant>) {
    match when {
        Some(when) => tokio::time::sleep_until(when).await,
        None => std::future::pending().await,
    }
}
