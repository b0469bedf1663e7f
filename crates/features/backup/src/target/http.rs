//! The HTTP client for `object_store`, over the hyper and rustls that Skein has anyway.

use http_body_util::{BodyExt, Full};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use skein_transport::public_tls;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request with its whole answer. Neither is larger than some megabytes.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone)]
pub(super) struct Http(Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>);

impl Http {
    pub(super) fn new() -> Result<Http, rustls::Error> {
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let https = HttpsConnectorBuilder::new()
            .with_tls_config(public_tls()?)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        Ok(Http(Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(https)))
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
