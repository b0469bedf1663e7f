//! Two-phase commit with parallel commits: the rules that each cohort follows in a multi-cohort
//! transaction.
//!
//! A multi-cohort transaction has *participants*, the cohorts that own its rows, and an *anchor*,
//! the cohort that its ID hashes to. Its coordinator runs numbered *attempts*. Each participant
//! **prepares** an attempt by locking the rows and assigning a timestamp. The anchor **stages** the
//! attempt by recording the participants. Once an attempt is durably staged and durably prepared by
//! all participants, the transaction is implicitly committed at the latest of their timestamps,
//! whether or not any component has noticed. The coordinator can therefore respond to its client
//! after the latency of a single log entry. The remaining steps only record the result.
//!
//! The anchor's record is authoritative. It moves from one attempt to the next, or to an outcome,
//! only in these cases:
//! * The attempt's *owner* requests the change. The owner is the coordinator whose ID is in the
//!   staged record. Only the owner may respond to a client before the outcome is recorded, so it
//!   always knows whether such a response has been sent.
//! * Some component has learned that all participants prepared the attempt. The record is then
//!   marked as committed.
//! * Some component has learned that a participant has durably and permanently rejected the
//!   attempt. The record is then marked as abandoned.
//!
//! Two clients never receive different outcomes, because the anchor records an outcome only once.
//! Suppose that the owner responded "committed" because all participants had prepared. No
//! participant can then reject the attempt, so only the owner could abandon it, which it never does
//! after responding. If another component has recorded the outcome first, the owner learns that
//! outcome instead.
//!
//! Messages may be lost, delayed and duplicated. Each request includes its attempt number, which
//! the cohort checks against its durable state. A late message may leave a participant's rows
//! locked. The anchor is then queried, either by a transaction that is blocked on those rows or,
//! after a while, by the cohort itself. The anchor reports a later attempt or an outcome if it has
//! one, and otherwise ends the attempt.
//!
//! The design follows CockroachDB's parallel commits (Taft et al., "CockroachDB: The Resilient
//! Geo-Distributed SQL Database", SIGMOD 2020). It differs in its use of owners, attempts without
//! client timestamps, and participant records.
//!
//! **No lock keeps a value from expiring.** A participant that has seen a value with a TTL
//! therefore gives the attempt a *deadline*. If the latest timestamp is not before the earliest
//! deadline, the attempt cannot commit, and counts as rejected. The next attempt checks the rows
//! again.
//!
//! **Each coordinator's plan assumes a particular row-to-cohort assignment**, called a *division*.
//! Resharding creates a new division. Two coordinators of the same transaction may use different
//! divisions but the same attempt numbers. Each attempt therefore carries its division number, and
//! rows prepared under one division do not count as prepared under another. The staged record
//! specifies which division to use when querying the participants.
//!
//! **A client may use one ID for two different transactions.** They have different fingerprints,
//! but share the attempt numbers, so at most one of them can stage a given attempt.
//!
//! **A deposed leader may respond from an old state.** A response therefore either states a
//! permanent fact, or [requires the leader to confirm its leadership](TxState::is_permanent).
//!
//! The rules are pure: [`rule`] takes the known state and returns a decision, which the
//! [sequencer](crate::leader::sequencer) carries out.

use serde::{Deserialize, Serialize};
use skein_model::planted::{self, Bug};
use skein_model::{Refusal, Transaction, TxClock, TxId, TxOutcome};
use std::ops::Range;

/// An undecided attempt in this cohort.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TxAttempt {
    /// The attempt number.
    pub number: u32,
    /// The coordinator's ID, if the attempt is staged in this cohort.
    pub staged: Option<u64>,
    /// The timestamp that this cohort assigned, if it has prepared its rows.
    pub prepared: Option<TxClock>,
    /// The timestamp before which the attempt must commit, if there is one.
    pub deadline: Option<TxClock>,
    /// The row-to-cohort assignment that the attempt was planned for.
    pub division: u64,
}

