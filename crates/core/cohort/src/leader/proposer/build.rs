//! Builds one Raft entry: validates a batch of requests, and responds to them once the entry is
//! applied.

use super::report::Report;
use super::request::{Command, Request, Rise, SpaceNeeded, rows_of};
use super::{OwnLeadership, Proposer};
use crate::leader::lock_queue::{self, LockQueue};
use crate::leader::sequencer::{OwnershipCommand, Sequencer, Verdict};
use crate::replica::shared::{Reply, Waiter};
use crate::rules::error::RequestError;
use crate::rules::two_phase::TxState;
use bytes::Bytes;
use skein_model::probe::{self, Probe};
use skein_model::version::next;
use skein_model::{Origin, Transaction, TxClock, TxId, TxOutcome};
use skein_storage::log::{InlineWrite, Reservation};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

/// The maximum size of an entry, in bytes. A single oversized transaction may exceed this limit.
const ENTRY_BYTES_MAX: usize = 4 << 20;
/// If more than this many reads occur between two writes, the cohort is assumed to have multiple
/// clients.
const READS_OF_ONE: u32 = 2;
/// The maximum time that multi-cohort transactions stay paused after the last attempt to give up
/// (freeze) or take over (open) a slice.
const PAUSED_FOR: Duration = Duration::from_millis(500);

/// The state of the entry being built.
struct Building {
    now: Instant,
    waiters: Vec<Waiter>,
    floor: TxClock,
    /// Whether the entry hands off a slice, in which case its ceiling must be the current
    /// timestamp.
    hands_over: bool,
    /// Space reserved in the log for all decisions.
    room: Vec<Reservation>,
    /// Transactions from the lock queue that are validated in this entry.
    admitted: Vec<TxId>,
    /// Whether the entry contains a client write.
    awaited: bool,
}

impl Proposer {
    /// Validates as many requests as fit in one entry, and proposes the decisions.
    pub(super) async fn build(&mut self, batch: &mut VecDeque<Request>, permit: OwnedSemaphorePermit) {
        // Take the leadership state while building the entry, so that no other code can end the
        // leadership.
        let Some(mut leadership) = self.state.leadership.take() else { return };
        leadership.follow_applied(&self.shared, batch);
        let mut building = Building {
            now: Instant::now(),
            waiters: Vec::new(),
            floor: TxClock::ZERO,
            hands_over: false,
            room: Vec::new(),
            admitted: Vec::new(),
            awaited: false,
        };
        if leadership.paused_until.take_if(|until| *until <= building.now).is_some() {
            leadership.sequencer.reopen();
        }
        let bytes_max = self.entry_bytes_max();
        loop {
            let Some(request) = batch.front() else {
                // Add queued requests whose rows this entry unlocks, and requests that were waiting
                // behind one of its transactions.
                if leadership.may_admit() {
                    self.admit_into(&mut leadership, batch);
                }
                if batch.is_empty() {
                    break;
                }
                continue;
            };
            let so_far = leadership.sequencer.bytes();
            if 0 < so_far && bytes_max < so_far + request.bytes() {
                break;
            }
            let Some(request) = batch.pop_front() else { break };
            self.handle(&mut leadership, request, &mut building);
        }
        let proposal = self.finish(&mut leadership, building, permit);
        let term = leadership.term;
        self.state.leadership = Some(leadership);
        if let Some((bytes, report, is_released)) = proposal {
            let turn = if self.is_for_one_client() { self.log.turn() } else { None };
            let bytes = next::wrap(&self.shared.versions, bytes);
            self.group.propose(bytes, term, move |fate| report.finish(fate));
            if is_released {
                self.shared.released.notify_waiters();
            }
            // This thread writes the entry, so it is persisted, applied and acknowledged without
            // waking another thread.
            turn.into_iter().for_each(InlineWrite::take);
        }
    }

    /// Whether this entry is for the sole client of a single-replica cohort. If so, blocking this
    /// thread on the disk write does not delay any other request.
    fn is_for_one_client(&self) -> bool {
        self.may_block
            && self.state.commit_delay.is_one()
            && self.group.size() == 1
            // Allow a few reads, because a single client may read between its writes.
            && std::mem::take(&mut self.shared.leader_state().reads) <= READS_OF_ONE
    }

    fn entry_bytes_max(&self) -> usize {
        ENTRY_BYTES_MAX.min(self.log.entry_bytes_max())
    }

