//! The extension points through which features add routes and hooks to the server. The server
//! imports none of them.

use super::State;
use super::routes::Route;
use super::view::View;
use crate::http::body::Body;
use crate::http::headers::RequestHeaders;
use crate::http::problem::Answer;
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
    /// Rows for the route table.
    pub routes: Vec<Route>,
    /// The state of features, by its type. Handlers get it from [`View::shared`].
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

/// Waits for the copies of a write with a timestamp, and reports them in its response.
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
    ) -> BoxFuture<'a, Answer<()>>;

    /// The origin of a version that was read and, if `with_lag`, how far this cell is behind.
    fn describe_version<'a>(
        &'a self,
        row: &'a RowName,
        reply: &'a ReadReply,
        with_lag: bool,
    ) -> BoxFuture<'a, Answer<GeoHeaders>>;

    /// Checks the header `Copies` before anything is written.
    fn plan_copies(&self, ops: &[RowOp], copies: &HeaderValue) -> Answer<AwaitCopies>;
}

/// A request for rows that the server has recognised, and passes on to [`ValueRequests`].
pub enum ValueRequest<'a> {
    /// A PUT or POST of a value of this media type, which may be too long for its row.
    Put(RowName, WriteOptions, Arc<str>, &'a mut RequestBody),
    /// A write that begins a resumable upload at this path.
    BeginUpload(RowName, WriteOptions, (&'a str, ContentType), &'a mut RequestBody),
    /// A request about the upload that this parameter names.
    Upload(RowName, Verb, &'a str, &'a mut RequestBody),
    /// A write of bytes of this media type at `Content-Range`, or else at the end of the value.
    Splice(RowName, WriteOptions, Arc<str>, &'a mut RequestBody),
    /// A read of a large value or of a range, with the head of its response.
    Download(RowName, Verb, FoundValue, Response<Body>),
    /// A query by index, with its path and query string.
    Query(TableId, &'a str, Option<&'a str>),
}

/// A value that a read has found.
pub struct FoundValue {
    /// The value, or the manifest of a large one.
    pub value: Value,
    /// The timestamp of the read.
    pub read_time: TxClock,
}

/// The hook through which row requests use large values and indexes.
pub trait ValueRequests: Send + Sync {
    /// Checks the user's permissions and handles a request. For a download, the server has already
    /// checked them.
    fn answer<'a>(
        &self,
        view: &'a View<'a>,
        headers: &'a RequestHeaders<'a>,
        request: ValueRequest<'a>,
    ) -> BoxFuture<'a, Answer>;

    /// The operations that keep the chunks of old large values, so that `ops` may write them again.
    fn recover_chunks<'a>(&self, view: &'a View<'a>, ops: Vec<RowOp>) -> BoxFuture<'a, Answer<Vec<RowOp>>>;
}
