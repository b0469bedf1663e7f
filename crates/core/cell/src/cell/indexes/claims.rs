//! Keeps unique indexes unique.
//!
//! A transaction that adds a term first writes its ID into the term's row in [`CLAIMS`], and then
//! searches the index. The claim passes to another transaction only when this one is decided. So
//! each search sees all earlier additions of the term, and no later one can come first.

use super::{IndexQuery, terms_of};
use crate::cell::Cell;
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use skein_cohort::RequestError;
use skein_model::index::{CLAIMS, Claim, Unclaimed};
use skein_model::{ContentType, Expect, Lifetime, Order, RowOp, Transaction, TxId, Value, WriteOp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A claim lasts far longer than any request, as the outcome of its transaction does.
const CLAIM_KEPT: Lifetime = Lifetime { seconds: 86_400, idle: false };
/// After waiting for this long, a transaction aborts the one that holds the claim.
const ABORT_AFTER: Duration = Duration::from_secs(2);
/// Of two that wait for each other, the one with the higher ID waits this much longer, and loses.
const HEAD_START: Duration = Duration::from_millis(500);
/// The longest pause between two looks at the transaction that holds a claim.
const LOOK_MAX: Duration = Duration::from_millis(50);
/// How many terms a transaction claims in one write.
const CLAIMS_AT_ONCE: usize = 256;

impl Cell {
    /// Adds claims on these terms to the operations that need them.
    pub(crate) fn claim(
        &self,
        mut tx: Transaction,
        mut terms: Vec<Unclaimed>,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Transaction, RequestError>> {
        let cell = self.clone();
        Box::pin(async move {
            if deadline <= Instant::now() {
                return Err(RequestError::Unclaimed { terms });
            }
            // A common order makes it rare that two transactions wait for each other.
            terms.sort_by(|a, b| (a.index.rows, &a.term).cmp(&(b.index.rows, &b.term)));
            let rows = tx.ops.iter().enumerate().map(|(position, op)| ((op.table, op.key.clone()), position));
            let positions: BTreeMap<_, _> = rows.collect();
            let mut claims = Vec::new();
            for terms in terms.chunks(CLAIMS_AT_ONCE) {
                let op_of = |wanted: &Unclaimed, key: &Bytes| {
                    Some(&tx.ops[*positions.get(&(wanted.table, key.clone()))?])
                };
                cell.take_claims(&tx.id, terms, deadline).await?;
                claims.extend(
                    try_join_all(terms.iter().map(|it| cell.search_term(it, &op_of, deadline))).await?,
                );
            }
            // The transaction itself may give a term to two rows.
            let mut given = BTreeMap::new();
            for (position, op) in tx.ops.iter().enumerate() {
                for expect in &op.expect {
                    if let Expect::Claimed(claim) = expect {
                        given.entry((claim.rows, claim.term.clone())).or_insert(position);
                    }
                }
            }
            for (wanted, mut claim) in terms.into_iter().zip(claims) {
                let Some(&position) = positions.get(&(wanted.table, wanted.key)) else { continue };
                claim.is_taken |= *given.entry((claim.rows, wanted.term)).or_insert(position) != position;
                tx.ops[position].expect.push(Expect::Claimed(Box::new(claim)));
            }
            Ok(tx)
        })
    }

    /// Searches for other rows with a claimed term. `op_of` finds the transaction's operation on a
    /// row of the table.
    async fn search_term<'a>(
        &self,
        wanted: &Unclaimed,
        op_of: &(impl Fn(&Unclaimed, &Bytes) -> Option<&'a RowOp> + Sync),
        deadline: Instant,
    ) -> Result<Claim, RequestError> {
        let Unclaimed { table, key, index, term } = wanted;
        let query = IndexQuery {
            table: *table,
            index: index.clone(),
            keys: term.keys(),
            also: Vec::new(),
            order: Order::Ascending,
            at: None,
        };
        let (mut scan, mut is_taken) = (self.search(query, deadline).await?, false);
        let loses_term = |op: &RowOp| match &op.op {
            _ if op.or_skip => false,
            WriteOp::Update(value) => terms_of(index, Some(value)).is_some_and(|terms| !terms.contains(term)),
            op => *op == WriteOp::Delete,
        };
        while !is_taken && let Some((_, row)) = scan.next(1, 0).await?.pop() {
            is_taken = row.key != *key && !op_of(wanted, &row.key).is_some_and(loses_term);
        }
        Ok(Claim { rows: index.rows, term: term.clone(), searched: scan.until(), is_taken })
    }

    /// Returns when the claims of these terms name this transaction. It takes all or none, so it
    /// holds none of them while it waits.
    async fn take_claims(
        &self,
        id: &TxId,
        terms: &[Unclaimed],
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let keys: BTreeSet<Bytes> = terms.iter().map(|it| it.term.claim_key(&it.index)).collect();
        let value = Value { content_type: ContentType::binary(), bytes: id.clone().into() };
        while Instant::now() < deadline {
            let reads: Vec<_> =
                keys.iter().map(|key| self.boxed_read(CLAIMS, key.clone(), None, deadline)).collect();
            let (mut ops, mut holders) = (Vec::new(), BTreeSet::new());
            for (key, read) in keys.iter().zip(try_join_all(reads).await?) {
                let holder = read.value.map(|value| TxId::from_be_bytes(&value.bytes));
                if holder.as_ref() != Some(id) {
                    let op = RowOp::new(CLAIMS, key.clone(), WriteOp::Update(value.clone()));
                    let expect = vec![Expect::unchanged(holder.as_ref().map(|_| read.time))];
                    ops.push(RowOp { expect, lifetime: Some(CLAIM_KEPT), ..op });
                    holders.extend(holder);
                }
            }
            if ops.is_empty() {
                return Ok(());
            }
            let waits: Vec<_> =
                holders.into_iter().map(|holder| self.await_holder(id, holder, deadline)).collect();
            if try_join_all(waits).await?.contains(&false) {
                break;
            }
            // The outcome of this write tells nothing about the client's transaction.
            match self.write_own(ops, deadline).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) | Err(RequestError::Unknown { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Err(RequestError::Unclaimed { terms: terms.to_vec() })
    }

    /// Waits for the transaction that holds a claim, or aborts it. Returns whether it is decided.
    async fn await_holder(&self, id: &TxId, holder: TxId, deadline: Instant) -> Result<bool, RequestError> {
        let aborts = Instant::now() + if *id < holder { ABORT_AFTER } else { ABORT_AFTER + HEAD_START };
        let mut pause = Duration::from_millis(1);
        while Instant::now() < deadline {
            if self.tx_look(holder.clone(), deadline).await?.is_some() {
                return Ok(true);
            } else if aborts <= Instant::now() {
                return self.tx_status(holder, deadline).await.map(|_| true);
            }
            sleep(pause).await;
            pause = LOOK_MAX.min(2 * pause);
        }
        Ok(false)
    }
}