    fn handle(&self, leadership: &mut OwnLeadership, mut request: Request, building: &mut Building) {
        let OwnLeadership { sequencer, lock_queue, paused_until, .. } = leadership;
        if let Some(failure) = self.shared.failure() {
            let _ = request.reply.send(Reply::Failed(failure));
            return;
        }
        if request.first != sequencer.first() {
            let leader = self.shared.leader_state().leader;
            let _ = request.reply.send(Reply::Failed(RequestError::NotLeader { leader }));
            return;
        }
        let bytes = request.bytes();
        if !lock_queue.is_empty()
            && !request.admitted
            && let Some(tx) = request.transaction()
            && lock_queue.blocks(&rows_of(tx))
        {
            enqueue(sequencer, lock_queue, request, bytes);
            return;
        }
        if request.admitted
            && let Some(tx) = request.transaction()
        {
            // The sequencer remembers proposals for this request until the request is validated. If
            // the request has to wait again, it is re-registered.
            building.admitted.push(tx.id.clone());
        }
        let room = match self.hold(&request, bytes) {
            Ok(room) => room,
            Err(full) => {
                let _ = request.reply.send(Reply::Failed(full));
                return;
            }
        };
        // For a multi-cohort transaction, `until` limits the wait for locked rows. It is not the
        // client's deadline.
        if matches!(request.command, Command::Write { .. })
            && request.is_late(building.now, self.state.commit_delay.took())
        {
            let waited = building.now.saturating_duration_since(request.arrived);
            let _ = request.reply.send(Reply::Failed(RequestError::Waited { waited, locked: false }));
            return;
        }
        if !request.cancel_state.judge() {
            return;
        }
        let is_of_client = request.transaction().is_some_and(is_of_client);
        let before = sequencer.bytes();
        let wall = self.shared.wall();
        let issue = |sequence, after| self.shared.leader_state().clock.issue(sequence, wall, after);
        // Once a timestamp has been issued, readers wait for its entry. Propose the entry even if
        // it contains no writes.
        let touch_if_issued = |sequencer: &mut Sequencer| {
            if sequencer.bytes() == 0 && self.shared.leader_state().clock.has_issued_for(sequencer.sequence())
            {
                sequencer.touch(&[]);
            }
        };
        match &mut request.command {
            Command::Write { .. } | Command::Begin { .. } if request.reply.is_closed() => {
                return; // The client has gone, and the transaction is still undecided.
            }
            Command::Write { tx, again, fingerprint, observed } => {
                let verdict = sequencer.write(issue, tx, *again, *fingerprint, observed);
                touch_if_issued(sequencer);
                if verdict == Verdict::Blocked {
                    enqueue(sequencer, lock_queue, request, bytes);
                    return;
                }
                let id = tx.id.clone();
                self.answer(sequencer, verdict, id, request.reply, building);
            }
            Command::Begin { begin, given_up, observed } => {
                let verdict = sequencer.begin(issue, begin, *given_up, observed);
                touch_if_issued(sequencer);
                if verdict == Verdict::Blocked {
                    enqueue(sequencer, lock_queue, request, bytes);
                    return;
                }
                let id = begin.tx.id.clone();
                self.answer(sequencer, verdict, id, request.reply, building);
            }
            Command::ExtendTtl { op, version, observed } => {
                let verdict = sequencer.extend_ttl(issue, op, *version, observed);
                touch_if_issued(sequencer);
                self.answer(sequencer, verdict, TxId::from_be_bytes(&[]), request.reply, building);
            }
            Command::Ask { asked, given_up, observed } => {
                let pass = |time| self.shared.leader_state().clock.pass_commit(time);
                let verdict = sequencer.ask(pass, asked, *given_up, observed);
                let id = asked.id.clone();
                self.answer(sequencer, verdict, id, request.reply, building);
            }
            Command::Ownership(command) => {
                building.hands_over |=
                    matches!(command, OwnershipCommand::Freeze(_) | OwnershipCommand::Open { .. });
                let pass = |time| self.shared.leader_state().clock.pass_commit(time);
                let delay = sequencer.delay_for_ranges(command, &self.shared.rows().pending_ranges());
                let verdict = delay.unwrap_or_else(|| sequencer.change_ownership(pass, command));
                // An import that is waiting must not prolong a pause that another command began.
                if !matches!(command, OwnershipCommand::Step { .. })
                    && let Verdict::TransactionsPending { .. } | Verdict::OwnershipChanged { sequence: 0 } =
                        verdict
                {
                    *paused_until = Some(Instant::now() + PAUSED_FOR);
                }
                let id = TxId::from_be_bytes(&[]);
                self.answer(sequencer, verdict, id, request.reply, building);
            }
            Command::Settled { id, at_once } => {
                sequencer.settled(id);
                if *at_once {
                    sequencer.touch(&[]);
                }
                let _ = request.reply.send(Reply::Stands(TxState::Nothing { given_up: 0 }));
            }
            Command::Raise(Rise { floor, horizons, over, .. }) => {
                building.floor = building.floor.max(*floor);
                if sequencer.proposed_ownership().keeps_horizons(*over) {
                    horizons.clear();
                }
                // Keep horizons below the earliest prepare timestamp, because an undecided
                // transaction may still commit at or after that timestamp.
                if let Some(earliest) = sequencer.earliest_undecided() {
                    horizons.retain(|(_, horizon)| *horizon < earliest);
                }
                if let Some(horizon) = horizons.iter().map(|(_, time)| *time).max() {
                    self.shared.leader_state().clock.pass_horizon(horizon);
                }
                let sequence = sequencer.touch(horizons);
                let outcome = TxOutcome::Aborted; // This value is never used.
                let id = TxId::from_be_bytes(&[]);
                self.answer(sequencer, Verdict::Decided { outcome, sequence }, id, request.reply, building);
            }
        }
        if before < sequencer.bytes() {
            building.room.push(room);
            building.awaited |= is_of_client;
        }
    }

