//! The HTTP client for `object_store`: a connection pool built on Skein's own connector.

use http_body_util::{BodyExt, Full};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use skein_client::{Connector, HttpPool};
use std::time::Duration;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request, including reading the full response. Requests and responses are at
/// most a few megabytes in size.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone)]
pub(super) struct Http(HttpPool<HttpRequestBody>);

impl Http {
    pub(super) fn new() -> Http {
        Http(Connector::public().into_pool(CONNECT_TIMEOUT))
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
