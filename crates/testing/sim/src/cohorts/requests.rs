//! Requests between peers, and their routing to the leader.

use super::super::system::{Found, ScanRows, Trouble};
use super::{Inner, locked};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use skein_cohort::{Cohort, CutError, CutRequest, CutResponse, RequestError, Room, find_cut};
use skein_model::{
    HostId, Order, Pick, RaftGroupId, Refusal, Slice, StoreId, TableId, Transaction, TxClock, TxId,
    TxOutcome, Window,
};
use skein_raft::{MessageOrder, PeerError, Peers, ReplicaAddr};
use skein_storage::rows::{ChunkBudget, Rows, ScanPosition, ScanSpec};
use skein_transport::{CallError, Chunks, Failure, Handler, PeerInfo, Transport, Unreachable};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::Xxh3Default;

/// The service for Raft messages.
const RAFT: u8 = 1;
/// The service for [`Ask`].
const ASK: u8 = 2;

/// A request to a peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Ask {
    Read { table: TableId, key: Bytes, at: Option<TxClock> },
    Write { tx: Transaction, again: bool },
    Status { id: TxId },
    Promise { at: TxClock },
    Cut(CutRequest),
    Chunk { table: TableId, slice: Slice, until: TxClock, history: bool, key: Bytes, time: TxClock },
}

/// The response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CohortResponse {
    Found { read_time: TxClock, time: TxClock, value: Option<Bytes> },
    Committed(TxClock),
    Collision,
    Stale(TxClock),
    Aborted,
    Promised(TxClock),
    Cut(CutResponse),
    Rows(Vec<Found>, Option<(Bytes, TxClock)>),
    NotLeader(Option<HostId>),
    Nothing(String),
    Unknown(String),
    Broken(String),
}

impl From<RequestError> for CohortResponse {
    fn from(error: RequestError) -> CohortResponse {
        let why = error.to_string();
        match error {
            RequestError::NotLeader { leader } => CohortResponse::NotLeader(leader.map(|leader| leader.host)),
            RequestError::Unknown { .. } | RequestError::DiskFailed { .. } => CohortResponse::Unknown(why),
            RequestError::Damaged { .. } | RequestError::IdReused { .. } | RequestError::Gone { .. } => {
                CohortResponse::Broken(why)
            }
            _ => CohortResponse::Nothing(why),
        }
    }
}

/// Always reports free space. Only the log itself can detect a full disk.
pub fn room() -> Room {
    Arc::new(|_| Ok(()))
}

/// Connects the cohorts to the transport, in both directions.
pub struct Link {
    inner: Weak<Inner>,
}

impl Link {
    pub fn new(inner: &Arc<Inner>) -> Link {
        Link { inner: Arc::downgrade(inner) }
    }

    fn transport(&self) -> Option<Transport> {
        locked(&self.inner.upgrade()?.transport).clone()
    }
}

/// Adds the target directory and group to the message, so that a host with a different directory
/// does not respond.
fn framed(to: ReplicaAddr, group: RaftGroupId, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(16 + body.len());
    bytes.put_u64_le(to.store.0);
    bytes.put_u64_le(group.0);
    bytes.put_slice(body);
    bytes.freeze()
}

fn failure(text: impl ToString) -> Failure {
    Failure { code: 1, text: text.to_string(), detail: Bytes::new() }
}

fn peer_error(error: CallError) -> PeerError {
    match error {
        CallError::NotSent { why, .. } => PeerError::Unreachable(why),
        CallError::NoResponse { why, .. } => PeerError::NoResponse(why),
        CallError::Failed(failure) => PeerError::Refused(failure.text),
    }
}

impl Peers for Link {
    fn send(&self, to: ReplicaAddr, group: RaftGroupId, body: Bytes, order: MessageOrder) {
        if let Some(transport) = self.transport() {
            // Raft retransmits messages that are lost.
            let line = (order == MessageOrder::InOrder).then_some(group.0);
            let _ = transport.send(to.host, RAFT, framed(to, group, &body), line);
        }
    }

    fn call(
        &self,
        to: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let transport = self.transport();
        Box::pin(async move {
            let transport = transport.ok_or_else(|| PeerError::Unreachable("closed".into()))?;
            transport.request(to.host, RAFT, framed(to, group, &body), deadline).await.map_err(peer_error)
        })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        match self.transport() {
            Some(transport) => Box::pin(
                transport
                    .stream(from.host, RAFT, framed(from, group, &body))
                    .map(|chunk| chunk.map_err(peer_error)),
            ),
            None => Box::pin(futures_util::stream::iter([Err(PeerError::Unreachable("closed".into()))])),
        }
    }
}

