//! A peer's handle on a space: serves reads, and routes other requests to the writer.

use super::evaluate::evaluate;
use super::feed::Feed;
use super::store::{HeadRead, Snapshot, Store};
use super::writer::{self, Call, Outcome};
use crate::rules::budget::ResponseBudget;
use crate::rules::error::{Error, Result, code};
use crate::rules::messages::{LeaseTimeToLiveRequest, Request, Response};
use crate::rules::requests::Requester;
use crate::rules::rows::Layout;
use crate::rules::sweep::StepRoom;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use prost::Message as _;
use skein_cell::{CallError, Cell, Service, codec};
use skein_model::{HostId, TxClock, locked};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

/// The maximum number of requests that wait for the writer.
const QUEUE_MAX: usize = 8192;
/// The delay before a request that did not run is sent again.
const RETRY: Duration = Duration::from_millis(25);
/// How long a read may scan keys after it has read the head.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// A set of keys with its own revisions. Clones refer to the same space.
#[derive(Clone)]
pub struct Space {
    pub(super) store: Arc<Store>,
    pub(super) feed: Arc<Feed>,
    writer: Arc<Mutex<LocalWriter>>,
    /// Whether this handle runs a writer even if another peer is the leader.
    always_writes: bool,
}

#[derive(Default)]
struct LocalWriter {
    calls: Option<mpsc::Sender<Call>>,
    /// Why the last writer stopped, until this has been reported.
    failure: Option<Error>,
}

/// A request for the writer on another peer.
#[derive(prost::Message)]
#[prost(skip_debug)]
pub(super) struct Forwarded {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub(super) request: Option<Request>,
    /// The [`Layout`] and the [`Requester`], in the encoding of other peer messages.
    #[prost(bytes = "bytes", tag = 15)]
    pub(super) context: Bytes,
}

/// The encoding of an [`Outcome`].
#[derive(prost::Message)]
#[prost(skip_debug)]
struct Returned {
    #[prost(oneof = "Response", tags = "1, 2, 3, 4, 5, 6, 7")]
    response: Option<Response>,
    #[prost(uint32, tag = 13)]
    code: u32,
    #[prost(string, tag = 14)]
    message: String,
    #[prost(bool, tag = 15)]
    not_run: bool,
}

impl Outcome {
    pub(super) fn encode(self) -> Bytes {
        let mut returned = Returned { not_run: matches!(self, Outcome::NotRun(_)), ..Returned::default() };
        match self {
            Outcome::Done(Ok(response)) => returned.response = Some(response),
            Outcome::Done(Err(error)) | Outcome::NotRun(error) => {
                (returned.code, returned.message) = (error.code, error.message.into());
            }
        }
        returned.encode_to_vec().into()
    }

    fn decode(bytes: Bytes) -> Outcome {
        match Returned::decode(bytes) {
            Ok(Returned { response: Some(response), .. }) => Outcome::Done(Ok(response)),
            Ok(Returned { code: code @ 1.., message, not_run, .. }) => {
                let error = Error { code, message: message.into() };
                if not_run { Outcome::NotRun(error) } else { Outcome::Done(Err(error)) }
            }
            _ => Outcome::Done(Err(Error::new(code::UNAVAILABLE, "the leader's response is malformed"))),
        }
    }
}

impl Space {
    pub(super) fn new(cell: Cell, layout: Layout, step_room: StepRoom) -> Space {
        let (feed, writer) = Default::default();
        Space { store: Arc::new(Store::new(cell, layout, step_room)), feed, writer, always_writes: false }
    }

    /// Returns a handle with a writer of its own, as if this peer wrongly took itself for the
    /// leader. Tests use it to check that concurrent writers are safe.
    pub fn with_rival_writer(&self) -> Space {
        Space {
            always_writes: true,
            ..Space::new(self.store.cell.clone(), self.layout(), self.store.step_room)
        }
    }

    pub(crate) fn layout(&self) -> Layout {
        self.store.layout
    }

    pub(crate) fn leader(&self) -> Option<HostId> {
        self.store.cell.cohort_at(self.layout().hash())?.1
    }

