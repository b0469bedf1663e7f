//! Rows: GET, HEAD, PUT, POST and DELETE of one key.

use crate::handlers::patch;
use crate::http::body::Body;
use crate::http::conditions::{Conditions, Verdict};
use crate::http::headers::{
    EXPIRES_IN, READ_TX_CLOCK, RequestHeaders, TRANSACTION_ID, VALUE_BY, VALUE_TX_CLOCK, clip,
};
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{date_value, empty, etag_value, number_value, put_version};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::route::Verb;
use crate::http::value::{checked_value, content_type, counted, put_value};
use crate::state::view::View;
use crate::state::view::copies::{GroupHeaders, add_headers};
use bytes::Bytes;
use http::header::{CACHE_CONTROL, DATE, ETAG, HeaderMap, HeaderValue, VARY};
use http::{Response, StatusCode};
use skein_cell::{ReadReply, TxOutcome};
use skein_model::access::{Action, TableRef};
use skein_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use skein_model::{Expect, Patch, Refusal, RowOp, TableId, Transaction, TxClock, WriteOp};
use std::slice;

/// The table and the key of a row.
#[derive(Debug, Clone)]
pub(crate) struct RowName {
    pub(crate) table: TableId,
    pub(crate) key: Bytes,
}

impl RowName {
    /// Refuses a key that is too long.
    pub(crate) fn check(&self) -> Answer<()> {
        if KEY_BYTES_MAX < self.key.len() {
            return Err(Problem::too_large("A key", KEY_BYTES_MAX, "bytes"));
        }
        Ok(())
    }

    /// Key and table for an error message.
    fn display(&self, view: &View<'_>) -> String {
        let key = String::from_utf8_lossy(&self.key);
        let schema = view.schema();
        let name = schema.tables().find(|(_, t)| t.id == self.table).map(|(name, _)| name.to_owned());
        format!("{:?} of table {}", clip(&key), name.unwrap_or_else(|| self.table.to_string()))
    }
}

const VARY_READ_CLOCK: HeaderValue = HeaderValue::from_static("Read-TxClock");
/// Caches may keep the current value, but have to revalidate it. Without this header they would
/// reuse it for a tenth of its age (RFC 9111, section 4.2.2). The value at a given time never
/// changes.
const ASK_AGAIN: HeaderValue = HeaderValue::from_static("no-cache");
/// Reads a row: at the time `at`, or as old as `Cache-Control` allows, or as it is now.
pub(crate) async fn get(
    view: &View<'_>,
    row: RowName,
    at: Option<TxClock>,
    headers: &RequestHeaders<'_>,
    condition: Option<TxClock>,
    mut conditions: Conditions,
) -> Answer {
    row.check()?;
    // A copy from a time that a restore has undone is newer than the row, and yet outdated.
    let condition = condition.filter(|time| !view.is_undone(*time));
    conditions
        .modified_since
        .take_if(|seconds| view.is_undone(TxClock(seconds.saturating_add(1).saturating_mul(1_000_000))));
    if !view.concerns_groups(row.table, &row.key, headers) && headers.cache_control.is_empty() {
        let reply = view.read_row(row.table, row.key.clone(), at).await?;
        return show_read(view, &row, reply, at, condition, conditions);
    }
    // Rare. Boxed, it takes no room in the future that each connection has.
    let (reply, more) = Box::pin(read_with_headers(view, &row, at, headers)).await?;
    let mut answer = show_read(view, &row, reply, at, condition, conditions);
    match &mut answer {
        Ok(response) => add_headers(response, more),
        Err(problem) => problem.headers.extend(more),
    }
    answer
}

/// Reads a row that may be in a group, or may be somewhat old.
async fn read_with_headers(
    view: &View<'_>,
    row: &RowName,
    at: Option<TxClock>,
    headers: &RequestHeaders<'_>,
) -> Answer<(ReadReply, GroupHeaders)> {
    let mut more = view.prepare_rows(&[(row.table, row.key.clone())], headers).await?;
    let reply = match headers.max_age().filter(|_| at.is_none()) {
        Some(age) => view.read_recent_row(row.table, row.key.clone(), age).await?,
        None => view.read_row(row.table, row.key.clone(), at).await?,
    };
    if !more.is_empty() {
        more.extend(view.describe_version(row.table, &row.key, &reply, headers).await?);
    }
    Ok((reply, more))
}

