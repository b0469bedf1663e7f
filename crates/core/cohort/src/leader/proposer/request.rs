//! Requests handled by the proposer.

use super::SpaceUse;
use crate::leader::lock_queue;
use crate::leader::sequencer::{Observed, OwnershipCommand, Sequencer};
use crate::replica::shared::Reply;
use crate::rules::ownership::OwnershipStep;
use crate::rules::two_phase::{Begin, TxQuery, TxRequest};
use skein_model::apps::EventKey;
use skein_model::system_tables::{BULK_DELETIONS, MARKERS};
use skein_model::{
    Attachment, Conflict, ContentType, Expect, LosingWrite, Marker, Origin, RowOp, TableId, Transaction,
    TxClock, TxId, WriteOp,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A request to the sequencer. It is valid only within the leadership period in which it was made,
/// because another leader may execute it before the next period. The reply is sent once the result
/// is durable.
pub(crate) struct Request {
    /// The leadership period, identified by the sequence number of its first entry.
    pub(crate) first: u64,
    pub(crate) command: Command,
    /// Whether the request has left the lock queue. An admitted request does not wait behind later
    /// arrivals.
    pub(crate) admitted: bool,
    /// The deadline for waiting on locked rows.
    pub(crate) until: Instant,
    /// When the request joined the queue.
    pub(crate) arrived: Instant,
    pub(crate) cancel_state: Arc<CancelState>,
    pub(crate) reply: oneshot::Sender<Reply>,
}

/// The cancellation state of a request. The client may withdraw the request until the proposer
/// validates it, so a client that times out knows whether the request can still take effect.
#[derive(Debug, Default)]
pub(crate) struct CancelState(AtomicU8);

/// What a withdrawn request was waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitedFor {
    /// The request was still in the proposer's queue.
    Turn,
    /// The request was waiting for row locks.
    Rows,
}

/// The states of a [`CancelState`], in the order in which a request passes through them.
const QUEUED: u8 = 0;
const LOCKED_OUT: u8 = 1;
const JUDGED: u8 = 2;
const CANCELLED: u8 = 3;

impl CancelState {
    /// Claims the request for the proposer. Returns false if the client has withdrawn it.
    pub(super) fn judge(&self) -> bool {
        self.0.fetch_max(JUDGED, Ordering::AcqRel) != CANCELLED
    }

    /// Marks the request as waiting for locked rows, so the client may withdraw it again.
    pub(super) fn lock_out(&self) {
        let lock_out = |state| (state != CANCELLED).then_some(LOCKED_OUT);
        // A withdrawn request stays withdrawn.
        let _ = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, lock_out);
    }

    /// Withdraws the request, so that it has no effect. Returns `None` if it is too late to do so.
    pub(crate) fn cancel(&self) -> Option<WaitedFor> {
        let cancel = |state| (state < JUDGED).then_some(CANCELLED);
        match self.0.try_update(Ordering::AcqRel, Ordering::Acquire, cancel) {
            Ok(QUEUED) => Some(WaitedFor::Turn),
            Ok(_) => Some(WaitedFor::Rows),
            Err(_) => None,
        }
    }
}

pub(crate) enum Command {
    Write {
        tx: Arc<Transaction>,
        /// Whether the transaction may have been submitted before, or may be submitted again.
        again: bool,
        fingerprint: u64,
        observed: Observed,
    },
    /// Extends the sliding TTL of this version of the operation's row.
    ExtendTtl { op: Box<RowOp>, version: TxClock, observed: Observed },
    /// Joins a multi-cohort transaction attempt.
    Begin { begin: Arc<Begin>, given_up: u32, observed: Observed },
    /// Any other request about a multi-cohort transaction.
    Ask { asked: TxQuery, given_up: u32, observed: Observed },
    /// All participants of a committed transaction know its outcome.
    Settled {
        id: TxId,
        /// Whether to propose an entry just for this command, if necessary.
        at_once: bool,
    },
    /// Changes the cohort's ownership.
    Ownership(OwnershipCommand),
    /// Advances the clock ceiling, the horizons (oldest readable timestamps), or both.
    Raise(Rise),
}

