//! HTTP content coding with zstd and gzip: compresses responses according to `Accept-Encoding`, and
//! decompresses request bodies according to `Content-Encoding`.

use crate::http::body::{Body, BrokenOff};
use crate::http::headers::clip;
use crate::http::problem::{HttpResult, Kind, Problem};
use bytes::{Buf, Bytes};
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Body as _, Frame};
use skein_cell::{MemoryBudget, Permit};
use skein_model::limits::VALUE_BYTES_MAX;
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use zstd::stream::raw::{DParameter, Operation};

/// Responses smaller than this are not compressed.
const COMPRESSED_BYTES_MIN: u64 = 1 << 10;
/// The number of bytes compressed or decompressed before yielding to other requests.
const PIECE_BYTES: usize = 64 << 10;
/// zstd window sizes, as base-2 logarithms: the size used for responses, and the maximum accepted
/// for request bodies (RFC 9659).
const WINDOW_LOG: u32 = 18;
const WINDOW_LOG_MAX: u32 = 23;
/// The memory charged for an encoder.
const ENCODER_BYTES: usize = 1 << 20;

/// A content coding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Coding {
    Zstd,
    Gzip,
}

impl Coding {
    fn name(self) -> &'static str {
        match self {
            Coding::Zstd => "zstd",
            Coding::Gzip => "gzip",
        }
    }

    fn by_name(name: &str) -> Option<Coding> {
        [Coding::Zstd, Coding::Gzip].into_iter().find(|coding| coding.name().eq_ignore_ascii_case(name))
    }

    /// The coding with the highest weight in `Accept-Encoding`. Ties go to zstd.
    fn accepted(request: &HeaderMap) -> Option<Coding> {
        let lines = request.get_all(ACCEPT_ENCODING).iter().filter_map(|line| line.to_str().ok());
        let weighed = lines.flat_map(|line| line.split(',')).filter_map(|entry| {
            let (name, weight) = entry.split_once(';').unwrap_or((entry, "q=1"));
            let weight: f32 = weight.trim().get(2..)?.parse().ok()?;
            Some(((weight * 1000.0) as u32, Coding::by_name(name.trim())?))
        });
        let best = weighed.filter(|(weight, _)| *weight != 0).max_by_key(|it| (it.0, it.1 == Coding::Zstd));
        best.map(|(_, coding)| coding)
    }
}

/// Whether a media type is textual. Most other types are already compressed.
fn is_text(media_type: &str) -> bool {
    let essence = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    essence.starts_with("text/")
        || ["json", "xml", "javascript", "yaml"].iter().any(|end| essence.ends_with(end))
}

/// Compresses a response if the client accepts compression and the response would benefit from it.
/// If memory is low, the response is sent uncompressed.
pub(crate) fn compress(request: &HeaderMap, response: &mut Response<Body>, memory: &MemoryBudget) {
    if response.status() == StatusCode::NOT_MODIFIED {
        // A cache copies the headers of a 304 to its stored response. If that response may be
        // compressed, the 304 needs the headers of a compressed response.
        let mut tags = request.get_all(IF_NONE_MATCH).iter().peekable();
        let may_be_compressed = tags.peek().is_none() || tags.any(|tag| tag.as_bytes().starts_with(b"W/"));
        if may_be_compressed && Coding::accepted(request).is_some() {
            mark_as_compressed(response.headers_mut());
        }
        return;
    }
    // Skip small bodies. Also skip large values, because clients need to know their size and must
    // be able to resume downloading them.
    let size = response.body().size_hint().exact();
    if size.is_some_and(|size| !(COMPRESSED_BYTES_MIN..=VALUE_BYTES_MAX as u64).contains(&size)) {
        return;
    }
    let headers = response.headers();
    let is_text = || headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).is_some_and(is_text);
    let is_fit = response.status() == StatusCode::OK && !headers.contains_key(CONTENT_ENCODING);
    let Some(coding) = Coding::accepted(request).filter(|_| is_fit && is_text()) else { return };
    let Some(permit) = memory.try_reserve_for_answer(ENCODER_BYTES) else { return };
    let Ok(mut encoder) = Encoder::new(coding, size) else { return };
    *response.body_mut() = match response.body_mut() {
        // Compress a small response in one step, so that it has a `Content-Length` and the encoder
        // is released immediately.
        Body::Bytes(plain) if plain.len() <= PIECE_BYTES => {
            let Ok(bytes) = encoder.write(plain).and_then(|first| Ok([first, encoder.finish()?].concat()))
            else {
                return;
            };
            Body::full(bytes)
        }
        plain => {
            let plain = std::mem::replace(plain, Body::empty());
            Body::stream(Compressing { plain, unread: Bytes::new(), encoder: Some(encoder), _permit: permit })
        }
    };
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
    mark_as_compressed(headers);
}