fn show_read(
    view: &View<'_>,
    row: &RowName,
    reply: ReadReply,
    at: Option<TxClock>,
    condition: Option<TxClock>,
    conditions: Conditions,
) -> Answer {
    let author = view.author_of(&reply.info).and_then(|name| HeaderValue::try_from(name).ok());
    let Some(value) = reply.value else {
        let problem = Problem::new(
            Kind::RowNotFound,
            match reply.time {
                TxClock::ZERO => format!("The row {} was never written.", row.display(view)),
                time => format!("The row {} was deleted at {time}.", row.display(view)),
            },
        );
        let problem = match at {
            None => problem.header(CACHE_CONTROL, ASK_AGAIN),
            Some(_) => problem,
        };
        let problem = match author {
            Some(author) => problem.header(VALUE_BY.clone(), author),
            None => problem,
        };
        return Err(problem
            .header(READ_TX_CLOCK.clone(), number_value(reply.read_time.0))
            .header(VALUE_TX_CLOCK.clone(), number_value(reply.time.0))
            .header(VARY, VARY_READ_CLOCK));
    };
    let not_modified = match conditions.weigh(reply.time) {
        Verdict::Send => condition.is_some_and(|limit| reply.time <= limit),
        Verdict::NotModified => true,
        Verdict::Failed(header) => {
            let problem = Problem::new(
                Kind::Stale,
                format!(
                    "The row {} does not meet {header}: its version is {}. Read it again without the header.",
                    row.display(view),
                    reply.time
                ),
            );
            return Err(with_latest(problem, reply.time)
                .header(READ_TX_CLOCK.clone(), number_value(reply.read_time.0)));
        }
    };
    let mut response = empty(if not_modified { StatusCode::NOT_MODIFIED } else { StatusCode::OK });
    let headers = response.headers_mut();
    headers.reserve(12);
    put_read(headers, reply.read_time);
    put_version(headers, reply.time);
    if let Some(author) = author {
        headers.insert(&VALUE_BY, author);
    }
    if let Some(end) = reply.info.ends(reply.time) {
        let left = end.0.saturating_sub(reply.read_time.0).div_ceil(1_000_000);
        headers.insert(&EXPIRES_IN, number_value(left));
    }
    headers.insert(VARY, VARY_READ_CLOCK);
    if at.is_none() {
        headers.insert(CACHE_CONTROL, ASK_AGAIN);
    }
    if !not_modified {
        put_value(&mut response, counted(&view.config().memory, value)?);
    }
    Ok(response)
}

fn put_read(headers: &mut HeaderMap, read_time: TxClock) {
    headers.insert(&READ_TX_CLOCK, number_value(read_time.0));
    // The answer shows the row at its read time, so caches have to compute its age from there.
    if let Some(date) = date_value(read_time.seconds()) {
        headers.insert(DATE, date);
    }
}

/// Adds the row's latest version to a 412: `Value-TxClock` and `ETag`.
fn with_latest(problem: Box<Problem>, latest: TxClock) -> Box<Problem> {
    let problem = problem.header(VALUE_TX_CLOCK.clone(), number_value(latest.0));
    match etag_value(latest) {
        Some(tag) => problem.header(ETAG, tag),
        None => problem,
    }
}

