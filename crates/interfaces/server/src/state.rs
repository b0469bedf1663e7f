//! State that all requests of a server share, and the [`View`] that one request gets of it.

mod balancer;
pub(crate) mod log_limits;
mod logins;
pub(crate) mod metrics;
pub(crate) mod monitor;
mod rates;
pub(crate) mod request_ids;
pub(crate) mod users;
pub(crate) mod view;

use crate::config::{Access, ServerConfig};
use crate::connection::limits::Connections;
use crate::http::route::Port;
use crate::platform::Machine;
use ::metrics::{Gauge, gauge};
use log_limits::{LogLimit, ProblemLogLimits};
use logins::Issuers;
use metrics::{MetricsHandle, RequestMetrics};
use rates::RateLimits;
use request_ids::RequestIds;
use skein_apps::Apps;
use skein_catalog::CatalogState;
use skein_cell::{Cell, MemoryBudget};
use skein_model::TxClock;
use skein_model::access::Principal;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Notify, watch};
use view::View;

/// State that all requests of a server share.
pub(crate) struct State {
    /// Private, so that requests reach the cell only through their [`View`].
    cell: Cell,
    apps: Apps,
    geo: skein_geo::Geo,
    /// The newest catalog, which has the cell's users.
    catalog: watch::Receiver<Arc<CatalogState>>,
    /// The user of all requests while the cell has no users.
    anybody: Principal,
    /// The user of the local key.
    local: Principal,
    rates: RateLimits,
    issuers: Issuers,
    pub(crate) config: ServerConfig,
    pub(crate) connections: Arc<Connections>,
    pub(crate) metrics: MetricsHandle,
    pub(crate) requests: RequestMetrics,
    pub(crate) ids: RequestIds,
    pub(crate) problem_log: ProblemLogLimits,
    pub(crate) slow_log: LogLimit,
    monitor: monitor::Monitor,
    /// Wakes the balancer when this server has changed the schedule.
    rescheduled: Notify,
    in_flight: AtomicUsize,
    stopping: watch::Sender<bool>,
    gauges: Gauges,
}

struct Gauges {
    in_flight: Gauge,
    memory: Gauge,
    data: Gauge,
    admin: Gauge,
}

impl State {
    pub(crate) fn new(config: ServerConfig, geo: skein_geo::Geo, metrics: MetricsHandle) -> State {
        let cell = Cell::clone(&geo);
        let gauges = Gauges {
            in_flight: gauge!("skein_http_inflight"),
            memory: gauge!("skein_request_memory_bytes"),
            data: gauge!("skein_http_connections", "port" => "data"),
            admin: gauge!("skein_http_connections", "port" => "admin"),
        };
        gauge!("skein_open").set(f64::from(u8::from(config.access == Access::Everybody)));
        gauge!("skein_build_info", "version" => cell.monitor().build().to_owned()).set(1.0);
        State {
            catalog: cell.catalog().state(),
            anybody: Principal::open(0),
            local: Principal::local_key(),
            rates: RateLimits::default(),
            issuers: Issuers::new(),
            apps: Apps::start(
                cell.clone(),
                Box::new(Machine::new(config.worker.clone(), config.worker_bytes)),
            ),
            cell,
            geo,
            connections: Arc::new(Connections::new(&config)),
            config,
            metrics,
            requests: RequestMetrics::new(),
            ids: RequestIds::new(),
            problem_log: ProblemLogLimits::default(),
            slow_log: LogLimit::default(),
            monitor: monitor::Monitor::new(),
            rescheduled: Notify::new(),
            in_flight: AtomicUsize::new(0),
            stopping: watch::Sender::new(false),
            gauges,
        }
    }

    /// The view for one request of a client, which reserves from `memory`. Only `dispatch.rs` makes
    /// it, once it knows what is asked for.
    pub(crate) fn view<'a>(&'a self, user: &'a Principal, memory: &'a MemoryBudget) -> View<'a> {
        View::new(self, user, memory)
    }

    /// The view for work of the server itself or of another peer, to which no quota applies.
    pub(crate) fn internal_view<'a>(&'a self, user: &'a Principal) -> View<'a> {
        self.view(user, &self.config.memory)
    }

    /// Keeps the public keys of issuers up to date. Never returns.
    pub(crate) fn keep_issuers(&self) -> impl Future<Output = ()> + use<> {
        self.issuers.clone().keep(self.catalog.clone())
    }

    /// The cell's present time.
    pub(crate) fn now(&self) -> TxClock {
        self.cell.current_time()
    }

    /// Makes long waits end and `/health/ready` answer 503.
    pub(crate) fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Ends the workers and the tasks of apps.
    pub(crate) fn stop_apps(&self) {
        self.apps.stop();
    }

    /// Counts a request as in flight until the guard is dropped, also if its client goes away.
    pub(crate) fn enter_flight(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(&self.in_flight)
    }

    /// Sets the gauges whose values are read when `/metrics` is.
    fn refresh_gauges(&self) {
        self.gauges.in_flight.set(self.in_flight.load(Ordering::Relaxed) as f64);
        self.gauges.memory.set(self.config.memory.used() as f64);
        self.gauges.data.set(self.connections.count(Port::Data) as f64);
        self.gauges.admin.set(self.connections.count(Port::Admin) as f64);
    }
}

/// A request in flight.
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
