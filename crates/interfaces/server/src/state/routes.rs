//! The route table. Routing, permission checks, `Allow`, metric labels and the OpenAPI document are
//! all derived from its entries.

use super::view::View;
use crate::http::headers::RequestHeaders;
use crate::http::problem::HttpResult;
use crate::http::reply::JSON;
use crate::http::request_body::RequestBody;
use crate::http::route::{Label, Needs, Parameter, Port, Verb, app_and_handler};
use futures_util::future::BoxFuture;
use http::HeaderValue;
use skein_model::schema::RESERVED_NAMES;

/// A request that has passed its route's permission check.
pub struct Request<'a> {
    /// The request's permission-checked view of the server and the cell.
    pub view: &'a View<'a>,
    /// The port on which the request arrived.
    pub port: Port,
    /// The method.
    pub verb: Verb,
    /// The raw (undecoded) path.
    pub path: &'a str,
    /// The raw segment that matched the first `{…}` placeholder in the route's path. Empty if there
    /// is no placeholder.
    pub name: &'a str,
    /// Like `name`, for a subsequent `{key}` segment.
    pub key: &'a str,
    /// The query string.
    pub query: Option<&'a str>,
    /// The headers.
    pub headers: &'a RequestHeaders<'a>,
    /// The body, which has not been read yet.
    pub body: &'a mut RequestBody,
}

/// Turns a request into a response or a problem.
pub type Handler = for<'a> fn(Request<'a>) -> BoxFuture<'a, HttpResult>;

/// How a path names rows: `/table/ID`, `/NAME/KEY` or `/NAME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowPath {
    Table,
    Row,
    Scan,
}

#[derive(Clone, Copy)]
pub(crate) enum Target {
    /// A row request. This is the hot path, so it is dispatched without boxing a future.
    Rows(RowPath),
    Handler(Handler),
}

/// A route's OpenAPI description. Schemas are referenced by their names in `components`.
#[derive(Debug, Clone)]
pub struct Description {
    /// A one-sentence summary.
    pub summary: &'static str,
    /// The path parameters, query parameters and headers.
    pub parameters: Vec<Parameter>,
    /// The media type and the schema of the request's body.
    pub body: Option<(&'static str, &'static str)>,
    /// The non-error status codes and their descriptions.
    pub responses: Vec<(u16, &'static str)>,
    /// The media type and the schema of a response with status 200.
    pub returns: Option<(&'static str, &'static str)>,
}

/// A route table entry, which maps a path and a set of methods to a handler.
#[derive(Clone)]
pub struct Route {
    ports: &'static [Port],
    paths: &'static [&'static str],
    /// The methods. Every path also supports OPTIONS.
    pub verbs: &'static [Verb],
    /// The parameters and responses.
    pub description: Description,
    pub(crate) needs: Needs,
    pub(crate) target: Target,
    pub(crate) label: Label,
    pub(crate) is_audited: bool,
    pub(crate) shows_values: bool,
    pub(crate) refreshes_catalog: bool,
    pub(crate) takes_timestamps: bool,
    pub(crate) shows_server_clock: bool,
    pub(crate) takes_any_query: bool,
    pub(crate) may_wait: bool,
    pub(crate) is_between_cells: bool,
}

