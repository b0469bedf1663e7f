//! Request routing and retries.
//!
//! The client first tries the leader of the row's cohort, then the cohort's other hosts, then all
//! other known peers. Peers that failed recently come last. If all of them fail, the client pauses
//! and starts again, until the deadline.
//!
//! A write that may have been executed is retried with the same transaction ID. From then on, a
//! response is conclusive only if it gives the outcome of that transaction. A response that
//! concerns only the current attempt, such as an overload error, implies nothing about the earlier
//! attempt.

use crate::client::{Inner, draw_tx_id, jitter};
use crate::error::{Error, Refused};
use crate::pool::{Call, Fault};
use crate::response::{HttpResponse, Verdict};
use crate::rows::{Written, written};
use crate::topology::Topology;
use bytes::Bytes;
use http::Method;
use skein_model::{Backoff, CellId, TxId};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Instrument as _;

/// The backoff after all peers have failed, and between polls.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// The maximum combined length of the path and query string that a server accepts, in bytes.
const PATH_BYTES_MAX: usize = 65_534;

/// Rejects a path that no peer would accept. Otherwise the client would retry until the deadline.
pub(crate) fn check_path(path: &str) -> Result<(), Error> {
    if PATH_BYTES_MAX < path.len() {
        let why =
            format!("the size is {} bytes when percent-encoded; the limit is {PATH_BYTES_MAX}", path.len());
        return Err(Error::Invalid { what: "keys", why });
    }
    Ok(())
}

/// Sleeps for the next delay of `backoff`, with jitter, but not beyond `deadline`.
pub(crate) async fn back_off(backoff: &mut Backoff, deadline: Instant) {
    sleep_until(deadline.min(Instant::now() + jitter(backoff.pause()))).await;
}

/// A request, with everything needed to retry it.
#[derive(Debug)]
pub(crate) struct RoutedRequest<'a> {
    pub(crate) call: Call,
    /// The rows used for routing. The cohort number depends on the topology, so it is recomputed
    /// for every attempt.
    pub(crate) scope: RowScope<'a>,
    /// The transaction ID of a write. Other requests can be retried freely.
    pub(crate) write: Option<TxId>,
    /// Whether the caller may already have sent the write under this ID.
    pub(crate) repeated: bool,
    /// Whether the write is an app call, whose outcome `/tx-status` does not know.
    pub(crate) is_app_call: bool,
    pub(crate) deadline: Instant,
}

impl<'a> RoutedRequest<'a> {
    /// Creates a read-only request.
    pub(crate) fn question(call: Call, scope: RowScope<'a>, deadline: Instant) -> RoutedRequest<'a> {
        RoutedRequest { call, scope, write: None, repeated: false, is_app_call: false, deadline }
    }
}

/// The rows that a request accesses.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowScope<'a> {
    Anywhere,
    Row(Option<skein_model::TableId>, &'a [u8]),
    Slice(u32, u32),
}

impl RowScope<'_> {
    /// The number of the cohort that owns all of these rows, if a single cohort is known to own
    /// them.
    pub(crate) fn cohort(self, topology: &Topology) -> Option<u32> {
        match self {
            RowScope::Anywhere => None,
            RowScope::Row(table, key) => topology.cohort_of(table, key),
            RowScope::Slice(slice, nslices) => topology.cohort_of_slice(slice, nslices),
        }
    }
}

/// The progress of a request.
struct Progress {
    begun: Instant,
    tried: u32,
    last: String,
    /// Whether a write may have been executed.
    ambiguous: bool,
}

impl Inner {
    /// Retries a request until it gets a final response, and returns that response regardless of
    /// its status.
    pub(crate) async fn run(&self, request: &RoutedRequest<'_>) -> Result<HttpResponse, Error> {
        let span =
            tracing::debug_span!("skein_request", method = %request.call.method, path = request.call.path);
        self.run_inside(request).instrument(span).await
    }

    async fn run_inside(&self, request: &RoutedRequest<'_>) -> Result<HttpResponse, Error> {
        check_path(&request.call.path)?;
        let mut progress = Progress {
            begun: Instant::now(),
            tried: 0,
            last: "the client has no known peers".to_owned(),
            ambiguous: request.repeated,
        };
        let permit = timeout_at(request.deadline, self.under_way.acquire()).await;
        // The semaphore is never closed.
        let Ok(Ok(permit)) = permit else {
            progress.last = "this client has too many requests in progress".to_owned();
            return Err(self.give_up(request, progress));
        };
        let number = self.next_number();
        let mut backoff = BACKOFF;
        loop {
            if request.deadline <= Instant::now() {
                return Err(self.give_up(request, progress));
            }
            let order = self.order(request.scope);
            let mut asked_for = None;
            let (mut foreign, mut others) = (None, false);
            for address in order {
                if request.deadline <= Instant::now() {
                    return Err(self.give_up(request, progress));
                }
                progress.tried += 1;
                let id = format!("{}-{number}-{}", self.name, progress.tried);
                let until = request.deadline.min(Instant::now() + self.config.attempt);
                let response = self.pool.fetch(&address, &request.call, &id, until).await;
                match self.weigh(request, &address, response, &mut progress) {
                    Weighed::Done(response) => return Ok(response),
                    // The peer rejected the write, but an earlier attempt may have been applied.
                    Weighed::Final(response) if progress.ambiguous && request.write.is_some() => {
                        progress.last = response.refused().to_string();
                        // Release the concurrency permit, because the status query is a separate
                        // request that must acquire its own permit.
                        drop(permit);
                        return self.settle(request, response, progress).await;
                    }
                    Weighed::Final(response) => return Ok(response),
                    Weighed::Again(pause) => {
                        others = true;
                        asked_for = asked_for.max(pause);
                    }
                    Weighed::Foreign(found) => foreign = Some((address, found)),
                }
                tracing::debug!(
                    request = %id, why = %progress.last, ambiguous = progress.ambiguous, "a peer did not serve a request"
                );
                self.suspect();
            }
            // If all peers belong to other cells, a retry would not help.
            if let (Some((address, found)), Some(wanted)) = (foreign, self.pool.cell())
                && !others
                && !progress.ambiguous
            {
                return Err(Error::WrongCell { address, found, wanted });
            }
            let wait = asked_for.unwrap_or_default().max(jitter(backoff.pause()));
            sleep_until(request.deadline.min(Instant::now() + wait)).await;
        }
    }

