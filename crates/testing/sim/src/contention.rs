//! A workload for two-phase commit. Clients on all peers compete for a few rows, and send
//! different transactions with the same ID, while messages are delayed, leaders are deposed and
//! rows move between cohorts.
//!
//! Each version names its transaction, so the final history shows what was committed. It must
//! contain at most one transaction for each ID, complete, and agree with every response.

use super::plan::{Fault, Plan, Request};
use super::rng::Rng;
use super::shared::{Phase, Shared};
use super::system::{Peer, Trouble};
use super::workload::{Client, author_of};
use bytes::Bytes;
use skein_check::{CallResult, Row, When};
use skein_model::{ContentType, RowOp, Slice, TableId, Transaction, TxClock, TxId, Value, WriteOp};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The table that the clients compete for.
pub(super) const CONTENDED: TableId = TableId(12);
/// The number of rows in the table.
const ROWS: u64 = 12;

/// Generates the plan for a seed. No fault discards history, which the final check needs.
pub fn plan(seed: u64) -> Plan {
    use Fault::*;
    let mut rng = Rng::new(seed).fork("contention", 0);
    let peers = rng.between(3, 5) as usize;
    let optional = [Move, IsolatedLeader, LeaderLoss, CoordinatorLoss, OneWay, Loss, SlowDisk];
    let mut faults = vec![Hold, SlowLink];
    faults.extend(optional.into_iter().filter(|_| rng.one_in(2)));
    Plan {
        peers,
        atlas: (0..2 << rng.below(2)).map(|_| Plan::hosts(&mut rng, peers)).collect(),
        clients: 1,
        chaos_millis: 25_000,
        pause_millis: rng.between(400, 1200),
        faults,
        favoured: vec![Request::Batch],
        contenders: rng.between(1, 3),
        ..Plan::draw(seed)
    }
}

/// The transactions that share one ID.
#[derive(Debug)]
pub struct Contest {
    id: TxId,
    transactions: Vec<Contender>,
    /// The outcome that a status request returned: the commit timestamp, or `None` for an abort.
    status: Option<Option<TxClock>>,
}

#[derive(Debug)]
struct Contender {
    tx: Transaction,
    /// The value that the transaction writes to each of its rows.
    value: Bytes,
    /// The number of requests that may have taken effect.
    requests: usize,
    /// The outcomes that the requests returned, as in [`Contest::status`].
    outcomes: Vec<Option<TxClock>>,
}

fn commit_time(response: &CallResult) -> Option<TxClock> {
    if let CallResult::Committed(time) = response { Some(*time) } else { None }
}

impl Contest {
    fn set_status(&mut self, response: &CallResult) -> Result<(), Trouble> {
        let status = commit_time(response);
        match *self.status.get_or_insert(status) {
            earlier if earlier == status => Ok(()),
            earlier => {
                Err(Trouble::Broken(format!("{}: the status was {earlier:?}, then {status:?}", self.id)))
            }
        }
    }

    /// Compares the responses with the timestamps of the stored versions, which are keyed by value.
    fn check(&self, stored: &BTreeMap<Bytes, Vec<TxClock>>) -> Result<(), String> {
        let status = self.status.flatten();
        let mut written = 0;
        for Contender { tx, value, requests, outcomes } in &self.transactions {
            let times = stored.get(value).map_or(&[][..], Vec::as_slice);
            let time = times.first().copied();
            let is_atomic = times.len() == tx.ops.len() && times.iter().all(|it| Some(*it) == status);
            let problem = if time.is_some() && !is_atomic {
                "was not written once, completely and at its commit timestamp"
            } else if time.is_some() && *requests == 0 {
                "was written, although every request reported that it wrote nothing"
            } else if outcomes.iter().any(|outcome| *outcome != time || *outcome != status) {
                "contradicts a response"
            } else {
                written += usize::from(time.is_some());
                continue;
            };
            return Err(format!(
                "{value:?} {problem}: status {status:?}, versions {times:?}, responses {outcomes:?}"
            ));
        }
        match written == usize::from(status.is_some()) {
            true => Ok(()),
            false => {
                Err(format!("{}: the status is {status:?}, but {written} transactions were written", self.id))
            }
        }
    }
}

