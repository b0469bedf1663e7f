//! Errors as clients see them: RFC 9457 problem details with stable types.

use crate::http::body::Body;
use crate::http::headers::{RETRY_AFTER, TRANSACTION_ID};
use crate::http::json::push_string;
use crate::http::reply::{JSON, number_value, text_value, version_tag, whole};
use bytes::{Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_TYPE, ETAG, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use serde::Serialize;
use skein_cell::RequestError;
use std::time::Duration;

/// Defines [`Kind`]. Each entry gives the variant, the HTTP status, the `type` URN suffix, and the
/// `title`.
macro_rules! kinds {
    ($($kind:ident = $status:ident, $name:literal, $title:literal;)+) => {
        /// The problem types. `docs/http/errors.md` describes each of them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = $title] $kind,)+
        }

        impl Kind {
            /// All problem types.
            pub const ALL: &[Kind] = &[$(Kind::$kind),+];

            fn facts(self) -> (StatusCode, &'static str, &'static str) {
                match self {
                    $(Kind::$kind => (StatusCode::$status, $name, $title),)+
                }
            }
        }
    };
}

kinds! {
    BadRequest = BAD_REQUEST, "bad-request", "The request is malformed";
    FutureTime = BAD_REQUEST, "future-time", "The timestamp is in the future";
    InvalidSchema = BAD_REQUEST, "invalid-schema", "The schema is not valid";
    InvalidAtlas = BAD_REQUEST, "invalid-atlas", "The atlas is not valid";
    InvalidDrives = BAD_REQUEST, "invalid-drives", "The drive change is not valid";
    InvalidAccess = BAD_REQUEST, "invalid-access", "The access list has errors";
    InvalidGroup = BAD_REQUEST, "invalid-group", "The group is not valid";
    InvalidApp = BAD_REQUEST, "invalid-app", "The app is not valid";
    AtlasUnsupported = BAD_REQUEST, "atlas-unsupported", "The peers in the cell cannot serve this atlas";
    Unauthenticated = UNAUTHORIZED, "unauthenticated", "Authentication is required";
    CrossSite = FORBIDDEN, "cross-site", "Cross-origin requests are not allowed";
    Forbidden = FORBIDDEN, "forbidden", "Permission denied";
    Forwarded = FORBIDDEN, "forwarded", "The request comes from another machine";
    NeedsTls = FORBIDDEN, "needs-tls", "The token was sent in clear text";
    NotFound = NOT_FOUND, "not-found", "The resource does not exist";
    TableNotFound = NOT_FOUND, "table-not-found", "The table does not exist";
    RowNotFound = NOT_FOUND, "row-not-found", "The row does not exist";
    KeyNotFound = NOT_FOUND, "key-not-found", "The key has no value";
    GroupNotFound = NOT_FOUND, "group-not-found", "The cell does not belong to this group";
    AppNotFound = NOT_FOUND, "app-not-found", "The app or app resource does not exist";
    IndexNotFound = NOT_FOUND, "index-not-found", "The table has no such index";
    UploadNotFound = NOT_FOUND, "upload-not-found", "The upload does not exist";
    MethodNotAllowed = METHOD_NOT_ALLOWED, "method-not-allowed", "The method is not allowed here";
    SlowRequest = REQUEST_TIMEOUT, "slow-request", "The request arrived too slowly";
    TransactionUndecided = NOT_FOUND, "transaction-undecided", "The transaction is undecided";
    Collision = CONFLICT, "collision", "The row already exists";
    ChangeRefused = CONFLICT, "change-refused", "The change cannot be applied to the value";
    Duplicate = CONFLICT, "duplicate", "Duplicate value for a unique index";
    UploadOffset = CONFLICT, "upload-offset", "The upload offset does not match";
    IndexExists = CONFLICT, "index-exists", "The index has a different definition";
    TableExists = CONFLICT, "table-exists", "The table name or ID is already in use";
    TransactionAborted = CONFLICT, "transaction-aborted", "The transaction was aborted";
    MissingTables = CONFLICT, "missing-tables", "Tables that contain rows are missing from the schema";
    MemoryTable = BAD_REQUEST, "memory-table", "The table is kept in memory only";
    ReadOnlyTable = FORBIDDEN, "read-only-table", "The table is read-only";
    LastCopies = CONFLICT, "last-copies", "Rows would be lost";
    LastDrive = CONFLICT, "last-drive", "Replicas would have no drive";
    HostVotes = CONFLICT, "host-votes", "The host may still be a voter";
    NotUpgraded = CONFLICT, "not-upgraded", "Not all peers run the new release";
    TooLate = CONFLICT, "too-late", "The change can no longer be cancelled";
    OtherStore = CONFLICT, "other-store", "The data directory does not match the host";
    WrittenElsewhere = CONFLICT, "written-elsewhere", "The write must be sent to another cell";
    InGroup = CONFLICT, "in-group", "The group does not allow this operation";
    AppRefused = CONFLICT, "app-refused", "The app rejected the request";
    PeersUnguarded = CONFLICT, "peers-unguarded", "Anyone could join the cell as a peer";
    HistoryGone = GONE, "history-gone", "The requested history is no longer retained";
    CallGone = GONE, "call-gone", "The attempt has ended";
    Stale = PRECONDITION_FAILED, "stale", "A precondition failed";
    OtherCell = PRECONDITION_FAILED, "other-cell", "The request is meant for another cell";
    TooLarge = PAYLOAD_TOO_LARGE, "too-large", "The request is too large";
    UnsupportedEncoding = UNSUPPORTED_MEDIA_TYPE, "unsupported-encoding",
        "The content encoding is not supported";
    NeedsJson = UNSUPPORTED_MEDIA_TYPE, "needs-json", "A unique index needs the value as JSON";
    BadRange = RANGE_NOT_SATISFIABLE, "bad-range", "The range is beyond the end of the value";
    UnknownHost = MISDIRECTED_REQUEST, "unknown-host", "The host name is not recognised";
    TransactionIdReused = UNPROCESSABLE_ENTITY, "transaction-id-reused",
        "The transaction ID was used for a different request";
    RateLimited = TOO_MANY_REQUESTS, "rate-limited", "The rate limit was exceeded";
    Internal = INTERNAL_SERVER_ERROR, "internal", "Internal server error";
    Damaged = INTERNAL_SERVER_ERROR, "damaged", "Stored data is damaged";
    AppFailed = INTERNAL_SERVER_ERROR, "app-failed", "The app failed";
    RunFailed = INTERNAL_SERVER_ERROR, "run-failed", "The workflow run failed";
    DiskFailed = SERVICE_UNAVAILABLE, "disk-failed", "The disk failed";
    RowsLocked = SERVICE_UNAVAILABLE, "rows-locked", "Rows are locked by other batches";
    NoLeader = SERVICE_UNAVAILABLE, "no-leader", "The catalog has no leader at the moment";
    AccessChanged = SERVICE_UNAVAILABLE, "access-changed", "Users or permissions have changed";
    TwoCells = SERVICE_UNAVAILABLE, "two-cells", "Two databases have the same cell ID";
    NotInCell = SERVICE_UNAVAILABLE, "not-in-cell", "This peer is not part of the cell";
    NotReady = SERVICE_UNAVAILABLE, "not-ready", "Rows are not being served";
    Filling = SERVICE_UNAVAILABLE, "filling", "The initial sync is not complete";
    IndexBuilding = SERVICE_UNAVAILABLE, "index-building", "The index is not ready";
    Overloaded = SERVICE_UNAVAILABLE, "overloaded", "The server is overloaded";
    AppPaused = SERVICE_UNAVAILABLE, "app-paused", "The app is paused";
    QueueFull = SERVICE_UNAVAILABLE, "queue-full", "The event queue is full";
    ShuttingDown = SERVICE_UNAVAILABLE, "shutting-down", "The server is stopping";
    NoAtlas = GATEWAY_TIMEOUT, "no-atlas", "The cell has no atlas";
    NotHere = GATEWAY_TIMEOUT, "not-here", "No reachable peer serves this row";
    PeerUnreachable = GATEWAY_TIMEOUT, "peer-unreachable", "The peer did not respond";
    CellUnreachable = SERVICE_UNAVAILABLE, "cell-unreachable", "Another cell did not respond";
    OutcomeUnknown = GATEWAY_TIMEOUT, "outcome-unknown", "The outcome is not known yet";
    TimedOut = GATEWAY_TIMEOUT, "timed-out", "The request timed out";
    Behind = GATEWAY_TIMEOUT, "behind", "The cell did not catch up in time";
    DiskFull = INSUFFICIENT_STORAGE, "disk-full", "The disk is full";
    CatalogFull = INSUFFICIENT_STORAGE, "catalog-full", "The catalog is full";
}

