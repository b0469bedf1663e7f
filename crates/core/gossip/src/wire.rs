//! Encoding and decoding of messages. Decoding is total: any input yields a message or a
//! [`DecodeError`]. Allocations are bounded by the number of bytes received.
//!
//! A message is `| tag: u8 | fields |`, where the upper four bits of the tag identify the
//! component. Integers are little-endian base-128 varints unless otherwise specified. Messages have
//! no length field, because the transport frames them. [`VERSION`] applies to all message types,
//! and is implied by the cell version.
//! `tests/gossip/wire_form.rs` contains an encoded example of each message type.

mod frame;

pub use frame::{Frame, HEAD_BYTES_MAX};

use crate::addr::{Addr, Peer};
use bytes::{Buf as _, Bytes};
use skein_model::HostId;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// The wire format version.
pub const VERSION: u8 = 2;

/// The maximum length of a message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;

/// A message decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The message is truncated.
    #[error("the message ends in the middle of {0}")]
    Short(&'static str),
    /// A value is out of range for this protocol version.
    #[error("{0} is out of range")]
    Range(&'static str),
    /// The tag is unknown in this protocol version.
    #[error("tag {0:#04x} is unknown")]
    Tag(u8),
    /// Bytes are left over after the message.
    #[error("{0} trailing bytes after the message")]
    Trailing(usize),
    /// Longer than [`MESSAGE_BYTES_MAX`].
    #[error("a message of {0} bytes exceeds the size limit")]
    TooLong(usize),
}

/// Encodes message fields sequentially.
#[derive(Debug)]
pub struct Writer {
    /// The output, while it is small enough to be stored inline.
    head: Frame,
    /// Everything written so far, once it no longer fits in `head`.
    long: Vec<u8>,
}

impl Writer {
    /// Starts a message with its tag; `room` is an estimate of its length in bytes.
    pub fn new(tag: u8, room: usize) -> Self {
        let mut writer = Self::bare(room);
        writer.u8(tag);
        writer
    }

    /// Starts a section of a message, without a tag.
    pub fn bare(room: usize) -> Self {
        let long = if room > HEAD_BYTES_MAX { Vec::with_capacity(room) } else { Vec::new() };
        Self { head: Frame::default(), long }
    }

    /// Writes one byte.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.raw(&[value]);
    }

    /// Base-128 varint, low bits first; one byte up to 127, ten at most.
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.u8(value as u8);
    }

    /// Four bytes, little-endian.
    pub fn u32(&mut self, value: u32) {
        self.raw(&value.to_le_bytes());
    }

    /// Eight bytes, little-endian.
    pub fn u64(&mut self, value: u64) {
        self.raw(&value.to_le_bytes());
    }

    /// A host's ID, eight bytes.
    pub fn host(&mut self, id: HostId) {
        self.u64(id.0);
    }

    /// `| 4 or 6: u8 | address: 4 or 16 bytes | port: u16 be |`
    pub fn addr(&mut self, addr: Addr) {
        let [ip @ .., p, q] = addr.octets();
        match addr.v4().map(u32::to_be_bytes) {
            Some([a, b, c, d]) => self.raw(&[4, a, b, c, d, p, q]),
            None => {
                self.u8(6);
                self.raw(&ip);
                self.raw(&[p, q]);
            }
        }
    }

    /// A peer: its ID, then its address.
    pub fn peer(&mut self, peer: Peer) {
        self.host(peer.id);
        self.addr(peer.addr);
    }

    /// Writes raw bytes with no length prefix. The reader must know the length.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.long.is_empty() && self.head.push(bytes) {
            return;
        }
        self.write_on(bytes);
    }

    fn write_on(&mut self, bytes: &[u8]) {
        if self.long.is_empty() {
            self.long.extend_from_slice(self.head.head());
        }
        self.long.extend_from_slice(bytes);
    }

    /// `| length: varint | bytes |`
    pub fn slice(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.raw(bytes);
    }

    /// The length so far in bytes, tag included.
    pub fn len(&self) -> usize {
        if self.long.is_empty() { self.head.head_len() } else { self.long.len() }
    }

    /// Whether nothing has been written. A message is never empty, because it has a tag.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The written bytes as one buffer.
    pub fn finish(self) -> Bytes {
        if self.long.is_empty() { Bytes::copy_from_slice(self.head.head()) } else { self.long.into() }
    }

    /// The finished message.
    pub fn frame(self) -> Frame {
        if self.long.is_empty() { self.head } else { Bytes::from(self.long).into() }
    }

    /// The finished message, followed by a shared body.
    pub fn frame_with(self, body: &Arc<Bytes>) -> Frame {
        self.frame().with_body(body)
    }
}

