//! Reads back the data stored on a server.

use crate::support::wire::{Connection, Reply};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// A table identifier in its URL path form, and a key.
pub type Row = (&'static str, String);
/// A row's versions, by timestamp. `None` represents a deletion.
pub type Versions = BTreeMap<u64, Option<String>>;
/// Rows with their versions.
pub type History = BTreeMap<Row, Versions>;

#[derive(Deserialize)]
struct Line<'a> {
    key: String,
    time: u64,
    #[serde(borrow)]
    value: &'a RawValue,
}

/// Returns every version of every row in the given tables. The error contains the response, or
/// `None` if the response was missing or incomplete.
pub fn versions(connection: &mut Connection, tables: &[&'static str]) -> Result<History, Option<Reply>> {
    scan(connection, tables, "pick=between&since=0")
}

/// Returns the newest version of each row of these tables, without deleted rows.
pub fn latest(connection: &mut Connection, tables: &[&'static str]) -> Result<History, Option<Reply>> {
    scan(connection, tables, "pick=latest")
}

fn scan(connection: &mut Connection, tables: &[&'static str], pick: &str) -> Result<History, Option<Reply>> {
    let mut history = History::new();
    for table in tables {
        let target = format!("/table/{table}?{pick}");
        let reply = try_ask(connection, "GET", &target, &[("Accept", "application/x-ndjson")], "")
            .filter(|reply| reply.whole)
            .ok_or(None)?;
        if reply.status != 200 {
            return Err(Some(reply));
        }
        for text in reply.text().lines() {
            let line: Line = serde_json::from_str(text).unwrap_or_else(|e| panic!("{e} in {text:?}"));
            let value = Some(line.value.get().to_owned()).filter(|value| value != "null");
            let before = history.entry((*table, line.key)).or_default().insert(line.time, value);
            assert_eq!(before, None, "two versions of one row at one time: {text}");
        }
    }
    Ok(history)
}

/// Returns the newest version of each row in the history, omitting deleted rows.
pub fn newest(history: &History) -> History {
    history
        .iter()
        .filter_map(|(row, versions)| {
            let (time, value) = versions.last_key_value()?;
            value.as_ref()?;
            Some((row.clone(), Versions::from([(*time, value.clone())])))
        })
        .collect()
}

/// The version that a read at `at` must return, or `(0, None)` if there is none.
pub fn version_at(history: &History, row: &Row, at: u64) -> (u64, Option<String>) {
    let seen = history.get(row).and_then(|versions| versions.range(..=at).next_back());
    seen.map_or((0, None), |(time, value)| (*time, value.clone()))
}

/// Sends a request and returns the response. `None` if the connection broke.
pub fn try_ask(
    connection: &mut Connection,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Option<Reply> {
    let head = crate::support::wire::head(method, target, headers, body.as_bytes());
    // Ignore send errors. If the server is down, reading the response fails too.
    let _ = connection.send(&head).and_then(|()| connection.send(body.as_bytes()));
    connection.reply_to(method)
}
