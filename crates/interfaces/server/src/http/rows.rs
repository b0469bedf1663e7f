//! The row name and write options of a request, and the replication headers of its response.

use crate::http::body::Body;
use bytes::Bytes;
use http::Response;
use http::header::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use skein_model::{Expect, TableId, TtlRule, TxClock, TxId};

/// The cell that a request is meant for, or that a response comes from.
pub(crate) const CELL: HeaderName = HeaderName::from_static("cell");
/// The origin of a version: its site and its timestamp there.
pub const ORIGIN_TX_CLOCK: HeaderName = HeaderName::from_static("origin-txclock");

/// The table and the key of a row.
#[derive(Debug, Clone)]
pub struct RowName {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Bytes,
}

/// The options of a single-row write, from the request head.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteOptions {
    /// The ID that the client has chosen.
    pub id: Option<TxId>,
    /// The header `Condition-TxClock`.
    pub condition: Option<TxClock>,
    /// The other conditional headers.
    pub expect: Vec<Expect>,
    /// The TTL.
    pub ttl: TtlRule,
    /// Whether the row must have no value yet.
    pub creates: bool,
}

/// The additional response headers for replicated rows.
pub type GeoHeaders = Vec<(HeaderName, HeaderValue)>;

/// Builds a header, or returns `None` if the text is not a valid header value.
pub fn header(name: HeaderName, value: impl ToString) -> Option<(HeaderName, HeaderValue)> {
    Some((name, HeaderValue::try_from(value.to_string()).ok()?))
}

/// Adds headers to a response.
pub(crate) fn add_headers(response: &mut Response<Body>, headers: GeoHeaders) {
    for (name, value) in headers {
        response.headers_mut().append(name, value);
    }
}