impl Link {
    /// The cohort for which a Raft message is intended, and the message itself.
    fn cohort(&self, body: &Bytes) -> Result<(Cohort, Bytes), Failure> {
        let number = |at: usize| body.get(at..at + 8).and_then(|n| n.try_into().ok()).map(u64::from_le_bytes);
        let (Some(store), Some(group)) = (number(0), number(8)) else { return Err(failure("short")) };
        let group = RaftGroupId(group);
        let inner = self.inner.upgrade().ok_or_else(|| failure("closed"))?;
        if inner.place.machine.store != StoreId(store) {
            return Err(failure("this host has another store by now"));
        }
        let cohort = locked(&inner.cohorts).get(&group).cloned();
        Ok((cohort.ok_or_else(|| failure(format!("no replica of {group}")))?, body.slice(16..)))
    }
}

impl Handler for Link {
    fn received(&self, from: &PeerInfo, _service: u8, body: Bytes) {
        if let Ok((cohort, body)) = self.cohort(&body) {
            cohort.handle_message(ReplicaAddr { store: from.identity.store, host: from.identity.host }, body);
        }
    }

    fn admit(&self, peer: &PeerInfo) -> Result<(), String> {
        let inner = self.inner.upgrade().ok_or("closed")?;
        let (host, store) = (peer.identity.host, peer.identity.store);
        match locked(&inner.board).admits(host, store) {
            true => Ok(()),
            false => Err(format!("{host} with store {store} is not known")),
        }
    }

    fn up(&self, peer: &PeerInfo) {
        if let Some(inner) = self.inner.upgrade() {
            let cohorts: Vec<Cohort> = locked(&inner.cohorts).values().cloned().collect();
            cohorts.iter().for_each(|cohort| cohort.peer_up(peer.identity.host));
        }
    }

    fn down(&self, _: &PeerInfo) {}

    fn received_ordered(&self, _: &PeerInfo, _: Bytes) {}

    fn unreachable(&self, _: SocketAddr, _: Unreachable) {}

    fn request(
        &self,
        from: PeerInfo,
        service: u8,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let from = ReplicaAddr { store: from.identity.store, host: from.identity.host };
        if service == RAFT {
            let cohort = self.cohort(&body);
            return Box::pin(async move {
                let (cohort, body) = cohort?;
                cohort.handle_request(from, body).await.map_err(failure)
            });
        }
        let inner = self.inner.upgrade();
        Box::pin(async move {
            let inner = inner.ok_or_else(|| failure("closed"))?;
            let (cohort, ask): (usize, Ask) = postcard::from_bytes(&body).map_err(failure)?;
            let response = inner.here(cohort, ask, deadline).await;
            postcard::to_vec(&response).map(Bytes::from).map_err(failure)
        })
    }

    fn stream(&self, from: PeerInfo, _: u8, body: Bytes) -> Chunks<Failure> {
        let from = ReplicaAddr { store: from.identity.store, host: from.identity.host };
        match self.cohort(&body) {
            Ok((cohort, body)) => {
                Box::pin(cohort.handle_fetch(from, body).map(|chunk| chunk.map_err(failure)))
            }
            Err(error) => Box::pin(futures_util::stream::iter([Err(error)])),
        }
    }
}

impl Inner {
    /// Serves a request from this peer's own replica.
    async fn here(&self, cohort: usize, ask: Ask, deadline: Instant) -> CohortResponse {
        let found = locked(&self.cohorts).get(&RaftGroupId(cohort as u64 + 1)).cloned();
        let Some(cohort) = found else { return CohortResponse::NotLeader(None) };
        Box::pin(answer(&cohort, ask, deadline)).await.unwrap_or_else(CohortResponse::from)
    }