    /// Sends a write with the caller's ID, or else a generated ID. Also returns the response body.
    pub(crate) async fn write_with_response(
        &self,
        call: &Call,
        scope: RowScope<'_>,
        given: Option<&TxId>,
        deadline: Instant,
    ) -> Result<(Written, Bytes), Error> {
        let mut backoff = BACKOFF;
        loop {
            let id = given.map_or_else(|| draw_tx_id(scope), |id| Ok(id.clone()))?;
            let call = call.clone().header("transaction-id", &id);
            let request = RoutedRequest {
                call,
                scope,
                write: Some(id.clone()),
                repeated: given.is_some(),
                is_app_call: false,
                deadline,
            };
            let again = Instant::now() + jitter(backoff.pause());
            let response = self.run(&request).await?;
            match written(&response, id) {
                // The cohorts aborted this attempt, so the generated ID cannot be reused. No other
                // client knows that ID, so it is safe to retry with a new one.
                Err(Error::Aborted { .. }) if given.is_none() && again < deadline => sleep_until(again).await,
                settled => return settled.map(|written| (written, response.body)),
            }
        }
    }

    fn weigh(
        &self,
        request: &RoutedRequest<'_>,
        address: &str,
        response: Result<HttpResponse, Fault>,
        progress: &mut Progress,
    ) -> Weighed {
        match response {
            Ok(response) => {
                self.saw(&response);
                let verdict = if request.is_app_call { response.app_verdict() } else { response.verdict() };
                match verdict {
                    Verdict::Settled => Weighed::Done(response),
                    Verdict::Final => Weighed::Final(response),
                    Verdict::NotDone(pause) => {
                        progress.last = format!("{address}: {}", response.refused());
                        Weighed::Again(pause)
                    }
                    Verdict::Ambiguous => {
                        progress.ambiguous = true;
                        progress.last = format!("{address}: {}", response.refused());
                        Weighed::Again(None)
                    }
                }
            }
            Err(Fault::NotSent(why) | Fault::Unauthenticated(why, _)) => {
                progress.last = why;
                Weighed::Again(None)
            }
            Err(Fault::Foreign(cell)) => {
                progress.last = format!("{address} belongs to cell {cell}");
                Weighed::Foreign(cell)
            }
            Err(Fault::Ambiguous(why)) => {
                progress.ambiguous = true;
                progress.last = why;
                Weighed::Again(None)
            }
        }
    }

    /// Queries the outcome of a write whose retry was rejected. If the write is undecided, the
    /// query aborts it, making the rejection final.
    async fn settle(
        &self,
        request: &RoutedRequest<'_>,
        refusal: HttpResponse,
        progress: Progress,
    ) -> Result<HttpResponse, Error> {
        let Some(id) = &request.write else { return Ok(refusal) };
        if request.is_app_call {
            return Err(self.give_up(request, progress));
        }
        // Restrict the query to this cell. A different cell would record the transaction as
        // aborted, even if it committed in this cell.
        let call = self.pool.in_cell(Call::new(Method::GET, "/tx-status").header("transaction-id", id));
        let ask = RoutedRequest::question(call, request.scope, request.deadline);
        match Box::pin(self.run(&ask)).await {
            Ok(response) if response.status == 200 => Ok(response),
            Ok(response) if response.refused().kind == "transaction-aborted" => Ok(refusal),
            Ok(_) | Err(_) => Err(self.give_up(request, progress)),
        }
    }

    fn give_up(&self, request: &RoutedRequest<'_>, progress: Progress) -> Error {
        let waited = progress.begun.elapsed();
        match &request.write {
            Some(id) if progress.ambiguous => {
                Error::Unknown { cell: None, id: id.clone(), waited, last: progress.last }
            }
            _ => Error::Unavailable { tried: progress.tried, waited, last: progress.last },
        }
    }
}

enum Weighed {
    Done(HttpResponse),
    Final(HttpResponse),
    Again(Option<Duration>),
    Foreign(CellId),
}

/// Converts a failure response to an error.
pub(crate) fn error_of(response: &HttpResponse, write: Option<&TxId>) -> Error {
    let refused: Refused = response.refused();
    match (refused.kind.as_str(), write) {
        ("stale", _) => match response.clock("value-txclock") {
            Some(latest) => Error::Stale { latest },
            None => Error::Refused(refused),
        },
        ("collision", _) => Error::Collision(refused),
        ("change-refused", _) => Error::ChangeRefused(refused),
        ("transaction-aborted", Some(id)) => Error::Aborted { id: id.clone() },
        ("history-gone", _) => Error::HistoryGone(refused),
        _ => Error::Refused(refused),
    }
}
