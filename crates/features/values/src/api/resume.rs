//! Resumable uploads, modelled on the IETF draft "Resumable Uploads for HTTP".
//!
//! A *session* is a hidden row that holds the first request's options and the size uploaded so far.
//! It is updated atomically with each chunk, and with the final write to the target row.

use super::{
    StoredBytes, check_early, check_indexable, permissions, repeated, standing_for, store, too_large,
};
use crate::Upload;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, HeaderName, HeaderValue, LOCATION};
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use skein_model::large::{CHUNK_BYTES, LARGE_BYTES_MAX, LargeManifest, UploadId};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{ContentType, RowOp, TxId, Value, WriteOp};
use skein_server::View;
use skein_server::http::body::Body;
use skein_server::http::headers::{RequestHeaders, TRANSACTION_ID, clip};
use skein_server::http::params::{encode, same_path};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{empty, number_value, text_value};
use skein_server::http::request_body::{Pieces, RequestBody};
use skein_server::http::rows::{RowName, WriteOptions};
use skein_server::http::value::{JSON_VALUE, checked_value};
use skein_server::route::Verb;

const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
const UPLOAD_COMPLETE: HeaderName = HeaderName::from_static("upload-complete");
const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");

#[derive(Clone, Serialize, Deserialize)]
struct Session {
    /// The upload ID, or `None` once the row has been written.
    upload: Option<UploadId>,
    stored: StoredBytes,
    /// The total size declared by the client.
    length: Option<u64>,
    content_type: ContentType,
    options: WriteOptions,
    /// The `Copies` header from the first request.
    copies: Option<Vec<u8>>,
}

impl Session {
    fn value(&self) -> Value {
        Value { content_type: ContentType::binary(), bytes: super::encode(self).into() }
    }

    fn of(value: &Value) -> Option<Session> {
        skein_cell::codec::decode("session", value.bytes.strip_prefix(&[super::FORMAT])?).ok()
    }

    /// The options of the write that completes the upload.
    fn final_options(&self, row: &RowName) -> WriteOptions {
        standing_for(self.options.clone(), row, (self.stored, self.content_type.name()))
    }

    /// The recorded response of a completed upload.
    async fn repeated(self, view: &View<'_>, headers: &RequestHeaders<'_>, row: &RowName) -> HttpResult {
        let mut response =
            repeated(&self.final_options(row), view, headers, row).await?.ok_or_else(is_complete)?;
        Session { upload: None, ..self }.describe(&mut response);
        Ok(response)
    }

    fn describe(&self, response: &mut Response<Body>) {
        let headers = response.headers_mut();
        headers.insert(UPLOAD_OFFSET, number_value(self.stored.size));
        headers.insert(
            UPLOAD_COMPLETE,
            HeaderValue::from_static(if self.upload.is_none() { "?1" } else { "?0" }),
        );
        headers.extend(self.length.map(|length| (UPLOAD_LENGTH, number_value(length))));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }

    /// Records the total size, if the request specifies it.
    fn learn_length(&mut self, headers: &RequestHeaders<'_>, pieces: &Pieces<'_>) -> HttpResult<()> {
        let of_body = pieces
            .declared()
            .filter(|_| is_last(headers).unwrap_or(false))
            .map(|size| self.stored.size.saturating_add(size));
        for length in number("Upload-Length", headers.upload_length)?.into_iter().chain(of_body) {
            if *self.length.get_or_insert(length) != length {
                return Err(self.wrong_length(length));
            } else if LARGE_BYTES_MAX < length {
                return Err(too_large());
            } else if self.content_type == ContentType::Json && (VALUE_BYTES_MAX as u64) < length {
                return Err(too_much_json());
            }
        }
        Ok(())
    }

    fn wrong_length(&self, length: u64) -> Box<Problem> {
        let announced = self.length.unwrap_or_default();
        Problem::bad_request(format!(
            "The upload's declared length was {announced} bytes, but its length is now {length}. The row \
             is unchanged."
        ))
    }
}

fn too_much_json() -> Box<Problem> {
    Problem::too_large(JSON_VALUE, VALUE_BYTES_MAX, "bytes")
}

/// Reads a body without storing it.
async fn measure(pieces: &mut Pieces<'_>) -> HttpResult<StoredBytes> {
    let mut read = StoredBytes::default();
    while read.size <= LARGE_BYTES_MAX
        && let chunk @ [_, ..] = &pieces.next(Bytes::new(), CHUNK_BYTES).await?[..]
    {
        read = read.with(chunk);
    }
    Ok(read)
}

fn is_complete() -> Box<Problem> {
    Problem::new(Kind::TooLate, "The upload is already complete, and its value has been written to the row.")
}

