//! Frames: the wire format after the handshake. All numbers are little-endian.
//!
//! ```text
//! | len: u32, of what follows the checksum | crc32c of that: u32, zero under TLS | kind: u8 | fields | chunk |
//!
//! 1 ordered  | more: u8 | chunk
//! 2 request  | id: u64 | total: u32 | service: u8 | milliseconds left: u32 | chunk
//! 3 stream   | id: u64 | total: u32 | service: u8 | credit: u32 | chunk
//! 4 part of a caller's body    | id: u64 | chunk
//! 5 reply    | id: u64 | total: u32 | status: u8 | chunk
//! 6 item     | id: u64 | total: u32 | chunk
//! 7 part of a callee's body    | id: u64 | chunk
//! 8 cancel   | id: u64
//! 9 credit   | id: u64 | bytes: u32
//! 10 ping    | sent: u64, identifies the ping to its sender
//! 11 pong    | sent: u64, from the ping | wall clock: u64, microseconds since 1970, 0 for none
//! 12 retire, 13 retired
//! 14 refusal | as in the greeting
//! 15 one-way | id: u64 | total: u32 | service: u8 | chunk
//! ```
//!
//! A body longer than [`CHUNK_BYTES_MAX`] is split into parts, which are interleaved with other
//! frames. IDs are assigned by the caller, and each end has its own ID sequence.

use crate::hello::{TEXT_BYTES_MAX, encode_refusal};
use crate::refusal::Reason;
use bytes::{Buf as _, BufMut, BytesMut, TryGetError};

/// The maximum number of body bytes in one frame. A frame of this size delays others by about 0.3
/// ms on a gigabit link.
pub const CHUNK_BYTES_MAX: usize = 32 << 10;
/// The maximum value of a frame's `len` field.
pub const FRAME_BYTES_MAX: usize = CHUNK_BYTES_MAX + 1024;
/// The size of the frame header, which `len` does not include.
pub const HEAD_BYTES: usize = 8;

/// The outcome in a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The body is the response. For a stream, this status marks its normal end.
    Done,
    /// The body is an encoded failure.
    Failed,
    /// The request never reached the handler. The body is the reason.
    NotTaken,
}