/// Everything that a cohort knows about a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct TxKnowledge {
    /// The outcome, if the transaction is decided.
    pub decided: Option<TxOutcome>,
    /// This cohort has abandoned all attempts up to this number.
    pub given_up: u32,
    /// The current attempt.
    pub attempt: Option<TxAttempt>,
    /// The [fingerprint](Begin::fingerprint) of the transaction that the outcome or the current
    /// attempt belongs to.
    pub fingerprint: u64,
}

impl TxKnowledge {
    /// Whether a different transaction is using the ID. An abort applies to the ID itself, because
    /// it can be requested without knowing the transaction.
    fn is_about_other(&self, fingerprint: Option<u64>) -> bool {
        let is_in_use = self.decided.as_ref().map_or(self.attempt.is_some(), |it| *it != TxOutcome::Aborted);
        is_in_use && fingerprint.is_some_and(|it| it != self.fingerprint)
    }
}

/// A request to a cohort about a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxRequest {
    /// The coordinator asks the cohort to take part in an attempt.
    Begin {
        /// The attempt number, starting at 1.
        attempt: u32,
        /// The coordinator's ID, if this cohort should stage the attempt.
        stage: Option<u64>,
        /// Whether the cohort should prepare rows.
        prepare: bool,
        /// The row-to-cohort assignment that the attempt was planned for.
        division: u64,
    },
    /// Reports the result of an attempt. Any component that knows the result may send this.
    Settle {
        /// The attempt number.
        attempt: u32,
        /// The commit timestamp; `None` if the attempt was abandoned.
        commit: Option<TxClock>,
    },
    /// Asks a participant whether it has prepared an undecided attempt. If it has not and `prevent`
    /// is set, it rejects the attempt from now on.
    Prepared {
        /// The attempt number.
        attempt: u32,
        /// Whether to reject the attempt from now on.
        prevent: bool,
        /// The row-to-cohort assignment that the attempt was planned for, according to the anchor.
        division: u64,
    },
    /// Asks the anchor whether it has staged an undecided attempt. If it has not and `prevent` is
    /// set, it rejects the attempt from now on.
    Staged {
        /// The attempt number.
        attempt: u32,
        /// Whether to reject the attempt from now on.
        prevent: bool,
    },
    /// Asks the anchor to record an outcome without writes.
    Decide {
        /// The coordinator's ID; `None` for other components, which cannot decide while an attempt
        /// is staged.
        owner: Option<u64>,
    },
}

/// A request for a cohort to take part in an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// The transaction, restricted to operations on this cohort's rows. There are no operations if
    /// the cohort only stages the attempt.
    pub tx: Transaction,
    /// A hash of all operations if the client chose the ID, else zero; see
    /// [`fingerprint`](crate::fingerprint).
    pub fingerprint: u64,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// Identifies the row-to-cohort assignment (division) that the attempt was planned for; zero
    /// before the first resharding.
    pub division: u64,
    /// What to stage, if this cohort is the transaction's anchor.
    pub stage: Option<Stage>,
}

/// A transaction request and its parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxQuery {
    /// The transaction ID.
    pub id: TxId,
    /// See [`Begin::fingerprint`].
    pub fingerprint: u64,
    /// The request; never [`TxRequest::Begin`].
    pub question: TxRequest,
    /// The outcome for a [`TxRequest::Decide`] to record; never an outcome with writes.
    pub outcome: TxOutcome,
    /// The hash that routes the request to this cohort: the hash of a row that the cohort prepared
    /// or, for the anchor, the hash of the transaction ID.
    pub about: u32,
}

/// The data that an anchor records when it stages an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// The coordinator's ID, chosen at random for each transaction.
    pub owner: u64,
    /// All participants, each identified by the hash of one of its rows.
    pub participants: Vec<u32>,
}

