//! The routes of apps: calls and runs, their administration, and external workers.

use super::{ADMIN, DATA, Found, Needs, Route, RouteSpec, Verb, post, read};
use skein_model::access::Action;

/// A route that concerns apps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppRoute {
    Call,
    /// A run of an app, or without one its status.
    Run,
    Work,
    List,
    Document,
    Code,
    Status,
    Log,
    Rollback,
    Dead,
    Replay,
}

impl AppRoute {
    pub(super) fn needs(self, verb: Verb) -> Needs {
        match (self, verb) {
            // The right names the app, so the handler checks it.
            (Self::Call | Self::Run | Self::Work, _) | (Self::Document, Verb::Put) => Needs::User,
            (Self::List | Self::Status | Self::Document, Verb::Get | Verb::Head) => {
                Needs::OneOf(&[Action::Observe])
            }
            // An app acts as a user, and its code, log and events may show any of that user's rows.
            _ => Needs::OneOf(&[Action::Access]),
        }
    }
}

const fn spec(
    route: AppRoute,
    paths: &'static [&'static str],
    verbs: &'static [Verb],
    allow: &'static str,
) -> RouteSpec {
    let ports = if matches!(route, AppRoute::Call | AppRoute::Run) { DATA } else { ADMIN };
    RouteSpec { route: Route::App(route), paths, ports, verbs, allow }
}

pub(super) static APP_ROUTES: &[RouteSpec] = &[
    spec(
        AppRoute::Call,
        &["/{app}@{handler}", "/{app}@{handler}/{key}"],
        &[Verb::Get, Verb::Head, Verb::Post],
        "GET, HEAD, POST, OPTIONS",
    ),
    spec(AppRoute::Run, &["/{app}@"], &[Verb::Get, Verb::Head, Verb::Delete], "GET, HEAD, DELETE, OPTIONS"),
    post(Route::App(AppRoute::Work), &["/admin/work/{app}"], ADMIN),
    read(Route::App(AppRoute::List), &["/admin/apps"], ADMIN),
    spec(
        AppRoute::Document,
        &["/admin/apps/{app}"],
        &[Verb::Get, Verb::Head, Verb::Put, Verb::Delete],
        "GET, HEAD, PUT, DELETE, OPTIONS",
    ),
    read(Route::App(AppRoute::Code), &["/admin/apps/{app}/code"], ADMIN),
    read(Route::App(AppRoute::Status), &["/admin/apps/{app}/status"], ADMIN),
    read(Route::App(AppRoute::Log), &["/admin/apps/{app}/log"], ADMIN),
    post(Route::App(AppRoute::Rollback), &["/admin/apps/{app}/rollback"], ADMIN),
    spec(
        AppRoute::Dead,
        &["/admin/apps/{app}/dead"],
        &[Verb::Get, Verb::Head, Verb::Post, Verb::Delete],
        "GET, HEAD, POST, DELETE, OPTIONS",
    ),
    post(Route::App(AppRoute::Replay), &["/admin/apps/{app}/replay"], ADMIN),
];

/// The app and the handler in the first segment of a path. No table has such a name.
pub(crate) fn app_and_handler(segment: &str) -> Option<(&str, &str)> {
    // Most segments name a table, and one pass shows that.
    let (app, rest) = segment.split_at(segment.bytes().position(|byte| matches!(byte, b'@' | b'%'))?);
    Some((app, rest.strip_prefix('@').or_else(|| rest.strip_prefix("%40"))?))
}

/// Finds the route of a call or a run. The table is the first segment.
pub(super) fn find<'a>(first: &'a str, key: &'a str) -> Option<Found<'a>> {
    match app_and_handler(first)? {
        ("", _) => None,
        (_, "") => key.is_empty().then_some(Found { spec: &APP_ROUTES[1], table: first, key }),
        _ => (!key.contains('/')).then_some(Found { spec: &APP_ROUTES[0], table: first, key }),
    }
}
