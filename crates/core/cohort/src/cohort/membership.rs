//! Raft group membership, leadership and message handling.

use super::Cohort;
use crate::rules::error::RequestError;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use skein_model::{HostId, ReplicaId, StoreId};
use skein_raft::{
    CommitWait, GroupError, PeerError, RaftGroupStatus, Reconcile, ReplicaAddr, ReplicaSummary, Role,
};
use std::collections::BTreeSet;
use tokio::sync::watch;

impl Cohort {
    /// The ID of this replica.
    pub fn replica_id(&self) -> ReplicaId {
        self.inner.group.replica_id()
    }

    /// Sets whether this replica is about to be deleted; see [`skein_raft::Group::retire`]. A
    /// replica must retire before it calls [`skein_raft::may_remove`] to ask the leader for
    /// permission to be deleted.
    pub fn retire(&self, on: bool) {
        self.inner.group.retire(on);
    }

    /// Bootstraps the cohort with these members; see [`skein_raft::Group::initialise`]. May be
    /// called on every member with the same set. Does nothing if the replica already has members.
    pub async fn initialise(&self, members: &BTreeSet<ReplicaAddr>) -> Result<(), RequestError> {
        self.inner.group.initialise(members).await.map_err(|error| self.group_error(error))
    }

    /// Waits until this replica is the leader and is serving rows. Returns an error if that can
    /// never happen. If its disk subsequently fails, the replica continues to serve reads; see
    /// [`Cohort::failure`].
    pub async fn leads(&self) -> Result<(), RequestError> {
        let shared = &self.inner.shared;
        let mut changes = shared.watch_applied();
        let done =
            changes.wait_for(|_| shared.failure().is_some() || shared.leader_state().leadership.is_some());
        let stopped = done.await.is_err();
        if shared.leader_state().leadership.is_some() {
            return Ok(());
        }
        match shared.failure() {
            Some(failure) => Err(failure),
            None if stopped => Err(RequestError::Closing),
            None => Ok(()),
        }
    }

    /// The leader and its term, as far as this replica knows. The receiver can be used to wait for
    /// changes.
    pub fn leader(&self) -> watch::Receiver<Role> {
        self.inner.group.role()
    }

    /// Whether the cohort has a leader that a majority follows; see [`skein_raft::Group::is_led`].
    pub fn is_led(&self) -> bool {
        self.inner.group.is_led()
    }

    /// The group's members, their replication progress, and snapshot progress.
    pub fn status(&self) -> RaftGroupStatus {
        self.inner.group.status()
    }

    /// Performs one step of a membership change towards exactly this set; see
    /// [`skein_raft::Group::reconcile`].
    pub async fn reconcile(&self, wanted: &BTreeSet<ReplicaAddr>) -> Result<Reconcile, RequestError> {
        self.inner.group.reconcile(wanted).await.map_err(|error| self.group_error(error))
    }

    /// Transfers leadership to another member; see [`skein_raft::Group::transfer`].
    pub async fn transfer(&self, to: StoreId) -> Result<(), RequestError> {
        self.inner.group.transfer(to).await.map_err(|error| self.group_error(error))
    }

    /// What this leader's uncommitted entries are waiting for; see
    /// [`skein_raft::Group::commit_wait`].
    pub fn commit_wait(&self) -> CommitWait {
        self.inner.group.commit_wait()
    }

    /// Whether the group has committed entries that are not on this replica's disk; see
    /// [`skein_raft::Group::is_left_behind`].
    pub fn is_left_behind(&self) -> bool {
        self.inner.group.is_left_behind()
    }

    /// Whether the group can operate without this replica; see
    /// [`skein_raft::Group::others_suffice`].
    pub fn others_suffice(&self) -> bool {
        self.inner.group.others_suffice()
    }

    /// Whether this replica is the leader and a quorum responds to it; see
    /// [`skein_raft::Group::has_quorum`].
    pub fn has_quorum(&self) -> bool {
        self.inner.group.has_quorum()
    }

    /// Reports that the host is reachable again; see [`skein_raft::Group::peer_up`].
    pub fn peer_up(&self, host: HostId) {
        self.inner.group.peer_up(host);
    }

    /// Processes a message that another replica sent with [`Peers::send`](skein_raft::Peers::send).
    /// Does not block.
    pub fn handle_message(&self, from: ReplicaAddr, body: Bytes) {
        self.inner.group.handle_message(from, body);
    }

    /// Handles a request that another replica sent with [`Peers::call`](skein_raft::Peers::call).
    pub async fn handle_request(&self, from: ReplicaAddr, body: Bytes) -> Result<Bytes, GroupError> {
        self.inner.group.handle_request(from, body).await
    }

    /// Handles [`Peers::fetch`](skein_raft::Peers::fetch) from another replica.
    pub fn handle_fetch(
        &self,
        from: ReplicaAddr,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        self.inner.group.handle_fetch(from, body)
    }

    /// A summary of this replica's state; see [`skein_raft::Group::summary`].
    pub fn summary(&self) -> ReplicaSummary {
        self.inner.group.summary()
    }

    /// Stops the replica and makes it the only member of its group, which can lose acknowledged
    /// writes; see [`skein_raft::Group::force_single_member`].
    pub async fn force_single_member(&self, term: u64) -> Result<(), RequestError> {
        self.halt().await;
        Ok(self.inner.group.force_single_member(term).await?)
    }
}