impl TxQuery {
    /// The transaction's fingerprint. `None` if the sender knows only the ID.
    pub(crate) fn known_fingerprint(&self) -> Option<u64> {
        match self.question {
            TxRequest::Decide { owner: None } => None,
            TxRequest::OUTCOME => None,
            _ => Some(self.fingerprint),
        }
    }
}

impl TxRequest {
    /// Asks the anchor for the outcome of whichever transaction has the ID, and changes nothing. No
    /// attempt has this number, so the response is the outcome or [`TxState::Nothing`].
    pub const OUTCOME: TxRequest = TxRequest::Prepared { attempt: u32::MAX, prevent: false, division: 0 };

    /// The response if another transaction with this ID has an outcome, so that this one can never
    /// commit. `None` if the request must fail instead.
    pub(crate) fn state_if_id_reused(&self) -> Option<TxState> {
        match *self {
            TxRequest::Staged { attempt, .. }
            | TxRequest::Prepared { attempt, .. }
            | TxRequest::Settle { attempt, .. } => Some(TxState::GivenUp(attempt)),
            TxRequest::Begin { .. } | TxRequest::Decide { .. } => None,
        }
    }
}

impl Begin {
    /// Returns the corresponding transaction request.
    pub fn question(&self) -> TxRequest {
        let stage = self.stage.as_ref().map(|stage| stage.owner);
        let (attempt, division) = (self.attempt, self.division);
        TxRequest::Begin { attempt, stage, prepare: !self.tx.ops.is_empty(), division }
    }
}

/// The state of a transaction, as reported by a cohort.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxState {
    /// The transaction has an outcome.
    Decided(TxOutcome),
    /// The attempts up to this number are abandoned.
    GivenUp(u32),
    /// The cohort has prepared the attempt, staged it, or both, as requested.
    Prepared {
        /// The assigned timestamp; zero if no rows were to be prepared.
        time: TxClock,
        /// The latest version among the transaction's rows in this cohort, if they were just looked
        /// up; otherwise zero.
        latest: TxClock,
    },
    /// The rows do not satisfy the conditions. Nothing was written.
    Refused(Refusal),
    /// The attempt is staged.
    Staged {
        /// The attempt number.
        attempt: u32,
        /// See [`Begin::fingerprint`].
        fingerprint: u64,
        /// The participants, each identified by the hash of one of its rows.
        participants: Vec<u32>,
        /// The row-to-cohort assignment that the attempt was planned for.
        division: u64,
    },
    /// The cohort has no record of the attempt.
    Nothing {
        /// The attempts up to this number are abandoned.
        given_up: u32,
    },
    /// Another coordinator is running the transaction.
    Busy,
    /// Like [`TxState::Prepared`], for an attempt with a deadline. Requires cell version 0.10.
    PreparedUntil {
        /// The assigned timestamp.
        time: TxClock,
        /// As in [`TxState::Prepared`].
        latest: TxClock,
        /// The attempt must commit before this timestamp.
        deadline: TxClock,
    },
}

impl TxState {
    /// The state of a prepared attempt.
    pub fn prepared(time: TxClock, latest: TxClock, deadline: Option<TxClock>) -> TxState {
        match deadline {
            None => TxState::Prepared { time, latest },
            Some(deadline) => TxState::PreparedUntil { time, latest, deadline },
        }
    }

    /// The timestamps at which this cohort can commit the attempt, if it has prepared it.
    pub fn commit_times(&self) -> Option<Range<TxClock>> {
        match *self {
            TxState::Prepared { time, .. } => Some(time..TxClock::MAX),
            TxState::PreparedUntil { time, deadline, .. } => Some(time..deadline),
            _ => None,
        }
    }

