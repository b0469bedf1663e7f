//! The routes that the console and monitoring programs use.

use super::{ADMIN, Needs, Route, RouteSpec, Verb, post, read};
use skein_model::access::Action;

/// A route for monitoring or planning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MonitorRoute {
    Stats,
    Series,
    Log,
    Query,
    /// One published fact of this host.
    Fact,
    Plan,
    Cancel,
    /// The schedule of balancing.
    Balance,
}

impl MonitorRoute {
    pub(super) fn needs(self, reads: bool) -> Needs {
        match self {
            Self::Stats | Self::Series | Self::Log | Self::Query => Needs::OneOf(&[Action::Observe]),
            Self::Balance if reads => Needs::OneOf(&[Action::Observe, Action::Operate]),
            Self::Fact | Self::Plan | Self::Cancel | Self::Balance => Needs::OneOf(&[Action::Operate]),
        }
    }
}

impl Route {
    /// Whether the audit log records its POST, PUT and DELETE. Plans and queries change nothing,
    /// and programs repeat their facts every few seconds.
    pub(crate) fn is_audited(self) -> bool {
        match self {
            Route::Monitor(route) if !matches!(route, MonitorRoute::Cancel | MonitorRoute::Balance) => false,
            Route::Group(route) => route.is_audited(),
            _ => true,
        }
    }
}

pub(super) const STATS: RouteSpec = read(Route::Monitor(MonitorRoute::Stats), &["/admin/stats"], ADMIN);
pub(super) const SERIES: RouteSpec = read(Route::Monitor(MonitorRoute::Series), &["/admin/series"], ADMIN);
pub(super) const LOG: RouteSpec = read(Route::Monitor(MonitorRoute::Log), &["/admin/log"], ADMIN);
pub(super) const QUERY: RouteSpec = post(Route::Monitor(MonitorRoute::Query), &["/admin/query"], ADMIN);
pub(super) const PLAN: RouteSpec = post(Route::Monitor(MonitorRoute::Plan), &["/admin/atlas/plan"], ADMIN);
pub(super) const CANCEL: RouteSpec =
    post(Route::Monitor(MonitorRoute::Cancel), &["/admin/atlas/cancel"], ADMIN);
pub(super) const BALANCE: RouteSpec = RouteSpec {
    route: Route::Monitor(MonitorRoute::Balance),
    paths: &["/admin/atlas/balance"],
    ports: ADMIN,
    verbs: &[Verb::Get, Verb::Head, Verb::Put, Verb::Delete],
    allow: "GET, HEAD, PUT, DELETE, OPTIONS",
};
pub(super) const FACT: RouteSpec = RouteSpec {
    route: Route::Monitor(MonitorRoute::Fact),
    paths: &["/admin/facts/{fact}"],
    ports: ADMIN,
    verbs: &[Verb::Put, Verb::Delete],
    allow: "PUT, DELETE, OPTIONS",
};
