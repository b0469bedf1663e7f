//! An incremental parser for HTTP/1.1 responses, which accepts the stream in arbitrary pieces and
//! stores no bodies.

/// Maximum size of a response head (status line and headers) in bytes.
pub const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 64;
/// Maximum size of the trailer section, and of a chunk extension, in bytes.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// The reason why a response is invalid. The connection cannot be used any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResponseError {
    /// The head is not valid HTTP/1.1.
    #[error("the head of the response is malformed: {0}")]
    Head(httparse::Error),
    /// The head is longer than [`HEAD_BYTES_MAX`].
    #[error("the head of the response is longer than {HEAD_BYTES_MAX} bytes")]
    HeadTooLong,
    /// `Content-Length` is not a number, has two different values, or occurs together with
    /// `Transfer-Encoding`.
    #[error("the length of the response is ambiguous")]
    Length,
    /// A transfer coding other than `chunked`.
    #[error("the response has a transfer coding other than chunked")]
    Coding,
    /// A chunk size or chunk terminator is malformed.
    #[error("the chunks of the response are malformed")]
    Chunk,
    /// The connection closed in the middle of a response.
    #[error("the response ended early")]
    CutShort,
}

/// The relevant parts of a response head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The HTTP status.
    pub status: u16,
    /// `Value-TxClock`, if it is a decimal number.
    pub value_tx_clock: Option<u64>,
    /// Whether the connection may carry another request.
    pub reusable: bool,
}

/// The position within a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Body {
    /// Reading a fixed-length body, with this many bytes remaining.
    Length(u64),
    /// Reading a body that ends when the connection closes.
    UntilClose,
    /// Reading a chunk size, with `digits` digits consumed so far.
    ChunkSize { size: u64, digits: u8 },
    /// Reading the rest of the line after a chunk size.
    ChunkExtension { size: u64, bytes: u64 },
    /// Reading chunk data, with this many bytes remaining.
    ChunkData(u64),
    /// Reading the CRLF after chunk data. `cr` is set once the CR has been consumed.
    ChunkEnd { cr: bool },
    /// In the trailers: `line` bytes into the current line (not counting a CR), `bytes` in total.
    Trailers { line: u64, bytes: u64 },
    /// The body is complete.
    Done,
}

/// Parses a sequence of responses.
///
/// The caller passes in the stream in order, in pieces of any size. Unconsumed bytes must be passed
/// in again together with the next piece, because the status line and headers are parsed only once
/// they are complete.
#[derive(Debug)]
pub struct ResponseReader {
    head: Option<Head>,
    body: Body,
}

impl Default for ResponseReader {
    fn default() -> Self {
        Self::new()
    }
}

impl ResponseReader {
    /// Creates a parser at the start of a response.
    pub fn new() -> Self {
        ResponseReader { head: None, body: Body::Done }
    }

    /// Parses `input` and passes the pieces of the body to `sink`. Returns the number of consumed
    /// bytes.
    ///
    /// Also returns the head once the response is complete. The remaining bytes then belong to the
    /// next response. `None` means that more bytes are needed.
    pub fn feed(
        &mut self,
        input: &[u8],
        sink: &mut impl FnMut(&[u8]),
    ) -> Result<(usize, Option<Head>), ResponseError> {
        let mut used = 0;
        let head = loop {
            if let Some(head) = self.head {
                break head;
            }
            let Some((bytes, head, body)) = parse_head(&input[used..])? else { return Ok((used, None)) };
            used += bytes;
            // Skip interim responses (100, 103), which precede the final response.
            if head.status >= 200 {
                self.head = Some(head);
                self.body = body;
            }
        };
        used += self.body.feed(&input[used..], sink)?;
        if self.body != Body::Done {
            return Ok((used, None));
        }
        self.head = None;
        Ok((used, Some(head)))
    }

    /// Handles EOF. Returns the current response if EOF validly terminates it, or `None` if no
    /// response has started.
    pub fn finish(&mut self) -> Result<Option<Head>, ResponseError> {
        match (self.head.take(), self.body) {
            (None, _) => Ok(None),
            (Some(head), Body::UntilClose) => {
                self.body = Body::Done;
                Ok(Some(head))
            }
            (Some(_), _) => Err(ResponseError::CutShort),
        }
    }
}

