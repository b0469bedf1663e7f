//! A minimal HTTP server with a fixed response, which measures the cost of a `get` request without
//! any database work.

use crate::drive::spawn;
use crate::error::BenchError;
use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use tokio::sync::oneshot;

/// An HTTP server on its own thread. Stops when dropped.
#[derive(Debug)]
pub struct HelloServer {
    address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl HelloServer {
    /// Starts the server on a free loopback port. Every response has status 200 and `body` as its
    /// JSON body.
    ///
    /// # Errors
    ///
    /// Returns [`BenchError::Start`].
    pub fn start(body: Bytes) -> Result<Self, BenchError> {
        let (listener, address) = listen("the hello server")?;
        let (stop, stopped) = oneshot::channel();
        spawn("skein-bench-hello", move |runtime| runtime.block_on(serve(listener, body, stopped)))?;
        Ok(HelloServer { address, _stop: stop })
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Binds a free loopback port. This happens before the server's thread starts, so that no client
/// connects too early.
pub(super) fn listen(what: &'static str) -> Result<(std::net::TcpListener, SocketAddr), BenchError> {
    let start = |source| BenchError::Start { what, source };
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).map_err(start)?;
    listener.set_nonblocking(true).map_err(start)?;
    let address = listener.local_addr().map_err(start)?;
    Ok((listener, address))
}

async fn serve(listener: std::net::TcpListener, body: Bytes, mut stopped: oneshot::Receiver<()>) {
    // If the listener cannot be set up, connections are refused, so the run still reports a
    // failure.
    let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
    loop {
        let stream = tokio::select! {
            _ = &mut stopped => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                // The client closed the connection before it was accepted.
                Err(_) => continue,
            },
        };
        if stream.set_nodelay(true).is_err() {
            continue;
        }
        let body = body.clone();
        let service = service_fn(move |_| {
            let mut response = hyper::Response::new(Full::new(body.clone()));
            response
                .headers_mut()
                .insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
            async { Ok::<_, !>(response) }
        });
        tokio::spawn(async move {
            // Ignore errors: they mean that the client closed the connection, and the client
            // records the failure.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}
