//! RPCs between app runtimes on different peers: forwarded calls, borrowed workers and statistics.

use super::calls::{Called, RoutedCall};
use super::stats::PeerFigures;
use super::{Apps, step_deadline};
use crate::rules::error::AppError;
use crate::rules::protocol::ToWorker;
use crate::workers::{Lease, Waiter, Worker, WorkerError};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skein_api::apps::LogLine;
use skein_cell::{CallError, Service};
use skein_model::{HostId, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a borrow request waits for a worker to become available.
const LEND_WITHIN: Duration = Duration::from_secs(1);
/// A borrowed worker is reclaimed after being unused for this long.
const LOAN_LASTS: Duration = Duration::from_secs(30);
/// The timeout for fetching a peer's statistics.
const FIGURES_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
enum PeerRequest {
    /// Forwards a call. The response is `Result<Called, AppError>`.
    Call(Box<RoutedCall>, Duration),
    /// Announces that a peer has external workers for an app.
    Announce(String, HostId),
    /// Borrows an external worker. The response is the ID of the loan, if any.
    Borrow(String),
    /// Sends a message to a borrowed worker. The response is `Result<Bytes, WorkerError>`.
    Exchange(u64, ToWorker, Duration),
    /// Returns a borrowed worker to the peer that lent it.
    Return(u64),
    /// Requests an app's statistics. The response is [`PeerFigures`].
    Figures(String),
    /// Requests an app's log after a timestamp. The response is a list of [`LogLine`].
    Log(String, u64),
}

/// The workers lent to other peers, each with the time it was last used.
#[derive(Default)]
pub(super) struct BorrowedWorkers(Mutex<BTreeMap<u64, (Lease, Instant)>>);

impl BorrowedWorkers {
    /// Reclaims workers that their borrowers have abandoned.
    pub(super) fn tidy(&self) {
        locked(&self.0).retain(|_, (_, used)| used.elapsed() < LOAN_LASTS);
    }
}

fn encode(message: &impl Serialize) -> Bytes {
    // Writing to memory cannot fail.
    postcard::to_vec(message).unwrap_or_default().into()
}

/// Handles a request from another peer. An empty response means that nothing was done.
pub(super) async fn answer(apps: Option<Apps>, request: Bytes) -> Bytes {
    let (Some(apps), Ok(request)) = (apps, postcard::from_bytes(&request)) else { return Bytes::new() };
    if *apps.0.stopping.borrow() {
        return Bytes::new();
    }
    let borrowed_workers = &apps.0.borrowed_workers.0;
    let lend = |id, lease| locked(borrowed_workers).insert(id, (lease, Instant::now()));
    match request {
        PeerRequest::Call(call, within) => encode(&apps.call_forwarded(*call, Instant::now() + within).await),
        PeerRequest::Announce(app, host) => {
            apps.announced(app, host);
            Bytes::new()
        }
        PeerRequest::Borrow(app) => {
            let lease = timeout(LEND_WITHIN, apps.pool(&app, None).take(Waiter::Peer))
                .await
                .ok()
                .and_then(Result::ok);
            let id = apps.0.cell.random_u64();
            encode(&lease.map(|lease| lend(id, lease)).map(|_| id))
        }
        PeerRequest::Exchange(id, message, within) => {
            let Some((mut lease, _)) = locked(borrowed_workers).remove(&id) else { return Bytes::new() };
            let report = timeout(within, lease.exchange(message)).await;
            lend(id, lease);
            encode(&report.unwrap_or_else(|_| Err(WorkerError::Died("it did not respond".to_owned()))))
        }
        PeerRequest::Return(id) => {
            let lease = locked(borrowed_workers).remove(&id);
            drop(lease);
            Bytes::new()
        }
        PeerRequest::Figures(app) => encode(&apps.own_figures(&app)),
        PeerRequest::Log(app, after) => encode(&apps.0.stats.lines(&app, after)),
    }
}

impl Apps {
    /// Sends a request to a peer and decodes the response. The error indicates whether the request
    /// may have been executed.
    async fn ask<T: DeserializeOwned>(
        &self,
        host: HostId,
        request: &PeerRequest,
        deadline: Instant,
    ) -> Result<T, bool> {
        let answer = match host == self.0.cell.host() {
            true => Ok(boxed_answer(self.clone(), encode(request)).await),
            false => self.0.cell.ask(Service::Apps, host, encode(request), deadline).await,
        };
        match answer {
            Ok(answer) => postcard::from_bytes(&answer).map_err(|_| !answer.is_empty()),
            Err(error) => Err(!matches!(error, CallError::NotSent { .. })),
        }
    }

    /// Sends a request and ignores the response.
    fn tell(&self, host: HostId, request: PeerRequest) {
        let apps = self.clone();
        self.spawn(Box::pin(async move {
            drop(apps.0.cell.ask(Service::Apps, host, encode(&request), step_deadline()).await)
        }));
    }

    /// Forwards a call to a leader. The outer error indicates whether the call may have run.
    pub(super) async fn forward(
        &self,
        leader: HostId,
        call: RoutedCall,
        deadline: Instant,
    ) -> Result<Result<Called, AppError>, bool> {
        // Give the leader a shorter timeout, so that its response, even an error, can arrive before
        // this peer's deadline.
        let within = deadline.saturating_duration_since(Instant::now()) / 16 * 15;
        self.ask(leader, &PeerRequest::Call(Box::new(call), within), deadline).await
    }

    /// Notifies the other peers that this peer has external workers for an app.
    pub(super) fn announce(&self, app: &str) {
        let me = self.0.cell.host();
        for host in self.state().members.keys().filter(|host| **host != me) {
            self.tell(*host, PeerRequest::Announce(app.to_owned(), me));
        }
    }

    pub(super) async fn borrow(&self, host: HostId, app: &str) -> Option<Box<dyn Worker>> {
        let loan: Option<u64> =
            self.ask(host, &PeerRequest::Borrow(app.to_owned()), step_deadline()).await.ok()?;
        let within = Duration::from_secs(
            self.known_app(app).map_or(0, |it| it.version.manifest.limits.worker_seconds.into()),
        );
        Some(Box::new(BorrowedWorker { apps: self.clone(), host, loan: loan?, within, has_begun: false }))
    }

    /// Sends a request to all peers of the cell. Yields `None` for peers that do not respond.
    async fn ask_all<T: DeserializeOwned>(&self, request: PeerRequest) -> Vec<(HostId, Option<T>)> {
        let (request, deadline) = (&request, Instant::now() + FIGURES_WITHIN);
        let hosts: Vec<HostId> = self.state().members.keys().copied().collect();
        join_all(
            hosts.into_iter().map(|host| async move { (host, self.ask(host, request, deadline).await.ok()) }),
        )
        .await
    }

    pub(super) async fn all_figures(&self, app: &str) -> Vec<(HostId, Option<PeerFigures>)> {
        self.ask_all(PeerRequest::Figures(app.to_owned())).await
    }

    /// The lines that an app has logged after a timestamp, from all peers that respond. Each peer
    /// keeps the latest 1,000 lines.
    pub fn log<'a>(&'a self, app: &'a str, after: u64) -> BoxFuture<'a, Result<Vec<LogLine>, AppError>> {
        Box::pin(async move {
            self.app(app, step_deadline()).await?;
            let answers = self.ask_all::<Vec<LogLine>>(PeerRequest::Log(app.to_owned(), after)).await;
            let mut lines: Vec<LogLine> =
                answers.into_iter().filter_map(|(_, lines)| lines).flatten().collect();
            lines.sort_by_key(|line| line.time);
            Ok(lines)
        })
    }
}

fn boxed_answer(apps: Apps, request: Bytes) -> BoxFuture<'static, Bytes> {
    Box::pin(answer(Some(apps), request))
}

/// An external worker that is long-polling another peer.
struct BorrowedWorker {
    apps: Apps,
    host: HostId,
    loan: u64,
    within: Duration,
    has_begun: bool,
}

impl Worker for BorrowedWorker {
    fn exchange(&mut self, message: ToWorker) -> BoxFuture<'_, Result<Bytes, WorkerError>> {
        Box::pin(async move {
            let had_begun = std::mem::replace(&mut self.has_begun, true);
            let request = PeerRequest::Exchange(self.loan, message, self.within);
            match self.apps.ask(self.host, &request, Instant::now() + self.within + LEND_WITHIN).await {
                Ok(report) => report,
                Err(false) if !had_begun => Err(WorkerError::Gone),
                Err(_) => {
                    Err(WorkerError::Died(format!("the worker's peer {} is not responding", self.host)))
                }
            }
        })
    }

    fn is_usable(&mut self) -> bool {
        !self.has_begun
    }
}

impl Drop for BorrowedWorker {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            self.apps.tell(self.host, PeerRequest::Return(self.loan));
        }
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(
    golden_app_messages,
    skein_model::CellVersion::FIRST,
    PeerRequest,
    Result<Called, AppError>,
    WorkerError,
    PeerFigures,
    LogLine
);
