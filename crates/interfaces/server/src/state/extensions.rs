//! The extension points through which features add routes and hooks to the server. The server does
//! not depend on any feature crate.

use super::State;
use super::listeners::Listener;
use super::routes::Route;
use super::view::View;
use crate::http::body::Body;
use crate::http::headers::RequestHeaders;
use crate::http::problem::HttpResult;
use crate::http::request_body::RequestBody;
use crate::http::route::{Port, Verb};
use crate::http::rows::{GeoHeaders, RowName, WriteOptions};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Response};
use skein_cell::ReadReply;
use skein_model::{ContentType, KeyRange, RowOp, TableId, TxClock, Value};
use std::sync::{Arc, Weak};

type Pages = fn(&View<'_>, Port, &str, &HeaderMap) -> Option<Response<Body>>;
type StartHook = Box<dyn FnOnce(Weak<State>) + Send + Sync>;

/// The routes and hooks that features add to a server, each through its `install` function.
#[derive(Default)]
pub struct Extensions {
    /// Additional routes for the route table.
    pub routes: Vec<Route>,
    /// Additional ports with their own protocols.
    pub listeners: Vec<Listener>,
    /// Feature state, keyed by type. Handlers access it through [`View::shared`].
    pub shared: http::Extensions,
    /// The replication hook. Without it, requests that involve other cells are rejected.
    pub replication: Option<Box<dyn Replication>>,
    /// The hook for large values and indexes. Without it, requests that involve them are rejected.
    pub values: Option<Box<dyn ValueRequests>>,
    /// Serves a web page, if one exists, for a GET of a path that has no route.
    pub pages: Option<Pages>,
    /// Called once the ports are bound, for work that needs a [`View`] outside of a request.
    pub on_start: Vec<StartHook>,
    /// Called when the data port has no connections left.
    pub on_stop: Vec<Box<dyn Fn() + Send + Sync>>,
}

/// A callback that waits for the write at a given timestamp to be replicated, and reports the
/// result in the response.
pub type AwaitCopies =
    Box<dyn for<'a> FnOnce(&'a View<'a>, TxClock, &'a mut Response<Body>) -> BoxFuture<'a, ()> + Send + Sync>;

/// The hook through which row requests use replication between cells. The server has already
/// checked the user's permissions for these rows.
pub trait Replication: Send + Sync {
    /// Rejects ranges whose initial copy is incomplete, then waits for the write given in the
    /// `After` header.
    fn await_readable<'a>(
        &'a self,
        view: &'a View<'a>,
        ranges: &'a [(TableId, KeyRange)],
        after: Option<&'a HeaderValue>,
    ) -> BoxFuture<'a, HttpResult<()>>;

    /// Reports the origin of a version that was read and, if `with_lag` is set, this cell's
    /// replication lag.
    fn describe_version<'a>(
        &'a self,
        row: &'a RowName,
        reply: &'a ReadReply,
        with_lag: bool,
    ) -> BoxFuture<'a, HttpResult<GeoHeaders>>;

    /// The last timestamp at which replication skipped versions of these rows, or zero. The result
    /// includes every gap up to `until`, or up to now if that is `None`.
    fn last_gap<'a>(
        &'a self,
        table: TableId,
        keys: &'a KeyRange,
        until: Option<TxClock>,
    ) -> BoxFuture<'a, Result<TxClock, skein_cell::RequestError>>;

    /// Another handle, for a response that outlives its request.
    fn boxed(&self) -> Box<dyn Replication>;

    /// Validates the `Copies` header before anything is written.
    fn plan_copies(&self, ops: &[RowOp], copies: &HeaderValue) -> HttpResult<AwaitCopies>;
}

/// A row request that the server delegates to [`ValueRequests`].
pub enum ValueRequest<'a> {
    /// A PUT or POST with the given media type, whose value may be too large to store inline.
    Put(RowName, WriteOptions, Arc<str>, &'a mut RequestBody),
    /// A write that begins a resumable upload at this path.
    BeginUpload(RowName, WriteOptions, (&'a str, ContentType), &'a mut RequestBody),
    /// A request for the upload identified by the given parameter.
    Upload(RowName, Verb, &'a str, &'a mut RequestBody),
    /// A partial write with the given media type: overwrites the `Content-Range` if present, or
    /// else appends.
    Splice(RowName, WriteOptions, Arc<str>, &'a mut RequestBody),
    /// A read of a large value or a byte range, with the prepared response head.
    Download(RowName, Verb, FoundValue, Response<Body>),
    /// An index query, with the request path and query string.
    Query(TableId, &'a str, Option<&'a str>),
}

/// A value returned by a read.
pub struct FoundValue {
    /// The value or, for a large value, its manifest.
    pub value: Value,
    /// The timestamp of the read.
    pub read_time: TxClock,
}

/// The hook through which row requests use large values and indexes.
pub trait ValueRequests: Send + Sync {
    /// Checks the user's permissions and handles a request. For a download, the server has already
    /// checked the permissions.
    fn answer<'a>(
        &self,
        view: &'a View<'a>,
        headers: &'a RequestHeaders<'a>,
        request: ValueRequest<'a>,
    ) -> BoxFuture<'a, HttpResult>;

    /// Returns operations that retain the chunks of old large values, so that `ops` can write those
    /// values again.
    fn recover_chunks<'a>(
        &self,
        view: &'a View<'a>,
        ops: Vec<RowOp>,
    ) -> BoxFuture<'a, HttpResult<Vec<RowOp>>>;
}