    /// Sends a request to the cohort's leader, and searches for the leader until the deadline.
    pub async fn ask(
        &self,
        cohort: usize,
        mut ask: Ask,
        deadline: Instant,
    ) -> Result<CohortResponse, Trouble> {
        let me = self.place.machine.host;
        let mut in_doubt = None;
        let mut next = locked(&self.hints).get(&cohort).copied().unwrap_or(me);
        let mut last = String::new();
        for turn in 0.. {
            let response = match next == me {
                true => self.here(cohort, ask.clone(), deadline).await,
                false => self.there(next, cohort, &ask, deadline).await,
            };
            // Mark subsequent attempts as retries, because this attempt may have reached a leader
            // regardless of the response.
            if let Ask::Write { again, .. } = &mut ask {
                *again = true;
            }
            let hint = match response {
                CohortResponse::NotLeader(leader) => leader.filter(|leader| *leader != next),
                CohortResponse::Unknown(why) => {
                    in_doubt = Some(why);
                    None
                }
                CohortResponse::Nothing(why) => {
                    last = why;
                    None
                }
                response => {
                    locked(&self.hints).insert(cohort, next);
                    return Ok(response);
                }
            };
            let hosts: Vec<HostId> = match locked(&self.board).atlas().cohorts.get(cohort) {
                Some(cohort) => cohort.hosts().collect(),
                None => return Err(Trouble::Nothing("there is no such cohort".into())),
            };
            next = hint.unwrap_or(hosts[(turn + me.0 as usize) % hosts.len()]);
            let pause = if hint.is_some() { 1 } else { 20 + (turn as u64 * 37 + me.0 * 13) % 50 };
            sleep(Duration::from_millis(pause)).await;
            if deadline <= Instant::now() {
                break;
            }
        }
        Err(match (ask, in_doubt) {
            (Ask::Write { .. }, Some(why)) => Trouble::Unknown(why),
            _ => Trouble::Nothing(format!("no leader in time; last heard: {last}")),
        })
    }

    async fn there(&self, host: HostId, cohort: usize, ask: &Ask, deadline: Instant) -> CohortResponse {
        let mut ask = ask.clone();
        if let Ask::Write { again, .. } = &mut ask {
            *again = true;
        }
        let Ok(body) = postcard::to_vec(&(cohort, ask)) else {
            return CohortResponse::Broken("a request cannot be encoded".into());
        };
        let transport = locked(&self.transport).clone();
        let Some(transport) = transport else { return CohortResponse::Nothing("closed".into()) };
        // The per-attempt timeout is long enough to reach a quorum, but leaves time to try another
        // peer.
        let patience = deadline.min(Instant::now() + Duration::from_millis(1500));
        match transport.request(host, ASK, body.into(), patience).await {
            Ok(body) => {
                postcard::from_bytes(&body).unwrap_or_else(|error| CohortResponse::Broken(error.to_string()))
            }
            Err(error @ CallError::NotSent { .. }) => CohortResponse::Nothing(error.to_string()),
            Err(error) => CohortResponse::Unknown(error.to_string()),
        }
    }
}

async fn answer(cohort: &Cohort, ask: Ask, deadline: Instant) -> Result<CohortResponse, RequestError> {
    let outcome = |outcome| match outcome {
        TxOutcome::Committed(time) => CohortResponse::Committed(time),
        TxOutcome::Refused(Refusal::Collision { .. }) => CohortResponse::Collision,
        TxOutcome::Refused(Refusal::Stale { latest, .. }) => CohortResponse::Stale(latest),
        // Only counters are patched, and those patches always succeed.
        TxOutcome::Refused(Refusal::Change { .. }) => CohortResponse::Collision,
        TxOutcome::Aborted => CohortResponse::Aborted,
    };
    Ok(match ask {
        Ask::Read { table, key, at } => {
            let read = cohort.read(table, &key, at, deadline).await?;
            CohortResponse::Found {
                read_time: read.read_time,
                time: read.time,
                value: read.value.map(|value| value.bytes),
            }
        }
        Ask::Write { tx, again } => outcome(cohort.write(tx, again, deadline).await?),
        Ask::Status { id } => match outcome(cohort.tx_status(id, deadline).await?) {
            CohortResponse::Committed(time) => CohortResponse::Committed(time),
            _ => CohortResponse::Aborted,
        },
        Ask::Promise { at } => {
            CohortResponse::Promised(cohort.promise(Some(at), Slice::ALL, deadline).await?)
        }
        Ask::Cut(ask) => CohortResponse::Cut(cohort.cut(ask, deadline).await?),
        Ask::Chunk { table, slice, until, history, key, time } => {
            let pick = if history { Pick::Between } else { Pick::Latest };
            let window = Window { pick, since: TxClock::ZERO, until };
            let spec =
                ScanSpec { table, window, slice, end: None, order: Order::Ascending, keys_only: false };
            let budget = ChunkBudget { rows: 20, bytes: 100_000 };
            let (rows, next) = cohort.scan_chunk(spec, ScanPosition { key, time }, budget, deadline).await?;
            let rows = rows.into_iter().map(|row| (row.key, row.time, row.value.map(|value| value.bytes)));
            CohortResponse::Rows(rows.collect(), next.map(|next| (next.key, next.time)))
        }
    })
}