    /// Whether the sender of a request may act on this response even if it comes from a deposed
    /// leader. The other responses describe the current state, which only the leader knows.
    pub fn is_permanent(&self) -> bool {
        match self {
            TxState::Decided(_)
            | TxState::GivenUp(_)
            | TxState::Prepared { .. }
            | TxState::PreparedUntil { .. }
            | TxState::Staged { .. } => true,
            TxState::Refused(_) | TxState::Nothing { .. } | TxState::Busy => false,
        }
    }
}

/// The action that a cohort takes in response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum TxDecision {
    /// Respond without changing any state.
    Answer(TxState),
    /// Respond that this cohort has staged an attempt, and list the attempt's participants. Nothing
    /// changes.
    AnswerStaged,
    /// Drop the record of an earlier attempt and take part in this one: stage it, and prepare its
    /// rows if possible. Any part of the attempt that is already prepared or staged is kept.
    Begin {
        /// Whether to stage the attempt.
        stage: bool,
        /// Whether to validate, lock and prepare rows.
        prepare: bool,
    },
    /// Write the attempt's versions at this timestamp, record the commit and unlock the rows.
    Commit(TxClock),
    /// Unlock the rows, write nothing, and record a commit at this timestamp. The transaction was
    /// committed and written here before this attempt was prepared.
    Forget(TxClock),
    /// Record that the attempts up to this number are abandoned, and unlock their rows.
    GiveUp(u32),
    /// Record the outcome and unlock the rows.
    Record,
    /// Reject the request, because a different transaction is using the ID. Nothing changes.
    IdReused,
}

/// Decides how to handle a request, based on what the cohort knows. `fingerprint` is that of the
/// sender's transaction; `None` if the sender knows only the ID.
pub fn rule(known: &TxKnowledge, question: &TxRequest, fingerprint: Option<u64>) -> TxDecision {
    if known.is_about_other(fingerprint) && !planted::is(Bug::IgnoredFingerprint) {
        return rule_for_reused_id(known, question);
    }
    if let Some(outcome) = &known.decided {
        return TxDecision::Answer(TxState::Decided(outcome.clone()));
    }
    let given_up = known.given_up;
    let present = known.attempt.as_ref();
    match *question {
        TxRequest::Begin { attempt, .. } | TxRequest::Settle { attempt, .. } if attempt <= given_up => {
            TxDecision::Answer(TxState::GivenUp(given_up))
        }
        TxRequest::Prepared { attempt, .. } | TxRequest::Staged { attempt, .. } if attempt <= given_up => {
            TxDecision::Answer(TxState::GivenUp(given_up))
        }
        TxRequest::Begin { attempt, stage, prepare, division } => {
            begin(present, attempt, stage, prepare, division)
        }
        TxRequest::Settle { attempt, commit } => match (present, commit) {
            // The commit timestamp precedes this prepare timestamp, so the prepare was a duplicate
            // that arrived after the transaction ended, in a cohort that has the rows but not the
            // transaction's record. Do not write the versions again, because they would hide later
            // writes.
            (Some(TxAttempt { number, staged: None, prepared: Some(prepared), .. }), Some(time))
                if *number == attempt && time < *prepared =>
            {
                TxDecision::Forget(time)
            }
            (Some(present), Some(time)) if present.number == attempt => TxDecision::Commit(time),
            (Some(present), None) if present.number <= attempt => TxDecision::GiveUp(attempt),
            (Some(present), _) if attempt < present.number => {
                TxDecision::Answer(TxState::GivenUp(present.number - 1))
            }
            _ => TxDecision::Answer(TxState::Nothing { given_up }),
        },
        TxRequest::Prepared { attempt, prevent, division } => match present {
            Some(present @ TxAttempt { number, prepared: Some(_), division: by, .. })
                if *number == attempt && *by == division =>
            {
                TxDecision::Answer(state_of(present))
            }
            Some(TxAttempt { number, .. }) if attempt < *number => {
                TxDecision::Answer(TxState::GivenUp(number - 1))
            }
            // Abandon the attempt even if this cohort has staged it as the anchor, because an
            // attempt that can never be prepared cannot commit.
            _ if prevent => TxDecision::GiveUp(attempt),
            _ => TxDecision::Answer(TxState::Nothing { given_up }),
        },
        TxRequest::Staged { attempt, prevent } => match present {
            Some(TxAttempt { number, staged: Some(_), .. }) if *number == attempt => TxDecision::AnswerStaged,
            Some(TxAttempt { number, .. }) if attempt < *number => {
                TxDecision::Answer(TxState::GivenUp(number - 1))
            }
            _ if prevent => TxDecision::GiveUp(attempt),
            _ => TxDecision::Answer(TxState::Nothing { given_up }),
        },
        TxRequest::Decide { owner } => match present {
            _ if planted::is(Bug::HastyAbort) => TxDecision::Record,
            Some(TxAttempt { staged: Some(_), .. }) if owner.is_none() => TxDecision::AnswerStaged,
            Some(TxAttempt { staged: Some(other), .. }) if Some(*other) != owner => {
                TxDecision::Answer(TxState::Busy)
            }
            _ => TxDecision::Record,
        },
    }
}

