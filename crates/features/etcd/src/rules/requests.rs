//! The checks that depend only on a request, in the order in which etcd applies them.

use super::error::{Error, Result, code};
use super::messages::{
    DeleteRangeRequest, PutRequest, RangeRequest, Request, RequestOp, TxnRequest, range_request::SortTarget,
};
use super::range::Keys;
use super::rows::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};
use skein_model::KeyRange;
use skein_model::access::UserNumber;
use std::collections::BTreeSet;

/// The size limit for a write: etcd's default for `--max-request-bytes`.
const WRITE_BYTES_MAX: usize = 1536 << 10;
/// The maximum number of operations and conditions in a request, including nested ones.
pub const OPS_MAX: usize = 4096;
/// The longest TTL of a lease, in seconds.
const TTL_MAX: i64 = 9_000_000_000;

/// What the writer must know about the user who sent a request. The default is unrestricted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Requester {
    pub(crate) author: Option<UserNumber>,
    /// The keys that the user may write, or `None` for all keys.
    pub(crate) writable: Option<Vec<KeyRange>>,
    /// The version of the access list against which the request was checked.
    pub(crate) access_version: u64,
}

impl Requester {
    pub(crate) fn may_write(&self, keys: Keys<'_>) -> bool {
        let Some(ranges) = &self.writable else { return true };
        let mut from = keys.key;
        // Adjacent grants may cover the keys together.
        while let Some(range) = ranges.iter().find(|range| range.contains(from)) {
            match &range.end {
                Some(end) if keys.contains(end) => from = end,
                _ => return true,
            }
        }
        false
    }
}

/// An operation on keys, alone or in a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Op<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl RequestOp {
    pub(crate) fn op(&self) -> Result<Op<'_>> {
        match (&self.request_range, &self.request_put, &self.request_delete_range, &self.request_txn) {
            (Some(range), None, None, None) => Ok(Op::Range(range)),
            (None, Some(put), None, None) => Ok(Op::Put(put)),
            (None, None, Some(delete), None) => Ok(Op::Delete(delete)),
            (None, None, None, Some(txn)) => Ok(Op::Txn(txn)),
            (None, None, None, None) => Err(Error::KEY_NOT_FOUND),
            _ => Err(Error::new(code::INVALID_ARGUMENT, "an operation of a txn contains several requests")),
        }
    }
}

impl Op<'_> {
    /// Whether this operation, or one nested in either of its branches, passes the test.
    pub(crate) fn any(self, test: &mut dyn FnMut(Op<'_>) -> bool) -> bool {
        let Op::Txn(txn) = self else { return test(self) };
        test(self) || txn.success.iter().chain(&txn.failure).flat_map(RequestOp::op).any(|op| op.any(test))
    }

    fn check(self, ops_max: usize) -> Result<()> {
        match self {
            Op::Range(RangeRequest { key, .. })
            | Op::Put(PutRequest { key, .. })
            | Op::Delete(DeleteRangeRequest { key, .. })
                if key.is_empty() =>
            {
                Err(Error::EMPTY_KEY)
            }
            Op::Range(range) if SortTarget::try_from(range.sort_target).is_err() => Err(Error::INVALID_SORT),
            Op::Put(put) if put.ignore_value && !put.value.is_empty() => Err(Error::VALUE_PROVIDED),
            Op::Put(put) if put.ignore_lease && put.lease != 0 => Err(Error::LEASE_PROVIDED),
            Op::Txn(txn) => {
                let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
                let left = ops_max.checked_sub(count).ok_or(Error::TOO_MANY_OPS)?;
                if txn.compare.iter().any(|it| it.key.is_empty()) {
                    return Err(Error::EMPTY_KEY);
                }
                txn.success.iter().chain(&txn.failure).try_for_each(|it| it.op()?.check(left))
            }
            Op::Range(_) | Op::Put(_) | Op::Delete(_) => Ok(()),
        }
    }
}