    /// Reserves a request's `bytes` on the drive, in the store and in the log, as far as it needs
    /// space there.
    fn hold(&self, request: &Request, bytes: usize) -> Result<Reservation, RequestError> {
        match request.space_needed() {
            SpaceNeeded::Log => return self.log.hold(bytes as u64).map_err(RequestError::from),
            SpaceNeeded::Store => {}
            SpaceNeeded::Drive(space_use) => {
                (self.room)(space_use).map_err(|detail| RequestError::Full { detail })?;
            }
        }
        if let Some(detail) = self.shared.store_full() {
            probe::reached(Probe::StoreFull);
            return Err(RequestError::Full { detail });
        }
        let max = self.log.entry_bytes_max();
        let needed = bytes + request.bytes_for_other_cells(max);
        if max < needed {
            let detail = format!(
                "this write needs {needed} bytes in one log entry; the limit is {max}. To raise the \
                 limit, increase --log-segment"
            );
            return Err(RequestError::TooLarge { detail });
        }
        self.log.hold(bytes as u64).map_err(RequestError::from)
    }

    fn answer(
        &self,
        sequencer: &Sequencer,
        verdict: Verdict,
        id: TxId,
        reply: oneshot::Sender<Reply>,
        building: &mut Building,
    ) {
        match verdict {
            Verdict::Decided { outcome, sequence } => {
                self.promise(
                    sequencer,
                    sequence,
                    Waiter { id, answer: Reply::Done(outcome), reply },
                    building,
                );
            }
            Verdict::TxState { standing, sequence } => {
                self.promise(
                    sequencer,
                    sequence,
                    Waiter { id, answer: Reply::Stands(standing), reply },
                    building,
                );
            }
            Verdict::Undecided => {
                let why = "the transaction spans several cohorts and is still undecided".to_owned();
                let _ = reply.send(Reply::Failed(RequestError::Unknown { id, why }));
            }
            Verdict::OwnershipChanged { sequence } => {
                let waiter = Waiter { id, answer: Reply::OwnershipChanged, reply };
                self.promise(sequencer, sequence, waiter, building);
            }
            Verdict::TransactionsPending { held } => {
                let _ = reply.send(Reply::Failed(RequestError::TransactionsPending { held }));
            }
            Verdict::StaleHandoff => {
                let _ = reply.send(Reply::Failed(RequestError::StaleHandoff));
            }
            Verdict::Moved => {
                let _ = reply.send(Reply::Failed(RequestError::Moved { ambiguous: None }));
            }
            Verdict::TooMany => {
                let waiting = crate::leader::sequencer::INTENTS_MAX;
                let _ = reply.send(Reply::Failed(RequestError::too_many(waiting)));
            }
            Verdict::Blocked => {
                let _ = reply.send(Reply::Failed(RequestError::RowsLocked));
            }
            Verdict::Unreserved(index_keys) => {
                let _ = reply.send(Reply::Failed(RequestError::Unreserved { index_keys }));
            }
            Verdict::Reread => {
                let _ = reply.send(Reply::Reread);
            }
            Verdict::RereadAfter { sequence } => {
                self.promise(sequencer, sequence, Waiter { id, answer: Reply::Reread, reply }, building);
            }
            Verdict::IdReused { sequence } => {
                self.promise(sequencer, sequence, Waiter { id, answer: Reply::IdReused, reply }, building);
            }
        }
    }