/// Adds `Accept-Encoding` to the `Vary` header, and makes the `ETag` weak.
fn mark_as_compressed(headers: &mut HeaderMap) {
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let strong = headers.get(ETAG).map(HeaderValue::as_bytes).filter(|tag| tag.starts_with(b"\""));
    if let Some(Ok(weak)) = strong.map(|tag| HeaderValue::from_bytes(&[b"W/", tag].concat())) {
        headers.insert(ETAG, weak);
    }
}

enum Encoder {
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    Gzip(Box<flate2::write::GzEncoder<Vec<u8>>>),
}

impl Encoder {
    fn new(coding: Coding, size: Option<u64>) -> io::Result<Encoder> {
        if coding == Coding::Gzip {
            return Ok(Encoder::Gzip(Box::new(flate2::write::GzEncoder::new(
                Vec::new(),
                flate2::Compression::new(2),
            ))));
        }
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1)?;
        encoder.window_log(WINDOW_LOG)?;
        encoder.set_pledged_src_size(size)?;
        Ok(Encoder::Zstd(encoder))
    }

    /// Compresses `bytes` and returns the available output, which may be empty.
    fn write(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        Ok(std::mem::take(match self {
            Encoder::Zstd(encoder) => encoder.write_all(bytes).map(|()| encoder.get_mut())?,
            Encoder::Gzip(encoder) => encoder.write_all(bytes).map(|()| encoder.get_mut())?,
        }))
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Encoder::Zstd(encoder) => encoder.finish(),
            Encoder::Gzip(encoder) => encoder.finish(),
        }
    }
}

/// A body that is compressed on the fly.
struct Compressing {
    plain: Body,
    unread: Bytes,
    /// `None` once the body has ended.
    encoder: Option<Encoder>,
    _permit: Permit,
}

impl http_body::Body for Compressing {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        let this = self.get_mut();
        while let Some(encoder) = &mut this.encoder {
            let progress = ready!(tokio::task::coop::poll_proceed(cx));
            let output = if this.unread.is_empty() {
                match ready!(Pin::new(&mut this.plain).poll_frame(cx)) {
                    Some(frame) => {
                        this.unread = frame?.into_data().unwrap_or_default();
                        continue;
                    }
                    None => this.encoder.take().map_or(Ok(Vec::new()), Encoder::finish),
                }
            } else {
                encoder.write(&this.unread.split_to(this.unread.len().min(PIECE_BYTES)))
            };
            progress.made_progress();
            let output = output.map_err(|error| BrokenOff(error.to_string()))?;
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(None)
    }
}

/// Decompresses a body incrementally, so that a decompression bomb cannot exhaust memory.
pub struct Decoder {
    state: DecoderState,
    /// Compressed bytes that have been received but not yet decoded.
    pub(crate) unread: Bytes,
    _permit: Permit,
}

enum DecoderState {
    /// The flag records whether the last frame has ended.
    Zstd(zstd::stream::raw::Decoder<'static>, bool),
    Gzip(Box<flate2::write::MultiGzDecoder<Vec<u8>>>),
}

impl Decoder {
    /// The decoder for a `Content-Encoding`; `None` for `identity`.
    pub(crate) fn new(header: &HeaderValue, memory: &MemoryBudget) -> HttpResult<Option<Decoder>> {
        let name = String::from_utf8_lossy(header.as_bytes());
        let (state, bytes) = match Coding::by_name(name.trim()) {
            Some(Coding::Gzip) => (
                DecoderState::Gzip(Box::new(flate2::write::MultiGzDecoder::new(Vec::new()))),
                4 * PIECE_BYTES,
            ),
            Some(Coding::Zstd) => {
                let decoder = zstd::stream::raw::Decoder::new().and_then(|mut it| {
                    it.set_parameter(DParameter::WindowLogMax(WINDOW_LOG_MAX)).map(|()| it)
                });
                let decoder = decoder.map_err(|error| Problem::new(Kind::Internal, error.to_string()))?;
                (DecoderState::Zstd(decoder, false), 1 << WINDOW_LOG_MAX)
            }
            None if name.eq_ignore_ascii_case("identity") => return Ok(None),
            None => {
                let detail = format!(
                    "Content-Encoding: {} is not supported. Send the body uncompressed or compressed with zstd or \
                     gzip, or declare its format in Content-Type. Nothing changed.",
                    clip(&name)
                );
                return Err(Problem::new(Kind::UnsupportedEncoding, detail)
                    .header(ACCEPT_ENCODING, HeaderValue::from_static("zstd, gzip")));
            }
        };
        let permit = memory.try_reserve(bytes).ok_or_else(Problem::no_memory_for_request)?;
        Ok(Some(Decoder { state, unread: Bytes::new(), _permit: permit }))
    }