/// One frame. It borrows from the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // the table at the head of the module describes the fields
pub enum Frame<'a> {
    Ordered { more: bool, chunk: &'a [u8] },
    Request { id: u64, total: u32, service: u8, millis: u32, chunk: &'a [u8] },
    Stream { id: u64, total: u32, service: u8, credit: u32, chunk: &'a [u8] },
    CallChunk { id: u64, chunk: &'a [u8] },
    Reply { id: u64, total: u32, status: Status, chunk: &'a [u8] },
    Item { id: u64, total: u32, chunk: &'a [u8] },
    ReplyChunk { id: u64, chunk: &'a [u8] },
    Cancel { id: u64 },
    Credit { id: u64, bytes: u32 },
    Ping { sent: u64 },
    Pong { sent: u64, wall: u64 },
    Retire,
    Retired,
    Refusal { reason: Reason, text: &'a str },
    OneWay { id: u64, total: u32, service: u8, chunk: &'a [u8] },
}

/// A frame decoding error. The connection is unusable afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is zero or too large.
    #[error("a frame is {0} bytes; it must be 1 to {FRAME_BYTES_MAX}")]
    Length(usize),
    /// The bytes were corrupted in transit.
    #[error("frame checksum mismatch")]
    Checksum,
    /// The frame kind is not defined in this wire version.
    #[error("a frame has unknown type {0}")]
    Kind(u8),
    /// The frame has missing or out-of-range fields, or trailing bytes.
    #[error("a frame of type {0} is invalid")]
    Malformed(u8),
}

impl<'a> Frame<'a> {
    /// Appends the frame to `out`. Panics if the chunk is longer than [`CHUNK_BYTES_MAX`].
    pub fn encode(&self, out: &mut BytesMut, checksummed: bool) {
        let start = out.len();
        out.put_u64_le(0);
        let chunk: &[u8] = match *self {
            Frame::Ordered { more, chunk } => {
                out.put_slice(&[1, u8::from(more)]);
                chunk
            }
            Frame::Request { id, total, service, millis, chunk } => {
                out.put_u8(2);
                out.put_u64_le(id);
                out.put_u32_le(total);
                out.put_u8(service);
                out.put_u32_le(millis);
                chunk
            }
            Frame::Stream { id, total, service, credit, chunk } => {
                out.put_u8(3);
                out.put_u64_le(id);
                out.put_u32_le(total);
                out.put_u8(service);
                out.put_u32_le(credit);
                chunk
            }
            Frame::CallChunk { id, chunk } => {
                out.put_u8(4);
                out.put_u64_le(id);
                chunk
            }
            Frame::Reply { id, total, status, chunk } => {
                out.put_u8(5);
                out.put_u64_le(id);
                out.put_u32_le(total);
                out.put_u8(status as u8);
                chunk
            }
            Frame::Item { id, total, chunk } => {
                out.put_u8(6);
                out.put_u64_le(id);
                out.put_u32_le(total);
                chunk
            }
            Frame::ReplyChunk { id, chunk } => {
                out.put_u8(7);
                out.put_u64_le(id);
                chunk
            }
            Frame::Cancel { id } => {
                out.put_u8(8);
                out.put_u64_le(id);
                &[]
            }
            Frame::Credit { id, bytes } => {
                out.put_u8(9);
                out.put_u64_le(id);
                out.put_u32_le(bytes);
                &[]
            }
            Frame::Ping { sent } => {
                out.put_u8(10);
                out.put_u64_le(sent);
                &[]
            }
            Frame::Pong { sent, wall } => {
                out.put_u8(11);
                out.put_u64_le(sent);
                out.put_u64_le(wall);
                &[]
            }
            Frame::Retire => {
                out.put_u8(12);
                &[]
            }
            Frame::Retired => {
                out.put_u8(13);
                &[]
            }
            Frame::OneWay { id, total, service, chunk } => {
                out.put_u8(15);
                out.put_u64_le(id);
                out.put_u32_le(total);
                out.put_u8(service);
                chunk
            }
            Frame::Refusal { reason, text } => {
                out.put_u8(14);
                out.put_slice(&encode_refusal(reason, text));
                &[]
            }
        };
        assert!(chunk.len() <= CHUNK_BYTES_MAX, "bodies are cut before they come here");
        out.put_slice(chunk);
        let (head, body) = out[start..].split_at_mut(HEAD_BYTES);
        head[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        if checksummed {
            head[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        }
    }

    /// Decodes the first frame and returns it with its length in bytes. `None` if it is incomplete.
    pub fn decode(bytes: &'a [u8], checksummed: bool) -> Result<Option<(Frame<'a>, usize)>, FrameError> {
        let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let number = u64::from_le_bytes(*head);
        let (len, checksum) = (number as u32 as usize, (number >> 32) as u32);
        if !(1..=FRAME_BYTES_MAX).contains(&len) {
            return Err(FrameError::Length(len));
        }
        let Some(body) = rest.get(..len) else { return Ok(None) };
        if checksummed && crc32c::crc32c(body) != checksum {
            return Err(FrameError::Checksum);
        }
        let kind = body[0];
        let frame = Frame::decode_fields(kind, &body[1..]).map_err(|_| FrameError::Malformed(kind))?;
        Ok(Some((frame.ok_or(FrameError::Kind(kind))?, HEAD_BYTES + len)))
    }

    /// Returns `None` if the kind is unknown.
    fn decode_fields(kind: u8, mut fields: &'a [u8]) -> Result<Option<Frame<'a>>, MalformedField> {
        let frame = match kind {
            1 => {
                let more = bool::try_from(fields.try_get_u8()?).map_err(|_| MalformedField)?;
                Frame::Ordered { more, chunk: take_chunk(&mut fields)? }
            }
            2 => Frame::Request {
                id: fields.try_get_u64_le()?,
                total: fields.try_get_u32_le()?,
                service: fields.try_get_u8()?,
                millis: fields.try_get_u32_le()?,
                chunk: take_chunk(&mut fields)?,
            },
            3 => Frame::Stream {
                id: fields.try_get_u64_le()?,
                total: fields.try_get_u32_le()?,
                service: fields.try_get_u8()?,
                credit: fields.try_get_u32_le()?,
                chunk: take_chunk(&mut fields)?,
            },
            4 => Frame::CallChunk { id: fields.try_get_u64_le()?, chunk: take_chunk(&mut fields)? },
            5 => {
                let (id, total) = (fields.try_get_u64_le()?, fields.try_get_u32_le()?);
                let status = match fields.try_get_u8()? {
                    0 => Status::Done,
                    1 => Status::Failed,
                    2 => Status::NotTaken,
                    _ => return Err(MalformedField),
                };
                Frame::Reply { id, total, status, chunk: take_chunk(&mut fields)? }
            }
            6 => Frame::Item {
                id: fields.try_get_u64_le()?,
                total: fields.try_get_u32_le()?,
                chunk: take_chunk(&mut fields)?,
            },
            7 => Frame::ReplyChunk { id: fields.try_get_u64_le()?, chunk: take_chunk(&mut fields)? },
            8 => Frame::Cancel { id: fields.try_get_u64_le()? },
            9 => Frame::Credit { id: fields.try_get_u64_le()?, bytes: fields.try_get_u32_le()? },
            10 => Frame::Ping { sent: fields.try_get_u64_le()? },
            11 => Frame::Pong { sent: fields.try_get_u64_le()?, wall: fields.try_get_u64_le()? },
            12 => Frame::Retire,
            13 => Frame::Retired,
            14 => {
                let reason = Reason::from_code(fields.try_get_u8()?);
                let length = usize::from(fields.try_get_u16_le()?);
                let text = std::str::from_utf8(take_chunk(&mut fields)?).map_err(|_| MalformedField)?;
                if TEXT_BYTES_MAX < text.len() || text.len() != length {
                    return Err(MalformedField);
                }
                Frame::Refusal { reason, text }
            }
            15 => Frame::OneWay {
                id: fields.try_get_u64_le()?,
                total: fields.try_get_u32_le()?,
                service: fields.try_get_u8()?,
                chunk: take_chunk(&mut fields)?,
            },
            _ => return Ok(None),
        };
        // The first part cannot be longer than the whole body. Empty parts are invalid, because a
        // peer could send them forever.
        let sound = match frame {
            Frame::Request { total, chunk, .. }
            | Frame::OneWay { total, chunk, .. }
            | Frame::Stream { total, chunk, .. }
            | Frame::Reply { total, chunk, .. }
            | Frame::Item { total, chunk, .. } => {
                chunk.len() <= total as usize && (!chunk.is_empty() || total == 0)
            }
            Frame::CallChunk { chunk, .. } | Frame::ReplyChunk { chunk, .. } => !chunk.is_empty(),
            Frame::Ordered { more, chunk } => !more || !chunk.is_empty(),
            _ => true,
        };
        if sound && fields.is_empty() { Ok(Some(frame)) } else { Err(MalformedField) }
    }
}

/// A field of a frame is truncated or invalid.
struct MalformedField;

impl From<TryGetError> for MalformedField {
    fn from(_: TryGetError) -> MalformedField {
        MalformedField
    }
}

/// Takes the remaining bytes of a frame.
fn take_chunk<'a>(fields: &mut &'a [u8]) -> Result<&'a [u8], MalformedField> {
    if fields.len() <= CHUNK_BYTES_MAX { Ok(std::mem::take(fields)) } else { Err(MalformedField) }
}

/// Fuzz target: every valid frame must re-encode to the same bytes, apart from the rejection
/// reason.
pub fn fuzz(data: &[u8]) {
    for checksummed in [false, true] {
        let mut stream = data;
        while let Ok(Some((frame, taken))) = Frame::decode(stream, checksummed) {
            let mut again = BytesMut::new();
            frame.encode(&mut again, checksummed);
            if let Frame::Refusal { .. } = frame {
                // A reason code from a later release decodes as [`Reason::Other`].
                let read = Frame::decode(&again, checksummed);
                assert!(matches!(read, Ok(Some((back, _))) if back == frame), "{frame:?} became {read:?}");
            } else if checksummed {
                assert_eq!(again[..], stream[..taken]);
            } else {
                assert_eq!(again[HEAD_BYTES..], stream[HEAD_BYTES..taken]);
            }
            assert!(taken <= HEAD_BYTES + FRAME_BYTES_MAX);
            stream = &stream[taken..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_testkit::golden;

    fn frames() -> Vec<Frame<'static>> {
        let chunk = b"some bytes";
        let total = 1000;
        vec![
            Frame::Ordered { more: true, chunk },
            Frame::Ordered { more: false, chunk: b"" },
            Frame::Request { id: 1, total, service: 2, millis: 3, chunk },
            Frame::Stream { id: u64::MAX, total, service: 255, credit: 4, chunk },
            Frame::CallChunk { id: 5, chunk },
            Frame::Reply { id: 6, total: 10, status: Status::Done, chunk },
            Frame::Reply { id: 6, total: 0, status: Status::Failed, chunk: b"" },
            Frame::Reply { id: 6, total: 10, status: Status::NotTaken, chunk },
            Frame::Item { id: 7, total: 11, chunk },
            Frame::ReplyChunk { id: 8, chunk },
            Frame::Cancel { id: 9 },
            Frame::Credit { id: 10, bytes: 11 },
            Frame::Ping { sent: 12 },
            Frame::Pong { sent: 12, wall: 13 },
            Frame::Retire,
            Frame::Retired,
            Frame::Refusal { reason: Reason::Duplicate, text: "no" },
            Frame::OneWay { id: 12, total, service: 3, chunk },
        ]
    }

    #[test]
    fn frames_read_as_written_one_after_the_other() {
        for checksummed in [true, false] {
            let mut bytes = BytesMut::new();
            for frame in frames() {
                frame.encode(&mut bytes, checksummed);
            }
            let mut rest = &bytes[..];
            for frame in frames() {
                let (read, taken) = Frame::decode(rest, checksummed).unwrap().unwrap();
                assert_eq!(read, frame);
                rest = &rest[taken..];
            }
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn a_frame_is_awaited_until_it_is_whole() {
        let mut bytes = BytesMut::new();
        Frame::CallChunk { id: 1, chunk: &[7; CHUNK_BYTES_MAX] }.encode(&mut bytes, true);
        for end in [0, 1, HEAD_BYTES - 1, HEAD_BYTES, 100, bytes.len() - 1] {
            assert_eq!(Frame::decode(&bytes[..end], true), Ok(None), "{end} bytes");
        }
    }

    #[test]
    fn lengths_are_judged_before_anything_is_awaited() {
        for len in [0, FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
            let head = u64::from(len).to_le_bytes();
            assert_eq!(Frame::decode(&head, true), Err(FrameError::Length(len as usize)));
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        for frame in frames() {
            let mut bytes = BytesMut::new();
            frame.encode(&mut bytes, true);
            for bit in 0..bytes.len() * 8 {
                let mut damaged = bytes.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(!matches!(Frame::decode(&damaged, true), Ok(Some(_))), "{frame:?}, bit {bit}");
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(body in proptest::collection::vec(any::<u8>(), 1..100), kind in 0u8..17) {
            fuzz(&body);
            let mut bytes = (body.len() as u64).to_le_bytes().to_vec();
            bytes.extend_from_slice(&body);
            bytes[HEAD_BYTES] = kind;
            fuzz(&bytes);
            let checksum = crc32c::crc32c(&bytes[HEAD_BYTES..]);
            bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
            fuzz(&bytes);
        }
    }

    #[test]
    fn golden_frames() {
        golden::check_values("frames", skein_model::CellVersion::FIRST, &frames(), |frame| {
            let mut bytes = BytesMut::new();
            frame.encode(&mut bytes, true);
            bytes.freeze()
        });
    }
}
