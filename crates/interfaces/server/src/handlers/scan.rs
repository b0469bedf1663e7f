//! Range scans: a table's row versions in key order, either streamed or with keyset pagination,
//! where each page links to the next.

use crate::handlers::ranges::page_end;
use crate::http::body::{Body, BrokenOff};
use crate::http::headers::{PAGE_END, READ_TX_CLOCK, RequestHeaders};
use crate::http::json::{Format, push_row};
use crate::http::params::{RawParams, encode, flag, integer, same_path, text, time};
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::{JSON, number_value, text_value, whole};
use crate::http::rows::{GeoHeaders, add_headers};
use crate::state::access_lease::LAPSED;
use crate::state::users::{Authors, LongRead};
use crate::state::view::View;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{Stream, try_unfold};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue, LINK, VARY};
use http_body::Frame;
use skein_cell::{IndexScan, MemoryMeter, RequestError, Scan, ScanRequest, ScanRow, ScanWindow};
use skein_model::limits::KEY_BYTES_MAX;
use skein_model::{KeyRange, Order, Pick, Slice, TableId, TxClock};
use std::fmt::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The maximum number of rows per chunk from the cell.
const CHUNK_ROWS_MAX: usize = 2048;
/// The approximate total size of the values in one chunk from the cell.
const CHUNK_BYTES: usize = 64 << 10;
/// The portion of a scan's memory reservation that holds one serialised chunk.
const TEXT_RESERVED_BYTES: usize = 2 * CHUNK_BYTES;
/// The error message for a stream that runs out of request memory.
const NO_MEMORY: &str = "there is not enough request memory for the next rows; retry later";
/// The memory charged for a scan: one chunk as rows and one as text, plus a margin.
const SCAN_RESERVED_BYTES: usize = 4 * CHUNK_BYTES;
/// The media type of rows that prove their end with a blank line. A proxy that speaks HTTP/1.0 to
/// the server turns a broken connection into a complete response.
const TERMINATED_LINES: &str = "application/x-ndjson; end=blank-line";
/// A page ends once it reaches this size, regardless of its row limit.
pub(crate) const PAGE_BYTES_MAX: usize = 16 << 20;

/// Parsed scan parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScanParams {
    pub key: Bytes,
    pub time: TxClock,
    pub end: Option<Bytes>,
    pub since: TxClock,
    pub until: Option<TxClock>,
    pub pick: Pick,
    pub slice: Slice,
    pub limit: Option<i32>,
    pub order: Order,
    /// Whether the response has only keys and timestamps.
    pub keys_only: bool,
    /// The maximum number of bytes returned for each value.
    pub clip: Option<usize>,
}

impl ScanParams {
    /// Parses the parameters in the order documented in `docs/http/scans.md`. `at` is the default
    /// for `until`. If both are absent, the scan ends at the current timestamp.
    pub fn parse(raw: &RawParams<'_>, at: Option<TxClock>) -> HttpResult<ScanParams> {
        let (key, end) = raw.range()?;
        let mut from = raw.time.map_or(Ok(TxClock::MAX), |t| time("time", t))?;
        if raw.prefix.is_some() && raw.key()?.unwrap_or_default() != key {
            // Ignore `time`: it applies to the requested key, but the prefix has moved the start of
            // the scan to a different key.
            from = TxClock::MAX;
        }
        let since = raw.since.map_or(Ok(TxClock::ZERO), |t| time("since", t))?;
        let until = raw.until.map(|t| time("until", t)).transpose()?;
        if let Some(until) = until.or(at)
            && until < since
        {
            return Err(Problem::bad_request(format!(
                "Since must preceed until. Got since={since} and until={until}."
            )));
        }
        let pick = match raw.pick {
            None => Pick::Latest,
            Some(pick) => {
                text("pick", pick)?.parse::<Pick>().map_err(|why| Problem::bad_request(why.to_string()))?
            }
        };
        let slice = raw.slice()?;
        let limit = raw.limit.map(|limit| integer("limit", limit)).transpose()?;
        let keys_only = flag("keys", raw.keys)?;
        let order = if flag("reverse", raw.reverse)? { Order::Descending } else { Order::Ascending };
        if order == Order::Descending && (pick != Pick::Latest || raw.time.is_some()) {
            return Err(Problem::bad_request(
                "A reverse scan returns one version of each row, so it does not accept `pick` or `time`.",
            ));
        }
        let clip = raw.clip_bytes()?;
        Ok(ScanParams { key, time: from, end, since, until, pick, slice, limit, order, keys_only, clip })
    }

