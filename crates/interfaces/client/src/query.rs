//! Queries by secondary index.

use crate::client::Client;
use crate::error::Error;
use crate::rows::{Table, encode};
use crate::scan::ScannedRow;
use bytes::Bytes;
use serde_json::Value as Json;
use serde_json::value::RawValue;
use skein_model::KeyRange;
use std::collections::VecDeque;

/// The maximum number of rows per request.
pub(crate) const PAGE_ROWS: usize = 500;

/// A secondary index query. Index values are strings, numbers or booleans.
#[derive(Debug, Clone)]
pub struct Query {
    parameters: Vec<(&'static str, String)>,
    prefix: Bytes,
}

impl Query {
    /// Selects all rows in the named index, in index order.
    pub fn by(index: &str) -> Query {
        Query { parameters: vec![("by", index.to_owned())], prefix: Bytes::new() }
    }

    /// Selects only rows whose keys begin with these bytes. Within a partition, the query then
    /// involves one cohort.
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Query {
        Query { prefix: Bytes::copy_from_slice(prefix.as_ref()), ..self }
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
    pub fn parameter(mut self, name: &'static str, text: &str) -> Query {
        self.parameters.push((name, text.to_owned()));
        self
    }

    fn with(self, name: &'static str, value: Json) -> Query {
        self.parameter(name, &value.to_string())
    }

    pub(crate) fn keys(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix)
    }

    pub(crate) fn parameters(&self) -> String {
        let given = self.parameters.iter().map(|(name, text)| (*name, text.as_bytes()));
        let all = given.chain((!self.prefix.is_empty()).then_some(("prefix", &self.prefix[..])));
        Vec::from_iter(all.map(|(name, bytes)| format!("{name}={}", encode(bytes)))).join("&")
    }

    /// The fields with which a batch holds the query's result, each after a comma.
    pub(crate) fn hold_fields(&self) -> Result<String, Error> {
        let (mut fields, mut values) = (String::new(), Vec::new());
        for (name, text) in &self.parameters {
            // The server reads a parameter as JSON if it can, and otherwise as a string.
            let is_json = *name != "by" && serde_json::from_str::<&RawValue>(text).is_ok();
            let json = if is_json { text.clone() } else { Json::from(text.as_str()).to_string() };
            match *name {
                "is" => values.push(json),
                "by" | "from" | "to" => fields += &format!(",\"{name}\":{json}"),
                "reverse" => {}
                _ => {
                    let why = format!("a transaction does not accept the parameter `{name}`");
                    return Err(Error::Invalid { what: "query", why });
                }
            }
        }
        if !values.is_empty() {
            fields += &format!(",\"is\":[{}]", values.join(","));
        }
        Ok(fields)
    }
}

/// The results of a query, read page by page from a single snapshot.
#[derive(Debug)]
pub struct QueryRows {
    client: Client,
    table: Table,
    keys: KeyRange,
    /// The query parameters for the next page.
    next: Option<String>,
    rows: VecDeque<ScannedRow>,
}

impl Client {
    /// Starts a query. If the index is still being built, waits until it is ready or the client's
    /// deadline passes.
    pub async fn query(&self, table: &Table, query: Query) -> Result<QueryRows, Error> {
        if !query.parameters.iter().any(|(name, _)| matches!(*name, "until" | "at")) {
            self.check_outside("query")?;
        }
        let (keys, next) = (query.keys(), Some(query.parameters()));
        let mut rows =
            QueryRows { client: self.clone(), table: table.clone(), keys, next, rows: VecDeque::new() };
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
        let (client, parameters) = (&self.client, self.next.as_deref().unwrap_or_default());
        let page = client.page(&self.table, &self.keys, parameters, PAGE_ROWS, client.deadline()).await?;
        (self.rows, self.next) = (page.rows.into(), page.next);
        Ok(())
    }
}
