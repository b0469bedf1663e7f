//! The workload of closed-loop clients: each sends a request, waits for the response, pauses, and
//! sends the next one.

use super::machine::EPOCH_MICROS;
use super::plan::Request;
use super::rng::Rng;
use super::shared::{Phase, Sent, Shared};
use super::system::{KeyResponse, Peer, Trouble};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use skein_check::accounts::{self, Balance};
use skein_check::linear::{self, Action, Version};
use skein_check::{Asked, CallResult, Change, Demand, Row, When};
use skein_model::access::UserNumber;
use skein_model::{
    ContentType, Expect, RowOp, Slice, TableId, Transaction, TxClock, TxId, Value, VersionInfo, WriteOp,
    row_hash,
};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

/// The table used by the general workload.
pub const TABLE: TableId = TableId(7);

/// The author of a transaction's versions. Retries of the transaction use the same author.
pub(super) fn author_of(id: &str) -> UserNumber {
    UserNumber(xxh3_64(id.as_bytes()) as u32)
}

/// Whether a version has the author that its value implies. Each value begins with the ID of its
/// transaction.
pub fn has_its_author(value: &Value, info: &VersionInfo) -> bool {
    let text = std::str::from_utf8(&value.bytes).unwrap_or_default();
    let id = text.trim_start_matches('"').split('.').next().unwrap_or_default();
    info.author == Some(author_of(id))
}

/// The additional weight of a favoured kind of request.
const FAVOUR: u64 = 120;

/// The shortest retention that a run sets.
const RETAINED: Duration = Duration::from_secs(2);

/// A client attached to one peer process. It stops when the chaos phase ends or the process exits.
pub struct Client<P> {
    /// The shared state of the run.
    pub shared: Rc<Shared>,
    /// The peer that receives this client's requests.
    pub peer: Rc<P>,
    /// The unique client number.
    pub number: u64,
    pub(super) rng: Rng,
    /// The row versions that this client has seen.
    known: BTreeMap<Row, TxClock>,
    /// The catalog key versions that this client has seen.
    keys: BTreeMap<String, u64>,
    /// Whether this client uses short timeouts and only a few rows.
    hurried: bool,
}

impl<P: Peer> Client<P> {
    /// Creates a client that has seen nothing yet.
    pub fn new(shared: Rc<Shared>, peer: Rc<P>, number: u64) -> Client<P> {
        let rng = shared.rng.fork("client", number);
        Client { shared, peer, number, rng, known: BTreeMap::new(), keys: BTreeMap::new(), hurried: false }
    }

    /// Sends requests for as long as the chaos phase lasts.
    pub async fn live(mut self) {
        loop {
            // Pause for at least two ticks, so that the recorded times of this client's calls do
            // not overlap.
            let think = self.rng.between(2 * self.shared.plan.tick_millis, self.shared.plan.think_millis);
            sleep(Duration::from_millis(think)).await;
            match self.shared.phase.get() {
                Phase::Beginning => {}
                Phase::Chaos => self.step().await,
                Phase::Healing | Phase::Over => return,
            }
        }
    }

