//! Transaction recovery for two-phase commit: resolves in-doubt transactions whose coordinator
//! seems to have failed.
//!
//! The leader of each cohort checks its pending transactions. If one has been pending for a while,
//! the leader queries the anchor and, if the attempt is staged, all participants.
//! [`skein_cohort::two_phase`] describes how their responses are interpreted. Initially, these
//! requests have no side effects. After a longer timeout, cohorts that have not prepared or staged
//! the attempt reject it permanently, so that its locks can be released. A new leader skips these
//! timeouts for the attempts that it inherits. Several peers can safely run recovery concurrently,
//! because the anchor's record is authoritative. Only the anchor queries the participants of a wide
//! transaction, however, because the number of requests would otherwise be quadratic.

use crate::peer::routing::router::unexpected;
use crate::peer::routing::routes::{Place, Routes};
use crate::peer::state::PeerState;
use crate::rules::api::TxStatus;
use crate::rules::wire::{RowRequest, RowResponse};
use crate::tasks::transactions::{Forget, Settle, place_of, settle_all};
use futures_util::FutureExt;
use futures_util::future::join_all;
use skein_cohort::coordinator::{Conclusion, NARROW_MAX, conclude};
use skein_cohort::two_phase::{TxRequest, TxState};
use skein_cohort::{Cohort, RequestError, Undecided};
use skein_model::limits::SKEW_MAX_MICROS;
use skein_model::probe::{self, Probe};
use skein_model::{RaftGroupId, Retain, TxClock, TxId, TxOutcome, row_hash};
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The interval between checks of one cohort.
const PERIOD: Duration = Duration::from_millis(100);
/// The minimum age of a pending attempt before recovery examines it.
const TIMEOUT: Duration = Duration::from_millis(300);
/// After this timeout, the first attempt is rejected where possible. The timeout doubles with each
/// attempt, because an attempt that waits for many rows takes longer.
const PREVENT_AFTER: Duration = Duration::from_millis(1200);
/// What each participant of a wide transaction adds to that timeout.
const PREVENT_AFTER_EACH: Duration = Duration::from_millis(4);
/// What each participant of a wide transaction adds to the interval between checks.
const PERIOD_EACH: Duration = Duration::from_millis(1);
/// The maximum number of times that the timeout is doubled.
const PREVENT_DOUBLINGS_MAX: u32 = 3;
/// How long an anchor keeps a committed transaction before it checks whether all participants know
/// the outcome.
const CONFIRM_AFTER: Duration = Duration::from_secs(3);
/// The timeout for one transaction.
const WITHIN: Duration = Duration::from_secs(3);
/// The number of transactions recovered concurrently.
const SIDE_BY_SIDE: usize = 16;
/// The maximum number of transactions processed per round.
const ROUND_MAX: usize = 256;

