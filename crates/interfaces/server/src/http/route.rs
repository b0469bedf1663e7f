//! The table of routes: which paths each port serves, and with which methods. `/openapi.json` is
//! built from the same table.

mod apps;
mod groups;
mod label;
mod monitor;
pub(crate) use apps::{AppRoute, app_and_handler};
pub(crate) use groups::GeoRoute;
pub(crate) use label::Label;
pub(crate) use monitor::MonitorRoute;

use http::Method;
use skein_model::access::Action;
use skein_model::schema::RESERVED_NAMES;

/// A family of paths with one handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// A row or a scan under `/table/`, by the table's ID or name.
    Table,
    /// A row of a table, by name.
    Row,
    /// A scan of a table, by name.
    Scan,
    BatchWrite,
    BatchRead,
    TxStatus,
    Atlas,
    Peers,
    Hosts,
    Schema,
    Tables,
    /// One table of the schema.
    AdminTable,
    /// All rows of a table.
    TableRows,
    RestoreTable,
    PurgeTable,
    Rewind,
    Backups,
    BackupSchedule,
    /// The disk space of a table's deleted data.
    Reclaim,
    Status,
    Monitor(MonitorRoute),
    Group(GeoRoute),
    App(AppRoute),
    /// All of the users' keys in the catalog.
    Catalog,
    CatalogKey,
    Topology,
    Drain,
    Rejoin,
    Forget,
    /// Forced recovery after the loss of a majority.
    Recovery,
    Ping,
    OpenApi,
    Live,
    Ready,
    Metrics,
    /// The access list.
    Access,
    /// The drives of this peer.
    Drives,
    /// The tokens of users.
    Tokens,
    /// The latest changes of the cell by its users.
    Audit,
}

/// Who may make a request, as far as its route tells. The rows are checked later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// No user.
    NoUser,
    /// Any user.
    User,
    /// A user with one of these rights.
    OneOf(&'static [Action<'static>]),
}

impl Route {
    /// Who may make a request with this method.
    pub(crate) fn needs(self, verb: Verb) -> Needs {
        const SEE: Needs = Needs::OneOf(&[Action::Observe]);
        const SEE_TABLES: Needs = Needs::OneOf(&[Action::Observe, Action::Schema]);
        const SCHEMA: Needs = Needs::OneOf(&[Action::Schema]);
        const OPERATE: Needs = Needs::OneOf(&[Action::Operate]);
        const ACCESS: Needs = Needs::OneOf(&[Action::Access]);
        let reads = matches!(verb, Verb::Get | Verb::Head);
        match self {
            _ if verb == Verb::Options => Needs::NoUser,
            Route::Ping | Route::OpenApi | Route::Live | Route::Ready => Needs::NoUser,
            Route::Table
            | Route::Row
            | Route::Scan
            | Route::BatchWrite
            | Route::BatchRead
            | Route::TxStatus
            | Route::Catalog
            | Route::CatalogKey
            | Route::Peers
            | Route::Hosts
            | Route::Topology => Needs::User,
            Route::Atlas => {
                if reads {
                    Needs::User
                } else {
                    OPERATE
                }
            }
            Route::Schema | Route::Reclaim | Route::AdminTable => {
                if reads {
                    SEE_TABLES
                } else {
                    SCHEMA
                }
            }
            Route::Tables => SEE_TABLES,
            Route::TableRows | Route::RestoreTable | Route::PurgeTable | Route::Rewind => SCHEMA,
            Route::Backups | Route::BackupSchedule if reads => {
                Needs::OneOf(&[Action::Observe, Action::Backup])
            }
            Route::Backups | Route::BackupSchedule => Needs::OneOf(&[Action::Backup]),
            Route::Status | Route::Metrics => SEE,
            Route::Monitor(route) => route.needs(reads),
            Route::Group(route) => route.needs(verb),
            Route::App(route) => route.needs(verb),
            Route::Drives if reads => Needs::OneOf(&[Action::Observe, Action::Operate]),
            Route::Drives => OPERATE,
            Route::Drain | Route::Rejoin | Route::Forget | Route::Recovery => OPERATE,
            Route::Access | Route::Tokens | Route::Audit => ACCESS,
        }
    }

    /// Whether the answer may be a stored value, or hold some.
    pub(crate) fn shows_values(self) -> bool {
        matches!(
            self,
            Route::Table | Route::BatchRead | Route::Catalog | Route::CatalogKey | Route::App(AppRoute::Code)
        )
    }