/// Writes a row: PUT updates, POST creates, PATCH changes, DELETE deletes.
pub(crate) async fn write(
    view: &View<'_>,
    verb: Verb,
    row: RowName,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    row.check()?;
    // Checked again before the write. Here it spares the body.
    view.check(&Action::Write(TableRef::Table(row.table), &row.key))?;
    let client_id = headers.transaction_id()?;
    let condition = headers.condition_clock()?;
    let expect = Conditions::parse(headers)?.into_expects();
    let lifetime = headers.lifetime()?.unwrap_or_else(|| view.expire(row.table));
    if verb == Verb::Patch {
        let patch = Box::pin(patch::requested(view, query, headers, body)).await?;
        let shown = match &patch {
            Patch::Add { at, .. } => Some(at.clone()),
            _ => headers.prefers("return=representation").then(String::new),
        };
        let op = RowOp::new(row.table, row.key.clone(), WriteOp::Change(patch));
        let ops = vec![RowOp { expect, lifetime, ..op }];
        let written = commit(view, headers, client_id, condition, ops, slice::from_ref(&row)).await?;
        return match shown {
            Some(member) => Box::pin(show(view, row, &member, written)).await,
            None => Ok(written),
        };
    }
    let op = if verb == Verb::Delete {
        WriteOp::Delete
    } else {
        let content_type = content_type(headers.content_type)?;
        let limit = BodyLimit { what: "A value", bytes_max: VALUE_BYTES_MAX };
        let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
        let value = checked_value(content_type, body)?;
        if verb == Verb::Post { WriteOp::Create(value) } else { WriteOp::Update(value) }
    };
    // The condition time does not restrict a POST: a new row has no version to compare with.
    let ops = vec![RowOp { expect, lifetime, ..RowOp::new(row.table, row.key.clone(), op) }];
    commit(view, headers, client_id, condition, ops, &[row]).await
}

/// Adds the new value, or one of its members, to the answer to a change. It comes from the history:
/// so a client that repeats a request gets the same answer.
async fn show(view: &View<'_>, row: RowName, member: &str, mut written: Response<Body>) -> Answer {
    let time = written.headers().get(&VALUE_TX_CLOCK).and_then(|time| time.to_str().ok()?.parse().ok());
    let value = match written.extensions_mut().remove::<skein_model::Value>() {
        Some(value) => Some(value),
        None => {
            let reply = match view.read_row(row.table, row.key.clone(), time).await {
                // An outcome may outlast the history, as after a restore. The write is still done.
                Err(problem) if problem.kind == Kind::HistoryGone => {
                    Box::pin(view.read_row(row.table, row.key, None)).await?
                }
                reply => reply?,
            };
            reply.value.filter(|_| Some(reply.time) == time)
        }
    };
    let Some(mut value) = value else { return Ok(written) };
    if !member.is_empty() {
        let text = std::str::from_utf8(&value.bytes).unwrap_or_default();
        let found = skein_model::patch::member(text, member).unwrap_or("null");
        value.bytes = Bytes::copy_from_slice(found.as_bytes());
    }
    put_value(&mut written, counted(&view.config().memory, value)?);
    Ok(written)
}