fn is_last(headers: &RequestHeaders<'_>) -> HttpResult<bool> {
    match headers.upload_complete.map(HeaderValue::as_bytes) {
        Some(b"?1") => Ok(true),
        Some(b"?0") => Ok(false),
        _ => Err(Problem::bad_request(
            "Upload-Complete must be ?1 if the body ends the upload, or ?0 if more data follows. Nothing \
             changed.",
        )),
    }
}

fn number(name: &str, header: Option<&HeaderValue>) -> HttpResult<Option<u64>> {
    let parse = |header: &HeaderValue| header.to_str().ok()?.parse().ok();
    let bad = || Problem::bad_request(format!("{name} must be a number of bytes. Nothing changed."));
    header.map(|header| parse(header).ok_or_else(bad)).transpose()
}

/// The per-request state of a resumable upload.
struct Resumed<'a> {
    view: &'a View<'a>,
    row: RowName,
    name: Bytes,
}

impl<'a> Resumed<'a> {
    async fn new(view: &'a View<'a>, row: RowName, id: &TxId) -> HttpResult<Resumed<'a>> {
        // Check permissions first, because deriving the session name may assign the user a number,
        // which modifies the catalog.
        permissions::check_upload(view, row.table, &row.key).await?;
        Ok(Resumed { name: view.session_name(id).await?, view, row })
    }

    /// Returns the session, along with its upload if the upload is still incomplete. Returns `None`
    /// if the session has expired or never existed.
    async fn find(&self) -> HttpResult<Option<(Session, Option<Upload>)>> {
        let row = (self.row.table, &self.row.key);
        let found =
            permissions::resume_upload(self.view, row, &self.name, |value| Session::of(value)?.upload)
                .await?;
        let found = found.and_then(|(value, upload)| Some((Session::of(&value)?, upload)));
        Ok(found.filter(|(session, upload)| session.upload.is_some() == upload.is_some()))
    }

    /// Appends a request body to the upload. If this is the final request, also writes the row.
    async fn add(
        &self,
        mut session: Session,
        mut upload: Upload,
        headers: &RequestHeaders<'_>,
        pieces: &mut Pieces<'_>,
    ) -> HttpResult {
        // Only the last chunk may be partial, so a stored partial chunk is rewritten with the new
        // bytes appended.
        let (whole, first) = match session.stored.size as usize % CHUNK_BYTES {
            0 => (session.stored, Bytes::new()),
            size => {
                let chunk = Box::pin(upload.chunk(session.stored.next_number())).await?;
                let chunk = chunk.slice(..chunk.len().min(size));
                (session.stored.without(&chunk), chunk)
            }
        };
        let with = |stored: StoredBytes| match session.length {
            Some(length) if length < stored.size => Err(session.wrong_length(stored.size)),
            _ => Ok(Some((&self.name[..], Session { stored, ..session.clone() }.value()))),
        };
        // Write nothing if the body is empty, so that this request cannot cause a concurrent retry
        // of itself to fail.
        let (known, first) = (first.len(), pieces.next(first, CHUNK_BYTES).await?);
        if known < first.len() {
            session.stored = store(self.view, &mut upload, whole, first, Some(pieces), with).await?;
        }
        let is_last = is_last(headers)?;
        if is_last && session.length.is_some_and(|length| length != session.stored.size) {
            return Err(session.wrong_length(session.stored.size));
        }
        let mut response = empty(StatusCode::NO_CONTENT);
        if is_last {
            let value = self.value_of(&session, &upload).await?;
            check_indexable(self.view, &self.row, &value).await?;
            (session.upload, session.length) = (None, Some(session.stored.size));
            let hidden = vec![upload.closing(), upload.session(&self.name, Some(session.value()))];
            response =
                session.final_options(&self.row).commit(self.view, headers, &self.row, value, hidden).await?;
        }
        session.describe(&mut response);
        Ok(response)
    }

    /// Returns the value of a completed upload. A small value is read back so that it can be stored
    /// inline.
    async fn value_of(&self, session: &Session, upload: &Upload) -> HttpResult<Value> {
        let extent = session.stored.extent(upload);
        if (VALUE_BYTES_MAX as u64) < session.stored.size {
            let ContentType::Other(media_type) = &session.content_type else { return Err(too_much_json()) };
            return Ok(LargeManifest(vec![extent]).into_value(media_type.clone()));
        }
        let permit = self
            .view
            .config()
            .memory
            .try_reserve(session.stored.size as usize)
            .ok_or_else(Problem::no_memory_for_request)?;
        let mut bytes = Vec::with_capacity(session.stored.size as usize);
        for number in extent.chunks() {
            bytes.extend_from_slice(&Box::pin(upload.chunk(number)).await?);
        }
        // If another request has appended more data, the commit will fail.
        bytes.truncate(session.stored.size as usize);
        checked_value(session.content_type.clone(), permit.hold(bytes.into()))
    }
}