    fn request(&self, table: TableId) -> ScanRequest {
        ScanRequest {
            table,
            window: ScanWindow { pick: self.pick, since: self.since, until: self.until },
            key: self.key.clone(),
            time: self.time,
            end: self.end.clone(),
            slice: self.slice,
            order: self.order,
            keys_only: self.keys_only,
        }
    }

    /// Builds the link to the page that begins with `row`. The link keeps the path and parameters,
    /// and pins the upper timestamp bound so that all pages come from the same snapshot.
    pub fn next_link(&self, path: &str, until: TxClock, row: &ScanRow) -> String {
        let (start, end) = match self.order {
            Order::Ascending => (format!("{}&time={}", encode(&row.key), row.time), self.end.clone()),
            Order::Descending => (format!("{}&reverse", encode(&self.key)), key_after(&row.key)),
        };
        let mut link = format!("{}?key={start}", same_path(path));
        // Writing to a string cannot fail.
        let _ = write!(link, "&limit={}", self.limit.unwrap_or_default());
        if let Some(end) = &end {
            let _ = write!(link, "&end={}", encode(end));
        }
        if self.since != TxClock::ZERO {
            let _ = write!(link, "&since={}", self.since);
        }
        let _ = write!(link, "&until={until}");
        if self.keys_only {
            link.push_str("&keys");
        }
        if let Some(clip) = self.clip {
            let _ = write!(link, "&clip={clip}");
        }
        if self.pick != Pick::Latest {
            let _ = write!(link, "&pick={}", self.pick.name());
        }
        if self.slice != Slice::ALL {
            let _ = write!(link, "&slice={}&nslices={}", self.slice.slice(), self.slice.nslices());
        }
        link
    }
}

/// The smallest valid key greater than `key`, if any.
fn key_after(key: &[u8]) -> Option<Bytes> {
    match key.len() < KEY_BYTES_MAX {
        true => Some([key, &[0]].concat().into()),
        false => KeyRange::of_prefix(key).end,
    }
}

/// Scans a table. `path` is the request path, used to build the next-page link.
pub(crate) async fn scan(
    view: &View<'_>,
    table: TableId,
    path: &str,
    raw: RawParams<'_>,
    headers: &RequestHeaders<'_>,
) -> HttpResult {
    let mut params = ScanParams::parse(&raw, headers.read_clock()?)?;
    let shape = Shape::new(flag("count", raw.count)?, params.limit, params.keys_only, params.clip)?;
    params.keys_only |= shape.counts;
    // `Read-TxClock` also bounds a scan without `until`, which would otherwise show the current
    // state.
    params.until = headers.read_clock_and(params.until)?;
    let keys = KeyRange { start: params.key.clone(), end: params.end.clone() };
    let more = view.prepare_range(table, keys.clone(), headers).await?;
    let mut scan = view.scan_recent(params.request(table), headers.max_age()).await?;
    if params.until.is_none() && scan.until() < params.since {
        // `since` came from another cohort whose clock is ahead, so no later versions exist yet.
        params.until = Some(params.since);
        scan = Box::pin(view.scan(params.request(table))).await?;
    }
    if params.pick != Pick::Latest {
        view.check_no_gap(table, &keys, params.since).await?;
    }
    let until = scan.until();
    let link = |_: &Bytes, row: &ScanRow| params.next_link(path, until, row);
    respond(view, Rows::Table(scan), (table, keys), shape, &link, headers, more).await
}

/// The source of the rows in a response.
pub enum Rows {
    /// The rows of a table, in key order.
    Table(Scan),
    /// Query results, in index order.
    Index(Box<IndexScan>),
}