impl Kind {
    /// The HTTP status for this problem type.
    pub fn status(self) -> StatusCode {
        self.facts().0
    }

    /// The last part of the `type` URN: `stale` in `urn:skein:problem:stale`.
    pub fn name(self) -> &'static str {
        self.facts().1
    }

    pub(crate) fn title(self) -> &'static str {
        self.facts().2
    }
}

/// An error response.
#[derive(Debug)]
pub struct Problem {
    /// The `type` field.
    pub kind: Kind,
    /// The HTTP status: the default for `kind`, unless an app has chosen another.
    pub status: StatusCode,
    /// Describes what is wrong and what to do next.
    pub detail: String,
    /// Additional fields for the problem document, with JSON-encoded values.
    pub members: Vec<(&'static str, Bytes)>,
    /// Additional response headers.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Whether the connection must close, because part of the request body was not read.
    pub(crate) close: bool,
}

/// The result of a handler. The problem is boxed to keep the result of successful requests small.
pub type HttpResult<T = Response<Body>> = Result<T, Box<Problem>>;

impl Problem {
    /// Creates a problem. `detail` should describe what happened, the resulting state, and what to
    /// do next.
    pub fn new(kind: Kind, detail: impl Into<String>) -> Box<Problem> {
        Box::new(Problem {
            kind,
            status: kind.status(),
            detail: detail.into(),
            members: Vec::new(),
            headers: Vec::new(),
            close: false,
        })
    }

