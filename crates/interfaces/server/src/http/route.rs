//! Types used in the route table: ports, methods, permissions, parameters and metric labels.

use http::Method;
use skein_model::access::Action;

/// Both ports.
pub const BOTH: &[Port] = &[Port::Data, Port::Admin];
/// Only the data port.
pub const DATA: &[Port] = &[Port::Data];
/// Only the admin port.
pub const ADMIN: &[Port] = &[Port::Admin];
/// GET and HEAD.
pub const READ: &[Verb] = &[Verb::Get, Verb::Head];

/// The authorisation that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Any client, even without a token.
    NoUser,
    /// Any authenticated user. The handler checks request-specific permissions.
    User,
    /// A user with one of these permissions.
    OneOf(&'static [Action<'static>]),
}

/// One of the server's listening ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Port {
    /// The data port, used by applications.
    Data,
    /// The admin port.
    Admin,
}

/// An HTTP method. Methods that no route supports map to [`Verb::Other`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Verb {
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

    /// The HTTP method name.
    pub fn name(self) -> &'static str {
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

/// A path parameter, query parameter or request header that a route accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameter {
    /// The parameter's name.
    pub name: &'static str,
    /// `path`, `query` or `header`, as in OpenAPI.
    pub place: &'static str,
    /// Whether every request must include the parameter.
    pub is_required: bool,
    /// Whether the parameter may appear more than once.
    pub repeats: bool,
    /// A one-sentence description for the OpenAPI document.
    pub description: &'static str,
}

impl Parameter {
    /// A path parameter, written as `{name}` in the route's path.
    pub const fn path(name: &'static str, description: &'static str) -> Parameter {
        Parameter { name, place: "path", is_required: true, repeats: false, description }
    }

    /// An optional query parameter.
    pub const fn query(name: &'static str, description: &'static str) -> Parameter {
        Parameter { name, place: "query", is_required: false, repeats: false, description }
    }

    /// An optional header.
    pub const fn header(name: &'static str, description: &'static str) -> Parameter {
        Parameter { name, place: "header", is_required: false, repeats: false, description }
    }

    /// Makes the parameter required.
    pub const fn required(self) -> Parameter {
        Parameter { is_required: true, ..self }
    }
}

pub(crate) const TIMESTAMP: &str = "A timestamp, in microseconds since the Unix epoch or in ISO 8601 format, such as \
     2026-01-31 or 2026-01-31T12:00Z. Without an offset, it is in UTC. It may be up to 2 s in the \
     future, in which case the request waits until then.";
const VERSIONS: &str = "Either * or a list of versions, such as \"0x4FC23BE9A3251\".";

/// The `table` path parameter.
pub const TABLE: Parameter = Parameter::path("table", "The table's name, or its ID, such as 0x1.");
/// The `key` query parameter.
pub const SCAN_KEY: Parameter = Parameter::query("key", "The row's key, or the start key of a scan.");
/// The `prefix` query parameter.
pub const PREFIX: Parameter = Parameter::query("prefix", "Include only keys with this prefix.");
/// The `limit` query parameter.
pub const LIMIT: Parameter = Parameter::query("limit", "The maximum number of rows per page.");
/// The `since` query parameter.
pub const SINCE: Parameter = Parameter::query("since", "Return only versions after this timestamp.");
/// The `If-Match` header.
pub const IF_MATCH: Parameter = Parameter::header("If-Match", VERSIONS);
/// The `If-None-Match` header.
pub const IF_NONE_MATCH: Parameter = Parameter::header("If-None-Match", VERSIONS);
/// The `If-None-Match: *` header.
pub const IF_ABSENT: Parameter =
    Parameter::header("If-None-Match", "Use * to require that the resource does not exist yet.");
/// The `Transaction-ID` header.
pub const TRANSACTION_ID: Parameter =
    Parameter::header("Transaction-ID", "A hexadecimal number or UUID that identifies the transaction.");
/// The `Idempotency-Key` header, accepted by every route that accepts [`TRANSACTION_ID`].
pub const IDEMPOTENCY_KEY: Parameter = Parameter::header(
    "Idempotency-Key",
    "Any string that identifies the transaction, in place of Transaction-ID.",
);
/// The `at` query parameter, which is equivalent to `Read-TxClock`.
pub const AT: Parameter = Parameter::query("at", TIMESTAMP);
/// The `Prefer` header.
pub const PREFER: Parameter =
    Parameter::header("Prefer", "Use `lag` to include the Cell-Lag header in the response.");
/// The `Read-TxClock` header.
pub const READ_TXCLOCK: Parameter = Parameter::header("Read-TxClock", TIMESTAMP);
/// The `from` query parameter.
pub const FROM_PAGE: Parameter = Parameter::query("from", "The `next` field of the previous page.");

/// The name of a route in metrics and logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Label {
    /// The label's index in the route table's list of labels.
    pub(crate) index: usize,
    pub(crate) name: &'static str,
}

impl Label {
    pub(crate) const ROW: Label = Label { index: 0, name: "row" };
    pub(crate) const SCAN: Label = Label { index: 1, name: "scan" };
    pub(crate) const WATCH: Label = Label { index: 2, name: "watch" };
    pub(crate) const UNKNOWN: Label = Label { index: 3, name: "unknown" };
}

/// Parses the first path segment as an app name and a handler name. Table names never have this
/// form.
pub fn app_and_handler(segment: &str) -> Option<(&str, &str)> {
    // Most segments are table names, which a single pass rules out.
    let (app, rest) = segment.split_at(segment.bytes().position(|byte| matches!(byte, b'@' | b'%'))?);
    Some((app, rest.strip_prefix('@').or_else(|| rest.strip_prefix("%40"))?))
}