impl Rows {
    /// Returns the next rows and, for an index scan, the keys of their index rows. The result is
    /// empty only at the end of the scan.
    async fn next(&mut self, rows_max: usize) -> Result<(Vec<Bytes>, Vec<ScanRow>), RequestError> {
        match self {
            Rows::Table(scan) => Ok((Vec::new(), scan.next(rows_max, CHUNK_BYTES).await?)),
            Rows::Index(scan) => Ok(Box::pin(scan.next(rows_max, CHUNK_BYTES)).await?.into_iter().unzip()),
        }
    }

    fn meter(&self) -> &MemoryMeter {
        match self {
            Rows::Table(scan) => scan.meter(),
            Rows::Index(scan) => scan.meter(),
        }
    }

    /// Reserves memory for the rows that the scan may read next, and for `text_bytes` of response.
    fn try_reserve(&self, text_bytes: usize) -> bool {
        let held_bytes = match self {
            Rows::Table(scan) => scan.held_bytes_max(),
            Rows::Index(_) => 0,
        };
        self.meter().try_reserve(SCAN_RESERVED_BYTES + held_bytes + text_bytes)
    }
}

/// Charges a streamed chunk to the memory budget until it has been sent, if it exceeds the standard
/// per-chunk reservation for scans and watches. Returns `None` if the budget is exhausted.
pub(crate) fn counted_text(meter: &MemoryMeter, text: Bytes) -> Option<Bytes> {
    if text.len() <= TEXT_RESERVED_BYTES { Some(text) } else { meter.count(text) }
}

/// Which parts of each row to include in a response.
#[derive(Clone, Copy)]
pub struct Shape {
    counts: bool,
    limit: Option<i32>,
    keys_only: bool,
    clip: Option<usize>,
}

impl Shape {
    /// Builds the shape from the request parameters.
    pub fn new(counts: bool, limit: Option<i32>, keys_only: bool, clip: Option<usize>) -> HttpResult<Shape> {
        if counts && limit.is_some() {
            return Err(Problem::bad_request("The parameters `count` and `limit` cannot be combined."));
        }
        if clip.is_some() && (counts || keys_only) {
            return Err(Problem::bad_request(
                "The parameter `clip` cannot be combined with `count` or `keys`, which return no values.",
            ));
        }
        Ok(Shape { counts, limit, keys_only, clip })
    }
}

/// Builds the URL of the page that begins with a row, given that row and the key of its index row.
type NextLink<'a> = &'a (dyn Fn(&Bytes, &ScanRow) -> String + Sync);

/// Responds with a row count, a page or a stream. The user must have permission to read `keys` for
/// the whole duration of the stream.
pub async fn respond(
    view: &View<'_>,
    rows: Rows,
    (table, keys): (TableId, KeyRange),
    shape: Shape,
    link: NextLink<'_>,
    headers: &RequestHeaders<'_>,
    more: GeoHeaders,
) -> HttpResult {
    let format = if headers.wants_lines() { Format::Lines } else { Format::Array };
    let permit = view
        .config()
        .memory
        .try_reserve_for_answer(SCAN_RESERVED_BYTES)
        .ok_or_else(Problem::no_memory_for_answer)?;
    rows.meter().set_permit(permit);
    let until = match &rows {
        Rows::Table(scan) => scan.until(),
        Rows::Index(scan) => scan.until(),
    };
    let is_terminated = !shape.counts && headers.wants_terminated_lines();
    let writer =
        Writer { clip: shape.clip, is_terminated, ..Writer::new(format, view.authors(), shape.keys_only) };
    let counted = |count: u64| whole(JSON, format!("{{\"count\":{count}}}\n"));
    let mut response = match (rows, shape.limit) {
        (Rows::Table(scan), _) if shape.counts => counted(scan.count().await?),
        (Rows::Index(scan), _) if shape.counts => counted(Box::pin(scan.count()).await?),
        (rows, Some(limit)) => {
            let link = |position: &Bytes, row: &ScanRow| {
                format!("<{}&tableId={table}>; rel=\"next\"", link(position, row))
            };
            page(rows, writer, limit, &link).await?
        }
        (rows, None) => {
            let mut right = view.long_read(table, keys.start, keys.end);
            right.reach_back_to(match &rows {
                Rows::Table(scan) if scan.window().pick != Pick::Latest => scan.window().since,
                _ => until,
            });
            stream(rows, right, writer).await?
        }
    };
    let headers = response.headers_mut();
    let media_type = if is_terminated { TERMINATED_LINES } else { format.media_type() };
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(&READ_TX_CLOCK, number_value(until.0));
    headers.insert(VARY, HeaderValue::from_static("Accept, Read-TxClock"));
    add_headers(&mut response, more);
    Ok(response)
}

