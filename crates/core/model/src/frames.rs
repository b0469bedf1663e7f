//! Request multiplexing on a shared connection: numbered, length-prefixed frames, each with a whole
//! HTTP/1.1 message.
//!
//! HTTP/1.1 returns responses in request order, so a client needs one connection per concurrent
//! request, and each message costs both sides a system call. With frames, messages are batched, and
//! each response is sent as soon as it is ready. `docs/http/index.md` describes how a client
//! upgrades a connection to frames.
//!
//! ```text
//! | length of the message u32 | number of the request u32 | message … |        little-endian
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The value of the `Upgrade` header that switches a connection to frames.
pub const PROTOCOL: &str = "skein-shared";
/// An error response header indicating that the request needs a dedicated connection, because its
/// response would be streamed.
pub const OWN_CONNECTION: &str = "own-connection";
/// The maximum size of a framed request, in bytes. Larger requests need a dedicated connection.
pub const REQUEST_BYTES_MAX: usize = 128 << 10;
/// A reserved request number, sent with an empty message. It signals that the server accepts no new
/// requests, but will still respond to requests already accepted.
pub const CLOSING: u32 = u32::MAX;
/// Length of a frame's header in bytes.
const HEAD_BYTES: usize = 8;

/// The length in a frame header exceeds the limit. The connection is unusable afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message is {length} bytes; the limit is {max}")]
pub struct TooLong {
    /// The announced length in bytes.
    pub length: usize,
    /// The limit in bytes.
    pub max: usize,
}

/// Begins a frame, after which the caller appends the message to `out`. Returns the frame's offset,
/// to be passed to [`end`].
#[must_use]
pub fn begin(out: &mut BytesMut, number: u32) -> usize {
    let at = out.len();
    out.put_u32_le(0);
    out.put_u32_le(number);
    at
}

/// Completes the frame that starts at `at`. `more` is the number of message bytes that are not in
/// `out` and will be sent after it. Fails if the message is too large for a frame.
pub fn end(out: &mut BytesMut, at: usize, more: usize) -> Result<(), TooLong> {
    let length = out.len().saturating_sub(at + HEAD_BYTES).saturating_add(more);
    let max = u32::MAX as usize;
    let told = u32::try_from(length).map_err(|_| TooLong { length, max })?;
    match out.get_mut(at..at + 4) {
        Some(place) => place.copy_from_slice(&told.to_le_bytes()),
        None => debug_assert!(false, "no frame begins at {at}"),
    }
    Ok(())
}

/// Removes the first frame from the receive buffer, if it is complete, and returns its number and
/// message.
///
/// # Errors
///
/// Fails if the message is longer than `max` bytes.
pub fn take(buffer: &mut BytesMut, max: usize) -> Result<Option<(u32, Bytes)>, TooLong> {
    let mut head = &buffer[..];
    let (Ok(length), Ok(number)) = (head.try_get_u32_le(), head.try_get_u32_le()) else { return Ok(None) };
    let length = length as usize;
    if max < length {
        return Err(TooLong { length, max });
    }
    if head.len() < length {
        // Reserve once, so that a long message is not moved each time the buffer fills up.
        buffer.reserve(HEAD_BYTES + length - buffer.len());
        return Ok(None);
    }
    buffer.advance(HEAD_BYTES);
    Ok(Some((number, buffer.split_to(length).freeze())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(number: u32, message: &[u8]) -> BytesMut {
        let mut out = BytesMut::from(&b"before"[..]);
        let at = begin(&mut out, number);
        out.extend_from_slice(message);
        end(&mut out, at, 0).unwrap();
        out.split_off(6)
    }

    #[test]
    fn frames_come_out_as_they_went_in_however_they_are_cut() {
        let sent = [frame(1, b"one"), frame(2, b""), frame(CLOSING, b"three")].concat();
        let (mut buffer, mut seen) = (BytesMut::new(), Vec::new());
        for byte in sent {
            buffer.put_u8(byte);
            while let Some(frame) = take(&mut buffer, 5).unwrap() {
                seen.push(frame);
            }
        }
        let wanted: [(u32, &[u8]); 3] = [(1, b"one"), (2, b""), (CLOSING, b"three")];
        assert_eq!(seen, wanted.map(|(number, message)| (number, Bytes::from_static(message))));
        assert!(buffer.is_empty());
    }

    #[test]
    fn a_message_past_the_limit_is_refused_before_it_arrives() {
        let mut buffer = frame(7, b"123456");
        buffer.truncate(8);
        assert_eq!(take(&mut buffer, 5), Err(TooLong { length: 6, max: 5 }));
        assert_eq!(take(&mut buffer, 6), Ok(None));
    }

    #[test]
    fn a_frame_counts_what_follows_it_elsewhere() {
        let mut out = BytesMut::new();
        let at = begin(&mut out, 7);
        out.extend_from_slice(b"ab");
        end(&mut out, at, 3).unwrap();
        out.extend_from_slice(b"cde");
        assert_eq!(take(&mut out, 5), Ok(Some((7, Bytes::from_static(b"abcde")))));
    }
}