/// The targets for advancing the clock ceiling and the horizons.
#[derive(Debug, Default)]
pub(crate) struct Rise {
    /// The ceiling must be raised above this timestamp.
    pub(crate) floor: TxClock,
    /// The oldest readable timestamp for each table; the `None` entry applies to all unlisted
    /// tables.
    pub(crate) horizons: Vec<(Option<TableId>, TxClock)>,
    /// The latest target atlas that is known to be complete. Horizons do not advance while a later
    /// target exists.
    pub(crate) over: u64,
    /// Whether the entry may use the reserved disk space, because it frees space or reads need it.
    pub(crate) may_use_reserve: bool,
}

impl Request {
    /// An internal request that forces an entry, in the leadership period that began with entry
    /// `first`.
    pub(super) fn empty_entry(first: u64) -> Request {
        let (now, command) = (Instant::now(), Command::Raise(Rise::default()));
        let (cancel_state, reply) = (Arc::default(), oneshot::channel().0);
        Request { first, command, admitted: false, until: now, arrived: now, cancel_state, reply }
    }

    /// Whether the request would probably be applied after its client has timed out. This is the
    /// case if its remaining time is less than both the last entry's latency and the time that it
    /// has spent in the queue. The second condition prevents a single slow entry from causing new
    /// requests to be rejected.
    pub(super) fn is_late(&self, now: Instant, entry_took: Duration) -> bool {
        let left = self.until.saturating_duration_since(now);
        left < entry_took && left < now.saturating_duration_since(self.arrived)
    }

    /// An upper bound on the bytes that the request adds to an entry, including the entry's own
    /// header.
    pub(super) fn bytes(&self) -> usize {
        match &self.command {
            Command::Write { tx, observed, .. } => transaction_bytes(tx) + observed.bytes(),
            Command::Begin { begin, observed, .. } => {
                let participants = begin.stage.as_ref().map_or(0, |stage| stage.participants.len());
                // If a losing write or an event replaces an operation, its row is still locked.
                let is_replaceable =
                    |op: &&RowOp| op.or_skip && op.origin.is_some() || EventKey::placeholder_of(op).is_some();
                let holds: usize = begin.tx.ops.iter().filter(is_replaceable).map(hold_bytes).sum();
                transaction_bytes(&begin.tx) + holds + observed.bytes() + 64 + 4 * participants
            }
            Command::Ask { asked: TxQuery { id, .. }, .. } | Command::Settled { id, .. } => {
                256 + id.as_be_bytes().len()
            }
            Command::ExtendTtl { op, .. } => 256 + op.key.len(),
            Command::Raise(Rise { horizons, .. }) => 256 + 17 * horizons.len(),
            Command::Ownership(command) => {
                512 + match command {
                    OwnershipCommand::Step {
                        step: OwnershipStep::ImportRows { chunk, next, .. }, ..
                    } => chunk.len() + next.as_ref().map_or(0, |next| next.len()),
                    OwnershipCommand::Step { step: OwnershipStep::ImportChanges { items, .. }, .. } => {
                        items.len()
                    }
                    OwnershipCommand::Open { horizons, .. } => 17 * horizons.len(),
                    OwnershipCommand::Step { .. }
                    | OwnershipCommand::Freeze(_)
                    | OwnershipCommand::PauseTransactions(_) => 0,
                }
            }
        }
    }

