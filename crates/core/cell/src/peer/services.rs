//! RPC handlers for the cell's built-in peer services.

use crate::peer::follower_reads::{GROUPS_MAX, WITHIN};
use crate::peer::forwarded::ForwardedRequests;
use crate::peer::reclaims::Progress;
use crate::peer::registry::{PeerRequest, PeerResponse};
use crate::peer::state::PeerState;
use crate::rules::wire::{self, AskReclaim, RowCall, Service, fail, failure};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde::Serialize;
use skein_api::status::PeerReclaim;
use skein_model::version::next;
use skein_model::{HostId, RaftGroupId};
use skein_storage::blocking;
use skein_transport::{Failure, Mark};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) fn refused(why: impl ToString) -> Failure {
    fail(failure::REFUSED, why.to_string())
}

pub(super) fn stopping() -> Failure {
    fail(failure::NOT_READY, "the peer is stopping")
}

/// How long a replica may take to apply its outstanding entries and still count as ready to lead.
/// This bounds the delay that a transfer to the preferred leader causes for requests.
const APPLIES_WITHIN: Duration = Duration::from_millis(500);

fn encode(answer: &impl Serialize) -> Result<Bytes, Failure> {
    wire::encode(answer).map_err(refused)
}

impl PeerState {
    fn register(
        &self,
        service: Service,
        handler: impl Fn(Arc<PeerState>, PeerRequest) -> PeerResponse + Send + Sync + 'static,
    ) {
        let peer = self.weak();
        let handler = move |request| match peer.upgrade() {
            Some(peer) => handler(peer, request),
            None => Box::pin(std::future::ready(Err(stopping()))),
        };
        self.services.register(service, Box::new(handler));
    }

    /// Registers the cell's built-in services.
    pub(crate) fn register_services(&self) {
        let forwarded = Arc::new(ForwardedRequests::new(&self.options.memory, 2 * self.options.queue_max));
        self.register(Service::Rows, move |peer, request| Box::pin(peer.rows(forwarded.clone(), request)));
        self.register(Service::Catalog, |peer, PeerRequest { from, body, deadline }| {
            Box::pin(async move { Ok(peer.catalog.answer(from, body, deadline).await) })
        });
        self.register(Service::Status, |peer, _| Box::pin(async move { encode(&peer.own_report()) }));
        self.register(Service::Closed, |peer, request| {
            Box::pin(async move { peer.closed_times(request.body).await })
        });
        self.register(Service::Reclaim, |peer, request| {
            let ask = wire::decode("space reclamation request", &request.body).map_err(refused);
            Box::pin(async move { encode(&peer.reclaim_here(ask?)) })
        });
        self.register(Service::Scrub, |peer, request| {
            let ask = wire::decode("scrub request", &request.body).map_err(refused);
            Box::pin(async move { encode(&peer.erasing.request(ask?)) })
        });
        self.register(Service::ReadyToLead, |peer, request| {
            let ask = wire::decode("leadership request", &request.body).map_err(refused);
            Box::pin(async move { encode(&peer.is_ready_to_lead(ask?).await) })
        });
        self.register(Service::Recovery, |peer, request| {
            // A separate task completes the step even if the connection breaks.
            let step =
                tokio::spawn(async move { peer.recovery_step(request.body).await.map_err(refused) }.boxed());
            Box::pin(async move { step.await.map_err(|error| fail(failure::NOT_READY, error))? })
        });
    }

    async fn rows(
        self: Arc<Self>,
        forwarded: Arc<ForwardedRequests>,
        PeerRequest { body, deadline, .. }: PeerRequest,
    ) -> Result<Bytes, Failure> {
        let (bytes, body) = (body.len(), next::unwrap(&self.client.versions, body));
        let call: RowCall = wire::decode("row request", &body).map_err(refused)?;
        drop(body);
        forwarded.answer(&self.router, call, bytes, deadline).await.map_err(refused)
    }