    /// Whether the answer shows the catalog, so that the peer has to fetch its newest version
    /// first.
    pub(crate) fn shows_the_catalog(self) -> bool {
        matches!(
            self,
            Route::Atlas
                | Route::Schema
                | Route::Peers
                | Route::Hosts
                | Route::Tables
                | Route::Status
                | Route::Monitor(MonitorRoute::Plan | MonitorRoute::Cancel)
                | Route::Group(GeoRoute::List | GeoRoute::Document | GeoRoute::HandOver | GeoRoute::TakeOver)
                | Route::App(AppRoute::List | AppRoute::Document | AppRoute::Code | AppRoute::Replay)
                | Route::Topology
                | Route::Access
                | Route::Tokens
        )
    }
}

/// A port of the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Port {
    Data,
    Admin,
}

/// A method that some route has, or [`Verb::Other`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    Head,
    Put,
    Post,
    Patch,
    Delete,
    Options,
    Other,
}

impl Verb {
    /// The number of variants.
    pub(crate) const COUNT: usize = 8;

    pub(crate) fn of(method: &Method) -> Verb {
        match *method {
            Method::GET => Verb::Get,
            Method::HEAD => Verb::Head,
            Method::PUT => Verb::Put,
            Method::POST => Verb::Post,
            Method::PATCH => Verb::Patch,
            Method::DELETE => Verb::Delete,
            Method::OPTIONS => Verb::Options,
            _ => Verb::Other,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Verb::Get => "GET",
            Verb::Head => "HEAD",
            Verb::Put => "PUT",
            Verb::Post => "POST",
            Verb::Patch => "PATCH",
            Verb::Delete => "DELETE",
            Verb::Options => "OPTIONS",
            Verb::Other => "other",
        }
    }
}

/// One line of the route table.
#[derive(Debug)]
pub(crate) struct RouteSpec {
    pub(crate) route: Route,
    /// Its paths. A `{…}` stands for one segment that is not empty. A path may also end in a slash,
    /// unless it ends in a key.
    pub(crate) paths: &'static [&'static str],
    pub(crate) ports: &'static [Port],
    /// Its methods. Every route also answers OPTIONS.
    pub(crate) verbs: &'static [Verb],
    /// The value of the header `Allow`.
    pub(crate) allow: &'static str,
}

const ADMIN_TABLE: &str = "/admin/tables/{table}";
const TABLE_ROWS: &str = "/admin/tables/{table}/rows";
const RESTORE_TABLE: &str = "/admin/tables/{table}/restore";
const PURGE_TABLE: &str = "/admin/tables/{table}/purge";
const REWIND: &str = "/admin/tables/{table}/rewind";
const RECLAIM: &str = "/admin/tables/{table}/reclaim";
const BOTH: &[Port] = &[Port::Data, Port::Admin];
const DATA: &[Port] = &[Port::Data];
const ADMIN: &[Port] = &[Port::Admin];
const READ: &[Verb] = &[Verb::Get, Verb::Head];
const READ_PUT: &[Verb] = &[Verb::Get, Verb::Head, Verb::Put];
const ROW: &[Verb] = &[Verb::Get, Verb::Head, Verb::Put, Verb::Post, Verb::Patch, Verb::Delete];
const POST: &[Verb] = &[Verb::Post];
const ALLOW_POST: &str = "POST, OPTIONS";
const ALLOW_READ: &str = "GET, HEAD, OPTIONS";
const ALLOW_READ_PUT: &str = "GET, HEAD, PUT, OPTIONS";
const ALLOW_ROW: &str = "GET, HEAD, PUT, POST, PATCH, DELETE, OPTIONS";

const fn read(route: Route, paths: &'static [&'static str], ports: &'static [Port]) -> RouteSpec {
    RouteSpec { route, paths, ports, verbs: READ, allow: ALLOW_READ }
}

const fn read_put(route: Route, paths: &'static [&'static str], ports: &'static [Port]) -> RouteSpec {
    RouteSpec { route, paths, ports, verbs: READ_PUT, allow: ALLOW_READ_PUT }
}

const fn post(route: Route, paths: &'static [&'static str], ports: &'static [Port]) -> RouteSpec {
    RouteSpec { route, paths, ports, verbs: POST, allow: ALLOW_POST }
}

/// All routes.
pub(crate) fn routes() -> impl Iterator<Item = &'static RouteSpec> {
    ROUTES.iter().chain(groups::GROUP_ROUTES).chain(apps::APP_ROUTES)
}