    /// Sends requests only in the window when an isolated leader has been replaced but does not
    /// know it yet. Ordinary clients miss this window because they are waiting for the old leader.
    /// `machine` is the index of the client's peer.
    pub async fn race_elections(mut self, machine: usize) {
        self.hurried = true;
        while matches!(self.shared.phase.get(), Phase::Beginning | Phase::Chaos) {
            let isolated = self.shared.isolated.get();
            match isolated.filter(|(_, since)| (700..2200).contains(&(self.shared.millis() - since))) {
                Some((leader, _)) if leader == machine => self.read(When::Present).await,
                Some(_) => self.write(Kind::Put).await,
                None => sleep(Duration::from_millis(300)).await,
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn step(&mut self) {
        match self.draw_request() {
            Request::Read => self.read(When::Present).await,
            Request::ReadRecent => {
                let at = self.lately();
                self.read(at).await;
            }
            Request::ReadPast => {
                let at = self.back_in_time();
                self.read(at).await;
            }
            Request::Put => self.write(Kind::Put).await,
            Request::Transfer => self.transfer().await,
            Request::PutIf => self.write(Kind::PutIf).await,
            Request::Create => self.write(Kind::Create).await,
            Request::Delete => self.write(Kind::Delete).await,
            Request::Batch => self.write(Kind::Batch).await,
            Request::Scan => self.scan(When::Present, Slice::ALL).await,
            Request::ScanRecent => {
                let at = self.lately();
                self.scan(at, Slice::ALL).await;
            }
            Request::ScanSlice => self.slice().await,
            Request::Status => self.ask().await,
            Request::Repeat => self.repeat().await,
            Request::Count => self.count().await,
            Request::Lease => self.lease().await,
            Request::CatalogKey => self.key().await,
            Request::Backup => self.back_up().await,
            Request::Tables => self.use_tables().await,
        }
    }

    /// Revert to the default mix once the faults have ended, so that every run includes all request
    /// types.
    fn draw_request(&mut self) -> Request {
        let favoured = if self.shared.has_healed.get() { &[][..] } else { &self.shared.plan.favoured };
        let weight = |request: &Request| match request {
            Request::Backup | Request::Tables if !P::OVER_COHORTS => 0,
            _ if favoured.contains(request) => request.usual_weight() + FAVOUR,
            _ => request.usual_weight(),
        };
        let mut rest = self.rng.below(Request::ALL.iter().map(weight).sum());
        let is_drawn =
            |request: &&Request| rest.checked_sub(weight(request)).map(|left| rest = left).is_none();
        Request::ALL.iter().find(is_drawn).copied().unwrap_or(Request::Read)
    }

    /// The deadline of the next call, which is sometimes short.
    pub(super) fn deadline(&mut self) -> Instant {
        let millis = if self.rng.one_in(8) { self.rng.between(5, 300) } else { self.rng.between(2000, 8000) };
        Instant::now() + Duration::from_millis(if self.hurried { 80 } else { millis })
    }

    /// Picks a random row. Half of the picks come from a small set of hot rows.
    fn row(&mut self) -> Row {
        let among = if self.hurried || self.rng.one_in(2) { 8 } else { self.shared.plan.keys };
        Row { table: TABLE, key: Bytes::from(format!("row-{:03}", self.rng.below(among))) }
    }

    fn value(&mut self, id: &TxId, place: usize) -> Bytes {
        let padding = if self.rng.one_in(20) { self.rng.below(3000) } else { self.rng.below(20) };
        Bytes::from(format!("\"{id}.{place}{}\"", "x".repeat(padding as usize)))
    }

    /// Records the response. Errors are counted, and end the run if they are violations.
    fn note(
        &self,
        call: skein_check::history::CallId,
        what: &'static str,
        response: Result<CallResult, Trouble>,
    ) -> Option<CallResult> {
        let response = match response {
            Ok(response) => {
                self.shared.count(what);
                response
            }
            Err(trouble) => self.trouble(trouble),
        };
        self.shared.end(self.number, call, response.clone());
        Some(response)
    }

    fn trouble(&self, trouble: Trouble) -> CallResult {
        match trouble {
            Trouble::Nothing(why) | Trouble::Gone(why) => {
                self.shared.count("calls that came to nothing");
                CallResult::Nothing(why)
            }
            Trouble::Unknown(why) => {
                self.shared.count("calls whose outcome stayed unknown");
                CallResult::Unknown(why)
            }
            Trouble::Broken(why) => {
                self.shared.break_with(format!("client {:x}: {why}", self.number));
                CallResult::Unknown(why)
            }
        }
    }

    /// Picks a random staleness bound for a read.
    fn lately(&mut self) -> When {
        let age = self.rng.between(0, 5_000) * 1000;
        // `max-age` opts into trusting elapsed time, which a paused machine cannot measure.
        if self.shared.plan.pauses() { When::Present } else { When::Within(age) }
    }

    /// A timestamp that some client has seen, or the latest state if there is none.
    fn back_in_time(&mut self) -> When {
        self.time().map_or(When::Present, When::At)
    }

    async fn read(&mut self, at: When) {
        let row = self.row();
        self.read_row(row, at).await;
    }

    /// Reads a row. Returns the timestamp of the read and the value, if there was a response.
    async fn read_row(&mut self, row: Row, at: When) -> Option<(TxClock, Option<Bytes>)> {
        let call = self.shared.begin(self.number, Asked::Read { row: row.clone(), at });
        let deadline = self.deadline();
        let response = self.peer.read(&row, at, deadline).await;
        let what = match at {
            When::Present => "reads",
            When::At(_) => "reads back in time",
            When::Within(_) => "reads of lately",
        };
        let Some(CallResult::Found { read_time, time, value }) = self.note(call, what, response) else {
            return None;
        };
        self.known.insert(row, time);
        self.shared.saw_time(read_time);
        self.check_not_ahead(read_time);
        Some((read_time, value))
    }

    /// A timestamp that some client has seen.
    fn time(&mut self) -> Option<TxClock> {
        let times = self.shared.times.borrow();
        let place = self.rng.below(times.len() as u64) as usize;
        times.get(place).copied()
    }

    /// Generates a transaction ID. Half of the IDs are anchored in the first row's cohort, like
    /// server-generated IDs.
    pub(super) fn id(&mut self, first: &Row) -> TxId {
        let random: [u8; 16] = {
            let (a, b) = (self.rng.draw().to_be_bytes(), self.rng.draw().to_be_bytes());
            std::array::from_fn(|n| if n < 8 { a[n] } else { b[n - 8] })
        };
        match self.rng.one_in(2) {
            true => {
                let anchor = row_hash(first.table, &first.key);
                let now = EPOCH_MICROS + self.shared.invoked();
                TxId::draw_at(now, std::array::from_fn(|n| random[n]), anchor)
            }
            false => TxId::from_be_bytes(&random),
        }
    }

    /// Picks up to `max` distinct rows. They come either from arbitrary cohorts, or from a single
    /// cohort regardless of how many cohorts the cell has.
    fn rows(&mut self, max: usize, draw: fn(&mut Self) -> Row) -> Vec<Row> {
        let mut rows = vec![draw(self)];
        if max == 1 {
            return rows;
        }
        let any = P::OVER_COHORTS && !self.rng.one_in(4);
        let mask = self.shared.plan.atlas.len() as u32 - 1;
        let hash = |row: &Row| row_hash(row.table, &row.key) & mask;
        for _ in 0..12 {
            let row = draw(self);
            if (any || hash(&row) == hash(&rows[0])) && !rows.contains(&row) && rows.len() < max {
                rows.push(row);
            }
        }
        rows
    }

    fn account(&mut self) -> Row {
        Row { table: TABLE, key: Bytes::from(format!("{}{}", accounts::PREFIX, self.rng.below(12))) }
    }

    /// Reads a few accounts at the same timestamp, and moves an amount from the first to the
    /// second, on the condition that none of them has changed since. The other accounts are held.
    async fn transfer(&mut self) {
        let rows = self.rows(4, Self::account);
        let mut since = None;
        let mut balances = Vec::new();
        for row in &rows {
            let at = since.map_or(When::Present, When::At);
            let Some((time, value)) = self.read_row(row.clone(), at).await else { return };
            since = Some(time);
            // Invalid values are caught later by the checkers.
            balances.push(value.and_then(|value| Balance::decode(&value)).unwrap_or_default().amount);
        }
        // Check the phase again, because the reads may have taken a long time and writes are not
        // allowed after the chaos phase.
        let Some(since) = since.filter(|_| self.shared.phase.get() == Phase::Chaos) else { return };
        let id = self.id(&rows[0]);
        let moved = if 1 < rows.len() { self.rng.between(1, 100) as i64 } else { 0 };
        let mut changes = BTreeMap::new();
        let mut held = BTreeSet::new();
        let mut ops = Vec::new();
        for (place, (row, balance)) in rows.into_iter().zip(balances).enumerate() {
            let op = if place < 2 {
                let after = self.known.get(&row).copied().unwrap_or_default();
                let amount = if place == 0 { balance - moved } else { balance + moved };
                let bytes = Balance { after, amount }.encode(&format!("{id}.{place}"));
                changes.insert(row.clone(), Change::Put(bytes.clone()));
                WriteOp::Update(Value { content_type: ContentType::Json, bytes })
            } else {
                held.insert(row.clone());
                WriteOp::Hold
            };
            ops.push(RowOp::new(row.table, row.key, op));
        }
        let id_from_client = !self.rng.one_in(4);
        let author = Some(author_of(&id.to_string()));
        let tx = Transaction { id, id_from_client, condition: Some(since), author, ops };
        self.send_first(tx, Demand::Unchanged { since, held }, changes, "transfers").await;
    }

    async fn write(&mut self, kind: Kind) {
        let from_client = !self.rng.one_in(4);
        let rows = self.rows(if kind == Kind::Batch { 4 } else { 1 }, Self::row);
        let id = self.id(&rows[0]);
        let mut demand = Demand::None;
        let mut changes = BTreeMap::new();
        let mut ops = Vec::new();
        for (place, row) in rows.into_iter().enumerate() {
            let bytes = self.value(&id, place);
            let value = Value { content_type: ContentType::Json, bytes: bytes.clone() };
            let mut expect = Vec::new();
            let delete = kind == Kind::Delete || (kind == Kind::Batch && self.rng.one_in(5));
            let (op, change) = match kind {
                _ if delete => (WriteOp::Delete, Change::Delete),
                Kind::Create => (WriteOp::Create(value), Change::Create(bytes)),
                // Sometimes include a create, so that the batch can be rejected at first but
                // succeed when another client retries it.
                Kind::Batch if self.rng.one_in(4) => (WriteOp::Create(value), Change::Create(bytes)),
                _ => (WriteOp::Update(value), Change::Put(bytes)),
            };
            if kind == Kind::PutIf {
                let version = self.known.get(&row).copied().unwrap_or_default();
                demand = Demand::Version(version);
                expect.push(Expect::VersionIn(vec![version]));
            }
            ops.push(RowOp { expect, ..RowOp::new(row.table, row.key.clone(), op) });
            changes.insert(row, change);
        }
        // Operations that are always skipped must not affect the outcome or its recovery.
        if P::OVER_COHORTS && self.shared.plan.seed % 10 == 7 && self.rng.one_in(2) {
            let op = RowOp::new(TABLE, format!("skipped {id}").into(), WriteOp::Delete);
            let expect = vec![Expect::VersionIn(vec![TxClock(1)])];
            ops.insert(0, RowOp { expect, or_skip: true, ..op });
        }
        let author = Some(author_of(&id.to_string()));
        let tx = Transaction { id, id_from_client: from_client, condition: None, author, ops };
        self.send_first(tx, demand, changes, kind.name()).await;
    }

    /// Sends a new transaction. If the client chose its ID, others may retry it.
    async fn send_first(
        &mut self,
        tx: Transaction,
        demand: Demand,
        changes: BTreeMap<Row, Change>,
        what: &'static str,
    ) {
        let began = Instant::now();
        if tx.id_from_client {
            self.shared.was_sent(Sent { tx: tx.clone(), demand: demand.clone() });
        }
        let row = changes.keys().next().cloned();
        let committed = self.send(tx, demand, changes, what).await;
        if let (Some(time), Some(row)) = (committed, row)
            && self.rng.one_in(4)
        {
            self.look_back(row, time, began).await;
        }
    }

    /// Reads a row at the timestamp just before its version `time`, whose write started at `began`.
    /// The previous version must still be readable if less than `RETAINED` has elapsed since then.
    async fn look_back(&mut self, row: Row, time: TxClock, began: Instant) {
        let at = When::At(time.prev());
        let call = self.shared.begin(self.number, Asked::Read { row: row.clone(), at });
        let deadline = self.deadline();
        let response = self.peer.read(&row, at, deadline).await;
        if let Err(Trouble::Gone(why)) = &response
            && began.elapsed() < RETAINED
        {
            let what =
                format!("history that is not {RETAINED:?} old is gone, before {time} of {row:?}: {why}");
            self.shared.break_with(what);
        }
        self.note(call, "looks back at what was replaced", response);
    }

    async fn send(
        &mut self,
        tx: Transaction,
        demand: Demand,
        changes: BTreeMap<Row, Change>,
        what: &'static str,
    ) -> Option<TxClock> {
        let asked = Asked::Write { id: tx.id.clone(), demand, changes: changes.clone() };
        // Sometimes send copies of the transaction at the same time, like clients that gave up
        // early and tried again. More copies are more likely to collide.
        let others = if tx.id_from_client && self.rng.one_in(6) { self.rng.between(1, 3) } else { 0 };
        let copies: Vec<_> = (1..=others).map(|copy| (copy, self.deadline())).collect();
        let call = self.shared.begin(self.number, asked.clone());
        let deadline = self.deadline();
        let copies = copies.into_iter().map(|(copy, deadline)| self.send_copy(copy, &tx, &asked, deadline));
        let (response, _) = join(self.peer.write(tx.clone(), deadline), join_all(copies)).await;
        match self.note(call, what, response) {
            Some(CallResult::Committed(time)) => {
                self.shared.count("commits");
                if tx.id_from_client {
                    self.shared.commits.borrow_mut().insert(tx.id.clone(), time);
                }
                self.shared.saw_time(time);
                self.known.extend(changes.into_keys().map(|row| (row, time)));
                return Some(time);
            }
            Some(CallResult::Stale(latest)) => {
                self.shared.count("refusals");
                self.known.extend(changes.into_keys().map(|row| (row, latest)));
            }
            Some(CallResult::Collision | CallResult::Aborted) => self.shared.count("refusals"),
            _ => {}
        }
        None
    }

    /// Sends the same transaction concurrently, as a separate client in the history.
    async fn send_copy(&self, copy: u64, tx: &Transaction, asked: &Asked, deadline: Instant) {
        let caller = self.number | copy << 48;
        let call = self.shared.begin(caller, asked.clone());
        let response = match self.peer.write(tx.clone(), deadline).await {
            Ok(response) => {
                self.shared.count("copies sent beside others");
                response
            }
            Err(trouble) => self.trouble(trouble),
        };
        self.shared.end(caller, call, response);
    }

    /// Retries a transaction sent by any client, even if it has already succeeded.
    async fn repeat(&mut self) {
        let Some(sent) = self.somebodys() else { return };
        let changes = sent.tx.ops.iter().filter(|op| !op.or_skip).filter_map(|op| {
            let change = match &op.op {
                WriteOp::Create(value) => Change::Create(value.bytes.clone()),
                WriteOp::Update(value) => Change::Put(value.bytes.clone()),
                WriteOp::Delete => Change::Delete,
                WriteOp::Hold | WriteOp::Change(_) => return None,
            };
            Some((Row { table: op.table, key: op.key.clone() }, change))
        });
        let changes = changes.collect();
        self.send(sent.tx, sent.demand, changes, "transactions sent again").await;
    }

    fn somebodys(&mut self) -> Option<Sent> {
        let sent = self.shared.sent.borrow();
        let place = self.rng.below(sent.len() as u64) as usize;
        sent.get(place).cloned()
    }

    /// Queries the outcome of any client's transaction.
    async fn ask(&mut self) {
        let Some(Sent { tx, .. }) = self.somebodys() else { return };
        let call = self.shared.begin(self.number, Asked::Status { id: tx.id.clone() });
        let deadline = self.deadline();
        let response = self.peer.status(tx.id, deadline).await;
        self.note(call, "questions after a transaction", response);
    }

    /// Scans the next slice in the shared queue. If the queue is empty, splits a new scan into
    /// slices at a single timestamp and queues them.
    async fn slice(&mut self) {
        let next = self.shared.slices.borrow_mut().pop_front();
        match next {
            Some((slice, at)) => self.scan(When::At(at), slice).await,
            None => {
                let Some(at) = self.time() else { return };
                let count = 1i64 << self.rng.between(1, 3);
                let slices = (0..count).filter_map(|n| Some((Slice::new(n, count).ok()?, at)));
                self.shared.slices.borrow_mut().extend(slices);
            }
        }
    }

    async fn scan(&mut self, at: When, slice: Slice) {
        let call = self.shared.begin(self.number, Asked::Scan { table: TABLE, slice, at });
        let deadline = self.deadline();
        let mut scan = match self.peer.scan(TABLE, slice, at, false, deadline).await {
            Ok(scan) => scan,
            Err(trouble) => {
                let response = self.trouble(trouble);
                return self.shared.end(self.number, call, response);
            }
        };
        let until = scan.until();
        let mut rows = Vec::new();
        let complete = loop {
            match scan.next().await {
                Ok(chunk) if chunk.is_empty() => break true,
                Ok(chunk) => {
                    rows.extend(chunk.into_iter().filter_map(|(key, time, value)| Some((key, time, value?))));
                    // Give other clients time to write, and leaders time to fail.
                    let pause = self.rng.below(30);
                    sleep(Duration::from_millis(pause)).await;
                }
                Err(trouble) => {
                    self.trouble(trouble);
                    break false;
                }
            }
        };
        self.shared.count(match (slice.nslices(), complete) {
            (1, true) => "scans",
            (_, true) => "scanned slices",
            (_, false) => "scans cut short",
        });
        self.shared.saw_time(until);
        self.shared.end(self.number, call, CallResult::Scanned { until, rows, complete });
    }

    /// Reads or writes a catalog key.
    async fn key(&mut self) {
        let key = format!("key-{}", self.rng.below(3));
        let invoked = self.shared.invoked();
        let deadline = self.deadline();
        let known = self.keys.get(&key).copied();
        let (responded, action) = match known {
            Some(expected) if !self.rng.one_in(3) => {
                let value = Bytes::from(format!("{:x}.{}", self.number, self.rng.draw()));
                // Record the call before sending it, because this process may crash after the write
                // has taken effect. Its version is then inferred from later reads.
                let lost = Action::WriteIf { expected, result: Ok(0) };
                let place = self.add_key_call(
                    &key,
                    linear::RowCall { invoked, responded: u64::MAX, action: lost.clone() },
                );
                let response = self.peer.put_key(&key, expected, value, deadline).await;
                let (responded, action) = match response {
                    Ok(KeyResponse::Written(version)) => {
                        self.shared.count("catalog keys written");
                        self.keys.insert(key.clone(), version);
                        let action = match expected {
                            0 => Action::Create(Some(version)),
                            _ => Action::WriteIf { expected, result: Ok(version) },
                        };
                        (self.shared.responded(), Some(action))
                    }
                    Ok(KeyResponse::Is(version)) => {
                        self.shared.count("catalog keys found changed");
                        self.keys.insert(key.clone(), version);
                        let found = Version { time: version, live: version != 0 };
                        (self.shared.responded(), Some(Action::Read(found)))
                    }
                    Err(trouble) => match self.trouble(trouble) {
                        CallResult::Nothing(_) => (self.shared.responded(), None),
                        _ => {
                            self.keys.remove(&key);
                            (u64::MAX, Some(lost))
                        }
                    },
                };
                self.shared.trace.say(|| format!("client {:x}: {key} put: {action:?}", self.number));
                let mut keys = self.shared.keys.borrow_mut();
                if let Some(call) = keys.get_mut(&key).and_then(|calls| calls.get_mut(place)) {
                    *call = action.map(|action| linear::RowCall { invoked, responded, action });
                }
                return;
            }
            _ => match self.peer.get_key(&key, deadline).await {
                Ok((version, _)) => {
                    self.shared.count("catalog keys read");
                    self.keys.insert(key.clone(), version);
                    (self.shared.responded(), Action::Read(Version { time: version, live: version != 0 }))
                }
                Err(trouble) => {
                    self.trouble(trouble);
                    return;
                }
            },
        };
        self.shared.trace.say(|| format!("client {:x}: {key} read: {action:?}", self.number));
        self.add_key_call(&key, linear::RowCall { invoked, responded, action });
    }

    /// Records a call. Returns its index.
    fn add_key_call(&self, key: &str, call: linear::RowCall) -> usize {
        let mut keys = self.shared.keys.borrow_mut();
        let calls = keys.entry(key.to_owned()).or_default();
        calls.push(Some(call));
        calls.len() - 1
    }
}

/// The kinds of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Put,
    PutIf,
    Create,
    Delete,
    Batch,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Put => "puts",
            Kind::PutIf => "conditional puts",
            Kind::Create => "creations",
            Kind::Delete => "deletions",
            Kind::Batch => "batches",
        }
    }
}