/// Runs until the replica closes or the peer stops.
pub(crate) async fn run(
    cell: Weak<PeerState>,
    group: RaftGroupId,
    mut held: watch::Receiver<usize>,
    mut stopping: watch::Receiver<bool>,
) {
    loop {
        tokio::select! {
            biased;
            _ = async { stopping.wait_for(|stopping| *stopping).await.map(drop) } => return,
            some = held.wait_for(|held| *held != 0) => if some.is_err() { return },
        }
        tokio::select! {
            biased;
            _ = async { stopping.wait_for(|stopping| *stopping).await.map(drop) } => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
        let Some(peer) = cell.upgrade() else { return };
        let Some(cohort) = peer.groups.get(group) else { return };
        peer.recover_transactions(group, &cohort).await;
    }
}

impl PeerState {
    async fn recover_transactions(&self, group: RaftGroupId, cohort: &Cohort) {
        // Skip the usual delay during an import or export, which must wait for all pending
        // transactions.
        let hurry = cohort.ownership().is_changing();
        let due = |it: &Undecided| match it.intent.committed {
            Some(_) => hurry || CONFIRM_AFTER <= it.age,
            None => true,
        };
        let mut found = cohort.undecided(TIMEOUT);
        found.retain(due);
        if found.is_empty() {
            return;
        }
        let Ok(routes) = self.router.routes(Instant::now() + WITHIN).await else { return };
        // Cohorts that did not respond in this round. Transactions that depend on these cohorts
        // must not hold up the rest.
        let mut silent = BTreeSet::new();
        let mut found = found.into_iter();
        for _ in 0..ROUND_MAX / SIDE_BY_SIDE {
            let some = found.by_ref().filter(|it| {
                let needed = self.needed(group, &routes, it);
                needed.is_none_or(|needed| !silent.contains(&needed))
            });
            let some: Vec<Undecided> = some.take(SIDE_BY_SIDE).collect();
            if some.is_empty() {
                return;
            }
            let answered = join_all(some.iter().map(|it| self.recover_transaction(group, &routes, it))).await;
            let lacking = some.iter().zip(answered).filter(|(_, answered)| !answered);
            silent.extend(lacking.filter_map(|(it, _)| self.needed(group, &routes, it)));
        }
    }

    /// The remote cohort that recovery depends on: the anchor, or the only other participant.
    fn needed(&self, group: RaftGroupId, routes: &Routes, it: &Undecided) -> Option<RaftGroupId> {
        let place = |hash: u32| place_of(self, routes, hash).ok().map(|place| place.group);
        if it.intent.committed.is_none() {
            return place(it.intent.id.anchor()).filter(|anchor| *anchor != group);
        }
        let others: BTreeSet<RaftGroupId> =
            it.intent.participants.iter().filter_map(|hash| place(*hash)).collect();
        let mut others = others.into_iter().filter(|other| *other != group);
        others.next().filter(|_| others.next().is_none())
    }

    /// Returns whether the required cohorts responded.
    async fn recover_transaction(&self, group: RaftGroupId, routes: &Routes, it: &Undecided) -> bool {
        let (intent, number) = (&it.intent, it.intent.attempt.number);
        let Ok(anchor) = place_of(self, routes, intent.id.anchor()) else { return true };
        let deadline = Instant::now() + WITHIN;
        let case = PendingTx { id: &intent.id, fingerprint: intent.fingerprint, attempt: number, anchor };
        if let Some(time) = intent.committed {
            return case.settle(self, routes, time, &intent.participants, Forget::AtOnce, deadline).await;
        }
        metrics::counter!("skein_transactions_recovered_total").increment(1);
        let commit = match case.look(self, routes, it, deadline).await {
            Ok(AnchorRecord::Committed(time)) => Some(time),
            Ok(AnchorRecord::Nothing) => None,
            Ok(AnchorRecord::Open) => return true,
            Err(error) => {
                tracing::debug!(id = %intent.id, %error, "cannot finish an undecided transaction; retrying");
                return false;
            }
        };
        // The anchor already has the outcome. Send it to this cohort as well, to resolve the locked
        // rows.
        let row = intent.rows.first().map(|((table, key), _)| row_hash(*table, key));
        if case.anchor.group != group
            && let about = row.unwrap_or(intent.id.anchor())
            && let Ok(here) = place_of(self, routes, about)
        {
            let question = TxRequest::Settle { attempt: number, commit };
            let _ = case.ask(self, &here, about, question, deadline).await;
        }
        true
    }

    /// Returns the status of a transaction that has no commit record. Fails if the transaction is
    /// old enough for its record to have been removed, because a commit cannot be ruled out in that
    /// case.
    fn aborted(&self, id: &TxId) -> Result<TxStatus, RequestError> {
        // Allow for clock skew twice: both the clock that generated the ID and the clock that
        // removed the record may have been ahead.
        let ahead = |time: u64| TxClock(time.saturating_add(SKEW_MAX_MICROS));
        let oldest = ahead(Retain::default().oldest_readable(ahead(self.wall())).0);
        let oldest = oldest.max(self.catalog_state().outcomes_from());
        match id.drawn_at() {
            Some(at) if at < oldest => Err(RequestError::Gone { oldest }),
            _ => Ok(TxStatus::Aborted),
        }
    }

    /// Returns the recorded outcome of a transaction. `None` if it is undecided. Changes nothing.
    ///
    /// # Errors
    ///
    /// The same as for [`PeerState::tx_status`].
    pub(crate) async fn tx_look(
        &self,
        id: &TxId,
        deadline: Instant,
    ) -> Result<Option<TxStatus>, RequestError> {
        let routes = self.router.routes(deadline).await?;
        let anchor = place_of(self, &routes, id.anchor())?;
        let case = PendingTx { id, fingerprint: 0, attempt: 0, anchor };
        match case.ask(self, &case.anchor, id.anchor(), TxRequest::OUTCOME, deadline).await? {
            TxState::Decided(TxOutcome::Committed(time)) => Ok(Some(TxStatus::Committed(time))),
            TxState::Decided(TxOutcome::Refused(_) | TxOutcome::Aborted) => self.aborted(id).map(Some),
            // Fails if the record may have been removed.
            _ => self.aborted(id).map(|_| None),
        }
    }

    /// Returns the outcome of a transaction. An undecided transaction is aborted permanently.
    ///
    /// # Errors
    ///
    /// [`RequestError::Gone`] if the transaction is so old that its record is no longer kept.
    pub(crate) async fn tx_status(&self, id: &TxId, deadline: Instant) -> Result<TxStatus, RequestError> {
        let started = Instant::now();
        let routes = self.router.routes(deadline).await?;
        let anchor = place_of(self, &routes, id.anchor())?;
        let case = PendingTx { id, fingerprint: 0, attempt: 0, anchor };
        loop {
            let question = TxRequest::Decide { owner: None };
            // An abort caused by this request is harmless, so errors are not reported as an unknown
            // outcome.
            let (attempt, fingerprint, participants, division) =
                match case.ask(self, &case.anchor, id.anchor(), question, deadline).await? {
                    TxState::Decided(TxOutcome::Committed(time)) => return Ok(TxStatus::Committed(time)),
                    TxState::Decided(TxOutcome::Refused(_) | TxOutcome::Aborted) => return self.aborted(id),
                    TxState::Staged { attempt, fingerprint, participants, division } => {
                        (attempt, fingerprint, participants, division)
                    }
                    other => return Err(unexpected(&RowResponse::TxState(other))),
                };
            // The transaction is in progress. Give its coordinator a short grace period, after
            // which participants that have not prepared the attempt reject it.
            let prevent = PREVENT_AFTER <= started.elapsed();
            let staged = PendingTx { id, fingerprint, attempt, anchor: case.anchor.clone() };
            let found =
                staged.ask_participants(self, &routes, (&participants, division), prevent, deadline).await;
            if found.is_err() || matches!(found, Ok(AnchorRecord::Open)) {
                let next = Instant::now() + PERIOD;
                if deadline <= next {
                    return Err(RequestError::TimedOut { waited: started.elapsed() });
                }
                tokio::time::sleep_until(next).await;
            }
        }
    }
}

/// What the anchor has recorded about an attempt.
enum AnchorRecord {
    Committed(TxClock),
    /// The attempt was abandoned or superseded.
    Nothing,
    /// There is no result yet.
    Open,
}

/// An attempt that is being recovered.
struct PendingTx<'a> {
    id: &'a TxId,
    fingerprint: u64,
    attempt: u32,
    anchor: Place,
}