static ROUTES: [RouteSpec; 45] = [
    RouteSpec { route: Route::Table, paths: &["/table/{table}"], ports: BOTH, verbs: ROW, allow: ALLOW_ROW },
    RouteSpec { route: Route::Row, paths: &["/{name}/{key}"], ports: DATA, verbs: ROW, allow: ALLOW_ROW },
    RouteSpec {
        route: Route::Scan,
        paths: &["/{name}"],
        ports: DATA,
        verbs: &[Verb::Get, Verb::Head, Verb::Delete],
        allow: "GET, HEAD, DELETE, OPTIONS",
    },
    RouteSpec {
        route: Route::CatalogKey,
        paths: &["/catalog/{catalogKey}"],
        ports: BOTH,
        verbs: &[Verb::Get, Verb::Head, Verb::Put, Verb::Delete],
        allow: "GET, HEAD, PUT, DELETE, OPTIONS",
    },
    post(Route::BatchWrite, &["/batch-write"], BOTH),
    post(Route::BatchRead, &["/batch-read"], BOTH),
    read(Route::Catalog, &["/catalog"], BOTH),
    read(Route::Topology, &["/flock"], BOTH),
    read(Route::TxStatus, &["/tx-status"], BOTH),
    read_put(Route::Atlas, &["/atlas"], DATA),
    read_put(Route::Atlas, &["/admin/atlas", "/admin/treode/atlas"], ADMIN),
    read(Route::Peers, &["/peers"], DATA),
    read(Route::Hosts, &["/hosts"], DATA),
    read_put(Route::Schema, &["/admin/schema", "/admin/treode/schema"], ADMIN),
    read(Route::Tables, &["/admin/tables", "/admin/treode/tables"], ADMIN),
    RouteSpec {
        route: Route::AdminTable,
        paths: &[ADMIN_TABLE],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Put, Verb::Patch, Verb::Delete],
        allow: "GET, HEAD, PUT, PATCH, DELETE, OPTIONS",
    },
    RouteSpec {
        route: Route::RestoreTable,
        paths: &[RESTORE_TABLE],
        ports: ADMIN,
        verbs: POST,
        allow: ALLOW_POST,
    },
    RouteSpec {
        route: Route::PurgeTable,
        paths: &[PURGE_TABLE],
        ports: ADMIN,
        verbs: POST,
        allow: ALLOW_POST,
    },
    RouteSpec {
        route: Route::TableRows,
        paths: &[TABLE_ROWS],
        ports: ADMIN,
        verbs: &[Verb::Put, Verb::Delete],
        allow: "PUT, DELETE, OPTIONS",
    },
    RouteSpec { route: Route::Rewind, paths: &[REWIND], ports: ADMIN, verbs: POST, allow: ALLOW_POST },
    RouteSpec {
        route: Route::Backups,
        paths: &["/admin/backups"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post],
        allow: "GET, HEAD, POST, OPTIONS",
    },
    read_put(Route::BackupSchedule, &["/admin/backup-schedule"], ADMIN),
    RouteSpec {
        route: Route::Reclaim,
        paths: &[RECLAIM],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post],
        allow: "GET, HEAD, POST, OPTIONS",
    },
    read(Route::Status, &["/admin/status"], ADMIN),
    monitor::STATS,
    monitor::SERIES,
    monitor::LOG,
    monitor::QUERY,
    monitor::FACT,
    monitor::PLAN,
    monitor::CANCEL,
    monitor::BALANCE,
    post(Route::Drain, &["/admin/drain"], ADMIN),
    RouteSpec {
        route: Route::Drives,
        paths: &["/admin/drives", "/admin/treode/drives"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post],
        allow: "GET, HEAD, POST, OPTIONS",
    },
    post(Route::Rejoin, &["/admin/rejoin"], ADMIN),
    post(Route::Forget, &["/admin/forget"], ADMIN),
    RouteSpec {
        route: Route::Recovery,
        paths: &["/admin/recovery"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post],
        allow: "GET, HEAD, POST, OPTIONS",
    },
    read(Route::Ping, &["/admin/ping"], ADMIN),
    read(Route::OpenApi, &["/openapi.json"], BOTH),
    read(Route::Live, &["/health/live"], BOTH),
    read(Route::Ready, &["/health/ready"], BOTH),
    read(Route::Metrics, &["/metrics"], BOTH),
    read_put(Route::Access, &["/admin/access"], ADMIN),
    read(Route::Audit, &["/admin/audit"], ADMIN),
    RouteSpec {
        route: Route::Tokens,
        paths: &["/admin/access/tokens"],
        ports: ADMIN,
        verbs: &[Verb::Get, Verb::Head, Verb::Post, Verb::Delete],
        allow: "GET, HEAD, POST, DELETE, OPTIONS",
    },
];

