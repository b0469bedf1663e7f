//! Idempotent retries: the stored record of a transaction, and the fingerprint by which a retry is
//! recognised.

use crate::rules::error::RequestError;
use skein_model::{Attachment, ContentType, Expect, Patch, Refusal, Transaction, TxId, TxOutcome, WriteOp};
use skein_storage::rows::{StoredOutcome, TxRecord};

/// The outcome in a stored record. `None` if the record only states that attempts were abandoned.
///
/// # Errors
///
/// [`RequestError::IdReused`] if the record belongs to a transaction with different operations.
pub(crate) fn recorded(
    id: &TxId,
    record: TxRecord,
    fingerprint: Option<u64>,
) -> Result<Option<TxOutcome>, RequestError> {
    let outcome = match record.outcome {
        StoredOutcome::Committed(time) => TxOutcome::Committed(time),
        StoredOutcome::Collision { op } => TxOutcome::Refused(Refusal::Collision { op }),
        StoredOutcome::Stale { op, latest } => TxOutcome::Refused(Refusal::Stale { op, latest }),
        StoredOutcome::Unchanged { op, why } => TxOutcome::Refused(Refusal::Change { op, why }),
        StoredOutcome::Aborted => TxOutcome::Aborted,
        StoredOutcome::GivenUp { .. } => return Ok(None),
    };
    let reused = outcome != TxOutcome::Aborted && fingerprint.is_some_and(|f| f != record.fingerprint);
    if reused { Err(RequestError::IdReused { id: id.clone() }) } else { Ok(Some(outcome)) }
}

/// A hash of the transaction's operations, which detects reuse of an ID for a different
/// transaction. The result is never zero, because a zero fingerprint disables the comparison.
pub fn fingerprint(tx: &Transaction) -> u64 {
    let request = |attachment: &Attachment| match attachment {
        Attachment::StandsFor(digest) => Some(*digest),
        _ => None,
    };
    if let Some(digest) = tx.ops.first().and_then(|op| op.attached.iter().find_map(request)) {
        return digest.max(1);
    }
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    let mut field = |bytes: &[u8]| {
        hash.update(&(bytes.len() as u64).to_le_bytes());
        hash.update(bytes);
    };
    // An absent condition differs from a condition at timestamp zero.
    field(tx.condition.map(|c| c.0.to_le_bytes()).as_ref().map_or(&[], |c| c));
    for op in &tx.ops {
        field(&op.table.0.to_le_bytes());
        field(&op.key);
        let (kind, value) = match &op.op {
            WriteOp::Create(value) => (0u8, Some(value)),
            WriteOp::Hold => (1, None),
            WriteOp::Update(value) => (2, Some(value)),
            WriteOp::Delete => (3, None),
            WriteOp::Change(Patch::Append(value)) => (4, Some(value)),
            WriteOp::Change(Patch::Add { create: false, .. }) => (5, None),
            WriteOp::Change(Patch::Merge(_)) => (6, None),
            WriteOp::Change(Patch::Json(_)) => (7, None),
            WriteOp::Change(Patch::Add { create: true, .. }) => (10, None),
            WriteOp::Change(Patch::MergeOrCreate(_)) => (11, None),
        };
        field(&[kind]);
        if let Some(value) = value {
            field(if value.content_type == ContentType::Json {
                &[]
            } else {
                value.content_type.name().as_bytes()
            });
            field(&value.bytes);
        }
        match &op.op {
            WriteOp::Change(Patch::Add { by, min, max, at, .. }) => {
                field(&by.to_le_bytes());
                for bound in [min, max] {
                    field(bound.map(i64::to_le_bytes).as_ref().map_or(&[], |bound| bound));
                }
                field(at.as_bytes());
            }
            WriteOp::Change(Patch::Merge(patch) | Patch::MergeOrCreate(patch) | Patch::Json(patch)) => {
                field(patch)
            }
            _ => {}
        }
        // These fields are hashed only when set, so that the fingerprints of other operations do
        // not change.
        if op.or_skip {
            field(&[8]);
        }
        if let Some(ttl) = op.ttl {
            field(&[9]);
            field(&ttl.to_bits().to_le_bytes());
            if ttl != ttl.restarted() {
                field(&ttl.deadline.0.to_le_bytes());
            }
        }
        if op.keeps_ttl {
            field(&[12]);
        }
        for expect in &op.expect {
            let (kind, times) = match expect {
                Expect::Live => (0u8, &[][..]),
                Expect::Absent => (1, &[][..]),
                Expect::VersionIn(times) => (2, &times[..]),
                Expect::VersionNotIn(times) => (3, &times[..]),
                Expect::NotAfter(time) => (4, std::slice::from_ref(time)),
                Expect::Expired(time) => (5, std::slice::from_ref(time)),
                Expect::Precedes(_) => (6, &[][..]),
                // The server adds this condition, which may differ between retries.
                Expect::NotBefore(_) => continue,
            };
            field(&[kind]);
            times.iter().for_each(|time| field(&time.0.to_le_bytes()));
        }
    }
    hash.digest().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use skein_model::{RowOp, TableId, TxClock, Value};

    /// Fingerprints must be stable, because a stored fingerprint may be compared with one computed
    /// by a later release; see `docs/format/index.md`.
    #[test]
    fn the_fingerprint_of_a_transaction_is_the_same_in_every_release() {
        let row = |key: &'static str, op, expect| RowOp {
            expect,
            ..RowOp::new(TableId(7), Bytes::from_static(key.as_bytes()), op)
        };
        let value = |content_type| Value { content_type, bytes: Bytes::from_static(b"{}") };
        let tx = Transaction {
            id: TxId::from_be_bytes(&[1]),
            id_from_client: true,
            condition: Some(TxClock(5)),
            author: None,
            ops: vec![
                row("a", WriteOp::Create(value(ContentType::Json)), vec![Expect::Absent]),
                row("b", WriteOp::Hold, vec![Expect::Live, Expect::NotAfter(TxClock(4))]),
                row("c", WriteOp::Update(value(ContentType::Other("text/plain".into()))), vec![]),
                row("d", WriteOp::Delete, vec![Expect::VersionIn(vec![TxClock(1), TxClock(2)])]),
                row("e", WriteOp::Delete, vec![Expect::VersionNotIn(vec![TxClock(3)])]),
            ],
        };
        assert_eq!(fingerprint(&tx), 4_532_674_313_963_696_655);
        assert_eq!(fingerprint(&Transaction { condition: None, ..tx }), 545_679_847_029_299_581);
    }
}