impl Route {
    /// Creates a route that returns JSON. A `{…}` placeholder in a path matches one non-empty
    /// segment. A trailing slash is allowed unless the path ends in a key. The metrics label is the
    /// last literal segment of the first path.
    pub fn new(
        ports: &'static [Port],
        verbs: &'static [Verb],
        paths: &'static [&'static str],
        needs: Needs,
        handler: Handler,
    ) -> Route {
        let name = paths[0].rsplit('/').find(|segment| !segment.contains('{')).unwrap_or_default();
        let description = Description {
            summary: "",
            parameters: Vec::new(),
            body: None,
            responses: vec![(200, "Done.")],
            returns: Some((JSON, "Value")),
        };
        Route {
            ports,
            paths,
            verbs,
            description,
            needs,
            target: Target::Handler(handler),
            label: Label { name, ..Label::UNKNOWN },
            is_audited: true,
            shows_values: false,
            refreshes_catalog: false,
            takes_timestamps: false,
            shows_server_clock: false,
            takes_any_query: false,
            may_wait: false,
            is_between_cells: false,
        }
    }

    pub(crate) fn rows(
        ports: &'static [Port],
        verbs: &'static [Verb],
        paths: &'static [&'static str],
        path: RowPath,
    ) -> Route {
        let route = Route::new(ports, verbs, paths, Needs::User, |_| unreachable!("the target is replaced"));
        let label = if path == RowPath::Scan { Label::SCAN } else { Label::ROW };
        Route { target: Target::Rows(path), label, shows_values: path == RowPath::Table, ..route }
            .about_rows()
    }

    /// Marks a route whose responses include the `Server-TxClock` header.
    pub(crate) fn about_rows(self) -> Route {
        Route { shows_server_clock: true, ..self.takes_timestamps() }
    }

    /// Sets the route's one-sentence summary.
    pub fn summary(mut self, text: &'static str) -> Route {
        self.description.summary = text;
        self
    }

    /// Declares parameters and headers that the route accepts. A request is rejected before the
    /// handler runs if it has an undeclared parameter, or an undeclared header that must not be
    /// ignored.
    pub fn parameters(mut self, parameters: &[Parameter]) -> Route {
        let known = &mut self.description.parameters;
        for new in parameters {
            if !known.iter().any(|it| (it.name, it.place) == (new.name, new.place)) {
                known.push(*new);
            }
        }
        assert!(known.len() <= 64, "a request's parameters are tracked in 64 bits");
        self
    }

    /// Accepts arbitrary query parameters, for a handler that treats them as input data.
    pub fn takes_any_query(mut self) -> Route {
        self.takes_any_query = true;
        self
    }

    /// Describes the request body.
    pub fn body(mut self, media_type: &'static str, schema: &'static str) -> Route {
        self.description.body = Some((media_type, schema));
        self
    }

    /// Describes the response body.
    pub fn returns(mut self, media_type: &'static str, schema: &'static str) -> Route {
        self.description.returns = Some((media_type, schema));
        self
    }

    /// Declares that responses have no body.
    pub fn returns_nothing(mut self) -> Route {
        self.description.returns = None;
        self
    }

    /// Replaces the documented response status codes.
    pub fn responses(mut self, responses: &[(u16, &'static str)]) -> Route {
        self.description.responses = responses.to_vec();
        self
    }

    /// Sets the label used in metrics and logs. Several routes may share a label.
    pub fn label(mut self, name: &'static str) -> Route {
        self.label.name = name;
        self
    }

    /// Keeps a POST or PUT out of the audit log, because it changes nothing or is frequent.
    pub fn unaudited(mut self) -> Route {
        self.is_audited = false;
        self
    }

    /// Marks responses that may contain stored values, which a browser must not render.
    pub fn shows_values(mut self) -> Route {
        self.shows_values = true;
        self
    }

    /// Makes the peer try to refresh its catalog before the handler runs.
    pub fn refreshes_catalog(mut self) -> Route {
        self.refreshes_catalog = true;
        self
    }

    /// Declares that the conditional headers contain timestamps rather than version numbers.
    pub fn takes_timestamps(mut self) -> Route {
        self.takes_timestamps = true;
        self
    }

    /// Marks a route whose requests block by design. These requests are not logged as slow.
    pub fn may_wait(mut self) -> Route {
        self.may_wait = true;
        self
    }

    /// Marks a route that serves long polls from other cells. These requests are not compressed,
    /// timed or audited.
    pub fn between_cells(mut self) -> Route {
        (self.is_between_cells, self.may_wait, self.is_audited) = (true, true, false);
        self
    }

    /// Whether the route accepts the given header.
    pub(crate) fn accepts(&self, header: &str) -> bool {
        self.description.parameters.iter().any(|it| it.place == "header" && it.name == header)
    }
}

/// One path on one port, with all its routes.
pub struct Resource {
    /// The port.
    pub port: Port,
    /// The path, including `{…}` placeholders.
    pub path: &'static str,
    /// The routes.
    pub routes: Vec<Route>,
    /// The value of the `Allow` header.
    pub allow: HeaderValue,
    /// The parts of the path before and after the `{…}` placeholder.
    pattern: (&'static str, Option<&'static str>),
}

impl Resource {
    /// Returns the route for a method. For an unsupported method, returns the route whose
    /// permission is checked before the request is rejected.
    pub(crate) fn route(&self, verb: Verb) -> &Route {
        let other = if matches!(verb, Verb::Get | Verb::Head) { 0 } else { self.routes.len() - 1 };
        self.routes.iter().find(|route| route.verbs.contains(&verb)).unwrap_or(&self.routes[other])
    }

    /// If the path matches this resource, returns the segment that matched the `{…}` placeholder.
    fn matches<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(self.pattern.0)?;
        let Some(suffix) = self.pattern.1 else { return matches!(rest, "" | "/").then_some("") };
        let is_key = self.path.ends_with("Key}");
        let name = if is_key { rest } else { rest.trim_suffix('/').strip_suffix(suffix)? };
        (!name.is_empty() && !name.contains('/')).then_some(name)
    }
}