    /// Runs a request, linearizably. The caller must have validated and authorised it.
    ///
    /// # Errors
    ///
    /// Nothing has changed, except possibly after an error that [is
    /// temporary](Error::is_unavailable).
    pub fn call<'a>(
        &'a self,
        request: Arc<Request>,
        requester: Requester,
        budget: &'a mut ResponseBudget,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response>> {
        Box::pin(async move {
            let Some(op) = request.op().filter(|_| !request.writes()) else {
                return self.ask_writer(request, requester, deadline).await;
            };
            let current = self.current(deadline).await?;
            let (head, time) = (current.head, current.keys_time());
            let snapshot = Snapshot { store: &self.store, time: Some(time), overlays: &[], reads: None };
            let read =
                timeout_at(deadline + SCAN_TIMEOUT, evaluate(op, (head, snapshot), &|_| Ok(()), budget));
            Ok(read.await.map_err(|_| Error::TIMED_OUT)??.0)
        })
    }

    /// Whether a revision had been superseded by `time`. For a user whose grant dates from then, it
    /// is as good as compacted.
    pub(crate) async fn ended_by(&self, revision: i64, time: TxClock) -> Result<bool> {
        if time == TxClock::ZERO {
            return Ok(false);
        }
        let next = revision.saturating_add(1);
        let commit = self.store.commits(next, 1).await?.pop();
        Ok(commit.is_some_and(|commit| next < commit.first || commit.time <= time))
    }

    /// Erases the values that a compaction up to this revision has made unreadable.
    pub(crate) async fn erase_before(&self, revision: i64, deadline: Instant) -> Result<()> {
        // Without a log row, the revision has already left the retention period.
        let Some(commit) = self.store.commits(revision, 1).await?.pop().filter(|it| it.first <= revision)
        else {
            return Ok(());
        };
        let horizon = if commit.last == revision { commit.time } else { commit.state_before() };
        self.store.cell.erase_history(&[self.store.layout.keys], horizon, deadline).await?;
        Ok(())
    }

    /// The current revision.
    pub(crate) async fn revision(&self, deadline: Instant) -> Result<i64> {
        Ok(self.current(deadline).await?.head.revision)
    }

    /// Reads the head. In a new or restored space, first waits for a writer to prepare it.
    pub(super) fn current(&self, deadline: Instant) -> BoxFuture<'_, Result<HeadRead>> {
        Box::pin(async move {
            loop {
                let read = timeout_at(deadline, self.store.head()).await.map_err(|_| Error::TIMED_OUT)??;
                if let Some(read) = read.filter(|it| it.head.timeline == self.store.cell.state().timeline()) {
                    return Ok(read);
                } else if deadline <= Instant::now() {
                    return Err(Error::TIMED_OUT);
                }
                self.store.cell.refresh(deadline).await?;
                self.check_writer(deadline).await?;
                sleep(RETRY).await;
            }
        })
    }

    /// Succeeds if the space has a working writer.
    pub(crate) fn check_writer(&self, deadline: Instant) -> BoxFuture<'_, Result<()>> {
        let harmless = Arc::new(Request::TimeToLive(LeaseTimeToLiveRequest::default()));
        let requester = Requester { access_version: u64::MAX, ..Requester::default() };
        self.ask_writer(harmless, requester, deadline).map(|result| result.map(drop)).boxed()
    }

    /// Sends a request to the writer. A write is sent again only if it is known not to have run.
    async fn ask_writer(
        &self,
        request: Arc<Request>,
        requester: Requester,
        deadline: Instant,
    ) -> Result<Response> {
        let attempt = || async {
            match self.is_writer_here() {
                true => self.ask_local_writer(request.clone(), requester.clone(), deadline).await,
                false => self.forward(&request, &requester, deadline).boxed().await,
            }
        };
        retry(request.writes(), deadline, attempt).await
    }

    async fn forward(&self, request: &Request, requester: &Requester, deadline: Instant) -> Outcome {
        let cell = &self.store.cell;
        let mut outcome = Outcome::NotRun(Error::NO_LEADER);
        if let Some(leader) = self.leader().filter(|leader| *leader != cell.host()) {
            let context = codec::encode(&(self.layout(), requester)).unwrap_or_default();
            let body = Forwarded { request: Some(request.clone()), context }.encode_to_vec().into();
            // A silent leader may have been replaced long before the deadline.
            let replaced = async {
                while self.leader().is_none_or(|it| it == leader) {
                    sleep(10 * RETRY).await;
                }
                sleep(20 * RETRY).await;
            };
            tokio::select! {
                biased;
                response = cell.ask(Service::Etcd, leader, body, deadline) => match response {
                    Ok(response) => outcome = Outcome::decode(response),
                    Err(CallError::NotSent { .. }) => {}
                    Err(_) => outcome = Outcome::Done(Err(Error::LEADER_FAILED)),
                },
                () = replaced => return Outcome::Done(Err(Error::LEADER_FAILED)),
            }
        }
        match &outcome {
            // A peer without a replica learns of a new leader only by reading rows.
            Outcome::NotRun(error) | Outcome::Done(Err(error)) if error.is_unavailable() => {
                let _ = timeout_at(deadline.max(Instant::now() + 40 * RETRY), self.store.head()).await;
            }
            _ => {}
        }
        outcome
    }

    pub(super) fn is_writer_here(&self) -> bool {
        self.always_writes || self.store.cell.leads(self.layout().hash())
    }

    pub(super) async fn ask_local_writer(
        &self,
        request: Arc<Request>,
        requester: Requester,
        deadline: Instant,
    ) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        match self.start_writer().try_send(Call { request, requester, deadline, reply }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Outcome::NotRun(Error::TOO_MANY_REQUESTS),
            Err(TrySendError::Closed(_)) => return Outcome::NotRun(Error::NO_LEADER),
        }
        timeout_at(deadline, outcome)
            .await
            .ok()
            .and_then(|it| it.ok())
            .unwrap_or(Outcome::Done(Err(Error::TIMED_OUT)))
    }

    /// Starts a writer on this peer unless one is running, and returns its queue.
    pub(super) fn start_writer(&self) -> mpsc::Sender<Call> {
        let mut local = locked(&self.writer);
        if let Some(calls) = local.calls.as_ref().filter(|calls| !calls.is_closed()) {
            return calls.clone();
        }
        let (sender, calls) = mpsc::channel(QUEUE_MAX);
        let space = self.clone();
        let run = async move {
            let cell = &space.store.cell;
            let is_wanted = || space.is_writer_here() && space.layout().is_in(&cell.schema());
            tokio::select! {
                biased;
                error = writer::run(space.store.clone(), space.feed.clone(), calls, &is_wanted) => {
                    locked(&space.writer).failure = Some(error).filter(|it| *it != Error::NO_LEADER);
                }
                () = cell.stopped() => {}
            }
        };
        tokio::spawn(run.boxed());
        local.calls.insert(sender).clone()
    }

    pub(super) fn take_failure(&self) -> Option<Error> {
        locked(&self.writer).failure.take()
    }
}