/// The route of a path, and the segments that name a table and a key, not decoded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found<'a> {
    pub(crate) spec: &'static RouteSpec,
    /// The segment that names the table. Empty for routes without one.
    pub(crate) table: &'a str,
    /// The segment that is the key. Empty for routes without one.
    pub(crate) key: &'a str,
}

/// Finds the route of a path, which is not decoded and ends before the `?`.
pub(crate) fn find(port: Port, path: &str) -> Option<Found<'_>> {
    let rest = path.strip_prefix('/')?;
    let (first, second) = match rest.split_once('/') {
        Some((first, second)) => (first, second),
        None => (rest, ""),
    };
    if first.is_empty() {
        return None;
    }
    if first == "table" {
        let table = second.strip_suffix('/').unwrap_or(second);
        let whole = !table.is_empty() && !table.contains('/');
        return whole.then_some(Found { spec: spec(Route::Table), table, key: "" });
    }
    if first == "catalog" && !second.is_empty() {
        let whole = !second.contains('/');
        return whole.then_some(Found { spec: spec(Route::CatalogKey), table: "", key: second });
    }
    // The admin port has no `/NAME/KEY`, so no table can hide one of its routes.
    if port == Port::Data && !RESERVED_NAMES.contains(&first) {
        return match second {
            key if app_and_handler(first).is_some() => apps::find(first, key),
            "" => Some(Found { spec: spec(Route::Scan), table: first, key: "" }),
            key if key.contains('/') => None,
            key => Some(Found { spec: spec(Route::Row), table: first, key }),
        };
    }
    let path = path.strip_suffix('/').unwrap_or(path);
    if let Some(found) = named(groups::GROUP_ROUTES, "{group}", port, path)
        .or_else(|| named(&apps::APP_ROUTES[2..], "{app}", port, path))
    {
        return Some(found);
    }
    if let Some(key) = path.strip_prefix("/admin/facts/").filter(|_| port == Port::Admin) {
        let spec = ROUTES.iter().find(|spec| spec.route == Route::Monitor(MonitorRoute::Fact))?;
        return (!key.is_empty() && !key.contains('/')).then_some(Found { spec, table: "", key });
    }
    let (pattern, table) = match path.strip_prefix("/admin/tables/") {
        Some(rest) => match rest.rsplit_once('/') {
            Some((table, "reclaim")) => (RECLAIM, table),
            Some((table, "restore")) => (RESTORE_TABLE, table),
            Some((table, "purge")) => (PURGE_TABLE, table),
            Some((table, "rewind")) => (REWIND, table),
            Some((table, "rows")) => (TABLE_ROWS, table),
            _ => (ADMIN_TABLE, rest),
        },
        None => (path, ""),
    };
    if pattern != path && (table.is_empty() || table.contains(['/', '{'])) {
        return None;
    }
    let spec = ROUTES.iter().find(|spec| spec.ports.contains(&port) && spec.paths.contains(&pattern))?;
    Some(Found { spec, table, key: "" })
}

/// Finds the route of a path that does not end in a slash. The key is what stands for `name`.
fn named<'a>(specs: &'static [RouteSpec], name: &str, port: Port, path: &'a str) -> Option<Found<'a>> {
    specs.iter().filter(|spec| spec.ports.contains(&port)).find_map(|spec| {
        let pattern = spec.paths.first()?;
        let key = match pattern.split_once(name) {
            Some((before, after)) => {
                let name = path.strip_prefix(before)?.strip_suffix(after)?;
                (!name.is_empty() && !name.contains('/')).then_some(name)?
            }
            None => (*pattern == path).then_some("")?,
        };
        Some(Found { spec, table: "", key })
    })
}