/// Sends a fully buffered page, so that its headers can link to the next page.
async fn page(mut scan: Rows, mut writer: Writer, limit: i32, link: NextLink<'_>) -> HttpResult {
    let limit = usize::try_from(limit).unwrap_or(0);
    let no_memory = || {
        Problem::overloaded(
            "There is not enough request memory for this page. Retry later, or use a smaller limit.",
            Duration::from_secs(1),
        )
    };
    let (mut rows, mut last_position) = (0, None);
    let next = 'page: loop {
        // Fetch one extra row to detect whether there is a next page.
        let wanted = (limit - rows).saturating_add(1).min(CHUNK_ROWS_MAX);
        let (positions, chunk) = scan.next(wanted).await?;
        if chunk.is_empty() {
            break None;
        }
        let written = writer.out.len();
        let mut positions = positions.into_iter();
        for row in chunk {
            let position = positions.next();
            if rows == limit || PAGE_BYTES_MAX <= writer.out.len() {
                break 'page Some(link(&position.unwrap_or_default(), &row));
            }
            writer.push(&row);
            rows += 1;
            last_position = position;
        }
        if !scan.try_reserve(writer.out.len()) {
            return Err(no_memory());
        }
        if TEXT_RESERVED_BYTES < writer.out.len() - written {
            tokio::task::yield_now().await;
        }
    };
    let meter = scan.meter().clone();
    let end = match &scan {
        Rows::Index(scan) => last_position.map(|position| page_end(&position, scan.order())),
        Rows::Table(_) => None,
    };
    drop(scan);
    writer.finish();
    if !meter.try_reserve(writer.out.len()) {
        return Err(no_memory());
    }
    let mut response = whole(writer.format.media_type(), meter.hold(writer.out.freeze()));
    if let Some(link) = next {
        response.headers_mut().insert(LINK, text_value(&link));
        response.headers_mut().extend(end.map(|end| (PAGE_END.clone(), text_value(&end))));
    }
    Ok(response)
}

/// Streams all rows. The first chunk is read before the response begins, so that an early error can
/// still set the status code.
async fn stream(mut scan: Rows, right: LongRead, mut writer: Writer) -> HttpResult {
    let (_, rows) = scan.next(CHUNK_ROWS_MAX).await?;
    if rows.is_empty() {
        writer.finish();
        return Ok(Response::new(Body::full(writer.out.freeze())));
    }
    if !scan.try_reserve(0) {
        return Err(Problem::no_memory_for_answer());
    }
    rows.into_iter().for_each(|row| writer.push(&row));
    let meter = scan.meter().clone();
    let chunk = Some(counted_text(&meter, writer.take()).ok_or_else(Problem::no_memory_for_answer)?);
    let chunks = Box::pin(try_unfold((scan, right), |(scan, right)| next_chunk(scan, right)));
    let body = ScanBody { chunk, chunks, fetched: None, done: false, writer, meter };
    Ok(Response::new(Body::stream(body)))
}

/// Serialises rows.
struct Writer {
    out: BytesMut,
    authors: Authors,
    format: Format,
    keys_only: bool,
    clip: Option<usize>,
    /// Whether a blank line follows the last row.
    is_terminated: bool,
    begun: bool,
}

impl Writer {
    fn new(format: Format, authors: Authors, keys_only: bool) -> Writer {
        Writer {
            out: BytesMut::new(),
            authors,
            format,
            keys_only,
            clip: None,
            is_terminated: false,
            begun: false,
        }
    }

