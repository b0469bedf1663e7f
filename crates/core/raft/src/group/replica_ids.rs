//! Replica IDs and the protocol for deleting a replica safely.
//!
//! Raft nodes are identified by replica ID, not by store. A replica that is deleted and recreated
//! has lost its vote and log, so it gets a new ID. A leader therefore queries a replica's ID before
//! adding it as a member. The leader also re-queries unresponsive members, and replaces a defunct
//! ID in the same way as a host that has moved.
//!
//! A replica is deleted only after the leader confirms that it is not a member, and it must not
//! become a member afterwards. The replica therefore retires first: it reports that it is leaving,
//! which stops leaders from adding it. It then asks the leader for permission. The leader agrees
//! only if it has no ID query in flight, no membership change is in progress, a quorum confirms its
//! leadership *after* these checks, and none of its memberships contains the ID. Any later leader
//! will query the replica and find that it is leaving. An earlier leader that is unaware of its
//! successor cannot commit anything.
//!
//! A replica that has lost acknowledged entries stops, but remains a member. It is deleted once the
//! leader confirms that all committed entries are stored on a majority, not counting that replica.
//! The leader then replaces it like any other member whose replica no longer exists.

use super::{Group, GroupError, RaftGroupStatus};
use crate::lineage::Lineage;
use crate::machine::Machine;
use crate::peers::{PeerError, Peers, ReplicaAddr};
use crate::shell::rpc::{Endpoints, Presence, RebuildResponse, Request, decode_may_end};
use bytes::Bytes;
use skein_model::{HostId, RaftGroupId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The other replicas' responses to a rebuild request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RebuildAdvice {
    /// The lineage of the committed entries, if the leader confirms that they are all stored on a
    /// majority, not counting the requesting replica. That replica may be deleted unless its own
    /// lineage conflicts with this one.
    pub confirmed: Option<Lineage>,
    /// The hosts that did not respond, or whose replica is not open.
    pub absent: BTreeSet<HostId>,
    /// The hosts whose replicas have stopped as well.
    pub stopped: BTreeSet<HostId>,
}

/// The replica IDs that should be members.
pub(super) struct Chosen<'a> {
    /// The ID of each replica in the target that exists, or is assumed to exist.
    pub(super) replica_ids: BTreeMap<u64, ReplicaAddr>,
    /// The remaining target replicas, each with the reason why its ID is not yet known.
    pub(super) unknown: Vec<(ReplicaAddr, String)>,
    /// While this guard is held, the leader does not permit any replica to be deleted.
    _asking: Asking<'a>,
}

/// Counts the requests in progress.
struct Asking<'a>(&'a AtomicUsize);