    /// The space beyond [`Request::bytes`] that another cell may need to apply this request's
    /// writes to replicated tables. A write that this cell accepts must also fit there, or it would
    /// stop the replication link. `entry_bytes_max` is assumed to be the same in both cells.
    pub(super) fn bytes_for_other_cells(&self, entry_bytes_max: usize) -> usize {
        let ops = self.transaction().map_or(&[][..], |tx| &tx.ops);
        let is_replicated = |op: &&RowOp| op.origin.is_some() && Origin::is_local(op.origin);
        match ops.iter().filter(is_replicated).map(|op| loser_bytes(op, true) + hold_bytes(op)).sum() {
            0 => 0,
            // The same transaction also updates the link's watermarks.
            bytes => bytes + entry_bytes_max / 64,
        }
    }

    /// The transaction, if it depends on rows that may be locked.
    pub(super) fn transaction(&self) -> Option<&Transaction> {
        match &self.command {
            Command::Write { tx, .. } => Some(tx),
            Command::Begin { begin, .. } => Some(&begin.tx),
            Command::Ask { .. }
            | Command::Settled { .. }
            | Command::ExtendTtl { .. }
            | Command::Raise(_)
            | Command::Ownership(_) => None,
        }
    }

    /// The last entry that was applied before the request's lookup, if it made one.
    pub(super) fn looked_up_after(&self) -> Option<u64> {
        match &self.command {
            Command::Write { observed, .. }
            | Command::Begin { observed, .. }
            | Command::Ask { observed, .. }
            | Command::ExtendTtl { observed, .. } => Some(observed.sequence),
            Command::Settled { .. } | Command::Raise(_) | Command::Ownership(_) => None,
        }
    }

    /// Whether the request locks its rows when it is validated.
    pub(super) fn locks(&self) -> bool {
        matches!(self.command, Command::Begin { .. })
    }

    /// Refreshes the request's lookup results.
    pub(super) fn keep_current(&mut self, sequencer: &Sequencer) {
        match &mut self.command {
            Command::Write { tx, observed, .. } => sequencer.keep_current(tx, observed),
            Command::Begin { begin, observed, .. } => sequencer.keep_current(&begin.tx, observed),
            Command::Ask { .. }
            | Command::Settled { .. }
            | Command::ExtendTtl { .. }
            | Command::Raise(_)
            | Command::Ownership(_) => {}
        }
    }

    /// The disk space that must be free for the request.
    pub(super) fn space_needed(&self) -> SpaceNeeded {
        // Deleting a range also writes a small record.
        let adds_nothing = |op: &RowOp| {
            matches!(op.op, WriteOp::Delete | WriteOp::Hold) || [BULK_DELETIONS, MARKERS].contains(&op.table)
        };
        let of_transaction = |tx: &Transaction| match tx.ops.last() {
            Some(op) if op.table == MARKERS => SpaceNeeded::Log,
            _ if tx.ops.iter().all(adds_nothing) || tx.ops[0].attached.contains(&Attachment::Upkeep) => {
                SpaceNeeded::Drive(SpaceUse::Upkeep)
            }
            _ => SpaceNeeded::Drive(SpaceUse::NewData),
        };
        match &self.command {
            Command::Write { tx, .. } => of_transaction(tx),
            Command::Begin { begin, .. } => of_transaction(&begin.tx),
            Command::ExtendTtl { .. } => SpaceNeeded::Drive(SpaceUse::Upkeep),
            // Without an owner, the transaction is not known to have locked any rows. A client must
            // still be able to resolve a write that timed out while the disk was filling.
            Command::Ask { asked: TxQuery { question: TxRequest::Decide { owner: None }, .. }, .. } => {
                SpaceNeeded::Drive(SpaceUse::Upkeep)
            }
            Command::Ask { .. }
            | Command::Settled { .. }
            | Command::Ownership(OwnershipCommand::Open { .. })
            | Command::Raise(Rise { may_use_reserve: true, .. }) => SpaceNeeded::Log,
            Command::Raise(_) => SpaceNeeded::Store,
            Command::Ownership(_) => SpaceNeeded::Drive(SpaceUse::NewData),
        }
    }
}