    fn push(&mut self, row: &ScanRow) {
        match (self.format, self.begun) {
            (Format::Array, false) => self.out.put_u8(b'['),
            (Format::Array, true) => self.out.extend_from_slice(b",\n"),
            (Format::Lines, _) => {}
        }
        self.begun = true;
        let format = if self.keys_only && row.value.is_some() { None } else { Some(self.format) };
        self.authors.name(&row.info, |author| push_row(&mut self.out, row, author, format, self.clip));
        if self.format == Format::Lines {
            self.out.put_u8(b'\n');
        }
    }

    fn finish(&mut self) {
        match (self.format, self.begun) {
            (Format::Array, false) => self.out.extend_from_slice(b"[]"),
            (Format::Array, true) => self.out.put_u8(b']'),
            (Format::Lines, _) if self.is_terminated => self.out.put_u8(b'\n'),
            (Format::Lines, _) => {}
        }
    }

    /// Takes the text so far, except for the end of its last row. A stream that breaks off between
    /// two chunks is then malformed, even for a client that cannot see how the connection ended.
    fn take(&mut self) -> Bytes {
        let mut chunk = std::mem::take(&mut self.out);
        let row_end = chunk.split_off(chunk.len().saturating_sub("}\n".len()));
        // Preallocate the buffer, assuming that the next chunk will have about the same length.
        self.out = BytesMut::with_capacity(TEXT_RESERVED_BYTES.min(chunk.len() + chunk.len() / 8));
        self.out.extend_from_slice(&row_end);
        chunk.freeze()
    }
}

/// A stream of non-empty chunks of scanned rows.
type Chunks = Pin<Box<dyn Stream<Item = Result<Vec<ScanRow>, BrokenOff>> + Send>>;

async fn next_chunk(
    mut scan: Rows,
    mut right: LongRead,
) -> Result<Option<(Vec<ScanRow>, (Rows, LongRead))>, BrokenOff> {
    let rows = scan.next(CHUNK_ROWS_MAX).await;
    let (_, rows) = rows.map_err(|error| BrokenOff(error.to_string()))?;
    if right.is_cut_off() {
        return Err(BrokenOff(LAPSED.to_owned()));
    } else if !right.is_allowed() {
        return Err(BrokenOff("the user no longer has permission to read these rows".to_owned()));
    }
    if !scan.try_reserve(0) {
        return Err(BrokenOff(NO_MEMORY.to_owned()));
    }
    Ok((!rows.is_empty()).then_some((rows, (scan, right))))
}

/// The body of a streamed scan. It prefetches at most one chunk, so a slow client applies
/// backpressure instead of causing rows to accumulate in memory.
pub(crate) struct ScanBody {
    /// The chunk to send next.
    chunk: Option<Bytes>,
    chunks: Chunks,
    /// The item that `chunks` yielded while the previous chunk was being sent.
    fetched: Option<Option<Result<Vec<ScanRow>, BrokenOff>>>,
    /// The scan has ended or failed.
    done: bool,
    writer: Writer,
    meter: MemoryMeter,
}

impl ScanBody {
    /// The next piece of the response.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, BrokenOff>>> {
        loop {
            self.fetch_ahead(cx);
            if let Some(chunk) = self.chunk.take() {
                return Poll::Ready(Some(Ok(chunk)));
            }
            if self.done {
                return Poll::Ready(None);
            }
            match self.fetched.take() {
                None => return Poll::Pending,
                Some(Some(Ok(rows))) => {
                    // The store reads the next chunk while this chunk is serialised.
                    self.fetch_ahead(cx);
                    rows.into_iter().for_each(|row| self.writer.push(&row));
                    self.chunk = counted_text(&self.meter, self.writer.take());
                    if self.chunk.is_none() {
                        self.fetched = Some(Some(Err(BrokenOff(NO_MEMORY.to_owned()))));
                    }
                }
                Some(Some(Err(error))) => {
                    self.done = true;
                    tracing::warn!(%error, "a scan was interrupted");
                    return Poll::Ready(Some(Err(error)));
                }
                Some(None) => {
                    self.done = true;
                    self.writer.finish();
                    let last = std::mem::take(&mut self.writer.out).freeze();
                    self.chunk = (!last.is_empty()).then_some(last);
                }
            }
        }
    }

    fn fetch_ahead(&mut self, cx: &mut Context<'_>) {
        if !self.done
            && self.fetched.is_none()
            && let Poll::Ready(rows) = self.chunks.as_mut().poll_next(cx)
        {
            self.fetched = Some(rows);
        }
    }
}

