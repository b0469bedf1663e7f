//! Handles messages from other replicas.

use super::{Group, GroupError};
use crate::core::Message;
use crate::machine::Machine;
use crate::peers::{PeerError, ReplicaAddr};
use crate::shell::rpc::{Endpoints, Request, encode_may_end};
use crate::types::Member;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use skein_model::ReplicaId;

impl<M: Machine> Group<M> {
    /// Processes a message that the replica `from` sent with
    /// [`Peers::send`](crate::peers::Peers::send). The caller has checked that it is meant for this
    /// store and that `from` is its sender. Messages that are invalid, or addressed to another
    /// replica ID, are counted and dropped. Does not block.
    pub fn handle_message(&self, from: ReplicaAddr, body: Bytes) {
        let heard = match Message::decode(body) {
            Ok((endpoints, message)) => {
                self.check_endpoints(from, endpoints).map(|()| (endpoints.from, message))
            }
            Err(error) => Err(refused("not a message", error.to_string())),
        };
        match heard {
            Ok((replica_id, message)) => {
                self.inner.engine.receive(Member { replica_id, replica: from }, message)
            }
            Err(error) => {
                tracing::debug!(group = %self.inner.group, host = %from.host, %error, "rejected a message")
            }
        }
    }

    /// Handles a request that the replica `from` sent with
    /// [`Peers::call`](crate::peers::Peers::call). Otherwise like [`Group::handle_message`].
    ///
    /// Dropping the future loses the response but does not undo the effects of the request.
    pub async fn handle_request(&self, from: ReplicaAddr, body: Bytes) -> Result<Bytes, GroupError> {
        let (endpoints, request) = Request::decode(body).map_err(|e| GroupError::Refused(e.to_string()))?;
        let inner = &*self.inner;
        match request {
            Request::Who => Ok(self.presence().encode()),
            Request::MayEnd => Ok(encode_may_end(&self.may_remove(from, ReplicaId(endpoints.from)).await?)),
            Request::MayRebuild => Ok(self.may_rebuild(ReplicaId(endpoints.from)).await.encode()),
            Request::Install(install) => {
                self.check_endpoints(from, endpoints)?;
                // The sender's term need not be checked, because even a deposed leader's snapshot
                // contains only committed entries.
                inner.engine.update(|core, _| core.check_snapshot(&install.lineage));
                self.check()?;
                let from = Member { replica_id: endpoints.from, replica: from };
                let inbound = &inner.inbound;
                let state =
                    inbound.install(install, from, &inner.engine, &inner.machine, &inner.received).await;
                Ok(state.encode())
            }
            Request::Fetch(_) => Err(GroupError::Refused("a snapshot must be requested as a stream".into())),
        }
    }

    /// Responds to [`Peers::fetch`](crate::peers::Peers::fetch) by streaming snapshot chunks, with
    /// backpressure from the receiver.
    pub fn handle_fetch(
        &self,
        from: ReplicaAddr,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let refused = match Request::decode(body) {
            Ok((endpoints, Request::Fetch(fetch))) => match self.check_endpoints(from, endpoints) {
                Ok(()) => {
                    let from = Member { replica_id: endpoints.from, replica: from };
                    return self.inner.outbound.serve(from, fetch);
                }
                Err(error) => error.to_string(),
            },
            Ok(_) => "only a snapshot can be requested as a stream".to_owned(),
            Err(error) => error.to_string(),
        };
        Box::pin(futures_util::stream::iter([Err(PeerError::Refused(refused))]))
    }

    /// Checks that a message is addressed to this replica ID, and that its sender's ID belongs to
    /// the address `from`, if this replica knows that ID.
    fn check_endpoints(&self, from: ReplicaAddr, endpoints: Endpoints) -> Result<(), GroupError> {
        let replica_id = self.inner.replica_id;
        if endpoints.to != replica_id.0 {
            let text = format!("the local replica has ID {replica_id}, not {}", ReplicaId(endpoints.to));
            return Err(refused("a life that is over", text));
        }
        match self.inner.engine.replica_of(endpoints.from) {
            Some(known) if known != from => {
                let text = format!(
                    "{} sent a message on behalf of a replica that belongs to {}",
                    from.host, known.host
                );
                Err(refused("another life", text))
            }
            _ => Ok(()),
        }
    }
}

/// Increments the rejection counter for `reason`.
fn refused(reason: &'static str, text: String) -> GroupError {
    metrics::counter!("skein_raft_refused_total", "reason" => reason).increment(1);
    GroupError::Refused(text)
}