/// Decodes message fields sequentially. Returned bytes share the message buffer where possible.
#[derive(Debug)]
pub struct Reader {
    frame: Frame,
    /// The number of bytes read so far.
    at: usize,
}

impl Reader {
    /// Splits a message into its tag and a reader for the remaining bytes.
    pub fn new(message: impl Into<Frame>) -> Result<(u8, Self), DecodeError> {
        let frame = message.into();
        if frame.len() > MESSAGE_BYTES_MAX {
            return Err(DecodeError::TooLong(frame.len()));
        }
        let mut reader = Self { frame, at: 0 };
        let tag = reader.u8("the tag")?;
        Ok((tag, reader))
    }

    /// Reads a section of a message, which has no tag.
    pub fn over(bytes: Bytes) -> Self {
        Self { frame: bytes.into(), at: 0 }
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        let byte = self.frame.get(self.at).ok_or(DecodeError::Short(what))?;
        self.at += 1;
        Ok(byte)
    }

    /// A varint; rejects a value that does not fit in 64 bits.
    pub fn varint(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8(what)?;
            let bits = u64::from(byte & 0x7F);
            if bits << shift >> shift != bits {
                return Err(DecodeError::Range(what));
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Range(what))
    }

    /// Reads a varint item count, where each item takes at least `each` bytes. The count is checked
    /// against the remaining length, so a forged count cannot cause a large allocation.
    pub fn count(&mut self, each: usize, what: &'static str) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint(what)?).map_err(|_| DecodeError::Range(what))?;
        match count.checked_mul(each.max(1)) {
            Some(bytes) if bytes <= self.remaining() => Ok(count),
            _ => Err(DecodeError::Short(what)),
        }
    }