/// Repeats a request until it succeeds, fails permanently, or reaches its deadline.
///
/// The deadline can interrupt the last attempt at any step, and each step reports a different
/// temporary error. If that attempt cannot have written anything, and had less time than all
/// earlier attempts together, the error of the preceding attempt is therefore returned instead.
async fn retry<F: Future<Output = Outcome>>(
    writes: bool,
    deadline: Instant,
    attempt: impl Fn() -> F,
) -> Result<Response> {
    let (start, mut previous) = (Instant::now(), None);
    loop {
        let is_short = deadline - Instant::now() < start.elapsed();
        let error = match attempt().await {
            Outcome::Done(Err(error)) if !writes => error,
            Outcome::Done(result) => return result,
            Outcome::NotRun(error) => error,
        };
        if !error.is_unavailable() || error == Error::STALE_ACCESS {
            return Err(error);
        } else if deadline <= Instant::now() + RETRY {
            return Err(previous.filter(|_| is_short).unwrap_or(error));
        }
        previous = Some(error);
        sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep_until;

    fn cause() -> Error {
        Error::new(code::UNAVAILABLE, "a table is missing")
    }

    /// The error of a request with a 5 s deadline. Its attempts fail at once with `cause` for
    /// `seconds`. The next attempt ends with `last` at the deadline.
    async fn error_of(writes: bool, seconds: u64, last: impl Fn() -> Outcome) -> Error {
        let [stall, deadline] = [seconds, 5].map(|it| Instant::now() + Duration::from_secs(it));
        let attempt = || async {
            if Instant::now() < stall {
                return Outcome::NotRun(cause());
            }
            sleep_until(deadline).await;
            last()
        };
        retry(writes, deadline, attempt).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_last_attempt_does_not_hide_the_cause() {
        for error in [Error::TIMED_OUT, Error::LEADER_FAILED, Error::NO_LEADER] {
            let failed = || Outcome::Done(Err(error.clone()));
            assert_eq!(error_of(false, 4, failed).await, cause());
            assert_eq!(error_of(false, 1, failed).await, error);
            assert_eq!(error_of(true, 4, || Outcome::NotRun(error.clone())).await, cause());
            // The write may have run, so the client must not be told that it has not.
            assert_eq!(error_of(true, 4, failed).await, error);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_that_is_not_retried_is_never_replaced() {
        for error in [Error::TOO_MANY_OPS, Error::STALE_ACCESS] {
            assert_eq!(error_of(false, 4, || Outcome::NotRun(error.clone())).await, error);
        }
    }
}