impl PendingTx<'_> {
    async fn ask(
        &self,
        peer: &PeerState,
        place: &Place,
        about: u32,
        question: TxRequest,
        deadline: Instant,
    ) -> Result<TxState, RequestError> {
        let request = RowRequest::TxQuery {
            id: self.id.clone(),
            fingerprint: self.fingerprint,
            question,
            outcome: TxOutcome::Aborted,
            about,
        };
        match peer.router.ask(place, request, None, deadline, None).await? {
            RowResponse::TxState(state) => Ok(state),
            other => Err(unexpected(&other)),
        }
    }

    /// Determines the result of the attempt by querying the anchor and, if necessary, all
    /// participants. The result is recorded at the anchor.
    async fn look(
        &self,
        peer: &PeerState,
        routes: &Routes,
        Undecided { intent, age }: &Undecided,
        deadline: Instant,
    ) -> Result<AnchorRecord, RequestError> {
        let prevent_after =
            PREVENT_AFTER * 2u32.pow(self.attempt.saturating_sub(1).min(PREVENT_DOUBLINGS_MAX));
        let prevent = prevent_after <= *age;
        let question = TxRequest::Staged { attempt: self.attempt, prevent };
        match self.ask(peer, &self.anchor, self.id.anchor(), question, deadline).await? {
            TxState::Staged { participants, division, .. } if NARROW_MAX < participants.len() => {
                let width = participants.len() as u32;
                let mut record = AnchorRecord::Open;
                if intent.attempt.staged.is_some() {
                    let prevent = prevent_after + PREVENT_AFTER_EACH * width <= *age;
                    record = self
                        .ask_participants(peer, routes, (&participants, division), prevent, deadline)
                        .await?;
                }
                if let AnchorRecord::Open = record {
                    tokio::time::sleep(PERIOD_EACH * width).await;
                }
                Ok(record)
            }
            TxState::Staged { participants, division, .. } => {
                self.ask_participants(peer, routes, (&participants, division), prevent, deadline).await
            }
            state => Ok(found(&state)),
        }
    }

    async fn ask_participants(
        &self,
        peer: &PeerState,
        routes: &Routes,
        (participants, division): (&[u32], u64),
        prevent: bool,
        deadline: Instant,
    ) -> Result<AnchorRecord, RequestError> {
        let asked = participants.iter().map(|hash| async move {
            let place = place_of(peer, routes, *hash).ok()?;
            let question = TxRequest::Prepared { attempt: self.attempt, prevent, division };
            self.ask(peer, &place, *hash, question, deadline).await.ok()
        });
        let answers: Vec<Option<TxState>> = join_all(asked).await;
        let commit = match conclude(&answers) {
            Conclusion::Open => return Ok(AnchorRecord::Open),
            Conclusion::GivenUp => None,
            Conclusion::Committed(time) => Some(time),
        };
        let question = TxRequest::Settle { attempt: self.attempt, commit };
        let found = found(&self.ask(peer, &self.anchor, self.id.anchor(), question, deadline).await?);
        match found {
            AnchorRecord::Committed(time) => {
                probe::reached(Probe::FoundCommitted);
                self.settle(peer, routes, time, participants, Forget::No, deadline).await;
            }
            AnchorRecord::Nothing => {
                probe::reached(Probe::FoundNothing);
                let informed = participants.iter().map(|hash| async move {
                    let place = place_of(peer, routes, *hash).ok()?;
                    let question = TxRequest::Settle { attempt: self.attempt, commit: None };
                    self.ask(peer, &place, *hash, question, deadline).await.ok()
                });
                join_all(informed).await;
            }
            AnchorRecord::Open => {}
        }
        Ok(found)
    }

    /// Notifies all participants that the transaction has committed. Returns whether all of them
    /// acknowledged.
    async fn settle(
        &self,
        peer: &PeerState,
        routes: &Routes,
        time: TxClock,
        participants: &[u32],
        forget: Forget,
        deadline: Instant,
    ) -> bool {
        let places = participants.iter().map(|hash| Ok((place_of(peer, routes, *hash)?, *hash)));
        // Also notify the participants that seem to be in the anchor's cohort, because the routes
        // may be out of date.
        let Ok(others) = places.collect::<Result<Vec<(Place, u32)>, RequestError>>() else {
            return false;
        };
        let settle = Settle {
            id: self.id.clone(),
            fingerprint: self.fingerprint,
            attempt: self.attempt,
            time,
            anchor: self.anchor.clone(),
            others,
            forget,
        };
        settle_all(peer, &settle, deadline).await
    }
}

/// Interprets the anchor's response about the attempt.
fn found(state: &TxState) -> AnchorRecord {
    match state {
        TxState::Decided(TxOutcome::Committed(time)) => AnchorRecord::Committed(*time),
        TxState::Decided(TxOutcome::Refused(_) | TxOutcome::Aborted) | TxState::GivenUp(_) => {
            AnchorRecord::Nothing
        }
        TxState::Prepared { .. }
        | TxState::PreparedUntil { .. }
        | TxState::Refused(_)
        | TxState::Staged { .. }
        | TxState::Nothing { .. }
        | TxState::Busy => AnchorRecord::Open,
    }
}

/// Starts the recovery task for a replica.
pub(crate) fn begin(
    cell: Weak<PeerState>,
    group: RaftGroupId,
    cohort: &Cohort,
    stopping: watch::Receiver<bool>,
) {
    tokio::spawn(run(cell, group, cohort.watch_undecided(), stopping).boxed());
}
