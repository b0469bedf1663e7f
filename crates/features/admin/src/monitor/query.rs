//! `POST /admin/query`: a distributed aggregation query over the node attributes (facts) of all
//! peers. Every result is a table.

use serde_json::{Value, json};
use skein_cell::query::{self, Aggregate, Found, Number, Question};
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Problem};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use std::time::Duration;

/// After this timeout, a query returns partial results that omit unresponsive peers.
const WITHIN: Duration = Duration::from_secs(3);

pub(crate) async fn post(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<Value> {
    let limit = BodyLimit { what: "A query", bytes_max: 4 << 10 };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = std::str::from_utf8(&body).map_err(|_| Problem::bad_request("The query is not UTF-8."))?;
    let (aggregate, filter) = Aggregate::parse_question(text).map_err(|error| {
        let detail = format!(
            "Expected a query such as \"top 3 disk.free where zone = north\", but found an error {error}"
        );
        Problem::bad_request(detail).member("at", error.at as u64)
    })?;
    let response =
        view.cell()?.monitor().query(Question { filter, aggregate, within: WITHIN }).await.ok_or_else(
            || Problem::overloaded("This peer has too many open queries. Try again.", Duration::ZERO),
        )?;
    let (columns, rows) = table(&response);
    let coverage = &response.coverage;
    Ok(json!({
        "columns": columns,
        "rows": rows,
        "matched": response.tally.matched,
        "valued": response.question.aggregate.key().map(|_| response.tally.valued),
        "seconds": response.took.as_secs_f64(),
        "coverage": {
            "complete": coverage.is_complete(),
            "counted": coverage.counted,
            "known": coverage.known,
            "missing": coverage.missing_named,
            "text": coverage.to_string(),
        },
    }))
}

fn number(number: &Number) -> Value {
    match *number {
        Number::Int(number) => number.into(),
        Number::Float(number) => number.into(),
    }
}

/// Returns the column names and the rows.
fn table(response: &query::Answer) -> (Vec<&str>, Vec<Value>) {
    let aggregate = &response.question.aggregate;
    let key = aggregate.key().unwrap_or_default();
    match &response.tally.found {
        Found::Count => (vec!["count"], vec![json!([response.tally.matched])]),
        Found::List(hosts) => (vec!["host"], hosts.iter().map(|host| json!([host])).collect()),
        Found::Sum { ints, floats } => {
            // If only integers were summed, return the exact integer rather than a float.
            let exact = i64::try_from(*ints).ok().filter(|_| floats.to_f64() == 0.0);
            (
                vec!["sum", "mean"],
                vec![json!([exact.map_or(json!(response.sum()), Value::from), response.mean()])],
            )
        }
        Found::Range(ends) => {
            let ends = ends.iter().flat_map(|(min, max)| [("min", min), ("max", max)]);
            (vec!["end", "host", key], ends.map(|(end, (it, host))| json!([end, host, number(it)])).collect())
        }
        Found::Histogram(counts) => {
            let bounds = if let Aggregate::Histogram { bounds, .. } = aggregate { &bounds[..] } else { &[] };
            let bound = |at: Option<usize>| bounds.get(at?).map(number);
            let row = |(at, count): (usize, &u64)| json!([bound(at.checked_sub(1)), bound(Some(at)), count]);
            (vec!["from", "below", "peers"], counts.iter().enumerate().map(row).collect())
        }
        Found::TopPeers(peers) => {
            (vec!["host", key], peers.iter().map(|(it, host)| json!([host, number(it)])).collect())
        }
        Found::TopLabels(totals) => {
            let k = if let Aggregate::TopLabels { k, .. } = aggregate { usize::from(*k) } else { 0 };
            let capped = |count: u128| u64::try_from(count).unwrap_or(u64::MAX);
            let row = |(label, count): (String, u128)| {
                json!([label, capped(count), capped(count.saturating_add(totals.short()))])
            };
            (vec!["label", "at least", "at most"], totals.top(k).into_iter().map(row).collect())
        }
    }
}
