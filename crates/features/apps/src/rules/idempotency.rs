//! Deduplication across restores and cells, by idempotency records that are committed and
//! replicated together with a transaction's writes (the idempotent consumer pattern).
//!
//! A transaction that runs again must find the record of its first execution. Its identity is
//! therefore derived from that of its cause, and never drawn at random.

use super::rows::{Due, RunPlace, number_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::apps::{Ancestry, Provenance, RecordKey};
use skein_model::{TableId, Ttl, TxClock, Value};
use std::collections::BTreeMap;
use std::time::Duration;

const KEPT_DAYS: u32 = 14;
/// How long a record is kept. This is longer than a run, and than the default recovery window.
pub(crate) const KEPT: Ttl = Ttl::fixed(KEPT_DAYS * 86_400);
/// How long after an event was due a restored cell relies on its record. The rest of [`KEPT`]
/// allows for the events that it emits.
pub(crate) const RELIABLE_FOR: Duration = Duration::from_secs((KEPT_DAYS as u64 - 1) * 86_400);

/// The provenance of something that `cause` has caused. `names` distinguishes it from its siblings.
pub(crate) fn derive(cause: Provenance, names: &[&[u8]]) -> Provenance {
    let mix = |number: u128| number_of(&[&number.to_le_bytes(), &number_of(names).to_le_bytes()]);
    Provenance { id: placed(mix(cause.id), cause.id as u32), seed: mix(cause.seed), ..cause }
}

/// The provenance of one of the transactions that handle a call or an event. `step` is a workflow
/// step's name, with the number of earlier steps of that name.
pub(crate) fn of_transaction(
    cause: Provenance,
    (app, handler): (&str, &str),
    (step, earlier): (&str, usize),
) -> Provenance {
    derive(cause, &[app.as_bytes(), handler.as_bytes(), step.as_bytes(), &(earlier as u64).to_le_bytes()])
}

/// The cause of the events that no record lists, because a second execution of `transaction` may
/// choose others. `names` identifies all of them, in any order.
pub(crate) fn unrecorded(transaction: Provenance, mut names: Vec<u128>) -> Provenance {
    let Ancestry { root, digest } =
        transaction.ancestry.unwrap_or(Ancestry { root: transaction.id, digest: 0 });
    names.sort_unstable();
    let names = Vec::from_iter(names.into_iter().flat_map(u128::to_le_bytes));
    let digest = number_of(&[&digest.to_le_bytes(), &transaction.id.to_le_bytes(), &names]) as u64;
    Provenance { ancestry: Some(Ancestry { root, digest }), ..transaction }
}

/// The identities of the two records that the descendants of an unrecorded transaction share. The
/// first states that one of them has written to a group, and the second that it had this ancestry.
pub(crate) fn ancestry_marks(transaction: Provenance) -> Option<[Provenance; 2]> {
    let Ancestry { root, digest } = transaction.ancestry?;
    let root = Provenance { id: root, ..transaction };
    Some([descendants_mark(root), derive(root, &[b"ancestry", &digest.to_le_bytes()])])
}

/// The number of leading bytes that a transaction's ID shares with its [`descendants_mark`], so
/// that one scan finds both.
pub(crate) const SHARED_WITH_MARK: usize = 11;

/// The identity of the record which states that a descendant of `root` has written to a group.
pub(crate) fn descendants_mark(root: Provenance) -> Provenance {
    Provenance { id: root.id ^ (1 << 32), ..root }
}

/// States that a workflow's step has written to a group, or has caused events that may do so. It is
/// stored as the output of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PathMark {
    /// A digest of the step's name, and of the number of earlier steps with that name.
    pub(crate) step: u64,
    /// The operations up to the step, each with a digest of its result if that is known. Omits
    /// those that the workflow's earlier marks have.
    pub(crate) results: BTreeMap<u64, Option<u64>>,
}

impl PathMark {
    /// Takes the place of a step's name in the identity of a workflow's marks.
    pub(crate) const NAME: &str = "its path";
    /// The number of leading bytes that the IDs of a workflow's marks share.
    pub(crate) const SHARED_BYTES: usize = 8;