/// The routes of rows, scans and keys, found without a search.
fn spec(route: Route) -> &'static RouteSpec {
    match route {
        Route::Table => &ROUTES[0],
        Route::Row => &ROUTES[1],
        Route::CatalogKey => &ROUTES[3],
        _ => &ROUTES[2],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn data(path: &str) -> Option<(Route, &str, &str)> {
        find(Port::Data, path).map(|f| (f.spec.route, f.table, f.key))
    }

    fn admin(path: &str) -> Option<Route> {
        find(Port::Admin, path).map(|f| f.spec.route)
    }

    #[test]
    fn both_spellings_lead_to_rows_and_scans() {
        assert_eq!(data("/table/0x1"), Some((Route::Table, "0x1", "")));
        assert_eq!(data("/table/fruit/"), Some((Route::Table, "fruit", "")));
        assert_eq!(data("/fruit"), Some((Route::Scan, "fruit", "")));
        assert_eq!(data("/fruit/"), Some((Route::Scan, "fruit", "")));
        assert_eq!(data("/fruit/apple"), Some((Route::Row, "fruit", "apple")));
        assert_eq!(data("/fruit/a%2Fb"), Some((Route::Row, "fruit", "a%2Fb")));
    }

    #[test]
    fn paths_with_too_many_or_empty_segments_lead_nowhere() {
        for path in [
            "",
            "/",
            "//",
            "/fruit/apple/",
            "/fruit/a/b",
            "//apple",
            "/table",
            "/table/",
            "/table/0x1/apple",
            "*",
        ] {
            assert_eq!(data(path), None, "{path}");
        }
    }

    #[test]
    fn the_servers_own_names_are_not_tables() {
        assert_eq!(data("/batch-write"), Some((Route::BatchWrite, "", "")));
        assert_eq!(data("/tx-status/"), Some((Route::TxStatus, "", "")));
        assert_eq!(data("/catalog/"), Some((Route::Catalog, "", "")));
        assert_eq!(data("/catalog/a%2Fb"), Some((Route::CatalogKey, "", "a%2Fb")));
        for path in [
            "/catalog/a/b",
            "/catalog//",
            "/flock/x",
            "/batch-write/x",
            "/tx-status/x",
            "/peers/x",
            "/health",
            "/admin/schema",
            "/favicon.ico",
        ] {
            assert_eq!(data(path), None, "{path}");
        }
    }

    #[test]
    fn the_admin_port_serves_no_rows_by_name() {
        assert_eq!(admin("/admin/treode/schema"), Some(Route::Schema));
        assert_eq!(admin("/admin/atlas/"), Some(Route::Atlas));
        assert_eq!(admin("/health/ready"), Some(Route::Ready));
        assert_eq!(admin("/admin/tables/"), Some(Route::Tables));
        assert_eq!(find(Port::Admin, "/admin/tables/fruit/").map(|f| f.table), Some("fruit"));
        assert_eq!(admin("/admin/tables/fruit/x"), None);
        assert_eq!(data("/admin/tables/fruit"), None);
        assert_eq!(admin("/admin/tables/fruit/reclaim/"), Some(Route::Reclaim));
        assert_eq!(admin("/admin/tables//reclaim"), None);
        assert_eq!(admin("/admin/tables/a/b/reclaim"), None);
        for path in ["/fruit/apple", "/fruit", "/atlas"] {
            assert_eq!(admin(path), None, "{path}");
        }
    }

    #[test]
    fn every_fixed_path_is_found_under_its_own_route() {
        for spec in routes() {
            for port in spec.ports {
                for path in spec.paths.iter().filter(|p| !p.contains('{')) {
                    let found = find(*port, path).unwrap();
                    assert!(std::ptr::eq(found.spec, spec), "{path}");
                    let first = path[1..].split('/').next().unwrap();
                    assert!(RESERVED_NAMES.contains(&first), "{first} has to be a reserved name");
                }
            }
        }
    }

    #[test]
    fn allow_lists_exactly_the_methods_of_the_route() {
        for spec in routes() {
            let names: Vec<_> = spec.verbs.iter().chain([&Verb::Options]).map(|v| v.name()).collect();
            assert_eq!(spec.allow, names.join(", "));
        }
    }

    #[test]
    fn labels_are_where_their_number_says() {
        for (i, label) in Label::ALL.iter().enumerate() {
            assert_eq!(*label as usize, i);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_paths_never_panic_and_parts_are_parts(path in "/?[a-z%/.{}-]{0,30}") {
            if let Some(found) = find(Port::Data, &path) {
                prop_assert!(path.contains(found.table) && path.contains(found.key));
                prop_assert!(!found.key.contains('/'));
            }
            let _ = find(Port::Admin, &path);
        }
    }
}
