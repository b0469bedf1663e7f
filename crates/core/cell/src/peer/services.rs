//! Answers the requests of other peers.

use crate::peer::follower_reads::{GROUPS_MAX, WITHIN};
use crate::peer::reclaims::Progress;
use crate::peer::server::Services;
use crate::peer::state::PeerState;
use crate::rules::wire::{self, AskReclaim, RowCall, RowRequest, RowResponse, fail, failure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use skein_api::status::PeerReclaim;
use skein_cohort::RequestError;
use skein_model::{HostId, RaftGroupId};
use skein_raft::ReplicaAddr;
use skein_storage::blocking;
use skein_transport::{Chunks, Failure, Mark, PeerInfo};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Answers as long as the peer's state exists.
pub(crate) struct PeerServices(pub(crate) Weak<PeerState>);

impl PeerServices {
    fn peer(&self) -> Result<Arc<PeerState>, Failure> {
        self.0.upgrade().ok_or_else(|| fail(failure::NOT_READY, "the peer is stopping"))
    }
}

fn no_replica(group: RaftGroupId) -> Failure {
    fail(failure::REFUSED, format!("this host has no replica of group {group}"))
}

/// Answers up to this size are sent without a reservation of memory.
const SMALL_ANSWER_BYTES: usize = 4 << 10;

fn no_room() -> RequestError {
    RequestError::overloaded("active requests use all the memory that they may".into())
}

fn encode(answer: &Result<RowResponse, RequestError>) -> Result<Bytes, Failure> {
    wire::encode(answer).map_err(|e| fail(failure::REFUSED, e))
}

/// A failure that is known at once.
fn at_once(answer: Failure) -> BoxFuture<'static, Result<Bytes, Failure>> {
    Box::pin(std::future::ready(Err(answer)))
}