    /// A problem with status 400.
    pub fn bad_request(detail: impl Into<String>) -> Box<Problem> {
        Problem::new(Kind::BadRequest, detail)
    }

    /// The request exceeds a limit, given in bytes or operations.
    pub fn too_large(what: &str, limit: usize, unit: &str) -> Box<Problem> {
        Problem::new(
            Kind::TooLarge,
            format!("{what} is limited to {limit} {unit}; nothing was written. Send less data per request."),
        )
        .member("limit", limit as u64)
    }

    /// A failed precondition on the atlas, the schema or a key, whose current version is `version`.
    pub fn stale(detail: String, version: u64) -> Box<Problem> {
        Problem::new(Kind::Stale, detail).version(version)
    }

    /// Adds the current version of the atlas, the schema or a key.
    pub fn version(self: Box<Self>, version: u64) -> Box<Problem> {
        self.member("version", version).header(ETAG, version_tag(version))
    }

    /// A problem with status 503 and the header `Retry-After`.
    pub fn overloaded(detail: impl Into<String>, retry_after: Duration) -> Box<Problem> {
        Problem::new(Kind::Overloaded, detail).retry_after(retry_after)
    }

    /// The memory budget has no room for a body.
    pub fn no_memory_for_request() -> Box<Problem> {
        Problem::overloaded(
            "The server has reached its memory limit for requests; nothing was written. Try again later.",
            Duration::from_secs(1),
        )
        .closing()
    }

    /// The memory budget has no room for a response.
    pub fn no_memory_for_answer() -> Box<Problem> {
        Problem::overloaded(
            "The server has reached its memory limit for responses, or this user's share of it. Retry later, \
             close some watches or scans, or raise --memory.",
            Duration::from_secs(1),
        )
    }

    /// Adds a numeric field.
    pub fn member(mut self: Box<Self>, name: &'static str, value: u64) -> Box<Self> {
        self.members.push((name, Bytes::copy_from_slice(itoa::Buffer::new().format(value).as_bytes())));
        self
    }

    /// Adds a string field.
    pub fn text(mut self: Box<Self>, name: &'static str, text: &str) -> Box<Self> {
        let mut value = BytesMut::new();
        push_string(&mut value, text);
        self.members.push((name, value.freeze()));
        self
    }

    /// Adds a header to the response.
    pub fn header(mut self: Box<Self>, name: HeaderName, value: HeaderValue) -> Box<Self> {
        self.headers.push((name, value));
        self
    }

    /// Sets `Retry-After`, rounded up to whole seconds with a minimum of one second.
    pub fn retry_after(self: Box<Self>, after: Duration) -> Box<Self> {
        let seconds = after.as_secs() + u64::from(0 < after.subsec_nanos());
        self.header(RETRY_AFTER, number_value(seconds.max(1)))
    }

    /// Closes the connection after the response.
    pub fn closing(mut self: Box<Self>) -> Box<Self> {
        self.close = true;
        self
    }