/// Starts an upload from a PUT or POST with an `Upload-Complete` header. `path` is the request
/// path.
pub(crate) async fn begin(
    view: &View<'_>,
    (row, path): (RowName, &str),
    content_type: ContentType,
    mut options: WriteOptions,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    is_last(headers)?;
    let mut pieces = Pieces::new(view.config(), body);
    check_early(&options, view, &row).await?;
    view.plan_write(&[RowOp::new(row.table, row.key.clone(), WriteOp::Delete)], headers)?;
    let id = options
        .id
        .get_or_insert_with(|| view.draw_tx_id(&[RowOp::new(row.table, row.key.clone(), WriteOp::Hold)]))
        .clone();
    let key = if path.starts_with("/table/") { format!("key={}&", encode(&row.key)) } else { String::new() };
    let resumed = Resumed::new(view, row, &id).await?;
    let mut upload = permissions::begin_upload(view, resumed.row.table, &resumed.row.key, true).await?;
    let mut session = Session {
        upload: Some(upload.id()),
        stored: StoredBytes::default(),
        length: None,
        content_type,
        options,
        copies: headers.copies.map(|copies| copies.as_bytes().to_vec()),
    };
    session.learn_length(headers, &pieces)?;
    // An existing session means that the first request is being retried. An unfinished upload then
    // restarts from the beginning.
    match resumed.find().await? {
        Some((_, Some(earlier))) => Box::pin(earlier.cancel(&resumed.name)).await?,
        Some((_, None)) if is_last(headers)? => {
            session.stored = measure(&mut pieces).await?;
            return session.repeated(view, headers, &resumed.row).await;
        }
        Some((_, None)) => return Err(is_complete()),
        None => {}
    }
    upload.put(None, Some((&resumed.name, session.value()))).await?;
    let location = text_value(&format!("{}?{key}upload={id}", same_path(path)));
    let mut response = match resumed.add(session, upload, headers, &mut pieces).await {
        Ok(response) => response,
        Err(problem) => return Err(problem.header(LOCATION, location)),
    };
    if response.status() == StatusCode::NO_CONTENT {
        *response.status_mut() = StatusCode::CREATED;
        response.headers_mut().extend([(LOCATION, location), (TRANSACTION_ID, text_value(&id.to_string()))]);
    }
    Ok(response)
}

/// Handles a request for `?upload=ID`: HEAD returns the offset, PATCH continues the upload, and
/// DELETE cancels it.
pub(crate) async fn answer(
    view: &View<'_>,
    verb: Verb,
    (row, id): (RowName, &str),
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    row.check()?;
    if matches!(verb, Verb::Put | Verb::Post) {
        return Err(Problem::bad_request("Use PATCH to continue an upload. Nothing changed."));
    }
    let id =
        id.parse().map_err(|why| Problem::bad_request(format!("Bad upload ID: {} ({why}).", clip(id))))?;
    let resumed = Resumed::new(view, row, &id).await?;
    let (mut session, upload) = resumed.find().await?.ok_or_else(|| {
        let detail =
            "This row has no such upload. An upload expires if it receives no data for a day. Send the \
             value again from the beginning.";
        Problem::new(Kind::UploadNotFound, detail)
    })?;
    let copies = session.copies.as_deref().and_then(|copies| HeaderValue::from_bytes(copies).ok());
    let headers = &RequestHeaders { copies: headers.copies.or(copies.as_ref()), ..headers.clone() };
    let mut pieces = Pieces::new(view.config(), body);
    let mut response = match (verb, upload) {
        (Verb::Delete, Some(upload)) => {
            Box::pin(upload.cancel(&resumed.name)).await?;
            return Ok(empty(StatusCode::NO_CONTENT));
        }
        (Verb::Patch, Some(upload)) => {
            is_last(headers)?;
            let offset = number("Upload-Offset", headers.upload_offset)?;
            if offset != Some(session.stored.size) {
                let detail = format!(
                    "The upload has received {0} bytes. Continue with Upload-Offset: {0}.",
                    session.stored.size
                );
                return Err(Problem::new(Kind::UploadOffset, detail)
                    .header(UPLOAD_OFFSET, number_value(session.stored.size)));
            }
            session.learn_length(headers, &pieces)?;
            return resumed.add(session, upload, headers, &mut pieces).await;
        }
        // The upload is complete, but the client may be retrying the final request because the
        // response was lost.
        (Verb::Patch, None) if is_last(headers)? => {
            let (size, offset) = (session.stored.size, number("Upload-Offset", headers.upload_offset)?);
            if offset.is_none() || offset != size.checked_sub(measure(&mut pieces).await?.size) {
                return Err(is_complete());
            }
            return session.repeated(view, headers, &resumed.row).await;
        }
        (Verb::Patch | Verb::Delete, None) => return Err(is_complete()),
        _ => empty(StatusCode::NO_CONTENT),
    };
    session.describe(&mut response);
    Ok(response)
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_upload_session, super::FORMAT, Session);