/// The answer of a part that starts after the cell, if it runs.
fn passed_on(answer: Option<BoxFuture<'static, Bytes>>) -> BoxFuture<'static, Result<Bytes, Failure>> {
    match answer {
        Some(answer) => Box::pin(async move { Ok(answer.await) }),
        None => at_once(fail(failure::NOT_READY, "its HTTP server does not run")),
    }
}

impl Services for PeerServices {
    fn admit(&self, other: &PeerInfo) -> Result<(), String> {
        let Some(peer) = self.0.upgrade() else { return Err("the peer is stopping".into()) };
        let identity = other.identity;
        peer.catalog.admit(identity.host, identity.store, other.key, other.catalog)
    }

    fn catalog_version(&self) -> u64 {
        self.0.upgrade().map_or(0, |peer| peer.catalog_state().version)
    }

    fn lacks(&self, by: HostId, mark: Mark) {
        if let Some(peer) = self.0.upgrade() {
            peer.handle_missing_mark(by, mark);
        }
    }

    fn up(&self, host: HostId) {
        let Some(peer) = self.0.upgrade() else { return };
        for (_, cohort) in peer.groups.all() {
            cohort.peer_up(host);
        }
        peer.catalog.group().peer_up(host);
    }

    fn group_message(&self, group: RaftGroupId, from: ReplicaAddr, body: Bytes) {
        // The sender notices by itself that it gets no answer.
        let Some(peer) = self.0.upgrade() else { return };
        if group == RaftGroupId::CATALOG {
            peer.catalog.group().handle_message(from, body);
        } else if let Some(cohort) = peer.groups.get(group) {
            cohort.handle_message(from, body);
        }
    }

    fn group(
        &self,
        group: RaftGroupId,
        from: ReplicaAddr,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = match self.peer() {
            Ok(peer) => peer,
            Err(failure) => return at_once(failure),
        };
        Box::pin(async move {
            let answer = match peer.groups.get(group) {
                _ if group == RaftGroupId::CATALOG => peer.catalog.handle_request(from, body).await,
                Some(cohort) => cohort.handle_request(from, body).await,
                None => return Err(no_replica(group)),
            };
            answer.map_err(|error| fail(failure::REFUSED, error))
        })
    }

    fn group_stream(&self, group: RaftGroupId, from: ReplicaAddr, body: Bytes) -> Chunks<Failure> {
        let chunks = self.peer().and_then(|peer| match peer.groups.get(group) {
            _ if group == RaftGroupId::CATALOG => Ok(peer.catalog.handle_fetch(from, body)),
            Some(cohort) => Ok(cohort.handle_fetch(from, body)),
            None => Err(no_replica(group)),
        });
        match chunks {
            Ok(chunks) => chunks.map(|chunk| chunk.map_err(|error| fail(failure::REFUSED, error))).boxed(),
            Err(failure) => futures_util::stream::iter([Err(failure)]).boxed(),
        }
    }

    fn rows(&self, body: Bytes, deadline: Instant) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = match self.peer() {
            Ok(peer) => peer,
            Err(failure) => return at_once(failure),
        };
        Box::pin(async move {
            let memory = &peer.options.memory;
            // Reserved until the answer is sent, as for a client's request.
            let permit = memory.try_reserve(body.len());
            let ask: RowCall =
                wire::decode("request about rows", &body).map_err(|e| fail(failure::REFUSED, e))?;
            drop(body);
            let (begins, reads) = (
                ask.request.begins(),
                matches!(ask.request, RowRequest::Read { .. } | RowRequest::ReadInMemory { .. }),
            );
            let answer = match permit {
                None if begins => Err(no_room()),
                _ => peer.router.answer(ask, deadline).await,
            };
            let answer = encode(&answer)?;
            if answer.len() <= SMALL_ANSWER_BYTES {
                return Ok(answer);
            }
            match memory.try_reserve_for_answer(answer.len()) {
                Some(permit) => Ok(permit.hold(answer)),
                None if reads => encode(&Err(no_room())),
                // The peer that runs the scan has reserved memory for it.
                None => Ok(answer),
            }
        })
    }

    fn catalog(
        &self,
        from: HostId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = match self.peer() {
            Ok(peer) => peer,
            Err(failure) => return at_once(failure),
        };
        Box::pin(async move { Ok(peer.catalog.answer(from, body, deadline).await) })
    }

    fn closed(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = match self.peer() {
            Ok(peer) => peer,
            Err(failure) => return at_once(failure),
        };
        Box::pin(async move { peer.closed_times(body).await })
    }

    fn reclaim(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>> {
        Box::pin(std::future::ready(self.peer().and_then(|peer| peer.reclaim_response(body))))
    }

    fn server(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>> {
        passed_on(self.0.upgrade().and_then(|peer| peer.server.get().map(|answer| answer(body))))
    }

    fn apps(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>> {
        passed_on(self.0.upgrade().and_then(|peer| peer.apps.get().map(|answer| answer(body))))
    }

    fn recovery(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = self.peer();
        // A task of its own completes the step even if the connection breaks.
        let step =
            tokio::spawn(
                async move { peer?.recovery_step(body).await.map_err(|e| fail(failure::REFUSED, e)) },
            );
        Box::pin(async move { step.await.map_err(|e| fail(failure::NOT_READY, e))? })
    }

    fn status(&self) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let peer = match self.peer() {
            Ok(peer) => peer,
            Err(failure) => return at_once(failure),
        };
        Box::pin(async move { wire::encode(&peer.own_report()).map_err(|e| fail(failure::REFUSED, e)) })
    }
}

impl PeerState {
    /// Handles a mark that another peer knows and this directory lacks. Stops all replicas at once,
    /// and saves the reason in the background. Until that is durable, peers that know such a mark
    /// are refused.
    pub(crate) fn handle_missing_mark(&self, by: HostId, missing: Mark) {
        let why = format!("this peer's directory is an older copy: host {by} remembers later writes to it");
        if !self.marks.accuse(&why) {
            return;
        }
        tracing::error!("{why}; its replicas stop, and are rebuilt from the others");
        for (_, cohort) in self.groups.all() {
            cohort.distrust(&why);
        }
        self.catalog.group().distrust(&why);
        let cell = self.weak();
        tokio::spawn(async move {
            while let Some(peer) = cell.upgrade() {
                match peer.save_missing_mark(missing, &why).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(error, "cannot record that this is an older copy; retrying"),
                }
                drop(peer);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    async fn save_missing_mark(&self, missing: Mark, why: &str) -> Result<(), String> {
        let drives = self.drive_set.clone();
        let stored = blocking(move || drives.groups()).await.map_err(|error| error.to_string())?;
        let stored = stored.map_err(|error| error.to_string())?;
        let groups: Vec<RaftGroupId> = stored.into_iter().chain([RaftGroupId::CATALOG]).collect();
        self.marks.settle(missing, &groups, why, self.random_u64()).await.map_err(|error| error.to_string())
    }
}

impl PeerState {
    /// Returns the closed time of each requested group that this peer leads.
    pub(crate) async fn closed_times(&self, body: Bytes) -> Result<Bytes, Failure> {
        let groups: Vec<RaftGroupId> =
            wire::decode("question for closed times", &body).map_err(|e| fail(failure::REFUSED, e))?;
        if GROUPS_MAX < groups.len() {
            return Err(fail(failure::REFUSED, format!("{} groups in one question", groups.len())));
        }
        let until = Instant::now() + WITHIN;
        let answers = groups.into_iter().map(|group| async move {
            let cohort = self.groups.get(group)?;
            let leading = cohort.leader().borrow().leading;
            if leading { cohort.close_time(until).await.ok() } else { None }
        });
        wire::encode(&join_all(answers).await).map_err(|e| fail(failure::REFUSED, e))
    }
}

impl PeerState {
    /// Answers a request about a table's deleted data.
    pub(crate) fn reclaim_response(&self, body: Bytes) -> Result<Bytes, Failure> {
        let ask = wire::decode("question about space", &body).map_err(|e| fail(failure::REFUSED, e))?;
        wire::encode(&self.reclaim_here(ask)).map_err(|e| fail(failure::REFUSED, e))
    }

    pub(crate) fn reclaim_here(&self, AskReclaim { table, begin }: AskReclaim) -> PeerReclaim {
        let replicas = self.groups.all();
        if begin {
            replicas.iter().for_each(|(group, _)| self.reclaims.ask(*group));
        }
        let mut sum = PeerReclaim::default();
        for (group, cohort) in replicas {
            let history = cohort.rows().history(table);
            let Progress { asked, running, freed, trouble } = self.reclaims.progress(group);
            sum.running |= running || asked.is_some();
            sum.freed_bytes += freed;
            sum.left_bytes += history.freed;
            sum.readable_bytes += history.kept;
            sum.superseded_until = sum.superseded_until.max(history.kept_until);
            sum.trouble = sum.trouble.or(trouble);
        }
        sum
    }
}