    /// Whether this peer is willing to lead, and its replica will soon have applied this many
    /// entries. A new leader serves no requests until it has applied its whole log.
    async fn is_ready_to_lead(&self, (group, committed_end): (RaftGroupId, u64)) -> bool {
        let Some(cohort) = self.groups.get(group) else { return false };
        let until = Instant::now() + APPLIES_WITHIN;
        while cohort.status().applied_end < committed_end && Instant::now() < until {
            tokio::time::sleep(APPLIES_WITHIN / 25).await;
        }
        committed_end <= cohort.status().applied_end && !self.leads_nothing()
    }

    /// Handles a rollback, detected because another peer knows a mark that is missing from this
    /// directory. Stops all replicas immediately, and persists the reason in the background. Until
    /// the reason is durable, connections from peers that know a missing mark are rejected.
    pub(crate) fn handle_missing_mark(&self, by: HostId, missing: Mark) {
        let why =
            format!("this peer's directory is an older copy: host {by} has a record of later writes to it");
        if !self.marks.accuse(&why) {
            return;
        }
        tracing::error!("{why}; this peer's replicas will stop and be rebuilt from the other peers");
        for (_, cohort) in self.groups.all() {
            cohort.distrust(&why);
        }
        self.catalog.group().distrust(&why);
        let cell = self.weak();
        tokio::spawn(
            async move {
                while let Some(peer) = cell.upgrade() {
                    match peer.save_missing_mark(missing, &why).await {
                        Ok(()) => return,
                        Err(error) => tracing::warn!(
                            error,
                            "cannot record that the data directory is an \
                         older copy; retrying"
                        ),
                    }
                    drop(peer);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            .boxed(),
        );
    }

    async fn save_missing_mark(&self, missing: Mark, why: &str) -> Result<(), String> {
        let drives = self.drive_set.clone();
        let stored = blocking(move || drives.groups()).await.map_err(|error| error.to_string())?;
        let stored = stored.map_err(|error| error.to_string())?;
        let groups: Vec<RaftGroupId> = stored.into_iter().chain([RaftGroupId::CATALOG]).collect();
        self.marks.settle(missing, &groups, why, self.random_u64()).await.map_err(|error| error.to_string())
    }

    /// Returns the closed timestamp of each requested group that this peer leads.
    pub(crate) async fn closed_times(&self, body: Bytes) -> Result<Bytes, Failure> {
        // An ID takes at most ten bytes. Truncate longer lists to limit the memory used for
        // decoding.
        let body = body.slice(..body.len().min(10 * (GROUPS_MAX + 2)));
        let groups: Vec<RaftGroupId> = wire::decode("closed timestamp request", &body).map_err(refused)?;
        if GROUPS_MAX < groups.len() {
            return Err(fail(failure::REFUSED, format!("too many groups in one request: {}", groups.len())));
        }
        let until = Instant::now() + WITHIN;
        let answers = groups.into_iter().map(|group| async move {
            let cohort = self.groups.get(group)?;
            let leading = cohort.leader().borrow().leading;
            if leading { cohort.close_time(until).await.ok() } else { None }
        });
        encode(&join_all(answers).await)
    }

    pub(crate) fn reclaim_here(&self, AskReclaim { table, begin }: AskReclaim) -> PeerReclaim {
        let replicas = self.groups.all();
        if begin {
            replicas.iter().for_each(|(group, _)| self.reclaims.ask(*group));
        }
        let mut sum = PeerReclaim { readable_bytes: Some(0), ..PeerReclaim::default() };
        for (group, cohort) in replicas {
            let history = cohort.rows().history(table);
            let Progress { asked, running, freed, trouble } = self.reclaims.progress(group);
            sum.running |= running || asked.is_some();
            sum.freed_bytes += freed;
            sum.left_bytes += history.freed;
            sum.readable_bytes = [sum.readable_bytes, history.kept].into_iter().sum();
            sum.superseded_until = sum.superseded_until.max(history.kept_until);
            sum.trouble = sum.trouble.or(trouble);
        }
        sum
    }
}