impl http_body::Body for ScanBody {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        self.get_mut().poll_chunk(cx).map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_model::VersionInfo;

    const NOW: TxClock = TxClock(1_000);

    fn parse(query: &str) -> HttpResult<ScanParams> {
        ScanParams::parse(&RawParams::parse(Some(query)), Some(NOW))
    }

    fn detail(query: &str) -> String {
        parse(query).unwrap_err().detail
    }

    fn row(key: &[u8], time: u64) -> ScanRow {
        ScanRow {
            key: Bytes::copy_from_slice(key),
            time: TxClock(time),
            value: None,
            info: VersionInfo::default(),
        }
    }

    #[test]
    fn a_bare_scan_covers_the_whole_table_up_to_now() {
        let params = parse("").unwrap();
        assert_eq!((params.time, params.since, params.until), (TxClock::MAX, TxClock::ZERO, None));
        assert_eq!((params.pick, params.slice, params.limit), (Pick::Latest, Slice::ALL, None));
        assert!(params.key.is_empty() && params.end.is_none());
    }

    #[test]
    fn bad_parameters_are_told_in_the_order_of_the_interface() {
        let all = "time=a&since=b&until=c&pick=d&slice=e&limit=f";
        let mut query = all.to_owned();
        for (fault, mended, start) in [
            ("time=a", "time=1", "Bad time for time: a"),
            ("since=b", "since=9", "Bad time for since: b"),
            ("until=c", "until=8", "Bad time for until: c"),
            ("until=8", "until=9", "Since must preceed until."),
            ("pick=d", "pick=Through", "Pick must be latest, between or through."),
            ("slice=e", "slice=e&nslices=3", "Both slice and nslices are needed together."),
            ("slice=e", "slice=0", "Bad integer for slice: e"),
            ("nslices=3", "nslices=2", "Number of slices must be a power of two"),
            ("limit=f", "limit=5", "Bad integer for limit: f"),
        ] {
            assert!(query.contains(fault), "{query}");
            assert!(detail(&query).starts_with(start), "{query}: {}", detail(&query));
            query = query.replace(fault, mended);
        }
        assert_eq!(parse(&query).unwrap().limit, Some(5));
    }

    #[test]
    fn since_has_to_precede_the_present_when_until_is_not_given() {
        assert!(parse("since=1000").is_ok());
        assert!(detail("since=1001").starts_with("Since must preceed until."));
    }

    #[test]
    fn the_link_keeps_every_parameter_and_pins_the_snapshot() {
        let params = parse("limit=10&since=5&pick=between&slice=1&nslices=2&end=z%2F").unwrap();
        let link = params.next_link("/fruit", TxClock(900), &row(b"a b&c", 7));
        assert_eq!(
            link,
            "fruit?key=a%20b%26c&time=7&limit=10&end=z%2F&since=5&until=900&pick=between&slice=1&nslices=2"
        );
        let short = parse("limit=1").unwrap().next_link("/table/0x1", TxClock(3), &row(b"k", 2));
        assert_eq!(short, "0x1?key=k&time=2&limit=1&until=3");
    }

