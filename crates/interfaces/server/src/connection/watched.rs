//! A stream wrapper that notifies its [`Connection`] when data arrives or a write blocks, and
//! accounts for the memory used by partially received requests.
//!
//! It also looks for a `#` in the request line. Some programs do not escape a `#` in a key. hyper
//! truncates the request target at that character, so the request would select a different row. A
//! pipelined request (one sent before the previous response) bypasses this check.

use crate::connection::ByteStream;
use crate::connection::limits::{Connection, Order, Phase};
use crate::connection::quota::Buffer;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// The number of request head bytes that are exempt from the memory budget: the size of hyper's
/// initial buffer.
const HEAD_BYTES_FREE: usize = 8 << 10;
/// The maximum size of a request head, in bytes: enough for the longest percent-encoded key plus
/// other headers.
pub(super) const HEAD_BYTES_MAX: usize = 96 << 10;
/// The maximum size of a connection's read or write buffer.
pub(crate) const BUFFER_BYTES_MAX: usize = 128 << 10;

/// A stream wrapper that reports read and write activity to its [`Connection`].
pub(crate) struct Watched<S> {
    stream: S,
    /// Bytes that [`Watched::starts_with`] has read ahead.
    peeked: Vec<u8>,
    conn: Arc<Connection>,
    /// The number of bytes received so far for the current head or frame.
    unfinished_bytes: usize,
    /// The connection is shared: requests arrive in frames, and [`Watched::unfinished`] counts
    /// them.
    framed: bool,
    first_line: FirstLine,
    /// The last flush had to wait for the client.
    flush_waits: bool,
    /// See [`Watched::note_growth`].
    has_grown: bool,
}

/// Detects a `#` in the request line. Any preceding lines belong to the unread body of an earlier
/// request.
#[derive(Default)]
struct FirstLine {
    /// The first line is complete.
    done: bool,
    has_hash: bool,
    /// The last bytes of the line so far, padded with leading zeros.
    end: [u8; b" HTTP/1.1\r".len()],
}

impl FirstLine {
    /// Scans newly received bytes. Returns `true` if they complete a request line that contains a
    /// `#`.
    fn look(&mut self, phase: Phase, mut arrived: &[u8]) -> bool {
        match phase {
            Phase::Idle => *self = FirstLine::default(),
            Phase::Head => {}
            Phase::Busy => self.done = true,
        }
        while !self.done && !arrived.is_empty() {
            let (line, rest) = match memchr::memchr(b'\n', arrived) {
                Some(end) => (&arrived[..end], Some(&arrived[end + 1..])),
                None => (arrived, None),
            };
            self.has_hash |= memchr::memchr(b'#', line).is_some();
            let tail = &line[line.len().saturating_sub(self.end.len())..];
            let kept = self.end.len() - tail.len();
            self.end.copy_within(tail.len().., 0);
            self.end[kept..].copy_from_slice(tail);
            let Some(rest) = rest else { return false };
            let line = self.end.trim_ascii_end();
            if line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0") {
                self.done = true;
                return self.has_hash;
            }
            (*self, arrived) = (FirstLine::default(), rest);
        }
        false
    }
}

impl<S> Watched<S> {
    pub(crate) fn new(stream: S, conn: Arc<Connection>) -> Watched<S> {
        Watched {
            stream,
            peeked: Vec::new(),
            conn,
            unfinished_bytes: 0,
            framed: false,
            first_line: FirstLine::default(),
            flush_waits: false,
            has_grown: false,
        }
    }

    /// Records the size of the partial frame on a shared connection. Fails if it does not fit in
    /// the memory budget.
    pub(crate) fn unfinished(&mut self, bytes: usize) -> io::Result<()> {
        self.framed = true;
        self.hold(bytes)
    }

    /// Records the size of the partially received request. Only unusually large amounts are charged
    /// to the memory budget.
    fn hold(&mut self, bytes: usize) -> io::Result<()> {
        let was_long = HEAD_BYTES_FREE < std::mem::replace(&mut self.unfinished_bytes, bytes);
        match (was_long, HEAD_BYTES_FREE < bytes) {
            (false, true) => {
                self.note_growth();
                self.conn.hold(Buffer::Head, BUFFER_BYTES_MAX)
            }
            (true, false) => self.conn.hold(Buffer::Head, 0),
            _ => Ok(()),
        }
    }

    /// Records that the buffers layered on this stream have grown beyond their initial size.
    pub(crate) fn note_growth(&mut self) {
        if !std::mem::replace(&mut self.has_grown, true) {
            self.conn.note_growth();
        }
    }

    fn write_waits(&mut self) {
        self.conn.write_waits();
        self.note_growth();
    }