    /// Decodes some of the unread bytes. An empty result with no unread bytes left means that more
    /// input is needed.
    pub(crate) fn next(&mut self) -> io::Result<Vec<u8>> {
        match &mut self.state {
            DecoderState::Zstd(_, true) if self.unread.is_empty() => Ok(Vec::new()),
            DecoderState::Zstd(decoder, has_ended) => {
                let mut output = vec![0; PIECE_BYTES];
                let status = decoder.run_on_buffers(&self.unread, &mut output)?;
                self.unread.advance(status.bytes_read);
                output.truncate(status.bytes_written);
                *has_ended = status.remaining == 0;
                Ok(output)
            }
            DecoderState::Gzip(_) if self.unread.is_empty() => Ok(Vec::new()),
            DecoderState::Gzip(decoder) => {
                // The output of a single call is limited to the size of the decoder's internal
                // buffer.
                match decoder.write(&self.unread)? {
                    0 => return Err(io::ErrorKind::InvalidData.into()),
                    read => self.unread.advance(read),
                }
                Ok(std::mem::take(decoder.get_mut()))
            }
        }
    }

    /// Returns any remaining output. Fails if the compressed body was truncated.
    pub(crate) fn finish(self) -> io::Result<Vec<u8>> {
        match self.state {
            DecoderState::Zstd(_, true) => Ok(Vec::new()),
            DecoderState::Zstd(_, false) => Err(io::Error::other("its zstd frame is incomplete")),
            DecoderState::Gzip(decoder) => decoder.finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heaviest_known_coding_is_chosen() {
        for (header, coding) in [
            ("deflate, gzip, br, zstd", Some(Coding::Zstd)),
            ("zstd;q=0.5, GZIP", Some(Coding::Gzip)),
            ("zstd; q=0, gzip;q=0.001", Some(Coding::Gzip)),
            ("gzip;q=0, br, *", None),
            ("gzip;", None),
        ] {
            let request = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(header))]);
            assert_eq!(Coding::accepted(&request), coding, "{header}");
        }
    }

    #[test]
    fn a_decoder_yields_small_pieces_and_notices_a_missing_end() {
        let plain = vec![7; 5 << 20];
        for coding in [Coding::Zstd, Coding::Gzip] {
            let mut encoder = Encoder::new(coding, None).unwrap();
            let packed = [encoder.write(&plain).unwrap(), encoder.finish().unwrap()].concat();
            let decode = |packed: &[u8]| {
                let name = HeaderValue::from_static(coding.name());
                let mut decoder = Decoder::new(&name, &MemoryBudget::new(1 << 30)).unwrap().unwrap();
                decoder.unread = Bytes::copy_from_slice(packed);
                let mut all = Vec::new();
                while let piece = decoder.next()?
                    && !(piece.is_empty() && decoder.unread.is_empty())
                {
                    assert!(piece.len() <= PIECE_BYTES);
                    all.extend(piece);
                }
                decoder.finish().map(|last| [all, last].concat())
            };
            assert!(decode(&packed).unwrap() == plain);
            assert_eq!(decode(&packed.repeat(2)).unwrap().len(), 2 * plain.len());
            for wrong in
                [&packed[..packed.len() - 1], &packed[..packed.len() / 2], b"", b"{\"plain\": 12345678}"]
            {
                assert!(decode(wrong).is_err(), "{coding:?}");
            }
        }
    }
}
