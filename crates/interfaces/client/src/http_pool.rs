//! The pooled HTTP/1.1 client of `hyper-util`, on Skein's [`Connector`]. It is used by the CLI,
//! replication links and backups.

use crate::socket::{Connector, Socket};
use futures_util::future::BoxFuture;
use http::Uri;
use hyper::body::Body;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::lookup_host;

/// Connections that have been idle for longer are closed, because a firewall may have dropped them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP client that sends bodies of type `B`. Clones share their connections.
pub type HttpPool<B> = Client<PoolConnector, B>;

/// Opens the connections of an [`HttpPool`]. Its errors are of type [`io::Error`].
#[derive(Debug, Clone)]
pub struct PoolConnector {
    https: Connector,
    timeout: Duration,
}

impl Connector {
    /// Creates a pool that uses this connector, or plain TCP for `http://` URLs. `connect_timeout`
    /// includes the DNS lookup and the TLS handshake. A request that was sent is never retried.
    pub fn into_pool<B: Body<Data: Send> + Send>(self, connect_timeout: Duration) -> HttpPool<B> {
        Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(PoolConnector { https: self, timeout: connect_timeout })
    }
}

impl tower_service::Service<Uri> for PoolConnector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let is_plain = url.scheme_str() == Some("http");
        let (connector, port) = if is_plain { (Connector::default(), 80) } else { (self.https.clone(), 443) };
        let connect = async move {
            let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
            let addrs: Vec<_> = lookup_host((host, url.port_u16().unwrap_or(port))).await?.collect();
            connector.connect_to(host, &addrs).await.map(TokioIo::new)
        };
        let timeout = self.timeout;
        let timed_out =
            move |_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {timeout:?}"));
        Box::pin(async move { tokio::time::timeout(timeout, connect).await.map_err(timed_out)? })
    }
}
