//! The HTTP client for `object_store`: a connection pool built on Skein's own connector.

use futures_util::future::BoxFuture;
use http::Uri;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use skein_client::{Connector, Socket};
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::lookup_host;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request, including reading the full response. Requests and responses are at
/// most a few megabytes in size.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone)]
pub(super) struct Http(Client<ByScheme, HttpRequestBody>);

impl Http {
    pub(super) fn new() -> io::Result<Http> {
        let connector = ByScheme { https: Connector::public()? };
        Ok(Http(Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector)))
    }
}

/// Connects with TLS, unless the scheme is `http`.
#[derive(Debug, Clone)]
struct ByScheme {
    https: Connector,
}

impl tower_service::Service<Uri> for ByScheme {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let is_plain = url.scheme_str() == Some("http");
        let (connector, port) = if is_plain { (Connector::default(), 80) } else { (self.https.clone(), 443) };
        Box::pin(async move {
            let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
            let addrs: Vec<_> = lookup_host((host, url.port_u16().unwrap_or(port))).await?.collect();
            let socket = tokio::time::timeout(CONNECT_TIMEOUT, connector.connect_to(host, &addrs));
            Ok(TokioIo::new(socket.await??))
        })
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let exchange = async {
            let response =
                self.0.request(request).await.map_err(|e| HttpError::new(HttpErrorKind::Request, e))?;
            let (head, body) = response.into_parts();
            let body = body.collect().await.map_err(|e| HttpError::new(HttpErrorKind::Interrupted, e))?;
            let body = Full::new(body.to_bytes()).map_err(|never| match never {});
            Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)))
        };
        tokio::time::timeout(TIMEOUT, exchange)
            .await
            .map_err(|e| HttpError::new(HttpErrorKind::Timeout, e))?
    }
}