/// Runs a transaction and answers with its outcome. `rows` are the rows of `ops`, in the same
/// order.
pub(crate) async fn commit(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    client_id: Option<skein_model::TxId>,
    condition: Option<TxClock>,
    ops: Vec<RowOp>,
    rows: &[RowName],
) -> Answer {
    let in_group = view.plan_write(&ops, headers)?;
    let id_from_client = client_id.is_some();
    let id = client_id.unwrap_or_else(|| view.draw_tx_id(&ops));
    let id_value = HeaderValue::try_from(id.to_string()).ok();
    // Only single rows have conditions of their own. Mostly there are none, and the clone is free.
    let expect = if let [op] = &ops[..] { op.expect.clone() } else { Vec::new() };
    let transaction = Transaction { id, id_from_client, condition, author: None, ops };
    let (outcome, changed) = match view.commit(transaction).await {
        Ok((outcome, changed)) => (Ok(outcome), changed),
        Err(problem) => (Err(problem), None),
    };
    let name = |op: u32| rows.get(op as usize).map_or_else(String::new, |row| row.display(view));
    let mut problem: Box<Problem> = match outcome {
        Ok(TxOutcome::Committed(time)) => {
            let mut response = empty(StatusCode::OK);
            let headers = response.headers_mut();
            headers.reserve(8);
            if let [_] = rows {
                put_version(headers, time);
            } else {
                headers.insert(&VALUE_TX_CLOCK, number_value(time.0));
            }
            if let Some(id) = id_value {
                headers.insert(TRANSACTION_ID, id);
            }
            if let Some(value) = changed {
                // For `show`.
                response.extensions_mut().insert(value);
            }
            return match in_group {
                None => Ok(response),
                Some(write) => Ok(Box::pin(async move {
                    view.finish_write(&write, time, &mut response).await;
                    response
                })
                .await),
            };
        }
        Ok(TxOutcome::Refused(Refusal::Collision { op })) => Problem::new(
            Kind::Collision,
            format!("The row {} exists already; nothing was written. Use PUT to replace it.", name(op)),
        ),
        Ok(TxOutcome::Refused(Refusal::Stale { op, latest })) => with_latest(
            Problem::new(Kind::Stale, format!("The row {} {}", name(op), unmet(&expect, condition, latest))),
            latest,
        ),
        Ok(TxOutcome::Refused(Refusal::Change { op, why })) => Problem::new(
            Kind::ChangeRefused,
            format!("The row {} stays as it was: {why}. Nothing was written.", name(op)),
        ),
        Ok(TxOutcome::Aborted) => aborted(),
        Err(problem) => problem,
    };
    if let Some(id) = id_value.filter(|_| !problem.headers.iter().any(|(name, _)| *name == TRANSACTION_ID)) {
        problem.headers.push((TRANSACTION_ID, id));
    }
    Err(problem)
}

/// The end of a sentence that says which condition the latest version fails, and what to do next.
fn unmet(expect: &[Expect], condition: Option<TxClock>, latest: TxClock) -> String {
    const AGAIN: &str = "Read the row again, then retry.";
    if let Some(time) = condition.filter(|time| *time < latest) {
        return format!("changed at {latest}, after Condition-TxClock {time}. Nothing was written. {AGAIN}");
    }
    // The refusal does not say whether the row has a value. So look first for a condition that
    // fails in both cases, then for one that fails in either.
    let fails = |live| expect.iter().find(move |it| !it.holds(latest, live));
    let certain = expect.iter().find(|it| !it.holds(latest, true) && !it.holds(latest, false));
    match certain.or_else(|| fails(true)).or_else(|| fails(false)) {
        Some(Expect::Absent) => "has a value, so If-None-Match: * is not met. Nothing was written. Leave the header out to replace the value."
            .to_owned(),
        Some(Expect::Live) => {
            "has no value, so If-Match: * is not met. Nothing was written. Leave the header out to create the row.".to_owned()
        }
        Some(Expect::VersionIn(_)) => {
            format!("is not at a version that If-Match lists; its latest is {latest}. Nothing was written. {AGAIN}")
        }
        Some(Expect::VersionNotIn(_)) => {
            format!("is at the version {latest}, which If-None-Match lists. Nothing was written. {AGAIN}")
        }
        Some(Expect::NotAfter(_)) => {
            format!("changed at {latest}, after the time in the condition. Nothing was written. {AGAIN}")
        }
        Some(Expect::Expired(_) | Expect::Precedes(_)) | None => format!("does not meet the conditions of the request; its latest version is {latest}. Nothing was written. {AGAIN}"),
    }
}

/// The transaction was not written, and never will be.
pub(crate) fn aborted() -> Box<Problem> {
    Problem::new(
        Kind::TransactionAborted,
        "The transaction was aborted. Nothing of it was written, and with this ID nothing ever will be; \
         run it again with a new Transaction-ID.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_past_the_limit_is_refused_with_the_limit() {
        let row = |len| RowName { table: TableId(1), key: Bytes::from(vec![b'k'; len]) };
        assert!(row(KEY_BYTES_MAX).check().is_ok());
        let problem = row(KEY_BYTES_MAX + 1).check().unwrap_err();
        assert_eq!(problem.kind, Kind::TooLarge);
        assert!(problem.detail.contains("16384"));
    }
}
