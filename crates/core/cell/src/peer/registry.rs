//! The registry of the services that this peer offers to other peers.

use crate::rules::wire::{Service, fail, failure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_model::HostId;
use skein_transport::Failure;
use std::sync::OnceLock;
use tokio::time::Instant;

/// A request from another peer, which the transport has authenticated.
#[derive(Debug)]
pub struct PeerRequest {
    /// The sender.
    pub from: HostId,
    /// The message. The service defines its format.
    pub body: Bytes,
    /// When the sender stops waiting.
    pub deadline: Instant,
}

pub(crate) type PeerResponse = BoxFuture<'static, Result<Bytes, Failure>>;

type Handler = Box<dyn Fn(PeerRequest) -> PeerResponse + Send + Sync>;

/// The handlers, indexed by [`Service`] number.
#[derive(Default)]
pub(crate) struct Registry([OnceLock<Handler>; 32]);

impl Registry {
    /// Sets the handler for a service. Only the first call for a service has any effect.
    pub(crate) fn register(&self, service: Service, handler: Handler) {
        let _ = self.0[service as usize].set(handler);
    }

    pub(crate) fn call(&self, service: u8, request: PeerRequest) -> Result<PeerResponse, Failure> {
        match self.0.get(usize::from(service)).and_then(OnceLock::get) {
            Some(handler) => Ok(handler(request)),
            None => Err(fail(failure::NOT_READY, format!("service {service} is not running on the peer"))),
        }
    }
}
