//! The demo's HTTP server: its control API, and a reverse proxy to a running peer.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /demo` | the peers and their states, the load, and the actions |
//! | `POST /demo/ACTION`, also with `?host=ID` | `{"message":…}`, or 409 if it is not possible now |
//! | any other | that of the admin port of a running peer, with `Skein-Demo: 1` for the console |
//!
//! `Host`, `Origin` and `Sec-Fetch-*` reach the peer unchanged, so its cross-site checks also apply
//! on this port. When the peer is killed or frozen, its connections are closed immediately. A
//! pending read is then retried on the next peer. A write is not retried, because it may already
//! have been applied.

use super::Demo;
use super::actions::{Action, NONE_RUNS};
use super::processes::DemoPeer;
use bytes::Bytes;
use futures_util::FutureExt;
use http::header::{ALLOW, CONNECTION, EXPECT, HOST, HeaderValue, ORIGIN, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skein_cli::local_site::{names_this_machine, problem, with_body};
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

/// The request body size limit, which is higher than a peer's own limit.
const BODY_BYTES_MAX: usize = 64 << 20;
/// The retry delay. It gives the demo time to detect a peer that was killed externally.
const PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of attempts to forward one request.
const ATTEMPTS_MAX: usize = 20;

type OwnResponse = Response<Full<Bytes>>;

/// Serves the port until the demo ends.
pub(super) async fn serve(listener: TcpListener, demo: Arc<Demo>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        // A failure here only affects latency.
        let _ = stream.set_nodelay(true);
        let demo = demo.clone();
        let service = service_fn(move |request| {
            let demo = demo.clone();
            async move { Ok::<_, !>(answer(demo, request).await) }
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        tokio::spawn(
            builder.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).boxed(),
        );
    }
}

async fn answer(demo: Arc<Demo>, request: Request<Incoming>) -> Response<Either<Full<Bytes>, Incoming>> {
    let path = request.uri().path();
    if path == "/demo" || path.starts_with("/demo/") {
        return own_answer(demo, request.map(drop)).await.map(Either::Left);
    }
    forward(&demo, request).await
}

async fn own_answer(demo: Arc<Demo>, request: Request<()>) -> OwnResponse {
    if !names_this_machine(request.headers().get(HOST)) {
        let detail = "The demo runs on this machine only. Use localhost or 127.0.0.1.";
        return problem(StatusCode::MISDIRECTED_REQUEST, "unknown-host", detail);
    }
    if !is_from_this_site(request.headers()) {
        let detail = "Cross-origin requests are not allowed. Nothing changed.";
        return problem(StatusCode::FORBIDDEN, "cross-site", detail);
    }
    let json =
        |value: serde_json::Value| with_body(StatusCode::OK, "application/json", value.to_string().into());
    let Some(name) = request.uri().path().strip_prefix("/demo/") else {
        return if request.method().is_safe() { json(demo.describe()) } else { not_allowed("GET, HEAD") };
    };
    let Some(action) = Action::ALL.into_iter().find(|action| action.name() == name) else {
        let detail = format!("The actions are: {}.", Action::ALL.map(Action::name).join(", "));
        return problem(StatusCode::NOT_FOUND, "not-found", &detail);
    };
    if request.method() != Method::POST {
        return not_allowed("POST");
    }
    let host = match request.uri().query().map(|query| query.strip_prefix("host=")?.parse().ok()) {
        Some(None) => {
            let detail = "The only parameter is the ID of a peer, as in ?host=0x2. Nothing changed.";
            return problem(StatusCode::BAD_REQUEST, "bad-request", detail);
        }
        host => host.flatten(),
    };
    // A separate task lets the action complete even if the browser disconnects.
    match tokio::spawn(demo.act(action, host).boxed()).await {
        Ok(Ok(message)) => json(serde_json::json!({ "message": message })),
        Ok(Err(why)) => problem(StatusCode::CONFLICT, "impossible", &why),
        Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, "internal", &error.to_string()),
    }
}

fn not_allowed(allow: &'static str) -> OwnResponse {
    let mut response =
        problem(StatusCode::METHOD_NOT_ALLOWED, "method-not-allowed", &format!("Use {allow}."));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
    response
}

/// Whether the request comes from the demo's own page or did not originate from a web page.
fn is_from_this_site(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site").map(HeaderValue::as_bytes);
    let host = headers.get(HOST).map(HeaderValue::as_bytes);
    matches!(site, None | Some(b"same-origin" | b"none"))
        && headers.get(ORIGIN).is_none_or(|origin| origin.as_bytes().strip_prefix(b"http://") == host)
}

/// Forwards a request to a running peer and streams the response back.
async fn forward(demo: &Demo, request: Request<Incoming>) -> Response<Either<Full<Bytes>, Incoming>> {
    let refuse = |status, kind, detail: &str| problem(status, kind, detail).map(Either::Left);
    let (mut head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, BODY_BYTES_MAX).collect().await.map(|body| body.to_bytes()) else {
        let detail = "The request body is incomplete or too large. Nothing changed.";
        return refuse(StatusCode::BAD_REQUEST, "bad-request", detail);
    };
    // Hop-by-hop headers apply only to the browser connection.
    for name in [CONNECTION, EXPECT, TRANSFER_ENCODING, UPGRADE] {
        head.headers.remove(name);
    }
    for _ in 0..ATTEMPTS_MAX {
        let Some(peer) = demo.processes.serving() else { break };
        if let Ok(mut sender) = connect(peer).await {
            match sender.send_request(Request::from_parts(head.clone(), Full::new(body.clone()))).await {
                Ok(mut response) => {
                    response.headers_mut().insert("skein-demo", HeaderValue::from_static("1"));
                    return response.map(Either::Right);
                }
                Err(_) if head.method.is_safe() => {}
                Err(_) => {
                    let detail = "The peer went down before it responded. The change may have been applied.";
                    return refuse(StatusCode::GATEWAY_TIMEOUT, "outcome-unknown", detail);
                }
            }
        }
        sleep(PAUSE).await;
    }
    refuse(
        StatusCode::SERVICE_UNAVAILABLE,
        "not-ready",
        &format!("In the demo, {NONE_RUNS}. Nothing changed."),
    )
}

/// Opens a single-use connection that is closed if the peer goes down.
async fn connect(peer: DemoPeer) -> std::io::Result<hyper::client::conn::http1::SendRequest<Full<Bytes>>> {
    let stream = TcpStream::connect(peer.addrs.admin).await?.into_std()?;
    stream.set_nodelay(true)?;
    let handle = stream.try_clone()?;
    let (sender, connection) = skein_client::http1(Box::new(TcpStream::from_std(stream)?)).await?;
    tokio::spawn(
        async move {
            tokio::select! {
                _ = connection => {}
                // The connection sees an unexpected EOF and propagates the error to the request or
                // its body.
                () = peer.down() => drop(handle.shutdown(Shutdown::Both)),
            }
        }
        .boxed(),
    );
    Ok(sender)
}
