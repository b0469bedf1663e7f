//! The interfaces that higher-level features need besides row access: slices, clocks, alerts, jobs
//! and peer services.

use crate::cell::Cell;
use crate::peer::alerts::Alerts;
use crate::peer::registry::PeerRequest;
use crate::peer::stopping::stopped;
use crate::rules::wire::Service;
use crate::tasks::runner::{Job, OnStop, Placement};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use skein_cohort::{EventArrivals, RequestError};
use skein_model::memory::MemoryBudget;
use skein_model::{HostId, RaftGroupId, Slice, TxClock};
use skein_transport::CallError;
use tokio::time::Instant;

/// A slice whose cohort is led by this peer. A new Raft term or a change in the number of slices
/// produces a different value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LedSlice {
    /// The slice.
    pub slice: Slice,
    group: RaftGroupId,
    term: u64,
}

impl Cell {
    /// The slices of all cohorts.
    pub fn slices(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Slice>, RequestError>> {
        Box::pin(async move {
            let routes = self.peer.router.routes(deadline).await?;
            (0..routes.len()).map(|index| Ok(routes.place(index)?.slice)).collect()
        })
    }

    /// The slices that this peer leads.
    pub fn led_slices(&self) -> Vec<LedSlice> {
        let routes = self.peer.routes.borrow().clone();
        let led = |index| {
            let role = Some(*routes.local(index)?.leader().borrow()).filter(|role| role.leading)?;
            let place = routes.place(index).ok()?;
            Some(LedSlice { slice: place.slice, group: place.group, term: role.term })
        };
        (0..routes.len()).filter_map(led).collect()
    }

    /// Whether this peer leads the cohort that owns a row hash.
    pub fn leads(&self, hash: u32) -> bool {
        Placement::LeaderOf(hash).includes(&self.peer)
    }

    /// Subscribes to new events written to a slice, and returns a timestamp that covers all earlier
    /// ones. Returns `None` if the replica no longer exists.
    pub fn event_arrivals(&self, led: LedSlice) -> Option<(EventArrivals, TxClock)> {
        Some(self.peer.router.replica(led.group)?.event_arrivals(led.slice))
    }

    /// The active alerts on this peer.
    pub fn alerts(&self) -> &Alerts {
        &self.peer.alerts
    }

    /// Returns when the peer shuts down.
    pub async fn stopped(&self) {
        stopped(&mut self.peer.stopping.subscribe()).await;
    }

    /// Runs a job in the background until the peer stops. All peers start the same jobs.
    pub fn start_job(&self, job: impl Job) {
        self.peer.start_job(job, OnStop::Cancel);
    }

    /// Registers the handler for [`Cell::ask`] on this peer. Only the first call for a service has
    /// any effect. The handler must not keep the cell alive.
    pub fn serve(
        &self,
        service: Service,
        handler: impl Fn(PeerRequest) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        self.peer.services.register(service, Box::new(move |request| Box::pin(handler(request).map(Ok))));
    }

    /// Sends a request to a service on another peer. The error indicates whether the request may
    /// have arrived.
    pub fn ask(
        &self,
        service: Service,
        host: HostId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.peer.client.request(host, service, body, deadline))
    }

    /// The cell time, which follows the wall clock but not its steps. Use this for timers instead
    /// of [`Cell::now`], which runs seconds ahead on a follower.
    pub fn wall(&self) -> TxClock {
        TxClock(self.peer.wall())
    }

    /// The size of the block cache in bytes, from which a feature can derive its own cache size.
    pub fn cache_bytes(&self) -> u64 {
        self.peer.options.cache_bytes
    }

    /// The memory for requests, which a feature shares with the clients and the other peers.
    pub fn request_memory(&self) -> &MemoryBudget {
        &self.peer.options.memory
    }

    /// A random number. It is not cryptographically secure.
    pub fn random_u64(&self) -> u64 {
        self.peer.random_u64()
    }
}