    fn note(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &written {
            Poll::Pending => self.write_waits(),
            Poll::Ready(written) => self.conn.write_moved(*written.as_ref().unwrap_or(&0)),
        }
        written
    }
}

impl<S: ByteStream> Watched<S> {
    /// Whether the input starts with `prefix`. Consumes nothing. Returns `None` if the connection
    /// fails or is ordered to close first.
    pub(super) async fn starts_with(&mut self, prefix: &[u8]) -> Option<bool> {
        let Watched { stream, peeked, conn, .. } = self;
        peeked.reserve_exact(HEAD_BYTES_FREE);
        while peeked.len() < prefix.len() && prefix.starts_with(peeked.as_slice()) {
            let stopped = poll_fn(|cx| match conn.poll_order(cx) {
                Order::Run => Poll::Pending,
                Order::Drain | Order::Cut => Poll::Ready(()),
            });
            let count = tokio::select! {
                biased;
                read = stream.read_buf(&mut *peeked) => read.ok()?,
                () = stopped => return None,
            };
            if count == 0 {
                break;
            }
            conn.bytes_arrived();
        }
        Some(peeked.starts_with(prefix))
    }

    /// Reads without treating the bytes as part of a request head.
    pub(super) fn poll_read_unwatched(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let (now, later) = self.peeked.split_at(self.peeked.len().min(buf.remaining()));
        buf.put_slice(now);
        self.peeked = later.to_vec();
        Poll::Ready(Ok(()))
    }
}

impl<S: ByteStream> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = self.poll_read_unwatched(cx, buf);
        let arrived = buf.filled().len() - before;
        if 0 < arrived {
            let phase = self.conn.bytes_arrived();
            if HEAD_BYTES_FREE < arrived {
                self.note_growth();
            }
            if !self.framed {
                let head_bytes = match phase {
                    Phase::Idle => arrived,
                    Phase::Head => self.unfinished_bytes + arrived,
                    Phase::Busy => 0,
                };
                self.hold(head_bytes)?;
                if self.first_line.look(phase, &buf.filled()[before..]) {
                    self.conn.note_fragment();
                }
            }
        }
        read
    }
}

impl<S: ByteStream> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        // Flushing a buffered stream, such as a TLS stream, blocks if the client is slow.
        if flushed.is_pending() {
            self.write_waits();
        } else if self.flush_waits {
            self.conn.write_moved(0);
        }
        self.flush_waits = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServerConfig;
    use crate::connection::limits::Connections;
    use crate::http::route::Port;
    use skein_cell::MemoryBudget;
    use std::net::Ipv4Addr;

    #[test]
    fn a_hash_is_seen_in_the_first_line_of_a_request_however_that_arrives() {
        let sees = |text: &str, piece: usize| {
            let (mut line, mut phase) = (FirstLine::default(), Phase::Idle);
            text.as_bytes()
                .chunks(piece)
                .any(|piece| line.look(std::mem::replace(&mut phase, Phase::Head), piece))
        };
        for piece in [1, 3, 7, 1000] {
            assert!(sees("DELETE /fruit/C#1 HTTP/1.1\r\nHost: x\r\n\r\n", piece));
            assert!(sees("a body that\nnobody read\nDELETE /C#1 HTTP/1.1\r\n", piece));
            assert!(!sees("GET /a HTTP/1.1\r\nX: # HTTP/1.1\r\n\r\n", piece));
            assert!(!sees("# a body\nDELETE /C HTTP/1.1\r\n", piece));
        }
    }

    #[tokio::test]
    async fn a_long_head_counts_against_the_memory_budget_until_its_request_begins() {
        let memory = MemoryBudget::new(BUFFER_BYTES_MAX);
        let config = ServerConfig { memory: memory.clone(), ..ServerConfig::default() };
        let connections = Arc::new(Connections::new(&config));
        let slots =
            [(); 2].map(|()| connections.open(Port::Data, Ipv4Addr::LOCALHOST.into(), false).unwrap());
        let [mut first, mut second] = slots.each_ref().map(|slot| {
            Watched::new(tokio::io::join(tokio::io::repeat(b'x'), tokio::io::sink()), slot.conn.clone())
        });
        first.read_exact(&mut [0; HEAD_BYTES_FREE]).await.unwrap();
        assert_eq!(memory.used(), 0);
        first.read_u8().await.unwrap();
        assert_eq!(memory.used(), BUFFER_BYTES_MAX);
        assert!(second.read_exact(&mut [0; HEAD_BYTES_FREE + 1]).await.is_err());
        let _request = slots[0].conn.busy();
        first.read_u8().await.unwrap();
        assert_eq!(memory.used(), 0);
    }
}