    #[test]
    fn rows_are_strung_together_as_one_array_or_as_lines() {
        let text = |format, rows: &[ScanRow]| {
            let mut writer = Writer::new(format, Authors::default(), false);
            rows.iter().for_each(|r| writer.push(r));
            writer.finish();
            String::from_utf8(writer.out.to_vec()).unwrap()
        };
        let rows = [row(b"a", 1), row(b"b", 2)];
        assert_eq!(text(Format::Array, &[]), "[]");
        assert_eq!(text(Format::Lines, &[]), "");
        let array: serde_json::Value = serde_json::from_str(&text(Format::Array, &rows)).unwrap();
        assert_eq!(array[1]["key"], "b");
        let lines = text(Format::Lines, &rows);
        assert!(lines.ends_with('\n'));
        assert!(lines.lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()));
        assert_eq!(lines.lines().count(), 2);
    }

    #[test]
    fn every_chunk_ends_within_a_row_and_a_blank_line_can_prove_the_end() {
        let mut writer =
            Writer { is_terminated: true, ..Writer::new(Format::Lines, Authors::default(), false) };
        let mut sent = String::new();
        for key in [b"a", b"b"] {
            writer.push(&row(key, 1));
            sent += str::from_utf8(&writer.take()).unwrap();
            assert!(
                serde_json::from_str::<serde_json::Value>(sent.lines().last().unwrap()).is_err(),
                "{sent}"
            );
        }
        writer.finish();
        sent += str::from_utf8(&writer.out).unwrap();
        assert!(sent.ends_with("}\n\n") && sent.lines().count() == 3, "{sent}");
    }

    /// The bytes that a client receives when a scan of these chunks is sent over a real HTTP/1.1
    /// connection.
    async fn sent(format: Format, chunks: Vec<Result<Vec<ScanRow>, BrokenOff>>) -> String {
        use futures_util::StreamExt;
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let service = hyper::service::service_fn(move |_| {
            let body = ScanBody {
                chunk: None,
                // Simulate storage latency, during which hyper sends any buffered data.
                chunks: Box::pin(futures_util::stream::iter(chunks.clone()).then(|chunk| async {
                    tokio::task::yield_now().await;
                    chunk
                })),
                fetched: None,
                done: false,
                writer: Writer::new(format, Authors::default(), false),
                meter: MemoryMeter::default(),
            };
            std::future::ready(Ok::<_, !>(Response::new(Body::stream(body))))
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .serve_connection(hyper_util::rt::TokioIo::new(server), service);
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let _ = connection.await;
        let mut bytes = String::new();
        client.read_to_string(&mut bytes).await.unwrap();
        bytes
    }

    const LAST_CHUNK: &str = "\r\n0\r\n\r\n";

    #[tokio::test]
    async fn a_scan_that_breaks_off_never_looks_like_one_that_ended() {
        for format in [Format::Array, Format::Lines] {
            let whole = sent(format, vec![Ok(vec![row(b"a", 1)]), Ok(vec![row(b"b", 2)])]).await;
            assert!(whole.ends_with(LAST_CHUNK) && whole.contains("\"b\""), "{whole}");
            // The client receives the rows that were sent before the error.
            let chunks = vec![Ok(vec![row(b"a", 1)]), Ok(vec![row(b"b", 2)]), Err(BrokenOff("x".to_owned()))];
            let broken = sent(format, chunks).await;
            assert!(broken.starts_with("HTTP/1.1 200 OK"), "{broken}");
            assert!(!broken.ends_with(LAST_CHUNK) && !broken.contains(']'), "{broken}");
        }
    }

    proptest! {
        #[test]
        fn following_a_link_asks_for_the_same_scan_from_the_next_row_on(
            key in any::<Vec<u8>>(), end in any::<Option<Vec<u8>>>(), time in any::<u64>(),
            since in 0u64..1000, through in any::<bool>(), slice in 0u32..8, limit in any::<i32>(),
        ) {
            let first = ScanParams {
                key: Bytes::new(),
                time: TxClock::MAX,
                end: end.map(Bytes::from),
                since: TxClock(since),
                until: None,
                pick: if through { Pick::Through } else { Pick::Latest },
                slice: Slice::new(slice.into(), 8).unwrap(),
                limit: Some(limit),
                order: Order::Ascending, keys_only: through, clip: through.then_some(7),
            };
            let link = first.next_link("/t", NOW, &row(&key, time));
            let query = link.split_once('?').unwrap().1;
            let next = parse(query).unwrap();
            let wanted = ScanParams { key: Bytes::from(key), time: TxClock(time), until: Some(NOW), ..first };
            prop_assert_eq!(next, wanted);
        }

        #[test]
        fn arbitrary_queries_never_panic(query in "((key|time|end|since|until|pick|slice|nslices|limit)=?[-+%0-9a-z#]{0,6}&?){0,8}") {
            let _ = parse(&query);
        }
    }
}
