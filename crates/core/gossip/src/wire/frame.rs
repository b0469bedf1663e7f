//! The message type that the transport sends and receives.

use bytes::Bytes;
use std::fmt;
use std::num::NonZeroU8;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of bytes stored inline in a [`Frame`]. This is enough for nearly every
/// message that carries no payload or long list.
pub const HEAD_BYTES_MAX: usize = 31;

/// A message as bytes in two sections, head and body. The head is stored in the frame itself; the
/// body is reference-counted. As a result, a payload that is forwarded many times is never copied,
/// and a short message needs no allocation.
#[derive(Clone)]
pub struct Frame {
    /// The length of the head plus one. A non-zero type lets `Option<Frame>` use zero for `None`.
    length: NonZeroU8,
    /// Padded with zeros.
    head: [u8; HEAD_BYTES_MAX],
    body: Option<Arc<Bytes>>,
}

const _: () = assert!(size_of::<Option<Frame>>() == 40, "simulators keep many of them");

impl Default for Frame {
    fn default() -> Self {
        Self { length: NonZeroU8::MIN, head: [0; HEAD_BYTES_MAX], body: None }
    }
}

impl Frame {
    /// A message that consists of its tag only.
    pub(crate) const fn bare(tag: u8) -> Self {
        let mut head = [0; HEAD_BYTES_MAX];
        head[0] = tag;
        Self { length: NonZeroU8::MIN.saturating_add(1), head, body: None }
    }

    /// The length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.head_len() + self.body().len()
    }

    #[inline]
    pub(super) fn head_len(&self) -> usize {
        usize::from(self.length.get() - 1)
    }

    /// Whether the frame is empty, without even a tag.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes stored inline.
    #[inline]
    pub fn head(&self) -> &[u8] {
        &self.head[..self.head_len()]
    }

    /// The head as four little-endian words of eight bytes, padded with zeros.
    #[inline]
    pub fn head_words(&self) -> [u64; 4] {
        let mut bytes = [0; 32];
        bytes[..HEAD_BYTES_MAX].copy_from_slice(&self.head);
        let (words, _) = bytes.as_chunks::<8>();
        [words[0], words[1], words[2], words[3]].map(u64::from_le_bytes)
    }

    /// The bytes after the head.
    pub fn body(&self) -> &[u8] {
        self.body.as_deref().map_or(&[], |body| body)
    }

    /// The byte at this position.
    #[inline]
    pub fn get(&self, at: usize) -> Option<u8> {
        let head = self.head();
        head.get(at).or_else(|| self.body().get(at - head.len())).copied()
    }

    /// Appends bytes to the head; returns `false` and changes nothing if they do not fit.
    #[inline]
    pub(super) fn push(&mut self, bytes: &[u8]) -> bool {
        let from = self.head_len();
        let Some(room) = self.head.get_mut(from..from + bytes.len()) else { return false };
        room.copy_from_slice(bytes);
        self.length = self.length.saturating_add(bytes.len() as u8);
        true
    }

    /// Attaches a shared body to the frame.
    pub(super) fn with_body(mut self, body: &Arc<Bytes>) -> Self {
        match self.body {
            None => self.body = Some(Arc::clone(body)),
            Some(long) => return Bytes::from([&long[..], body].concat()).into(),
        }
        self
    }

    /// Returns everything after the first `at` bytes. Avoids a copy if the sender used a shared
    /// buffer.
    pub(super) fn tail(&self, at: usize) -> Arc<Bytes> {
        match &self.body {
            Some(body) if at == self.head_len() => Arc::clone(body),
            _ => Arc::new(self.part(at..self.len())),
        }
    }

    /// Returns the bytes in `range`, which must lie within the frame. The bytes are shared if the
    /// range lies within the body, and copied otherwise.
    pub(super) fn part(&self, range: Range<usize>) -> Bytes {
        let head = self.head();
        match &self.body {
            Some(body) if head.len() <= range.start => {
                body.slice(range.start - head.len()..range.end - head.len())
            }
            _ if range.end <= head.len() => Bytes::copy_from_slice(&head[range]),
            _ => self.to_bytes().slice(range),
        }
    }

    /// Head and body as one buffer; copied unless the head is empty.
    pub fn to_bytes(&self) -> Bytes {
        match &self.body {
            None => Bytes::copy_from_slice(self.head()),
            Some(body) if self.head_len() == 0 => Bytes::clone(body),
            Some(body) => [self.head(), body].concat().into(),
        }
    }
}

impl PartialEq for Frame {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len()
            && self.head().iter().chain(self.body()).eq(other.head().iter().chain(other.body()))
    }
}

impl Eq for Frame {}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().fmt(f)
    }
}

impl From<Bytes> for Frame {
    fn from(bytes: Bytes) -> Self {
        if bytes.len() > HEAD_BYTES_MAX {
            return Self { body: Some(Arc::new(bytes)), ..Self::default() };
        }
        let mut frame = Self::default();
        frame.push(&bytes);
        frame
    }
}

impl From<&Bytes> for Frame {
    fn from(bytes: &Bytes) -> Self {
        bytes.clone().into()
    }
}

impl From<&Frame> for Frame {
    fn from(frame: &Frame) -> Self {
        frame.clone()
    }
}
