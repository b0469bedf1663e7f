//! The routes of groups: the link between cells, and their administration.

use super::{ADMIN, DATA, Needs, Route, RouteSpec, Verb, post, read};
use skein_model::access::Action;

/// A route that concerns groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GeoRoute {
    /// The requests of other cells.
    Link,
    List,
    Document,
    Status,
    Plan,
    Routes,
    HandOver,
    TakeOver,
    Check,
    Sums,
    Repair,
    AllowDeletions,
    Conflicts,
    DivergentWrites,
}

impl GeoRoute {
    pub(super) fn needs(self, verb: Verb) -> Needs {
        const SEE: Needs = Needs::OneOf(&[Action::Observe, Action::Operate]);
        match self {
            // The right names the group, so the handler checks it.
            Self::Link => Needs::User,
            Self::List | Self::Status | Self::Routes => SEE,
            Self::Document if matches!(verb, Verb::Get | Verb::Head) => SEE,
            // A document lets other machines read and write tables, as a new user would. A plan
            // counts the rows of any range, and so reveals keys.
            Self::Document | Self::Plan => Needs::OneOf(&[Action::Access]),
            // These show or change rows of all tables of the group.
            Self::Check
            | Self::Sums
            | Self::Repair
            | Self::AllowDeletions
            | Self::Conflicts
            | Self::DivergentWrites => Needs::OneOf(&[Action::Access]),
            Self::HandOver | Self::TakeOver => Needs::OneOf(&[Action::Operate]),
        }
    }

    /// See [`Route::is_audited`].
    pub(super) fn is_audited(self) -> bool {
        !matches!(self, Self::Link | Self::Check)
    }
}

pub(super) static GROUP_ROUTES: &[RouteSpec] = &[
    post(Route::Group(GeoRoute::Link), &["/flock/groups/{group}/link"], DATA),
    read(Route::Group(GeoRoute::List), &["/admin/groups"], ADMIN),
    RouteSpec {
        route: Route::Group(GeoRoute::Document),
        paths: &["/admin/groups/{group}"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Put, Verb::Delete],
        allow: "GET, HEAD, PUT, DELETE, OPTIONS",
    },
    read(Route::Group(GeoRoute::Status), &["/admin/groups/{group}/status"], ADMIN),
    post(Route::Group(GeoRoute::Plan), &["/admin/groups/{group}/plan"], ADMIN),
    read(Route::Group(GeoRoute::Routes), &["/admin/groups/{group}/routes"], ADMIN),
    post(Route::Group(GeoRoute::HandOver), &["/admin/groups/{group}/hand-over"], ADMIN),
    post(Route::Group(GeoRoute::TakeOver), &["/admin/groups/{group}/take-over"], ADMIN),
    post(Route::Group(GeoRoute::Check), &["/admin/groups/{group}/check"], ADMIN),
    read(Route::Group(GeoRoute::Sums), &["/admin/groups/{group}/sums"], ADMIN),
    post(Route::Group(GeoRoute::Repair), &["/admin/groups/{group}/repair"], ADMIN),
    post(Route::Group(GeoRoute::AllowDeletions), &["/admin/groups/{group}/allow-deletions"], ADMIN),
    read(Route::Group(GeoRoute::Conflicts), &["/admin/groups/{group}/conflicts"], ADMIN),
    RouteSpec {
        route: Route::Group(GeoRoute::DivergentWrites),
        paths: &["/admin/groups/{group}/strays"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post],
        allow: "GET, HEAD, POST, OPTIONS",
    },
];