    /// The ID of the mark at a position in the workflow's history.
    pub(crate) fn id(workflow: Provenance, position: usize) -> u128 {
        placed((workflow.id >> 64 << 64) | (u128::from(position as u32) << 32), workflow.id as u32)
    }
}

/// The rows of a group that a transaction has read or written, as they were before it. They let a
/// second execution repeat the transaction's other effects. Erasure removes them, so they are not
/// part of the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenRows(pub(crate) Vec<(TableId, Bytes, Option<Value>)>);

impl SeenRows {
    /// The ID in the key of a transaction's rows.
    pub(crate) fn id(transaction: Provenance) -> u128 {
        u128::from(u32::from_be_bytes(RecordKey::SEEN_ROWS_PREFIX)) << 96 | derive(transaction, &[b"rows"]).id
    }
}

/// Replaces the last four bytes of an ID with a row hash.
pub(crate) fn placed(id: u128, hash: u32) -> u128 {
    id >> 32 << 32 | u128::from(hash)
}

/// What a transaction has returned.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Output {
    pub(crate) replies: Vec<Value>,
    /// The result of a workflow's step.
    pub(crate) value: Option<Value>,
}

/// An emitted event, in a form that is valid in every cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedEvent {
    pub(crate) app: String,
    pub(crate) handler: String,
    pub(crate) key: Option<Bytes>,
    pub(crate) due: Option<Due>,
    pub(crate) data: Value,
    pub(crate) sender: Option<String>,
}

/// States that a transaction has written to a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdempotencyRecord {
    /// The transaction's [`Provenance::began`].
    pub(crate) began: TxClock,
    pub(crate) group: String,
    /// The group's name for the cell that ran the transaction.
    pub(crate) cell: String,
    /// Whether the transaction also wrote rows outside the group.
    pub(crate) has_other_writes: bool,
    pub(crate) output: Output,
    /// The emitted events, or `None` if they are too large for the record.
    pub(crate) events: Option<Vec<RecordedEvent>>,
}

impl IdempotencyRecord {
    /// Whether the record is for this transaction, rather than for an expired call with the same
    /// transaction ID.
    pub(crate) fn is_for(&self, transaction: Provenance) -> bool {
        u128::from(self.began.0.abs_diff(transaction.began.0)) < RunPlace::KEPT.as_micros()
    }

    /// Whether the record and its group hold all of the transaction's effects.
    pub(crate) fn is_complete(&self) -> bool {
        !self.has_other_writes && self.events.is_some()
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(
    golden_app_idempotency,
    skein_model::CellVersion::V0_10,
    super::forwarding::GroupState,
    IdempotencyRecord,
    PathMark,
    Provenance,
    SeenRows
);

#[cfg(test)]
mod tests {
    use super::super::rows::later;
    use super::*;

    const CALL: Provenance =
        Provenance { id: 9 << 32 | 7, seed: 1, began: TxClock(5), is_in_every_cell: false, ancestry: None };

    #[test]
    fn an_identity_depends_on_its_cause_and_its_step_but_not_on_the_seed() {
        let id = |cause, step| of_transaction(cause, ("bank", "pay"), step).id;
        let first = id(CALL, ("credit", 0));
        assert_eq!(first, id(Provenance { seed: 2, began: TxClock(6), ..CALL }, ("credit", 0)));
        assert_eq!(first as u32, 7, "the records stay in the cohort of the cause");
        let others =
            [id(Provenance { id: 7, ..CALL }, ("credit", 0)), id(CALL, ("credit", 1)), id(CALL, ("", 0))];
        assert!(!others.contains(&first));
    }

    #[test]
    fn a_transaction_id_can_be_reused_once_its_run_has_expired() {
        let (group, cell, output) = Default::default();
        let record = IdempotencyRecord {
            began: CALL.began,
            group,
            cell,
            has_other_writes: false,
            output,
            events: None,
        };
        let after = |age| Provenance { began: later(CALL.began, age), ..CALL };
        assert!(record.is_for(after(RunPlace::KEPT - Duration::from_secs(1))));
        assert!(!record.is_for(after(RunPlace::KEPT)));
    }
}