    /// Builds the response for the request with ID `request_id`.
    pub(crate) fn into_response(self, request_id: &str) -> Response<Body> {
        let bytes = self.document(request_id);
        let mut response = Response::new(Body::full(bytes));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if self.close {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        headers.extend(self.headers);
        response
    }

    fn document(&self, request_id: &str) -> Bytes {
        let mut out = BytesMut::with_capacity(256 + self.detail.len());
        out.extend_from_slice(b"{\"type\":\"urn:skein:problem:");
        out.extend_from_slice(self.kind.name().as_bytes());
        out.extend_from_slice(b"\",\"title\":");
        push_string(&mut out, self.kind.title());
        out.extend_from_slice(b",\"status\":");
        out.extend_from_slice(self.status.as_str().as_bytes());
        out.extend_from_slice(b",\"detail\":");
        push_string(&mut out, &self.detail);
        for (name, value) in &self.members {
            out.extend_from_slice(b",");
            push_string(&mut out, name);
            out.extend_from_slice(b":");
            out.extend_from_slice(value);
        }
        out.extend_from_slice(b",\"instance\":");
        push_string(&mut out, &format!("urn:skein:request:{request_id}"));
        out.extend_from_slice(b",\"requestId\":");
        push_string(&mut out, request_id);
        out.extend_from_slice(b"}\n");
        out.freeze()
    }
}

/// The advice shown when a peer has no atlas.
pub(crate) const NO_ATLAS_NEXT: &str = "To run this peer as a single node, start it with --solo. To create a cell, run `skein atlas apply \
     --hosts` with the IDs of its hosts, or PUT them to /atlas. To join an existing cell, start this peer \
     with --hail. This request wrote nothing.";

/// A response with status 200 and a JSON body.
pub fn json_response(body: &impl Serialize) -> HttpResult {
    let text = serde_json::to_string(body).map_err(|e| Problem::new(Kind::Internal, e.to_string()))?;
    Ok(whole(JSON, text + "\n"))
}

impl From<RequestError> for Box<Problem> {
    fn from(error: RequestError) -> Self {
        let said = error.to_string();
        match error {
            RequestError::Fenced => Problem::overloaded(
                format!("{said}. This request wrote nothing. Try again."),
                Duration::from_secs(1),
            ),
            RequestError::WrittenElsewhere { group, writer } => Problem::new(
                Kind::WrittenElsewhere,
                format!("{said}. This request wrote nothing. Send it to that cell."),
            )
            .text("group", &group)
            .text("writer", &writer),
            RequestError::InGroup { .. } => Problem::new(Kind::InGroup, format!("{said}. Nothing changed.")),
            RequestError::StaleAccess => {
                Problem::new(Kind::AccessChanged, format!("{said}. This request wrote nothing. Try again."))
                    .retry_after(Duration::from_secs(1))
            }
            RequestError::TableDropped { table } => Problem::new(
                Kind::TableNotFound,
                format!(
                    "{said}. This request wrote nothing. Restore the table with `skein table restore \
                     {table}`, or free its ID with `skein table purge {table}`."
                ),
            ),
            RequestError::MemoryTable { .. } => Problem::new(
                Kind::MemoryTable,
                format!("{said}. Read or write one row at a time, without a timestamp. Nothing changed."),
            ),
            RequestError::TooLarge { .. } => {
                Problem::new(Kind::TooLarge, format!("{said}. Nothing changed."))
            }
            RequestError::LargerThanTable { .. } => Problem::new(
                Kind::TooLarge,
                format!("{said}. Increase the table's size or the server's --memory. Nothing changed."),
            ),
            RequestError::Filling { .. } => Problem::new(Kind::Filling, format!("{said}. Nothing changed."))
                .retry_after(Duration::from_secs(1)),
            RequestError::NotFinalized { .. } => {
                Problem::new(Kind::NotUpgraded, format!("{said}. Nothing changed."))
            }
            RequestError::NoAtlas => Problem::new(Kind::NoAtlas, format!("{said}. {NO_ATLAS_NEXT}")),
            RequestError::NotAdmitted { .. } => Problem::new(
                Kind::NotInCell,
                format!("{said}. This request wrote nothing. Try another peer, and check this peer's log."),
            ),
            RequestError::Unreachable { .. }
            | RequestError::NotLeader { .. }
            | RequestError::Moved { .. } => Problem::new(
                Kind::NotHere,
                format!(
                    "{said}. This request wrote nothing. Use GET /atlas to see which peers serve the rows, \
                     and try again."
                ),
            ),
            RequestError::Catalog { .. } => {
                Problem::new(Kind::NoLeader, said).retry_after(Duration::from_secs(1))
            }
            RequestError::RowsLocked
            | RequestError::Unreserved { .. }
            | RequestError::Waited { locked: true, .. } => {
                Problem::new(Kind::RowsLocked, format!("{said}. This request wrote nothing. Try again."))
                    .retry_after(Duration::from_secs(1))
            }
            RequestError::TimedOut { .. } => {
                Problem::new(Kind::TimedOut, format!("{said}. This request wrote nothing. Try again."))
            }
            RequestError::Unknown { id, .. } => {
                let problem = Problem::new(
                    Kind::OutcomeUnknown,
                    format!(
                        "{said}. The write may still commit. To check, send GET /tx-status with the header \
                         Transaction-ID: {id}. If the original request included that ID, you can also \
                         retry it safely."
                    ),
                );
                problem.header(TRANSACTION_ID, text_value(&id.to_string()))
            }
            RequestError::Gone { oldest } => {
                let date = skein_api::format::moment(oldest);
                Problem::new(
                    Kind::HistoryGone,
                    format!("History before {date} ({oldest}) is no longer kept."),
                )
                .member("oldest", oldest.0)
            }
            RequestError::FutureTime(future) => {
                Problem::new(Kind::FutureTime, format!("{said}. Nothing was written."))
                    .member("now", future.now.0)
                    .member("latest", future.latest().0)
            }
            RequestError::Full { .. } => Problem::new(
                Kind::DiskFull,
                format!(
                    "{said}. This request wrote nothing; reads are still served. Free some disk space and \
                     send the request again."
                ),
            ),
            RequestError::Overloaded { retry_after, .. } => Problem::overloaded(
                format!("{said}. This request wrote nothing. Try again later."),
                retry_after,
            ),
            RequestError::Waited { locked: false, .. } => Problem::overloaded(
                format!("{said}. This request wrote nothing. Try again later."),
                Duration::from_secs(1),
            ),
            RequestError::IdReused { .. } => Problem::new(
                Kind::TransactionIdReused,
                format!(
                    "{said}. This request wrote nothing. If you are retrying a write whose ID the server \
                     chose, GET /tx-status returns the outcome. A new transaction needs a new \
                     Transaction-ID or Idempotency-Key."
                ),
            ),
            RequestError::Damaged { .. } => Problem::new(
                Kind::Damaged,
                format!("{said}. Stop the server and run `skein doctor` on its data directory."),
            ),
            RequestError::UnsupportedFormat { .. } => {
                Problem::new(Kind::NotReady, format!("{said}. Upgrade this peer, or try another one."))
            }
            RequestError::DiskFailed { .. } => Problem::new(
                Kind::DiskFailed,
                format!("{said}. Writes are rejected until the server is restarted."),
            ),
            RequestError::Closing => Problem::new(
                Kind::ShuttingDown,
                format!("{said}. This request wrote nothing. Try another peer."),
            )
            .retry_after(Duration::from_secs(1))
            .closing(),
            // Client requests cannot cause these errors.
            RequestError::Members { .. }
            | RequestError::TransactionsPending { .. }
            | RequestError::StaleHandoff => Problem::new(Kind::Internal, said),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{TxClock, TxId};

    fn parsed(problem: &Problem) -> serde_json::Value {
        serde_json::from_slice(&problem.document("id-1")).unwrap()
    }

    #[test]
    fn a_problem_document_has_every_member_that_clients_rely_on() {
        let problem = Problem::bad_request("Bad time for since: \"abc\"\n");
        let json = parsed(&problem);
        assert_eq!(json["type"], "urn:skein:problem:bad-request");
        assert_eq!(json["status"], 400);
        assert_eq!(json["detail"], "Bad time for since: \"abc\"\n");
        assert_eq!(json["requestId"], "id-1");
        assert!(json["title"].is_string() && json["instance"].is_string());
    }

    #[test]
    fn every_kind_has_its_own_name_and_an_error_status() {
        let names: std::collections::BTreeSet<_> = Kind::ALL.iter().map(|k| k.name()).collect();
        assert_eq!(names.len(), Kind::ALL.len());
        assert!(Kind::ALL.iter().all(|k| k.status().is_client_error() || k.status().is_server_error()));
    }

    #[test]
    fn an_unknown_outcome_names_the_transaction_to_ask_about() {
        let id: TxId = "beef".parse().unwrap();
        let problem = Box::<Problem>::from(RequestError::Unknown { id, why: "no response".to_owned() });
        let response = problem.into_response("r");
        assert_eq!(response.status(), 504);
        assert_eq!(response.headers()["transaction-id"], "beef");
    }

    #[test]
    fn lost_history_says_how_far_back_one_can_read() {
        let problem = Box::<Problem>::from(RequestError::Gone { oldest: TxClock(77) });
        assert_eq!(parsed(&problem)["oldest"], 77);
    }

    #[test]
    fn an_overload_asks_for_whole_seconds_of_patience() {
        let problem = Problem::overloaded("x", Duration::from_millis(1200));
        assert_eq!(problem.into_response("r").headers()["retry-after"], "2");
    }
}
