//! App calls. All attempts share a transaction ID, so the handler takes effect once, and a retry
//! waits for the run that an earlier attempt started.

use crate::client::Client;
use crate::error::Error;
use crate::pool::Call;
use crate::response::HttpResponse;
use crate::routed_request::{RoutedRequest, RowScope, error_of};
use crate::rows::{check_key, check_value, content_type, encode, media_type};
use bytes::Bytes;
use http::Method;
use http::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use skein_model::{ContentType, TxId, Value};
use tokio::time::Instant;

/// Options for [`Client::call_with`].
#[derive(Debug, Clone, Default)]
pub struct CallOptions {
    /// A key in the app's table. Calls with the same key run one at a time.
    pub key: Option<Bytes>,
    /// The transaction ID, which the client generates by default. For nine days, a call with the
    /// same ID and key returns the original result, even if that is a failure. Because a given ID
    /// may have been sent before, an error that concerns only this attempt, such as a missing
    /// permission, is reported as [`Error::Unknown`].
    pub id: Option<TxId>,
}

/// The result of a successful app call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppReply {
    /// The reply, or `None` if the handler returned nothing.
    pub value: Option<Value>,
}

impl AppReply {
    /// Decodes the reply as JSON. A missing reply counts as `null`.
    ///
    /// # Errors
    ///
    /// [`Error::ReplyDecode`] if the reply is not a `T`. The call has taken effect nevertheless.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let bytes = self.value.as_ref().map_or(&b"null"[..], |value| &value.bytes);
        serde_json::from_slice(bytes).map_err(|why| Error::ReplyDecode { why: why.to_string() })
    }
}

impl Client {
    /// Calls a handler with the default [`CallOptions`]; see [`Client::call_with`].
    pub async fn call(&self, app: &str, handler: &str, argument: Value) -> Result<AppReply, Error> {
        self.call_with(app, handler, argument, CallOptions::default()).await
    }

    /// Calls an app's handler, and waits for its reply. [`Client::with_copies`] does not apply.
    ///
    /// Dropping the future does not stop the handler. To be able to repeat a cancelled call safely,
    /// pass an ID from [`Client::draw_tx_id`].
    ///
    /// # Errors
    ///
    /// [`Error::AppRefused`] if the handler rejects the call, and [`Error::AppFailed`] if it fails.
    /// [`Error::Unknown`] if the handler may have run or is still running; call again with the
    /// error's ID to obtain the result. A reply above 16 MiB always causes this error.
    pub async fn call_with(
        &self,
        app: &str,
        handler: &str,
        argument: Value,
        options: CallOptions,
    ) -> Result<AppReply, Error> {
        let mut path =
            format!("/{}@{}", segment("app", app.as_bytes())?, segment("handler", handler.as_bytes())?);
        if let Some(key) = &options.key {
            check_key(key)?;
            path = format!("{path}/{}", segment("key", key)?);
        }
        check_value(&argument)?;
        let is_id_given = options.id.is_some();
        let id = options.id.map_or_else(|| self.draw_tx_id(), Ok)?;
        let mut call = Call::new(Method::POST, path).header("transaction-id", &id);
        if let ContentType::Other(name) = &argument.content_type {
            call.headers.push((CONTENT_TYPE, media_type(name)?));
        }
        call.body = argument.bytes;
        let request = RoutedRequest {
            call,
            scope: RowScope::Anywhere,
            write: Some(id.clone()),
            repeated: is_id_given,
            is_app_call: true,
            deadline: self.deadline(),
        };
        let begun = Instant::now();
        let response = self.inner.run(&request).await?;
        let last = match response.status {
            200 => {
                let value = Value { content_type: content_type(&response), bytes: response.body };
                return Ok(AppReply { value: Some(value) });
            }
            204 => return Ok(AppReply { value: None }),
            // This is the pool's placeholder for a successful response that it did not read.
            413 if response.headers.is_empty() => "the handler ran, but its reply exceeds 16 MiB".to_owned(),
            300.. => return Err(app_error(&response)),
            status => format!("unexpected status {status}"),
        };
        Err(Error::Unknown { cell: None, id, waited: begun.elapsed(), last })
    }
}

/// Encodes a path segment. Rejects the segments that a proxy's URL normalisation would remove.
fn segment(what: &'static str, name: &[u8]) -> Result<String, Error> {
    match name {
        b"" | b"." | b".." => Err(Error::Invalid { what, why: "must not be empty, `.` or `..`".to_owned() }),
        _ => Ok(encode(name).to_string()),
    }
}

fn app_error(response: &HttpResponse) -> Error {
    let refused = response.refused();
    match refused.kind.as_str() {
        "app-refused" => {
            let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let index = problem["index"].as_str().map(str::to_owned);
            Error::AppRefused { status: refused.status, detail: refused.detail, index }
        }
        "app-failed" | "run-failed" => Error::AppFailed(refused),
        _ => error_of(response, None),
    }
}