/// Like [`rule`], if the outcome or the current attempt belongs to a different transaction.
fn rule_for_reused_id(known: &TxKnowledge, question: &TxRequest) -> TxDecision {
    let (None, Some(other)) = (&known.decided, &known.attempt) else {
        return question.state_if_id_reused().map_or(TxDecision::IdReused, TxDecision::Answer);
    };
    match *question {
        TxRequest::Begin { .. } | TxRequest::Decide { .. } => TxDecision::IdReused,
        // The other transaction has used up the numbers up to its own. A later attempt may still be
        // staged once that transaction has been abandoned.
        TxRequest::Staged { attempt, .. } | TxRequest::Prepared { attempt, .. }
            if attempt <= other.number =>
        {
            TxDecision::Answer(TxState::GivenUp(attempt))
        }
        // The anchor has staged this attempt, so the other transaction's earlier one is abandoned.
        TxRequest::Prepared { attempt, prevent: true, .. } => TxDecision::GiveUp(attempt),
        TxRequest::Staged { .. } | TxRequest::Prepared { .. } | TxRequest::Settle { .. } => {
            TxDecision::Answer(TxState::Nothing { given_up: known.given_up })
        }
    }
}

fn begin(
    present: Option<&TxAttempt>,
    attempt: u32,
    stage: Option<u64>,
    prepare: bool,
    division: u64,
) -> TxDecision {
    let Some(present) = present else { return TxDecision::Begin { stage: stage.is_some(), prepare } };
    if attempt < present.number {
        return match (present.staged, stage) {
            (Some(other), Some(me)) if other != me => TxDecision::Answer(TxState::Busy),
            _ => TxDecision::Answer(TxState::GivenUp(present.number - 1)),
        };
    }
    if let (Some(other), Some(me)) = (present.staged, stage)
        && other != me
    {
        return TxDecision::Answer(TxState::Busy);
    }
    if present.number < attempt {
        // An anchor moves to the next attempt only by staging it.
        return match present.staged {
            Some(_) if stage.is_none() => TxDecision::Answer(TxState::Busy),
            _ => TxDecision::Begin { stage: stage.is_some(), prepare },
        };
    }
    if present.division != division {
        return TxDecision::Answer(TxState::Busy);
    }
    match (present.staged, present.prepared) {
        // Rows are prepared here without a staged record, so another coordinator made this attempt.
        (None, Some(_)) if stage.is_some() => TxDecision::Answer(TxState::Busy),
        (_, None) if prepare => TxDecision::Begin { stage: stage.is_some(), prepare },
        _ => TxDecision::Answer(state_of(present)),
    }
}

fn state_of(attempt: &TxAttempt) -> TxState {
    TxState::prepared(attempt.prepared.unwrap_or(TxClock::ZERO), TxClock::ZERO, attempt.deadline)
}