impl<P: Peer> Client<P> {
    /// Sends contended transactions for as long as the chaos phase lasts.
    pub(super) async fn contend(mut self) {
        loop {
            sleep(Duration::from_millis(self.rng.between(5, 150))).await;
            match self.shared.phase.get() {
                Phase::Beginning => continue,
                Phase::Chaos => {}
                Phase::Healing | Phase::Over => return,
            }
            if self.shared.contests.borrow().is_empty() || self.rng.one_in(3) {
                self.add_contest();
            }
            // Prefer the newest IDs, whose transactions may still be undecided.
            let among = if self.rng.one_in(4) { 20 } else { 1 };
            let back = self.rng.below(among) as usize;
            let contest = self.shared.contests.borrow().len().saturating_sub(1 + back);
            let done = match self.rng.one_in(10) {
                true => ask_status(&self.shared.clone(), &*self.peer.clone(), contest, self.deadline()).await,
                false => self.send_contender(contest).await,
            };
            if let Err(Trouble::Broken(why)) = done {
                self.shared.break_with(why);
            }
        }
    }

    fn add_contest(&mut self) {
        let keys: Vec<Bytes> = (0..ROWS).map(|row| format!("row-{row}").into()).collect();
        let id = self.id(&Row { table: CONTENDED, key: keys[0].clone() });
        let author = Some(author_of(&id.to_string()));
        let transactions = (0..self.rng.between(1, 3)).map(|number| {
            let value = Bytes::from(format!("\"{id}.{number}\""));
            let update = WriteOp::Update(Value { content_type: ContentType::Json, bytes: value.clone() });
            let count = self.rng.between(1, 4) as usize;
            let keys = self.rng.sample(&keys, count).into_iter();
            let ops = keys.map(|key| RowOp::new(CONTENDED, key, update.clone())).collect();
            let tx = Transaction { id: id.clone(), id_from_client: true, condition: None, author, ops };
            Contender { tx, value, requests: 0, outcomes: Vec::new() }
        });
        let transactions = transactions.collect();
        self.shared.contests.borrow_mut().push(Contest { id, transactions, status: None });
    }

    async fn send_contender(&mut self, contest: usize) -> Result<(), Trouble> {
        let count = self.shared.contests.borrow()[contest].transactions.len();
        let (number, deadline) = (self.rng.below(count as u64) as usize, self.deadline());
        let contender = || {
            std::cell::RefMut::map(self.shared.contests.borrow_mut(), |it| {
                &mut it[contest].transactions[number]
            })
        };
        // Count the request before sending it, because this process may crash.
        contender().requests += 1;
        let tx = contender().tx.clone();
        let response = self.peer.write(tx, deadline).await;
        self.shared.trace.say(|| format!("client {:x}: {:?}: {response:?}", self.number, contender().value));
        if let Err(Trouble::Nothing(_)) = response {
            contender().requests -= 1;
            self.shared.count("contended transactions rejected");
        }
        contender().outcomes.push(commit_time(&response?));
        self.shared.count("contended transactions decided");
        Ok(())
    }
}

async fn ask_status<P: Peer>(
    shared: &Shared,
    peer: &P,
    contest: usize,
    deadline: Instant,
) -> Result<(), Trouble> {
    let id = shared.contests.borrow()[contest].id.clone();
    let response = peer.status(id, deadline).await?;
    shared.contests.borrow_mut()[contest].set_status(&response)
}

/// Decides every ID, and compares the table's history with the responses.
pub(super) async fn check_contests<P: Peer>(
    shared: &Shared,
    peer: &P,
    soon: fn() -> Instant,
) -> Result<(), Trouble> {
    let count = shared.contests.borrow().len();
    if count == 0 {
        return Ok(());
    }
    for contest in 0..count {
        ask_status(shared, peer, contest, soon()).await?;
    }
    let mut scan = peer.scan(CONTENDED, Slice::ALL, When::Present, true, soon()).await?;
    let mut stored: BTreeMap<Bytes, Vec<TxClock>> = BTreeMap::new();
    while let versions = scan.next().await?
        && !versions.is_empty()
    {
        for (_, time, value) in versions {
            stored.entry(value.unwrap_or_default()).or_default().push(time);
        }
    }
    shared.contests.borrow().iter().try_for_each(|contest| contest.check(&stored)).map_err(Trouble::Broken)
}
