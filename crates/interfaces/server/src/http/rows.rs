//! Row names and write options in requests, and replication headers in responses.

use crate::http::body::Body;
use crate::http::reply::text_value;
use bytes::Bytes;
use http::Response;
use http::header::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use skein_model::{Expect, TableId, TtlRule, TxClock, TxId};

/// The cell that a request is meant for, or that a response comes from.
pub(crate) const CELL: HeaderName = HeaderName::from_static("cell");
/// The origin of a version: the site that wrote it, and its timestamp at that site.
pub const ORIGIN_TX_CLOCK: HeaderName = HeaderName::from_static("origin-txclock");

/// Identifies a row by table and key.
#[derive(Debug, Clone)]
pub struct RowName {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Bytes,
}

/// The options for a single-row write, taken from the request head.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteOptions {
    /// The client-supplied transaction ID.
    pub id: Option<TxId>,
    /// The `Condition-TxClock` header.
    pub condition: Option<TxClock>,
    /// The other conditional headers.
    pub expect: Vec<Expect>,
    /// The TTL.
    pub ttl: TtlRule,
    /// Whether the write requires that the row does not already have a value.
    pub creates: bool,
    /// The digest that [identifies a retry](skein_model::Attachment::StandsFor), if the value
    /// cannot.
    #[serde(skip)]
    pub stands_for: Option<u64>,
}

/// The additional response headers for replicated rows.
pub type GeoHeaders = Vec<(HeaderName, HeaderValue)>;

/// Builds a header; see [`text_value`].
pub fn header(name: HeaderName, value: impl ToString) -> (HeaderName, HeaderValue) {
    (name, text_value(&value.to_string()))
}

/// Adds headers to a response.
pub(crate) fn add_headers(response: &mut Response<Body>, headers: GeoHeaders) {
    for (name, value) in headers {
        response.headers_mut().append(name, value);
    }
}
