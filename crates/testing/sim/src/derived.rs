//! The workload and checks for values that the cell changes automatically: atomic counters, and
//! rows with a TTL.

use super::machine::EPOCH_MICROS;
use super::shared::Shared;
use super::system::{Peer, Trouble};
use super::workload::{Client, author_of};
use bytes::Bytes;
use skein_check::{CallResult, Moment, Row, When};
use skein_model::{ContentType, Patch, RowOp, TableId, Transaction, Ttl, TxClock, TxId, Value, WriteOp};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The table of counters.
const COUNTERS: TableId = TableId(8);
/// The table of rows that expire.
const LEASES: TableId = TableId(9);

/// Tracks the increments that clients have applied to counters.
#[derive(Debug, Default)]
pub struct Counters {
    /// The sum of the committed increments, by key.
    committed: BTreeMap<Bytes, i64>,
    /// Transactions whose outcome is not yet known. A client may exit before learning the outcome.
    open: Vec<(TxId, Vec<(Bytes, i64)>)>,
    /// The transactions in `committed`. Both a client and the final check may learn of a commit.
    counted: BTreeSet<TxId>,
}

/// For each row with a TTL: the true time until which an acknowledged write keeps it alive.
pub type Leases = BTreeMap<Bytes, Moment>;

impl Counters {
    fn add(&mut self, id: &TxId, added: &[(Bytes, i64)]) {
        if !self.counted.insert(id.clone()) {
            return;
        }
        for (key, by) in added {
            *self.committed.entry(key.clone()).or_default() += by;
        }
    }
}

fn counter(number: u64) -> Bytes {
    Bytes::from(format!("counter-{number}"))
}

impl<P: Peer> Client<P> {
    /// Adds to a counter, or moves an amount from one to another.
    pub(super) async fn count(&mut self) {
        let by = self.rng.between(1, 9) as i64;
        let first = self.rng.below(3);
        let mut added = vec![(counter(first), by)];
        if P::OVER_COHORTS && self.rng.one_in(3) {
            added.push((counter((first + 1) % 3), -by));
        }
        let id = self.id(&Row { table: COUNTERS, key: added[0].0.clone() });
        let op = |(key, by): &(Bytes, i64)| {
            let patch = Patch::Add { by: *by, min: None, max: None, at: String::new(), create: false };
            RowOp::new(COUNTERS, key.clone(), WriteOp::Change(patch))
        };
        let ops = added.iter().map(op).collect();
        let author = Some(author_of(&id.to_string()));
        let tx = Transaction { id: id.clone(), id_from_client: true, condition: None, author, ops };
        self.shared.counters.borrow_mut().open.push((id.clone(), added.clone()));
        // A client whose response was lost retries the transaction, which must be applied only
        // once.
        for first in [true, false] {
            let deadline = self.deadline();
            match self.peer.write(tx.clone(), deadline).await {
                Ok(CallResult::Committed(_)) => {
                    let mut counters = self.shared.counters.borrow_mut();
                    counters.open.retain(|(open, _)| *open != id);
                    counters.add(&id, &added);
                    drop(counters);
                    return self.shared.count("additions to counters");
                }
                // Leave the transaction in the `open` list. The final check will confirm that it
                // did not commit.
                Ok(CallResult::Aborted) => return,
                Err(Trouble::Nothing(_)) if first => return,
                Ok(other) => return self.shared.break_with(format!("{id} adds to counters: {other:?}")),
                Err(Trouble::Broken(why) | Trouble::Gone(why)) => {
                    return self.shared.break_with(format!("{id} adds to counters: {why}"));
                }
                // The outcome remains unknown: even if a retry had no effect, the first attempt may
                // have committed.
                Err(Trouble::Unknown(_) | Trouble::Nothing(_)) => {}
            }
        }
    }

    /// Fails the run if `time` is more than half a second ahead of the true time. Applies only to
    /// runs with correct wall clocks.
    pub(super) fn check_not_ahead(&self, time: TxClock) {
        let ahead = time.0.saturating_sub(EPOCH_MICROS + self.shared.responded());
        if self.shared.plan.has_correct_clocks() && 500_000 < ahead {
            self.shared.break_with(format!("the timestamp {time} is {ahead} µs ahead of the true time"));
        }
    }

    /// Writes or reads a row that expires after one to three seconds.
    pub(super) async fn lease(&mut self) {
        let seconds = self.rng.between(1, 3) as u32;
        let row = Row { table: LEASES, key: Bytes::from(format!("lease-{seconds}")) };
        let deadline = self.deadline();
        if self.rng.one_in(3) {
            let id = self.id(&row);
            let value = Value { content_type: ContentType::Json, bytes: Bytes::from(format!("\"{id}.\"")) };
            let ttl = Some(Ttl::fixed(seconds));
            let op = RowOp { ttl, ..RowOp::new(row.table, row.key.clone(), WriteOp::Update(value)) };
            let author = Some(author_of(&id.to_string()));
            let tx = Transaction { id, id_from_client: false, condition: None, author, ops: vec![op] };
            let lasts_until = self.shared.invoked() + u64::from(seconds) * 1_000_000;
            if let Ok(CallResult::Committed(time)) = self.peer.write(tx, deadline).await {
                self.check_not_ahead(time);
                let mut leases = self.shared.leases.borrow_mut();
                let until = leases.entry(row.key).or_default();
                *until = lasts_until.max(*until);
            }
            return self.shared.count("rows written that expire");
        }
        let lasts_until = self.shared.leases.borrow().get(&row.key).copied().unwrap_or_default();
        let response = self.peer.read(&row, When::Present, deadline).await;
        // A rollback deliberately loses acknowledged writes.
        if let Ok(CallResult::Found { value: None, .. }) = response
            && let early = lasts_until.saturating_sub(self.shared.responded())
            && self.shared.early_micros_max() < early
            && self.shared.plan.rollback.is_none()
        {
            return self.shared.break_with(format!("{row:?} has expired {early} µs early"));
        }
        if let Ok(CallResult::Found { read_time, time, value: Some(_) }) = response {
            let end = Ttl::fixed(seconds).end(time);
            if end <= read_time {
                let what = format!("{row:?} was written at {time}, and is still there at {read_time}");
                return self.shared.break_with(what);
            }
            self.shared.count("rows read before they expire");
        }
    }
}

/// Compares the counters with what was added to them. `deadline` returns the deadline of the next
/// request. An error means that the request should be retried.
pub async fn check_counters<P: Peer>(
    shared: &Shared,
    peer: &P,
    deadline: impl Fn() -> Instant,
) -> Result<(), Trouble> {
    loop {
        let last = shared.counters.borrow().open.last().cloned();
        let Some((id, added)) = last else { break };
        let response = peer.status(id.clone(), deadline()).await?;
        let mut counters = shared.counters.borrow_mut();
        if let CallResult::Committed(_) = response {
            counters.add(&id, &added);
        }
        counters.open.retain(|(open, _)| *open != id);
    }
    let committed = shared.counters.borrow().committed.clone();
    for (key, sum) in committed {
        let row = Row { table: COUNTERS, key };
        let CallResult::Found { value, time, .. } = peer.read(&row, When::Present, deadline()).await? else {
            return Err(Trouble::Broken(format!("{row:?} cannot be read")));
        };
        let found = value.as_deref().and_then(|value| std::str::from_utf8(value).ok()?.parse::<i64>().ok());
        if found != Some(sum) && (time, sum) != (TxClock::ZERO, 0) {
            return Err(Trouble::Broken(format!("{row:?} is {found:?}, and {sum} was added to it")));
        }
    }
    Ok(())
}
