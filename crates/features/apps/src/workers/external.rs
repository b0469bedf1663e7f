//! External workers, which fetch calls by HTTP long polling. Each open request acts as a worker for
//! a single call.

use super::{Pool, Worker, WorkerError, WorkerKind};
use crate::rules::protocol::{Call, Report, STOP, ToWorker};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Identifies an attempt in an external worker's requests.
pub type CallId = u128;

/// The outcome of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reported {
    /// The report was a request, and this JSON is the response.
    Response(Bytes),
    /// The report ended the attempt.
    Ended,
    /// The report is malformed, and the attempt has failed.
    Malformed(String),
    /// The attempt has finished, or never ran on this peer.
    Unknown,
}

/// Receives a report, with a channel for responding to the HTTP request that carried it.
type Inbox = oneshot::Sender<(Bytes, oneshot::Sender<ToWorker>)>;

/// The attempts that are waiting for a report, keyed by app and ID.
#[derive(Clone, Default)]
pub(crate) struct PendingAttempts(Arc<Mutex<Inboxes>>);

type Inboxes = BTreeMap<(Arc<str>, CallId), Inbox>;

impl PendingAttempts {
    /// Offers a worker to a pool, and waits for a call to be assigned to that worker.
    pub(crate) async fn offer(
        &self,
        pool: &Arc<Pool>,
        app: &str,
        id: CallId,
        within: Duration,
    ) -> Option<Call> {
        let (request, mut call) = oneshot::channel();
        let worker = ExternalWorker {
            pending_attempts: self.clone(),
            name: (app.into(), id),
            request: Some(request),
            has_begun: false,
        };
        pool.add(Box::new(worker), WorkerKind::External);
        let message = match timeout(within, &mut call).await {
            Ok(message) => message.ok(),
            Err(_) => {
                call.close();
                call.try_recv().ok()
            }
        };
        match message? {
            ToWorker::Call(call) => Some(call),
            ToWorker::Response(_) => None,
        }
    }

    /// Passes a report to its attempt, and waits for the response if one is expected.
    pub(crate) async fn report(&self, app: &str, id: CallId, json: Bytes) -> Reported {
        let Some(inbox) = locked(&self.0).remove(&(app.into(), id)) else { return Reported::Unknown };
        let is_question = Report::parse(&json).map(|report| report.is_question());
        let (request, response) = oneshot::channel();
        match (inbox.send((json, request)), is_question) {
            (Err(_), _) => Reported::Unknown,
            (Ok(()), Err(why)) => Reported::Malformed(why),
            (Ok(()), Ok(false)) => Reported::Ended,
            (Ok(()), Ok(true)) => match response.await {
                Ok(ToWorker::Response(json)) => Reported::Response(json),
                _ => Reported::Response(STOP),
            },
        }
    }
}

struct ExternalWorker {
    pending_attempts: PendingAttempts,
    name: (Arc<str>, CallId),
    /// The worker's open request.
    request: Option<oneshot::Sender<ToWorker>>,
    has_begun: bool,
}

impl Worker for ExternalWorker {
    fn exchange(&mut self, message: ToWorker) -> BoxFuture<'_, Result<Bytes, WorkerError>> {
        Box::pin(async move {
            let died = || WorkerError::Died("its connection was closed".to_owned());
            let (inbox, report) = oneshot::channel();
            locked(&self.pending_attempts.0).insert(self.name.clone(), inbox);
            let had_begun = std::mem::replace(&mut self.has_begun, true);
            if self.request.take().is_none_or(|request| request.send(message).is_err()) {
                return Err(if had_begun { died() } else { WorkerError::Gone });
            }
            let (report, request) = report.await.map_err(|_| died())?;
            self.request = Some(request);
            Ok(report)
        })
    }

    fn is_usable(&mut self) -> bool {
        !self.has_begun && self.request.as_ref().is_some_and(|request| !request.is_closed())
    }
}

impl Drop for ExternalWorker {
    fn drop(&mut self) {
        locked(&self.pending_attempts.0).remove(&self.name);
    }
}