/// Parses a response head at the start of `input`. Returns its length, its contents, and the state
/// for the body.
fn parse_head(input: &[u8]) -> Result<Option<(usize, Head, Body)>, ResponseError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let bytes = match response.parse(input).map_err(ResponseError::Head)? {
        httparse::Status::Complete(bytes) if bytes <= HEAD_BYTES_MAX => bytes,
        httparse::Status::Partial if input.len() <= HEAD_BYTES_MAX => return Ok(None),
        _ => return Err(ResponseError::HeadTooLong),
    };
    // The status code and HTTP version are always present after a complete parse.
    let (Some(status), Some(minor)) = (response.code, response.version) else {
        return Err(ResponseError::Head(httparse::Error::Status));
    };
    let mut length = None;
    let mut chunked = false;
    let mut value_tx_clock = None;
    let mut reusable = minor >= 1;
    for header in response.headers.iter() {
        // Compare the lengths first, because most headers are irrelevant here.
        match header.name.len() {
            14 if header.name.eq_ignore_ascii_case("content-length") => {
                let this = decimal(header.value).ok_or(ResponseError::Length)?;
                if length.is_some_and(|other| other != this) {
                    return Err(ResponseError::Length);
                }
                length = Some(this);
            }
            17 if header.name.eq_ignore_ascii_case("transfer-encoding") => {
                if chunked || !header.value.trim_ascii().eq_ignore_ascii_case(b"chunked") {
                    return Err(ResponseError::Coding);
                }
                chunked = true;
            }
            13 if header.name.eq_ignore_ascii_case("value-txclock") => {
                value_tx_clock = decimal(header.value);
            }
            10 if header.name.eq_ignore_ascii_case("connection") => {
                for option in header.value.split(|b| *b == b',').map(<[u8]>::trim_ascii) {
                    if option.eq_ignore_ascii_case(b"close") {
                        reusable = false;
                    }
                }
            }
            _ => {}
        }
    }
    let body = match (status, chunked, length) {
        (..=199 | 204 | 304, _, _) => Body::Done,
        (_, true, Some(_)) => return Err(ResponseError::Length),
        (_, true, None) => Body::ChunkSize { size: 0, digits: 0 },
        (_, false, Some(0)) => Body::Done,
        (_, false, Some(length)) => Body::Length(length),
        (_, false, None) => {
            reusable = false;
            Body::UntilClose
        }
    };
    Ok(Some((bytes, Head { status, value_tx_clock, reusable }, body)))
}

pub(crate) fn decimal(text: &[u8]) -> Option<u64> {
    let text = text.trim_ascii();
    if text.is_empty() {
        return None;
    }
    text.iter().try_fold(0u64, |number, byte| {
        byte.is_ascii_digit().then_some(())?;
        number.checked_mul(10)?.checked_add(u64::from(byte - b'0'))
    })
}

impl Body {
    /// Consumes body bytes and returns how many were consumed. This is all of `input`, unless the
    /// body ends first.
    fn feed(&mut self, input: &[u8], sink: &mut impl FnMut(&[u8])) -> Result<usize, ResponseError> {
        let mut used = 0;
        while used < input.len() && *self != Body::Done {
            let rest = &input[used..];
            // Forward data in bulk, but parse the framing byte by byte.
            if let Body::Length(left) | Body::ChunkData(left) = *self {
                let bytes = usize::try_from(left).unwrap_or(usize::MAX).min(rest.len());
                sink(&rest[..bytes]);
                used += bytes;
                let left = left - bytes as u64;
                *self = match (*self, left) {
                    (Body::ChunkData(_), 0) => Body::ChunkEnd { cr: false },
                    (Body::ChunkData(_), left) => Body::ChunkData(left),
                    (_, 0) => Body::Done,
                    (_, left) => Body::Length(left),
                };
            } else if *self == Body::UntilClose {
                sink(rest);
                used = input.len();
            } else {
                *self = self.step(rest[0])?;
                used += 1;
            }
        }
        Ok(used)
    }

    /// Processes one byte of chunked framing.
    fn step(self, byte: u8) -> Result<Body, ResponseError> {
        Ok(match (self, byte) {
            (Body::ChunkSize { size, digits }, b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F') => {
                if digits == 15 {
                    return Err(ResponseError::Chunk);
                }
                // This conversion cannot fail, because the pattern matches only hexadecimal digits.
                let digit = (byte as char).to_digit(16).unwrap_or(0);
                Body::ChunkSize { size: size << 4 | u64::from(digit), digits: digits + 1 }
            }
            (Body::ChunkSize { digits: 0, .. }, _) => return Err(ResponseError::Chunk),
            (Body::ChunkSize { size, .. }, b'\r' | b';' | b' ' | b'\t') => {
                Body::ChunkExtension { size, bytes: 0 }
            }
            (Body::ChunkExtension { size: 0, .. }, b'\n') => Body::Trailers { line: 0, bytes: 0 },
            (Body::ChunkExtension { size, .. }, b'\n') => Body::ChunkData(size),
            (Body::ChunkExtension { size, bytes }, _) if bytes < LINE_BYTES_MAX => {
                Body::ChunkExtension { size, bytes: bytes + 1 }
            }
            (Body::ChunkEnd { cr: false }, b'\r') => Body::ChunkEnd { cr: true },
            (Body::ChunkEnd { cr: true }, b'\n') => Body::ChunkSize { size: 0, digits: 0 },
            (Body::Trailers { line: 0, .. }, b'\n') => Body::Done,
            (Body::Trailers { bytes, .. }, b'\n') if bytes < LINE_BYTES_MAX => {
                Body::Trailers { line: 0, bytes: bytes + 1 }
            }
            (Body::Trailers { line, bytes }, b'\r') if bytes < LINE_BYTES_MAX => {
                Body::Trailers { line, bytes: bytes + 1 }
            }
            (Body::Trailers { line, bytes }, _) if bytes < LINE_BYTES_MAX => {
                Body::Trailers { line: line + 1, bytes: bytes + 1 }
            }
            _ => return Err(ResponseError::Chunk),
        })
    }
}

#[cfg(test)]
mod tests;
