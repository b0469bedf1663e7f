//! Parses peer responses and classifies them as final or retryable.

use crate::error::Refused;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use skein_model::TxClock;
use std::time::Duration;

/// The cap on `Retry-After`.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The maximum number of characters that an error quotes from a response that is not a problem
/// document.
const QUOTE_CHARS_MAX: usize = 300;

/// The maximum number of response headers.
const HEADERS_MAX: usize = 64;
/// Bodies smaller than this are copied out of the receive buffer.
const BODY_BYTES_COPIED: usize = 4 << 10;

/// A complete response.
#[derive(Debug, Clone)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// How the client must react to a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The response is conclusive. For a write, it also determines the outcome of earlier attempts
    /// with the same transaction ID.
    Settled,
    /// Every peer would return the same response, but the response does not show whether an earlier
    /// attempt was applied.
    Final,
    /// The request was not executed, and may succeed later or on another peer. Contains the retry
    /// delay, if the peer requested one.
    NotDone(Option<Duration>),
    /// A write may have been executed.
    Ambiguous,
}

#[derive(Default, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Problem {
    r#type: Option<String>,
    detail: Option<String>,
    request_id: Option<String>,
    writer: Option<String>,
    /// For a 401, the detail without the advice about HTTP headers.
    reason: Option<String>,
}

impl HttpResponse {
    /// A placeholder for a response whose body is a large value and was not read.
    pub(crate) fn too_large(size: u64) -> HttpResponse {
        let detail = format!("The value is {size} bytes, so it must be read with `download`.");
        let problem = serde_json::json!({ "type": "urn:skein:problem:too-large", "detail": detail });
        HttpResponse { status: 413, headers: HeaderMap::new(), body: problem.to_string().into() }
    }

    /// Parses an HTTP/1.1 message, treating everything after the headers as the body. Returns
    /// `None` if the message is invalid.
    pub(crate) fn parse(message: Bytes) -> Option<HttpResponse> {
        let mut parsed = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut parsed);
        let httparse::Status::Complete(end) = response.parse(&message).ok()? else { return None };
        let status = response.code?;
        let mut headers = HeaderMap::with_capacity(response.headers.len());
        for header in response.headers.iter() {
            let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
            headers.append(name, HeaderValue::from_maybe_shared(message.slice_ref(header.value)).ok()?);
        }
        // Without the copy, a small value in the cache would keep the whole receive buffer in
        // memory.
        let body = message.slice(end..);
        let body = if body.len() < BODY_BYTES_COPIED { Bytes::copy_from_slice(&body) } else { body };
        Some(HttpResponse { status, headers, body })
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Parses a timestamp header.
    pub(crate) fn clock(&self, name: &str) -> Option<TxClock> {
        self.header(name)?.parse().ok()
    }

