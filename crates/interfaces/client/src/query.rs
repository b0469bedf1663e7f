//! Queries by secondary index.

use crate::client::Client;
use crate::error::Error;
use crate::pool::Call;
use crate::routed_request::{RoutedRequest, RowScope, error_of};
use crate::rows::{Table, encode, unusable};
use crate::scan::{self, ScannedRow};
use http::Method;
use serde_json::Value as Json;
use skein_model::Pick;
use std::collections::VecDeque;

/// The maximum number of rows per request.
const PAGE_ROWS: usize = 500;

/// A secondary index query. Index values are strings, numbers or booleans.
#[derive(Debug, Clone)]
pub struct Query(String);

impl Query {
    /// Selects all rows in the named index, in index order.
    pub fn by(index: &str) -> Query {
        Query(format!("by={}", encode(index.as_bytes())))
    }

    /// Selects rows whose indexed value equals `value`. If called more than once, selects rows
    /// whose indexed array contains all of the values.
    pub fn is(self, value: impl Into<Json>) -> Query {
        self.with("is", value.into())
    }

    /// Selects rows whose indexed value is greater than or equal to `value`.
    pub fn from(self, value: impl Into<Json>) -> Query {
        self.with("from", value.into())
    }

    /// Selects rows whose indexed value is less than `value`.
    pub fn to(self, value: impl Into<Json>) -> Query {
        self.with("to", value.into())
    }

    /// Returns the rows in descending order.
    pub fn reverse(self) -> Query {
        self.with("reverse", Json::Bool(true))
    }

    /// Adds an HTTP query parameter, such as `is` or `until`, whose text the server will parse.
    /// Unlike a JSON value, text can represent numbers of any precision.
    pub fn parameter(self, name: &'static str, text: &str) -> Query {
        Query(format!("{}&{name}={}", self.0, encode(text.as_bytes())))
    }

    fn with(self, name: &'static str, value: Json) -> Query {
        self.parameter(name, &value.to_string())
    }
}

/// The results of a query, read page by page from a single snapshot.
#[derive(Debug)]
pub struct QueryRows {
    client: Client,
    path: String,
    /// The query parameters for the next page.
    next: Option<String>,
    rows: VecDeque<ScannedRow>,
}

impl Client {
    /// Starts a query. If the index is still being built, waits until it is ready or the client's
    /// deadline passes.
    pub async fn query(&self, table: &Table, query: Query) -> Result<QueryRows, Error> {
        let next = Some(format!("{}&limit={PAGE_ROWS}", query.0));
        let mut rows = QueryRows { client: self.clone(), path: table.path()?, next, rows: VecDeque::new() };
        rows.fetch().await.map(|()| rows)
    }
}

impl QueryRows {
    /// Returns the next row, or `None` at the end. Can be retried after an error.
    pub async fn next(&mut self) -> Result<Option<ScannedRow>, Error> {
        while self.rows.is_empty() && self.next.is_some() {
            self.fetch().await?;
        }
        Ok(self.rows.pop_front())
    }

    async fn fetch(&mut self) -> Result<(), Error> {
        let path = format!("{}?{}", self.path, self.next.as_deref().unwrap_or_default());
        let call = Call::new(Method::GET, path).header("accept", "application/x-ndjson");
        let response = self
            .client
            .inner
            .run(&RoutedRequest::question(call, RowScope::Anywhere, self.client.deadline()))
            .await?;
        if response.status != 200 {
            return Err(error_of(&response, None));
        }
        let lines = response.body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let rows = lines.map(|line| scan::parse(&response.body.slice_ref(line), Pick::Latest));
        self.rows = rows.collect::<Result<_, _>>().map_err(|why| unusable(&why))?;
        self.next = response
            .header("link")
            .and_then(|link| Some(link.split_once('?')?.1.split_once('>')?.0.to_owned()));
        Ok(())
    }
}