/// Where a request needs free space. Each variant includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceNeeded {
    /// Only in the log. The request is small, and ends a transaction that may have locked rows, may
    /// free space as a table event does, or sets a cohort's first clock ceiling.
    Log,
    /// In the store. Time advances while the log and the store accept entries, or expired rows
    /// would stay visible.
    Store,
    /// On the drive, for this purpose.
    Drive(SpaceUse),
}

/// The rows of a transaction, each with a flag that is set if the row is written.
///
/// An additional pseudo-row represents each table as a whole. A marker or a range operation
/// needs exclusive access to the pseudo-row, and all other operations need shared access, so
/// neither kind can starve the other.
pub(super) fn rows_of(tx: &Transaction) -> lock_queue::Rows {
    let whole = |op: &RowOp| {
        let table =
            Marker::of(op.table, &op.key).map(|marker| marker.table).or_else(|| Some(op.range()?.table));
        table.map_or((op.table, false), |table| (table, true))
    };
    let tables: BTreeSet<(TableId, bool)> = tx.ops.iter().map(whole).collect();
    let tables =
        tables.into_iter().map(|(table, writes)| ((MARKERS, table.0.to_be_bytes().to_vec().into()), writes));
    tx.ops.iter().map(|op| ((op.table, op.key.clone()), op.op != WriteOp::Hold)).chain(tables).collect()
}

/// The size of a lock on an operation's row, in bytes.
fn hold_bytes(op: &RowOp) -> usize {
    op.key.len() + 10
}

/// The additional size of a replicated write if it loses, in bytes. It is then logged with a longer
/// key, and may add a conflict record.
fn loser_bytes(op: &RowOp, lists_conflict: bool) -> usize {
    LosingWrite::OVERHEAD_BYTES_MAX + if lists_conflict { Conflict::BYTES_MAX + op.key.len() } else { 0 }
}

/// An upper bound on the transaction's size in the log, in bytes.
fn transaction_bytes(tx: &Transaction) -> usize {
    let rows: usize = tx
        .ops
        .iter()
        .map(|op| {
            let value = match &op.op {
                WriteOp::Create(value) | WriteOp::Update(value) => {
                    let name = if value.content_type == ContentType::Json {
                        0
                    } else {
                        value.content_type.name().len()
                    };
                    value.bytes.len() + name
                }
                WriteOp::Change(patch) => patch.len() + 32,
                WriteOp::Hold | WriteOp::Delete => 0,
            };
            let records = match op.expect[..] {
                [Expect::Precedes(rules)] => loser_bytes(op, rules.lists_conflict),
                _ => 0,
            };
            op.key.len() + value + 32 + op.origin.map_or(0, |_| 24) + records
        })
        .sum();
    rows + tx.id.as_be_bytes().len() + 160
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_either_judged_or_taken_back() {
        let cancel_state = CancelState::default();
        assert!(cancel_state.judge());
        assert_eq!(cancel_state.cancel(), None);
        // The request was validated and must wait.
        cancel_state.lock_out();
        assert_eq!(cancel_state.cancel(), Some(WaitedFor::Rows));
        cancel_state.lock_out();
        assert!(!cancel_state.judge() && cancel_state.cancel().is_none());
        assert_eq!(CancelState::default().cancel(), Some(WaitedFor::Turn));
    }

    #[test]
    fn a_request_is_late_when_an_entry_would_land_after_its_time() {
        let arrived = Instant::now();
        let after = |millis| arrived + Duration::from_millis(millis);
        let request = Request {
            first: 1,
            command: Command::Settled { id: TxId::from_be_bytes(&[]), at_once: false },
            admitted: false,
            until: after(5_000),
            arrived,
            cancel_state: Arc::default(),
            reply: oneshot::channel().0,
        };
        let second = Duration::from_secs(1);
        assert!(!request.is_late(after(3_900), second));
        assert!(request.is_late(after(4_100), second));
        assert!(!request.is_late(after(100), 9 * second), "it has hardly waited");
        assert!(request.is_late(after(6_000), second));
    }
}