    /// Four bytes, little-endian.
    pub fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.array(what).map(u32::from_le_bytes)
    }

    /// Eight bytes, little-endian.
    pub fn u64(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        self.array(what).map(u64::from_le_bytes)
    }

    /// A host's ID.
    pub fn host(&mut self, what: &'static str) -> Result<HostId, DecodeError> {
        self.u64(what).map(HostId)
    }

    /// Reads an address written by [`Writer::addr`]. Port 0 and the unspecified address are
    /// rejected as out of range, because they are unreachable.
    pub fn addr(&mut self, what: &'static str) -> Result<Addr, DecodeError> {
        let ip = match self.u8(what)? {
            4 => IpAddr::V4(Ipv4Addr::from(self.array::<4>(what)?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.array::<16>(what)?)),
            _ => return Err(DecodeError::Range(what)),
        };
        let port = u16::from_be_bytes(self.array::<2>(what)?);
        if port == 0 || ip.is_unspecified() || ip != ip.to_canonical() {
            return Err(DecodeError::Range(what));
        }
        Ok(SocketAddr::new(ip, port).into())
    }

    /// Reads a peer written by [`Writer::peer`].
    pub fn peer(&mut self, what: &'static str) -> Result<Peer, DecodeError> {
        Ok(Peer { id: self.host(what)?, addr: self.addr(what)? })
    }

    /// `N` raw bytes.
    pub fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], DecodeError> {
        let mut rest = self.frame.head().chain(self.frame.body());
        rest.advance(self.at);
        let mut array = [0; N];
        rest.try_copy_to_slice(&mut array).map_err(|_| DecodeError::Short(what))?;
        self.at += N;
        Ok(array)
    }

    /// `length` raw bytes.
    pub fn bytes(&mut self, length: usize, what: &'static str) -> Result<Bytes, DecodeError> {
        if length > self.remaining() {
            return Err(DecodeError::Short(what));
        }
        let bytes = self.frame.part(self.at..self.at + length);
        self.at += length;
        Ok(bytes)
    }

    /// `| length: varint | bytes |`, at most `max` bytes.
    pub fn slice(&mut self, max: usize, what: &'static str) -> Result<Bytes, DecodeError> {
        let length = self.count(1, what)?;
        if length > max {
            return Err(DecodeError::Range(what));
        }
        self.bytes(length, what)
    }

    /// All remaining bytes.
    pub fn rest(self) -> Bytes {
        self.frame.part(self.at..self.frame.len())
    }

    /// Returns the remaining bytes without consuming them. Avoids a copy if the sender used a
    /// shared buffer.
    pub fn tail(&self) -> Arc<Bytes> {
        self.frame.tail(self.at)
    }

    /// The number of remaining bytes.
    pub fn remaining(&self) -> usize {
        self.frame.len() - self.at
    }

    /// Checks that the message ends here.
    pub fn end(self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_varint_reads_back_as_written(value: u64) {
            let mut writer = Writer::new(7, 0);
            writer.varint(value);
            let (tag, mut reader) = Reader::new(writer.finish()).unwrap();
            prop_assert_eq!((tag, reader.varint("value")), (7, Ok(value)));
            prop_assert_eq!(reader.end(), Ok(()));
        }

        #[test]
        fn an_address_reads_back_as_written(ip: u128, v4: u32, short: bool, port in 1_u16..) {
            let ip = if short { IpAddr::V4(v4.into()) } else { IpAddr::V6(ip.into()).to_canonical() };
            prop_assume!(!ip.is_unspecified());
            let addr = Addr::from(SocketAddr::new(ip, port));
            let mut writer = Writer::new(0, 0);
            writer.addr(addr);
            let (_, mut reader) = Reader::new(writer.finish()).unwrap();
            prop_assert_eq!(reader.addr("address"), Ok(addr));
        }

        #[test]
        fn a_message_in_two_parts_reads_like_one_in_one_part(
            head in prop::collection::vec(any::<u8>(), 1..40),
            body in prop::collection::vec(any::<u8>(), 0..40),
            reads in prop::collection::vec((0_u8..7, 0_usize..9), 0..20),
        ) {
            let whole = Bytes::from([&head[..], &body].concat());
            let mut writer = Writer::new(head[0], 0);
            writer.raw(&head[1..]);
            let split = writer.frame_with(&Arc::new(body.into()));
            prop_assert_eq!((split.len(), split.to_bytes()), (whole.len(), whole.clone()));
            prop_assert_eq!(&split, &Frame::from(&whole));
            let (mut one, mut two) = (Reader::over(whole), Reader { frame: split, at: 0 });
            for (kind, length) in reads {
                match kind {
                    0 => prop_assert_eq!(one.u8("it"), two.u8("it")),
                    1 => prop_assert_eq!(one.u32("it"), two.u32("it")),
                    2 => prop_assert_eq!(one.u64("it"), two.u64("it")),
                    3 => prop_assert_eq!(one.array::<3>("it"), two.array::<3>("it")),
                    4 => prop_assert_eq!(one.bytes(length, "it"), two.bytes(length, "it")),
                    5 => prop_assert_eq!(one.tail(), two.tail()),
                    _ => prop_assert_eq!(one.varint("it"), two.varint("it")),
                }
                // A failed read may consume bytes, but both readers must consume the same number.
                prop_assert_eq!(one.remaining(), two.remaining());
            }
            prop_assert_eq!(one.rest(), two.rest());
        }

        #[test]
        fn a_lie_about_a_count_is_refused(count in 4_u64.., rest in 0_usize..4) {
            let mut writer = Writer::new(0, 0);
            writer.varint(count);
            writer.raw(&vec![0; rest]);
            let (_, mut reader) = Reader::new(writer.finish()).unwrap();
            prop_assert!(reader.count(1, "things").is_err());
        }
    }
}