    /// The problem document in the response.
    pub(crate) fn refused(&self) -> Refused {
        let Problem { r#type: kind, detail, request_id: id, writer, reason } =
            serde_json::from_slice(&self.body).unwrap_or_default();
        let detail = reason.filter(|_| self.status == 401).or(detail);
        let kind = kind.unwrap_or_default();
        Refused {
            status: self.status,
            writer,
            kind: kind.strip_prefix("urn:skein:problem:").unwrap_or_default().to_owned(),
            detail: detail.unwrap_or_else(|| {
                String::from_utf8_lossy(&self.body).trim().chars().take(QUOTE_CHARS_MAX).collect()
            }),
            request_id: id.or_else(|| self.header("x-request-id").map(str::to_owned)).unwrap_or_default(),
        }
    }

    /// Classifies the response to an app call, whose handler may choose any 4xx status.
    pub(crate) fn app_verdict(&self) -> Verdict {
        if self.status < 400 {
            return self.verdict();
        }
        match self.refused().kind.as_str() {
            "" | "outcome-unknown" => self.verdict(),
            "app-refused" | "run-failed" => Verdict::Settled,
            // An error with a `Location` is the recorded result of the run.
            _ if self.header("location").is_some() => Verdict::Settled,
            // This failure is not recorded, so an earlier attempt may still succeed.
            "app-failed" => Verdict::Final,
            _ => self.verdict(),
        }
    }

    /// Classifies the response.
    pub(crate) fn verdict(&self) -> Verdict {
        let pause = || {
            let seconds = self.header("retry-after")?.parse().ok()?;
            Some(Duration::from_secs(seconds).min(PAUSE_MAX))
        };
        match self.status {
            200..300 | 304 | 422 => Verdict::Settled,
            409 | 412 => match self.refused().kind.as_str() {
                // This rejection is based on one peer's catalog. Another peer may have accepted an
                // earlier attempt.
                "written-elsewhere" | "in-group" => Verdict::Final,
                "other-cell" => Verdict::NotDone(None),
                _ => Verdict::Settled,
            },
            // Like a 409, these errors are the recorded outcome of a write, so they are conclusive.
            404 | 415 if matches!(&*self.refused().kind, "row-not-found" | "needs-json") => Verdict::Settled,
            // The server rejected the request before executing it.
            408 | 429 => Verdict::NotDone(pause()),
            // A response without a problem document comes from a proxy that timed out, not from a
            // peer.
            503 | 504 | 507 => match self.refused().kind.as_str() {
                "" | "outcome-unknown" => Verdict::Ambiguous,
                "disk-full" | "behind" => Verdict::Final,
                _ => Verdict::NotDone(pause()),
            },
            501 => Verdict::Final,
            500.. => Verdict::Ambiguous,
            _ => Verdict::Final,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, kind: &str) -> HttpResponse {
        let body = match kind {
            "" => "<html>Bad gateway</html>".to_owned(),
            kind => format!(r#"{{"type":"urn:skein:problem:{kind}","detail":"why","requestId":"r"}}"#),
        };
        HttpResponse { status, headers: HeaderMap::new(), body: body.into() }
    }

    #[test]
    fn only_what_a_peer_says_for_certain_counts_as_not_done() {
        use Verdict::*;
        for (status, kind, wanted) in [
            (200, "", Settled),
            (409, "collision", Settled),
            (412, "stale", Settled),
            (409, "written-elsewhere", Final),
            (412, "other-cell", NotDone(None)),
            (504, "behind", Final),
            (400, "bad-request", Final),
            (404, "table-not-found", Final),
            (404, "row-not-found", Settled),
            (415, "needs-json", Settled),
            (415, "unsupported-encoding", Final),
            (501, "", Final),
            (503, "rows-locked", NotDone(None)),
            (507, "disk-full", Final),
            (503, "overloaded", NotDone(None)),
            (503, "shutting-down", NotDone(None)),
            (504, "timed-out", NotDone(None)),
            (504, "not-here", NotDone(None)),
            (504, "outcome-unknown", Ambiguous),
            (504, "", Ambiguous),
            (502, "", Ambiguous),
            (500, "internal", Ambiguous),
        ] {
            assert_eq!(response(status, kind).verdict(), wanted, "{status} {kind}");
        }
    }

    #[test]
    fn a_pause_that_is_asked_for_is_minded_within_reason() {
        let mut busy = response(503, "overloaded");
        busy.headers.insert("retry-after", http::HeaderValue::from_static("2"));
        assert_eq!(busy.verdict(), Verdict::NotDone(Some(Duration::from_secs(2))));
        busy.headers.insert("retry-after", http::HeaderValue::from_static("86400"));
        assert_eq!(busy.verdict(), Verdict::NotDone(Some(PAUSE_MAX)));
    }

    #[test]
    fn an_answer_that_is_no_problem_document_is_quoted() {
        let refused = response(502, "").refused();
        assert_eq!((refused.kind.as_str(), refused.detail.as_str()), ("", "<html>Bad gateway</html>"));
        assert_eq!(response(404, "row-not-found").refused().kind, "row-not-found");
    }
}