/// A multi-cohort scan, which reads the cohorts sequentially and then sorts the rows.
pub async fn scan(
    inner: Arc<Inner>,
    table: TableId,
    slice: Slice,
    at: Option<TxClock>,
    history: bool,
    deadline: Instant,
) -> Result<Box<dyn ScanRows>, Trouble> {
    let cohorts = locked(&inner.board).atlas().cohorts.len();
    let until = match at {
        None => {
            let ask = |cohort: usize, ask| {
                let inner = inner.clone();
                async move {
                    match inner.ask(cohort, Ask::Cut(ask), deadline).await? {
                        CohortResponse::Cut(response) => Ok(response),
                        other => Err(Trouble::Broken(format!("on the way to a cut {other:?}"))),
                    }
                }
            };
            // This client has no wall clock. With `TxClock::MAX`, the safety margin for the
            // snapshot timestamp is always measured from the leaders' current timestamp.
            find_cut(&vec![Slice::ALL; cohorts], false, TxClock::MAX, ask, deadline).await.map_err(no_cut)?
        }
        Some(at) => {
            for cohort in 0..cohorts {
                match inner.ask(cohort, Ask::Promise { at }, deadline).await? {
                    CohortResponse::Promised(_) => {}
                    other => return Err(Trouble::Broken(format!("promised {other:?}"))),
                }
            }
            at
        }
    };
    Ok(Box::new(Scan { inner, table, slice, until, history, deadline, cohorts, rows: None }))
}

fn no_cut(error: CutError<Trouble>) -> Trouble {
    match error {
        CutError::Ask(trouble) => trouble,
        CutError::Mistaken { response } => Trouble::Broken(format!("on the way to a cut {response:?}")),
        CutError::TimedOut { waited } => Trouble::Nothing(format!("no cut within {waited:?}")),
    }
}

struct Scan {
    inner: Arc<Inner>,
    table: TableId,
    slice: Slice,
    until: TxClock,
    history: bool,
    deadline: Instant,
    cohorts: usize,
    rows: Option<std::vec::IntoIter<Found>>,
}

impl Scan {
    async fn all(&self) -> Result<Vec<Found>, Trouble> {
        let mut all = Vec::new();
        for cohort in 0..self.cohorts {
            let mut from = Some((Bytes::new(), TxClock::MAX));
            while let Some((key, time)) = from {
                let (table, slice, until, history) = (self.table, self.slice, self.until, self.history);
                let ask = Ask::Chunk { table, slice, until, history, key, time };
                match self.inner.ask(cohort, ask, self.deadline).await? {
                    CohortResponse::Rows(rows, next) => {
                        all.extend(rows);
                        from = next;
                    }
                    CohortResponse::Broken(why) => return Err(Trouble::Broken(why)),
                    other => return Err(Trouble::Broken(format!("a chunk of a scan is {other:?}"))),
                }
            }
        }
        all.sort_by(|a, b| (&a.0, b.1).cmp(&(&b.0, a.1)));
        Ok(all)
    }
}

impl ScanRows for Scan {
    fn until(&self) -> TxClock {
        self.until
    }

    fn next(&mut self) -> LocalBoxFuture<'_, Result<Vec<Found>, Trouble>> {
        Box::pin(async move {
            if self.rows.is_none() {
                self.rows = Some(self.all().await?.into_iter());
            }
            Ok(self.rows.iter_mut().flat_map(|rows| rows.take(10)).collect())
        })
    }
}

/// A hash of all versions of all rows.
pub fn digest(rows: &Rows) -> Result<u64, String> {
    let mut hash = Xxh3Default::new();
    for table in rows.tables().map_err(|error| error.to_string())? {
        hash.update(&table.id.0.to_le_bytes());
        let window = Window { pick: Pick::Between, since: TxClock::ZERO, until: TxClock::MAX };
        let spec = ScanSpec {
            table: table.id,
            window,
            slice: Slice::ALL,
            end: None,
            order: Order::Ascending,
            keys_only: false,
        };
        let mut from = Some(ScanPosition::START);
        while let Some(position) = from {
            let budget = ChunkBudget { rows: 1000, bytes: 1 << 20 };
            let next = rows.scan_chunk(&spec, &position, budget, &mut |row| {
                hash.update(&(row.key.len() as u64).to_le_bytes());
                hash.update(&row.key);
                hash.update(&row.time.0.to_le_bytes());
                hash.update(&[u8::from(row.value.is_some())]);
                hash.update(row.value.as_ref().map_or(&[][..], |value| &value.bytes));
            });
            from = next.map_err(|error| error.to_string())?;
        }
    }
    Ok(hash.digest())
}
