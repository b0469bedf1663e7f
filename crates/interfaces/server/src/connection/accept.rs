//! Accepting connections, detecting their HTTP version, and serving HTTP/1.1.

use crate::connection::limits::{Connection, Connections, Order, Slot};
use crate::connection::shared::{self, Upgrade};
use crate::connection::watched::{BUFFER_BYTES_MAX, HEAD_BYTES_MAX, Watched};
use crate::connection::{ByteStream, Handler};
use crate::connection::{http2, tls};
use crate::http::body::Body;
use crate::http::request_body::RequestBody;
use crate::http::route::Port;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use skein_model::locked;
use skein_transport::Https;
use std::future::{Future, poll_fn};
use std::io::Write as _;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The response to a connection that exceeds the limit.
const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\n\
    content-length: 141\r\nretry-after: 1\r\nconnection: close\r\n\r\n\
    {\"type\":\"urn:skein:problem:overloaded\",\"title\":\"The server is overloaded\",\"status\":503,\
    \"detail\":\"Too many connections. Try another peer.\"}  \n";

/// Accepts connections on a port until `stop` changes, and passes their requests to `handler`.
/// Clients may use TLS if a certificate is configured.
pub(crate) async fn accept<H: Handler>(
    handler: Arc<H>,
    connections: Arc<Connections>,
    https: Option<Https>,
    listener: TcpListener,
    port: Port,
    mut stop: watch::Receiver<()>,
) {
    loop {
        let accepted = tokio::select! {
            biased;
            _ = stop.changed() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, from)) => match connections.open(port, from.ip(), handler.requires_users()) {
                Some(slot) => {
                    // Send responses immediately instead of waiting to fill a packet. A failure
                    // here only adds latency.
                    let _ = stream.set_nodelay(true);
                    tokio::spawn(open(handler.clone(), https.clone(), stream, slot));
                    if connections.is_full(port) {
                        // Yield, so that this connection can read its request before newer
                        // connections can evict it.
                        tokio::task::yield_now().await;
                    }
                }
                None => refuse(stream),
            },
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn refuse(stream: TcpStream) {
    // A single non-blocking write is enough, because a new socket has buffer space for this short
    // response.
    let _ = stream.into_std().and_then(|mut stream| stream.write(REFUSAL));
}

/// Detects whether the client is using TLS, and serves the connection.
async fn open<H: Handler>(handler: Arc<H>, https: Option<Https>, stream: TcpStream, slot: Slot) {
    let Some(https) = https else {
        return serve(handler, Box::new(stream) as Box<dyn ByteStream>, slot).await;
    };
    match tls::open(&https, stream, &slot.conn).await {
        Ok(stream) => serve(handler, stream, slot).await,
        Err(error) => tracing::debug!(%error, "a connection ended before its first request"),
    }
}

/// Serves one connection until it ends or is forcibly closed.
pub(super) async fn serve<H: Handler, S: ByteStream>(handler: Arc<H>, stream: S, slot: Slot) {
    let mut socket = Watched::new(stream, slot.conn.clone());
    let Some(is_http2) = socket.starts_with(http2::PREFACE).await else { return };
    if is_http2 {
        if let Err(error) = http2::serve(handler, socket, slot.conn.clone(), slot.timeouts()).await {
            tracing::debug!(%error, "an HTTP/2 connection ended with an error");
        }
        return;
    }
    let (handler, conn) = (&*handler, &slot.conn);
    let upgrade = Mutex::new(None);
    if let Err(error) = serve_http1(handler, socket, conn.port, conn, &upgrade).await {
        tracing::debug!(%error, "a connection ended with an error");
        return;
    }
    if let Some(upgrade) = upgrade.into_inner().unwrap_or_else(PoisonError::into_inner)
        && let Err(error) = shared::serve::<H, S>(handler, conn, upgrade).await
    {
        tracing::debug!(%error, "a shared connection ended with an error");
    }
}

/// Serves HTTP/1.1 until the connection ends or is upgraded. An upgrade is stored in `upgrade`.
async fn serve_http1<H: Handler, S: ByteStream>(
    handler: &H,
    socket: Watched<S>,
    port: Port,
    conn: &Arc<Connection>,
    upgrade: &Mutex<Option<Upgrade>>,
) -> hyper::Result<()> {
    let service = service_fn(|request| answer(handler, port, conn, request, upgrade));
    let mut connection = pin!(
        http1::Builder::new()
            .header_read_timeout(None)
            // A client may half-close the connection after its request and still receive the
            // response. Writing fails if the client has disconnected completely.
            .half_close(handler.is_native())
            .max_header_size(HEAD_BYTES_MAX)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(socket), service)
            .with_upgrades()
    );
    let mut draining = false;
    poll_fn(|cx| {
        match conn.poll_order(cx) {
            Order::Cut => return Poll::Ready(Ok(())),
            Order::Drain if !draining => {
                draining = true;
                connection.as_mut().graceful_shutdown();
            }
            Order::Run | Order::Drain => {}
        }
        connection.as_mut().poll(cx)
    })
    .await
}

async fn answer<H: Handler>(
    handler: &H,
    port: Port,
    conn: &Arc<Connection>,
    mut request: Request<Incoming>,
    upgrade: &Mutex<Option<Upgrade>>,
) -> Result<Response<Body>, !> {
    let busy = conn.busy();
    let shares =
        (port == Port::Data && handler.is_native()).then(|| shared::requested(&mut request)).flatten();
    let mut response = handler.handle(port, conn, request.map(RequestBody::Arriving)).await;
    response.body_mut().keep_while_streaming(busy);
    Ok(match shares {
        Some(request) => shared::accept(request, response, &mut locked(upgrade)),
        None => response,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServerConfig;
    use bytes::BytesMut;
    use skein_model::frames;
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufStream, DuplexStream};

    /// Responds to each request with its path.
    struct Echo;

    impl Handler for Echo {
        fn requires_users(&self) -> bool {
            false
        }

        async fn handle(
            &self,
            _: Port,
            _: &Arc<Connection>,
            request: Request<RequestBody>,
        ) -> Response<Body> {
            Response::new(Body::full(request.uri().path().to_owned()))
        }
    }

    async fn read_until(client: &mut DuplexStream, end: &str) -> String {
        let mut text = BytesMut::new();
        while !text.ends_with(end.as_bytes()) {
            // The clock advances only while all tasks are idle, so a missing response fails
            // immediately.
            let bytes = tokio::time::timeout(Duration::from_secs(1), client.read_buf(&mut text));
            assert_ne!(bytes.await.expect(end).unwrap(), 0);
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn answers_leave_a_stream_that_buffers_what_is_written() {
        let slot = Arc::new(Connections::new(&ServerConfig::default()))
            .open(Port::Data, Ipv4Addr::LOCALHOST.into(), false)
            .unwrap();
        let (mut client, server) = tokio::io::duplex(1 << 16);
        tokio::spawn(serve(Arc::new(Echo), BufStream::new(server), slot));
        client.write_all(b"GET /a HTTP/1.1\r\nupgrade: skein-shared\r\n\r\n").await.unwrap();
        assert!(read_until(&mut client, "/a").await.starts_with("HTTP/1.1 101 "));
        let mut frame = BytesMut::new();
        let at = frames::begin(&mut frame, 7);
        frame.extend_from_slice(b"GET /b HTTP/1.1\r\n\r\n");
        frames::end(&mut frame, at, 0).unwrap();
        client.write_all(&frame).await.unwrap();
        assert!(read_until(&mut client, "/b").await.contains("HTTP/1.1 200 "));
    }

    #[test]
    fn the_refusal_is_as_long_as_it_says() {
        let text = std::str::from_utf8(REFUSAL).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())), "{}", body.len());
        let json: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(json["type"], "urn:skein:problem:overloaded");
    }
}