impl Request {
    pub(crate) fn op(&self) -> Option<Op<'_>> {
        match self {
            Request::Range(range) => Some(Op::Range(range)),
            Request::Put(put) => Some(Op::Put(put)),
            Request::DeleteRange(delete) => Some(Op::Delete(delete)),
            Request::Txn(txn) => Some(Op::Txn(txn)),
            _ => None,
        }
    }

    /// Whether the request may change rows. Any other request is safe to retry.
    pub(crate) fn writes(&self) -> bool {
        match self.op() {
            Some(op) => op.any(&mut |op| matches!(op, Op::Put(_) | Op::Delete(_))),
            None => matches!(self, Request::Compact(_) | Request::Grant(_) | Request::Revoke(_)),
        }
    }

    /// Whether the request may put a key or grant a lease. As in etcd, a full disk accepts all
    /// other requests.
    pub(crate) fn adds_data(&self) -> bool {
        match self.op() {
            Some(op) => op.any(&mut |op| matches!(op, Op::Put(_))),
            None => matches!(self, Request::Grant(_)),
        }
    }

    /// Whether the request may read at an explicit revision.
    pub(crate) fn reads_history(&self) -> bool {
        self.op().is_some_and(|op| op.any(&mut |op| matches!(op, Op::Range(range) if 0 < range.revision)))
    }

    /// `txn_ops_max` limits the conditions and each branch of a transaction.
    pub(crate) fn validate(&self, txn_ops_max: usize) -> Result<()> {
        if matches!(self, Request::Grant(grant) if TTL_MAX < grant.ttl) {
            return Err(Error::TTL_TOO_LARGE);
        }
        let Some(op) = self.op() else { return Ok(()) };
        op.check(txn_ops_max)?;
        if let Op::Txn(txn) = op {
            WriteSet::of_txn(txn)?;
        }
        if self.writes() && WRITE_BYTES_MAX < self.encoded_len() {
            return Err(Error::TOO_LARGE);
        }
        if op.any(&mut |op| matches!(op, Op::Put(put) if KEY_BYTES_MAX < put.key.len())) {
            let text = format!("a key can have at most {KEY_BYTES_MAX} bytes");
            return Err(Error::new(code::INVALID_ARGUMENT, &text));
        }
        Ok(())
    }
}

/// The keys that a transaction may change, for rejecting a second change to a key.
///
/// Like etcd, the check misses deletions without an upper bound, and deletions in a later nested
/// transaction. One revision can therefore have several events for a key.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletions: Vec<Keys<'a>>,
}

impl<'a> WriteSet<'a> {
    fn of_txn(txn: &'a TxnRequest) -> Result<WriteSet<'a>> {
        // Only one branch runs, so the two may overlap.
        let (mut both, other) = (WriteSet::of_branch(&txn.success)?, WriteSet::of_branch(&txn.failure)?);
        both.puts.extend(other.puts);
        both.deletions.extend(other.deletions);
        Ok(both)
    }

    fn of_branch(ops: &'a [RequestOp]) -> Result<WriteSet<'a>> {
        let deletions = ops.iter().filter_map(|it| it.request_delete_range.as_ref());
        let deletions = deletions.map(|it| Keys::new(&it.key, &it.range_end)).filter(|it| !it.is_unbounded());
        let mut set = WriteSet { puts: BTreeSet::new(), deletions: deletions.collect() };
        for txn in ops.iter().filter_map(|it| it.request_txn.as_ref()) {
            let nested = WriteSet::of_txn(txn)?;
            nested.puts.into_iter().try_for_each(|key| set.put(key))?;
            set.deletions.extend(nested.deletions);
        }
        ops.iter().filter_map(|it| it.request_put.as_ref()).try_for_each(|put| set.put(&put.key))?;
        Ok(set)
    }

    fn put(&mut self, key: &'a [u8]) -> Result<()> {
        let is_new = self.puts.insert(key) && !self.deletions.iter().any(|keys| keys.contains(key));
        if is_new { Ok(()) } else { Err(Error::DUPLICATE_KEY) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_writable_only_if_the_grants_leave_no_gap() {
        let writable = Some([b"a", b"b", b"d"].map(|it| KeyRange::of_prefix(it)).to_vec());
        let user = Requester { writable, ..Requester::default() };
        let may = |(key, end): (&str, &str)| user.may_write(Keys::new(key.as_bytes(), end.as_bytes()));
        assert_eq!([("a1", ""), ("a", "c"), ("d", "e")].map(may), [true; 3]);
        assert_eq!([("c", ""), ("a", "c\0"), ("a", "e"), ("d", "\0"), ("\0", "b")].map(may), [false; 5]);
    }
}