impl<'a> Asking<'a> {
    fn begin(count: &'a AtomicUsize) -> Asking<'a> {
        count.fetch_add(1, Ordering::SeqCst);
        Asking(count)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl<M: Machine> Group<M> {
    /// Sets whether this replica is about to be deleted. A retiring replica cannot be added as a
    /// member, but an existing membership is unaffected.
    pub fn retire(&self, on: bool) {
        self.inner.retiring.store(on, Ordering::SeqCst);
    }

    /// The response to a request for this replica's ID.
    pub(super) fn presence(&self) -> Presence {
        Presence { replica_id: self.inner.replica_id.0, stays: !self.inner.retiring.load(Ordering::SeqCst) }
    }

    /// Finds the replica IDs for the target. A member that responds keeps its ID; every other
    /// replica is asked for its current one.
    pub(super) async fn choose(
        &self,
        wanted: &BTreeSet<ReplicaAddr>,
        status: &RaftGroupStatus,
    ) -> Chosen<'_> {
        let inner = &*self.inner;
        // Block replica deletions before sending the first request, because a response becomes
        // invalid if its sender is permitted to be deleted.
        let asking = Asking::begin(&inner.asking);
        let election_timeout = inner.timing.lease;
        let known = |replica: &ReplicaAddr| -> Vec<ReplicaId> {
            let there = status.members.iter().filter(|member| member.replica == *replica);
            there.map(|member| member.replica_id).collect()
        };
        let is_responsive = |replica_id: ReplicaId| {
            let member = status.members.iter().find(|member| member.replica_id == replica_id);
            member.is_some_and(|member| member.silent.is_some_and(|silent| silent < election_timeout))
        };
        let asks = wanted.iter().map(|replica| async {
            let known = known(replica);
            let alone = if let [replica_id] = known[..] { Some(replica_id) } else { None };
            if *replica == inner.me {
                return (*replica, Ok(inner.replica_id));
            }
            if let Some(replica_id) = alone.filter(|replica_id| is_responsive(*replica_id)) {
                return (*replica, Ok(replica_id));
            }
            let replica_id = match self.who(*replica).await {
                Ok(Presence { replica_id, stays }) if stays || known.contains(&ReplicaId(replica_id)) => {
                    Ok(ReplicaId(replica_id))
                }
                Ok(_) => Err(format!("{} to delete its retired replica", replica.host)),
                // Keep an unreachable member's current ID, because its replica may still exist.
                Err(error) => alone.ok_or_else(|| match error {
                    PeerError::Refused(why) => format!("{} to start its replica ({why})", replica.host),
                    error => format!("{}, which {error}", replica.host),
                }),
            };
            (*replica, replica_id)
        });
        let mut chosen = Chosen { replica_ids: BTreeMap::new(), unknown: Vec::new(), _asking: asking };
        for (replica, replica_id) in futures_util::future::join_all(asks).await {
            match replica_id {
                Ok(replica_id) => {
                    chosen.replica_ids.insert(replica_id.0, replica);
                }
                Err(why) => chosen.unknown.push((replica, why)),
            }
        }
        chosen
    }

    async fn who(&self, replica: ReplicaAddr) -> Result<Presence, PeerError> {
        let inner = &*self.inner;
        let deadline = Instant::now() + inner.timing.lease;
        let response =
            ask(&inner.peers, inner.group, inner.replica_id, replica, Request::Who, deadline).await?;
        Presence::decode(response).map_err(|error| PeerError::Refused(error.to_string()))
    }

    /// The response to a replica that has lost entries it had acknowledged.
    pub(super) async fn may_rebuild(&self, replica_id: ReplicaId) -> RebuildResponse {
        let engine = &self.inner.engine;
        if self.failure().is_some() {
            return RebuildResponse::Stopped;
        }
        let leads = self.inner.role.borrow().leading && self.read_barrier().await.is_ok();
        match leads && engine.look(|core| core.needs_not(replica_id.0)) {
            true => RebuildResponse::Yes(engine.look(|core| core.lineage())),
            false => RebuildResponse::NotNow,
        }
    }

    /// Returns the lineage of the committed entries if this leader permits the retired replica to
    /// be deleted.
    pub(super) async fn may_remove(
        &self,
        from: ReplicaAddr,
        replica_id: ReplicaId,
    ) -> Result<Option<Lineage>, GroupError> {
        let inner = &*self.inner;
        let role = *inner.role.borrow();
        if !role.leading {
            return Err(GroupError::NotLeader { leader: role.leader });
        }
        // Deny deletion during a membership change or an ID query. The replica may have responded
        // before it retired, and may be about to be added.
        if self.status().changing || 0 < inner.asking.load(Ordering::SeqCst) {
            return Ok(None);
        }
        self.read_barrier().await?;
        let is_member = inner.engine.look(|core| {
            let members = [core.effective(), core.committed_members()];
            members.iter().any(|members| members.membership.get(replica_id.0).is_some())
        });
        if is_member {
            tracing::debug!(group = %inner.group, host = %from.host, %replica_id, "a current member asked whether it may be deleted");
        }
        Ok((!is_member).then(|| inner.engine.look(|core| core.lineage())))
    }
}

/// Sends a request to the current replica at a store, whatever its ID.
async fn ask(
    peers: &Arc<dyn Peers>,
    group: RaftGroupId,
    from: ReplicaId,
    to: ReplicaAddr,
    request: Request,
    deadline: Instant,
) -> Result<Bytes, PeerError> {
    let request = request.encode(Endpoints { from: from.0, to: 0 });
    let response = timeout_at(deadline, peers.call(to, group, request, deadline)).await;
    response.unwrap_or_else(|_| Err(PeerError::NoResponse("no response arrived in time".into())))
}

/// Asks these replicas of a group whether a retired replica may be deleted. Only the leader can
/// agree. The retired replica does not change.
///
/// If the leader agrees, returns the lineage of the committed entries. A replica with a conflicting
/// lineage has writes that the group lacks, and must be kept. Each replica has `election_timeout`
/// to respond. Returns `None` if the leader refuses or cannot be reached.
pub async fn may_remove(
    peers: &Arc<dyn Peers>,
    group: RaftGroupId,
    replica_id: ReplicaId,
    others: &BTreeSet<ReplicaAddr>,
    election_timeout: Duration,
) -> Option<Lineage> {
    for to in others {
        let deadline = Instant::now() + election_timeout;
        if let Ok(response) = ask(peers, group, replica_id, *to, Request::MayEnd, deadline).await
            && let Ok(may) = decode_may_end(response)
        {
            return may;
        }
    }
    None
}

/// Asks these replicas of a group whether a replica that has lost acknowledged entries may be
/// deleted and created again.
pub async fn ask_to_rebuild(
    peers: &Arc<dyn Peers>,
    group: RaftGroupId,
    replica_id: ReplicaId,
    others: &BTreeSet<ReplicaAddr>,
    election_timeout: Duration,
) -> RebuildAdvice {
    let deadline = Instant::now() + election_timeout;
    let asks = others.iter().map(|to| async {
        (to.host, ask(peers, group, replica_id, *to, Request::MayRebuild, deadline).await)
    });
    let mut advice = RebuildAdvice::default();
    for (host, response) in futures_util::future::join_all(asks).await {
        match response.ok().and_then(|response| RebuildResponse::decode(response).ok()) {
            Some(RebuildResponse::Yes(lineage)) => advice.confirmed = Some(lineage),
            Some(RebuildResponse::Stopped) => _ = advice.stopped.insert(host),
            Some(RebuildResponse::NotNow) => {}
            None => _ = advice.absent.insert(host),
        }
    }
    advice
}