/// A matched resource, with the raw segments that matched its `{…}` placeholders.
#[derive(Clone, Copy)]
pub struct Found<'a> {
    /// The resource.
    pub resource: &'a Resource,
    /// See [`Request::name`].
    pub name: &'a str,
    /// See [`Request::key`].
    pub key: &'a str,
}

/// A server's route table.
pub struct Routes {
    /// Row resources come first, so that they are matched quickly.
    resources: Vec<Resource>,
    labels: Vec<&'static str>,
}

impl Routes {
    pub(crate) fn new(routes: impl IntoIterator<Item = Route>) -> Routes {
        let mut labels = [Label::ROW, Label::SCAN, Label::WATCH, Label::UNKNOWN].map(|it| it.name).to_vec();
        let mut resources = Vec::<Resource>::new();
        for mut route in routes {
            labels.extend(Some(route.label.name).filter(|name| !labels.contains(name)));
            route.label.index = labels.iter().position(|name| *name == route.label.name).unwrap_or_default();
            for (&port, &path) in route.ports.iter().flat_map(|it| std::iter::repeat(it).zip(route.paths)) {
                match resources.iter_mut().find(|it| (it.port, it.path) == (port, path)) {
                    Some(resource) => resource.routes.push(route.clone()),
                    None => {
                        let before = path.split('{').next().unwrap_or_default();
                        let pattern = (before, path.split_once('}').map(|(_, after)| after));
                        let (routes, allow) = (vec![route.clone()], HeaderValue::from_static(""));
                        resources.push(Resource { port, path, routes, allow, pattern });
                    }
                }
            }
        }
        for Resource { port, path, routes, allow, .. } in &mut resources {
            let first = path.split('/').nth(1).unwrap_or_default();
            let is_hidden = *port == Port::Data && !first.contains('{') && !RESERVED_NAMES.contains(&first);
            assert!(!is_hidden, "{path} is on the data port, so {first} has to be in RESERVED_NAMES");
            let mut verbs: Vec<_> = routes.iter().flat_map(|it| it.verbs).chain([&Verb::Options]).collect();
            verbs.sort();
            assert!(verbs.is_sorted_by(|a, b| a < b), "{path} has two routes for one method");
            let names: Vec<_> = verbs.iter().map(|verb| verb.name()).collect();
            *allow = HeaderValue::try_from(names.join(", ")).unwrap_or(allow.clone());
        }
        Routes { resources, labels }
    }

    /// The resources served on a port.
    pub fn of(&self, port: Port) -> impl Iterator<Item = &Resource> {
        self.resources.iter().filter(move |resource| resource.port == port)
    }

    pub(crate) fn labels(&self) -> &[&'static str] {
        &self.labels
    }

    /// Finds the resource for a raw path, which must not include the query string.
    pub fn find<'a>(&'a self, port: Port, path: &'a str) -> Option<Found<'a>> {
        let rest = path.strip_prefix('/')?;
        let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
        // The admin port has no `/NAME/KEY` route, so a table name cannot shadow an admin route.
        if port == Port::Admin || RESERVED_NAMES.contains(&name) {
            let mut fixed = self.of(port).filter(|resource| resource.pattern.0 != "/");
            return fixed
                .find_map(|resource| Some(Found { resource, name: resource.matches(path)?, key: "" }));
        }
        let path = match (app_and_handler(name), key) {
            _ if name.is_empty() || key.contains('/') => return None,
            (None, "") => "/{name}",
            (None, _) => "/{name}/{key}",
            (Some(("", _)), _) => return None,
            (Some((_, "")), "") => "/{app}@",
            (Some((_, "")), _) => return None,
            (Some(_), "") => "/{app}@{handler}",
            (Some(_), _) => "/{app}@{handler}/{key}",
        };
        Some(Found { resource: self.of(port).find(|resource| resource.path == path)?, name, key })
    }
}