    /// Responds to the waiter once the entry with this sequence number is applied.
    fn promise(&self, sequencer: &Sequencer, sequence: u64, waiter: Waiter, building: &mut Building) {
        if sequencer.sequence() <= sequence {
            building.waiters.push(waiter);
        } else {
            self.shared.join(sequence, waiter);
        }
    }

    /// Completes the entry that was built, if there is one, and registers its waiters. The permit
    /// is released when the entry's result is known. The flag indicates whether a leadership
    /// transfer is waiting for the entry.
    fn finish(
        &mut self,
        leadership: &mut OwnLeadership,
        building: Building,
        permit: OwnedSemaphorePermit,
    ) -> Option<(Bytes, Report, bool)> {
        let Building { now, waiters, floor, hands_over, room, admitted, awaited } = building;
        for id in admitted {
            leadership.sequencer.awaited_no_more(&id);
        }
        if leadership.sequencer.bytes() == 0 {
            return None;
        }
        let is_released;
        let ceiling = {
            let mut state = self.shared.leader_state();
            is_released = state.released_until.is_some_and(|until| now < until);
            let has_lead = !hands_over && !is_released && !self.shared.is_shutting_down();
            state.clock.propose(leadership.sequencer.sequence(), self.shared.wall(), floor, has_lead)
        };
        let (sequence, bytes) = leadership.sequencer.take(ceiling)?;
        self.state.last = sequence;
        self.entries.increment(1);
        self.entry_transactions.record(waiters.len() as f64);
        self.shared.register(leadership.term, sequence, waiters);
        let report = Report {
            shared: self.shared.clone(),
            term: leadership.term,
            sequence,
            why: None,
            broken: leadership.broken.clone(),
            news: self.state.news.clone(),
            permit: Some(permit),
            throttle: self.throttle.clone().filter(|_| awaited),
            proposed: Instant::now(),
            _room: room,
        };
        Some((bytes, report, is_released))
    }
}

/// Whether a client is waiting for the transaction. Bulk copies are throttled to keep client
/// latency low; the latency of their own writes is ignored.
fn is_of_client(tx: &Transaction) -> bool {
    tx.ops.first().is_some_and(|op| !op.table.is_reserved() && Origin::is_local(op.origin))
}

/// Puts a request into the lock queue.
fn enqueue(
    sequencer: &mut Sequencer,
    lock_queue: &mut LockQueue<Request>,
    mut request: Request,
    bytes: usize,
) {
    if lock_queue.is_full() {
        let _ = request.reply.send(Reply::Failed(RequestError::too_many(lock_queue::PARKED_MAX)));
        return;
    }
    if let Some(tx) = request.transaction() {
        sequencer.await_turn(&tx.id);
    }
    request.keep_current(sequencer);
    request.cancel_state.lock_out();
    request.admitted = false;
    let rows = request.transaction().map(rows_of).unwrap_or_default();
    lock_queue.push(rows, request.until, bytes, request);
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::system_tables::CONFLICTS;
    use skein_model::{RowOp, SiteId, TableId, WriteOp};

    #[test]
    fn links_and_the_server_itself_do_not_count_as_writers() {
        let counts = |table, origin| {
            let ops = vec![RowOp { origin, ..RowOp::new(table, "k".into(), WriteOp::Delete) }];
            let id = TxId::from_be_bytes(&[1]);
            is_of_client(&Transaction { id, id_from_client: false, condition: None, author: None, ops })
        };
        assert!(counts(TableId(1), None) && counts(TableId(1), Some(Origin::here(SiteId(2)))));
        assert!(
            !counts(CONFLICTS, None)
                && !counts(TableId(1), Some(Origin { time: TxClock(1), site: SiteId(2) }))
        );
    }
}