/// Checks that the calls on catalog keys are linearizable.
///
/// A write with an unknown outcome has no recorded version. If a read saw a version that no
/// successful write returned, the checker therefore attributes that version to a write with an
/// unknown outcome, as long as any such writes remain unmatched.
pub fn check_keys(keys: &super::shared::KeyCalls) -> Result<(), String> {
    for (key, calls) in keys {
        let mut lost: Vec<&linear::RowCall> = Vec::new();
        let mut known: Vec<linear::RowCall> = Vec::new();
        for call in calls.iter().flatten() {
            match call.action {
                Action::WriteIf { result: Ok(0), .. } => lost.push(call),
                _ => known.push(call.clone()),
            }
        }
        let mut writers: BTreeMap<u64, usize> = BTreeMap::new();
        let mut seen: Vec<u64> = Vec::new();
        for call in &known {
            match &call.action {
                Action::Create(Some(version)) => *writers.entry(*version).or_default() += 1,
                Action::WriteIf { expected, result: Ok(version) } => {
                    *writers.entry(*version).or_default() += 1;
                    seen.push(*expected);
                }
                Action::Read(version) => seen.push(version.time),
                _ => {}
            }
        }
        if let Some((version, _)) = writers.iter().find(|(_, writers)| 1 < **writers) {
            return Err(format!("catalog key {key}: two writers were given version {version}"));
        }
        seen.sort_unstable();
        seen.dedup();
        let orphans: Vec<u64> = seen.into_iter().filter(|v| *v != 0 && !writers.contains_key(v)).collect();
        if lost.len() < orphans.len() {
            return Err(format!(
                "catalog key {key}: versions {orphans:?} were seen, no client wrote them, and only {} outcomes are unknown",
                lost.len()
            ));
        }
        let invoked = lost.iter().map(|call| call.invoked).min().unwrap_or(0);
        known.extend(orphans.into_iter().map(|time| linear::RowCall {
            invoked,
            responded: u64::MAX,
            action: Action::Write(Version { time, live: true }),
        }));
        linear::check(&known).map_err(|why| format!("catalog key {key} is not linearizable: {why}"))?;
    }
    Ok(())
}
