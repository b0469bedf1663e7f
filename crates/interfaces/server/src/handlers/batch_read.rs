//! `/batch-read`: a snapshot read of several rows at one timestamp.

use crate::handlers::batch::rows_max;
use crate::handlers::table_names;
use crate::http::headers::{READ_TX_CLOCK, RequestHeaders, clip};
use crate::http::json::{Format, push_row};
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::{JSON, number_value, whole};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::rows::{RowName, add_headers};
use crate::state::admission::WorkKind;
use crate::state::view::View;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{self, StreamExt as _};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};
use skein_cell::{MemoryMeter, ReadReply, ScanRow, blocking_if_large};
use skein_model::TxClock;
use skein_model::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of rows read concurrently.
const READS_AT_ONCE: usize = 16;
/// The memory for one requested row, excluding its key and value, in bytes.
const ROW_BYTES: usize = 256;
/// A larger value is charged to the memory budget while it waits for the rows before it.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    table: String,
    key: Option<String>,
    #[serde(rename = "keyBase64")]
    key_base64: Option<String>,
}

impl Wanted {
    fn key(&self) -> HttpResult<Bytes> {
        match (&self.key, &self.key_base64) {
            (Some(key), None) => Ok(Bytes::copy_from_slice(key.as_bytes())),
            (None, Some(key)) => match STANDARD.decode(key) {
                Ok(key) => Ok(Bytes::from(key)),
                Err(why) => Err(Problem::bad_request(format!("Bad base64 in 'keyBase64': {why}."))),
            },
            _ => Err(Problem::bad_request("Each row needs either 'key' or 'keyBase64'.")),
        }
    }
}

/// Collects rows, stopping as soon as their number exceeds the batch limit.
struct WantedVisitor;

impl<'de> Visitor<'de> for WantedVisitor {
    type Value = Vec<Wanted>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of rows")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<Wanted>, A::Error> {
        let mut rows = Vec::new();
        while let Some(row) = list.next_element()? {
            rows.push(row);
            if BATCH_OPS_MAX < rows.len() {
                while list.next_element::<IgnoredAny>()?.is_some() {}
                break;
            }
        }
        Ok(rows)
    }
}

/// Parses the body of a request.
pub(crate) fn parse_rows(body: &[u8]) -> HttpResult<Vec<Wanted>> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let wanted = json.deserialize_seq(WantedVisitor).and_then(|wanted| json.end().map(|()| wanted));
    let wanted = wanted.map_err(|why| {
        Problem::bad_request(format!(
            "The body must have the form [{{\"table\":\"fruit\",\"key\":\"apple\"}}]: {}.",
            why.to_string().chars().take(300).collect::<String>()
        ))
    })?;
    if BATCH_OPS_MAX < wanted.len() {
        return Err(Problem::too_large("A batch", BATCH_OPS_MAX, "rows"));
    }
    Ok(wanted)
}

/// Returns the rows in request order, with `null` for each row that has no value.
pub(crate) async fn batch_read(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let at = headers.read_clock()?;
    let limit = BodyLimit { what: "The body of a batch", bytes_max: BATCH_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let weight = rows_max(&body) * ROW_BYTES + 2 * body.len();
    let work = pin!(parse_and_read(view, headers, at, body));
    view.work_queues().run((WorkKind::Read, weight), view.config().memory, work).await
}

/// Charges a large value to the meter. Returns `None` if it does not fit.
fn counted(meter: &MemoryMeter, mut reply: ReadReply) -> Option<ReadReply> {
    if let Some(value) = reply.value.as_mut().filter(|value| UNCOUNTED_BYTES_MAX < value.bytes.len()) {
        value.bytes = meter.count(std::mem::take(&mut value.bytes))?;
    }
    Some(reply)
}

async fn parse_and_read(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    at: Option<TxClock>,
    body: Bytes,
) -> HttpResult {
    let wanted = blocking_if_large(body.len(), || parse_rows(&body))?;
    let mut rows = Vec::with_capacity(wanted.len());
    for row in &wanted {
        let table = table_names::find(view, &row.table, true).await?;
        let table =
            table.ok_or_else(|| Problem::bad_request(format!("Bad table ID: {}", clip(&row.table))))?;
        if !table_names::looks_like_an_id(&row.table) {
            view.check_name_held(table, at)?;
        }
        let name = RowName { table, key: row.key()? };
        name.check()?;
        rows.push((name.table, name.key));
    }
    let more = view.prepare_rows(&rows, headers).await?;
    let at = match at {
        Some(at) => at,
        None => view.present_of(&rows).await?,
    };
    let meter = &MemoryMeter::default();
    meter.set_permit(
        view.config().memory.try_reserve_for_answer(0).ok_or_else(Problem::no_memory_for_answer)?,
    );
    let authors = view.authors();
    let mut out = BytesMut::from(&b"["[..]);
    let keys: Vec<Bytes> = rows.iter().map(|(_, key)| key.clone()).collect();
    // Count each value against the size limit as soon as it arrives, rather than in response order.
    let read_bytes = &AtomicUsize::new(0);
    let count = move |bytes| match read_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= BATCH_BYTES_MAX {
        true => Ok(()),
        false => Err(Problem::too_large("A batch read", BATCH_BYTES_MAX, "bytes of values")),
    };
    let reads = rows.into_iter().map(|(table, key)| async move {
        count(0)?;
        let reply = view.read_row(table, key, Some(at), true).await?;
        count(reply.value.as_ref().map_or(0, |value| value.bytes.len())).map(|()| counted(meter, reply))
    });
    let mut replies = stream::iter(reads).buffered(READS_AT_ONCE).zip(stream::iter(keys));
    while let Some((reply, key)) = replies.next().await {
        let reply = reply?;
        // Local reads never yield, so yield cooperatively here.
        tokio::task::coop::consume_budget().await;
        if out.len() != 1 {
            out.extend_from_slice(b",\n");
        }
        let is_counted = reply.is_some();
        match reply {
            Some(ReadReply { time, value: Some(value), info, .. }) => {
                let row = ScanRow { key, time, value: Some(value), info };
                authors.name(&row.info, |author| push_row(&mut out, &row, author, Some(Format::Array), None));
            }
            _ => out.extend_from_slice(b"null"),
        }
        if !is_counted || !meter.try_reserve(out.len()) {
            drop(out);
            meter.try_reserve(0);
            // Finish the remaining reads first. If the values also exceed the batch size limit,
            // report that error instead, because a retry cannot succeed.
            while replies.next().await.map(|(reply, _)| reply).transpose()?.is_some() {}
            return Err(Problem::no_memory_for_answer());
        }
    }
    out.put_u8(b']');
    let mut response = whole(JSON, meter.clone().hold(out.freeze()));
    response.headers_mut().insert(&READ_TX_CLOCK, number_value(at.0));
    add_headers(&mut response, more);
    Ok(response)
}
