//! The response body: either buffered bytes or a stream.

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The body of a response.
pub enum Body {
    /// A fully buffered body.
    Bytes(Bytes),
    /// A streamed body, such as a long scan or a watch.
    Stream(BoxedStream),
}

type BoxedStream = Pin<Box<dyn http_body::Body<Data = Bytes, Error = BrokenOff> + Send>>;

impl Body {
    /// An empty body.
    pub fn empty() -> Body {
        Body::Bytes(Bytes::new())
    }

    pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
        Body::Bytes(bytes.into())
    }

    /// A body that is sent as it is produced.
    pub fn stream(stream: impl http_body::Body<Data = Bytes, Error = BrokenOff> + Send + 'static) -> Body {
        Body::Stream(Box::pin(stream))
    }

    /// Holds `guard` until a streamed body has been sent or dropped. For a buffered body, drops
    /// `guard` immediately.
    pub(crate) fn keep_while_streaming(&mut self, guard: impl Send + Unpin + 'static) {
        if let Body::Stream(_) = self
            && let Body::Stream(stream) = mem::replace(self, Body::empty())
        {
            *self = Body::stream(Guarded { stream, _guard: guard });
        }
    }
}

/// Aborts the response. hyper then drops the connection without the end-of-body marker, so the
/// client cannot mistake the response for a complete one.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the response was interrupted: {0}")]
pub struct BrokenOff(pub String);

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        match self.get_mut() {
            Body::Bytes(bytes) if bytes.is_empty() => Poll::Ready(None),
            Body::Bytes(bytes) => Poll::Ready(Some(Ok(Frame::data(mem::take(bytes))))),
            Body::Stream(stream) => stream.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Bytes(bytes) => bytes.is_empty(),
            Body::Stream(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Bytes(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Body::Stream(stream) => stream.size_hint(),
        }
    }
}

/// A stream with a guard that is dropped together with it.
struct Guarded<G> {
    stream: BoxedStream,
    _guard: G,
}

impl<G: Unpin> http_body::Body for Guarded<G> {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        self.stream.as_mut().poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.stream.size_hint()
    }
}
