//! HTTP/2 with prior knowledge (RFC 9113, section 3.3), through hyper's connection-level client.
//!
//! Requests are translated from their HTTP/1.1 form, so that all protocols send the same requests.
//! The path, header values and body are slices of one buffer.

use crate::response::{Head, decimal};
use bytes::Bytes;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::io;
use tokio::net::TcpStream;

/// A handle to a connection. Its clones send concurrent requests on the same connection.
#[derive(Clone, Debug)]
pub(super) struct Http2Connection {
    sender: SendRequest<Full<Bytes>>,
    authority: Authority,
}

impl Http2Connection {
    /// Connects to `address` (`host:port`) without TLS.
    pub(super) async fn open(address: String) -> io::Result<Self> {
        let authority = address.parse::<Authority>().map_err(io::Error::other)?;
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let opening = handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = opening.await.map_err(io::Error::other)?;
        // The task ends when the last handle is dropped. Errors surface in the requests.
        tokio::spawn(connection);
        Ok(Http2Connection { sender, authority })
    }

    /// Sends a request built by [`crate::request::Requests`], and passes the response body to
    /// `sink`.
    pub(super) async fn exchange(
        &mut self,
        http1: &[u8],
        mut sink: impl FnMut(&[u8]),
    ) -> hyper::Result<Head> {
        let request = translate(http1, &self.authority).expect("our own requests are valid");
        let response = self.sender.send_request(request).await?;
        let status = response.status().as_u16();
        let value_tx_clock =
            response.headers().get("value-txclock").and_then(|value| decimal(value.as_bytes()));
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                sink(&data[..]);
            }
        }
        Ok(Head { status, value_tx_clock, reusable: true })
    }
}

fn translate(http1: &[u8], authority: &Authority) -> Option<Request<Full<Bytes>>> {
    let bytes = Bytes::copy_from_slice(http1);
    let mut headers = [httparse::EMPTY_HEADER; 8];
    let mut parsed = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = parsed.parse(&bytes).ok()? else { return None };
    let path = PathAndQuery::from_maybe_shared(bytes.slice_ref(parsed.path?.as_bytes())).ok()?;
    let uri = Uri::builder().scheme(Scheme::HTTP).authority(authority.clone()).path_and_query(path);
    let mut request = Request::new(Full::new(bytes.slice(head_bytes..)));
    *request.method_mut() = parsed.method?.parse().ok()?;
    *request.uri_mut() = uri.build().ok()?;
    for header in parsed.headers.iter().filter(|header| header.name != "Host") {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        let value = HeaderValue::from_maybe_shared(bytes.slice_ref(header.value)).ok()?;
        request.headers_mut().insert(name, value);
    }
    Some(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Key, Requests};

    #[tokio::test]
    async fn translation_keeps_the_method_path_headers_and_body() {
        let mut http1 = Vec::new();
        Requests::new("h", "t").put(&mut http1, Key::Own(7), Some(9), b"12");
        let request = translate(&http1, &Authority::from_static("h")).unwrap();
        assert_eq!(request.method().as_str(), "PUT");
        assert_eq!(request.uri().to_string(), "http://h/table/t?key=c00000000007");
        assert_eq!(request.headers()["condition-txclock"], "9");
        assert!(!request.headers().contains_key("host"));
        assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), "12");
    }
}
