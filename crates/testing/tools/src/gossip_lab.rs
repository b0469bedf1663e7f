//! `skein-tools gossip-lab`: a web page that simulates gossip step by step.
//!
//! The page is embedded in the binary and loads nothing from elsewhere. The simulation runs in the
//! server, in `skein_gossip_sim::lab`. The page sends a seed and the list of all actions so far,
//! and the server returns the resulting state. As a result, the server needs no state of its own:
//! it caches sessions only to avoid replaying all actions.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /` and the page's other files | the page |
//! | `POST /api/state` with a [`Question`] as JSON | a [`View`](skein_gossip_sim::lab::View) as JSON |
//!
//! Errors are problem documents (RFC 9457): `bad-request` (400) for a malformed request,
//! `impossible` (422) for an action that the current state does not allow, and `too-much` (422) for
//! a session beyond a limit.
//!
//! Other websites cannot use this server through the user's browser. A browser sends JSON
//! cross-origin only if the target server allows it, and this server never does. To prevent DNS
//! rebinding, the server also rejects requests for hostnames other than this machine's own.

mod assets;

use crate::GossipLabArgs;
use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HOST, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skein_cli::error::{CliError, Exit};
use skein_cli::local_site::{names_this_machine, problem, with_body};
use skein_cli::output;
use skein_cli::signals::Stops;
use skein_gossip_sim::lab::{LabError, Question, Sessions, TEXT_BYTES_MAX};
use skein_model::locked;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// Maximum number of open connections. A browser opens about six.
const CONNECTIONS_MAX: usize = 64;
/// Maximum size of a request body: the actions, and room for the other fields.
const QUESTION_BYTES_MAX: usize = TEXT_BYTES_MAX + 4096;
/// The timeout for receiving a request, applied separately to the headers and the body.
const ARRIVAL_MAX: Duration = Duration::from_secs(10);
/// Time limit for responses in progress when the server stops.
const GRACE: Duration = Duration::from_secs(2);
/// The pause after a failed `accept`. The most likely cause of such a failure is that the process
/// has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// State shared by all requests.
struct Lab {
    sessions: Mutex<Sessions>,
    /// Permits one simulation at a time, because each occupies a CPU core.
    turn: Arc<Semaphore>,
    /// Whether to reject requests whose `Host` is not a loopback name.
    local_only: bool,
}

/// Runs `skein-tools gossip-lab` until SIGTERM or SIGINT.
pub async fn run(args: GossipLabArgs) -> Result<Exit, CliError> {
    let mut stops = Stops::listen();
    let cannot = |e: &std::io::Error| {
        CliError::new(Exit::Failed, format!("cannot listen on {}", args.addr))
            .because_of(e)
            .next("stop the process that uses this address, or choose another one: --addr 127.0.0.1:7081")
    };
    let listener = TcpListener::bind(args.addr).await.map_err(|e| cannot(&e))?;
    let addr = listener.local_addr().map_err(|e| cannot(&e))?;
    let warning = warning(addr);
    let local_only = warning.is_none();
    if let Some(warning) = warning {
        output::err(warning);
    }
    output::out(format_args!("flock lab on http://{}/ (press Ctrl-C to stop)", reachable(addr)));
    let lab = Arc::new(Lab {
        sessions: Mutex::new(Sessions::default()),
        turn: Arc::new(Semaphore::new(1)),
        local_only,
    });
    let (stopper, stop) = watch::channel(());
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = stops.next() => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(serve(lab.clone(), stream, stop.clone()));
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
    stopper.send_replace(());
    let all_gone = async { while connections.join_next().await.is_some() {} };
    // Any connections left after the grace period are closed. The page retries its request once the
    // server is back.
    let _ = tokio::time::timeout(GRACE, all_gone).await;
    output::out("stopped");
    Ok(Exit::Done)
}

/// A warning if other machines can reach the address.
fn warning(addr: SocketAddr) -> Option<String> {
    (!addr.ip().is_loopback()).then(|| {
        format!("skein: warning: other machines can reach {addr}, and the page has no authentication")
    })
}

/// The address that a browser on this machine uses.
fn reachable(addr: SocketAddr) -> String {
    if addr.ip().is_unspecified() { format!("localhost:{}", addr.port()) } else { addr.to_string() }
}

async fn serve(lab: Arc<Lab>, stream: TcpStream, mut stop: watch::Receiver<()>) {
    // A failure here only affects latency.
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request| {
        let lab = lab.clone();
        async move { Ok::<_, !>(answer(&lab, request).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(ARRIVAL_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        // An error means that the browser closed the connection.
        _ = connection.as_mut() => return,
        _ = stop.changed() => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

async fn answer(lab: &Arc<Lab>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    if lab.local_only && !names_this_machine(request.headers().get(HOST)) {
        let detail = "use one of this machine's own names: localhost, 127.0.0.1 or [::1]";
        return problem(StatusCode::MISDIRECTED_REQUEST, "misdirected", detail);
    }
    let path = request.uri().path();
    if path == "/api/state" {
        return match *request.method() {
            Method::POST => state(lab, request).await,
            _ => not_allowed("POST"),
        };
    }
    match (assets::find(path), request.method()) {
        (None, _) => problem(StatusCode::NOT_FOUND, "not-found", "there is no page here; the lab is at /"),
        (Some(asset), &Method::GET | &Method::HEAD) => {
            with_body(StatusCode::OK, asset.media_type, Bytes::from_static(asset.bytes))
        }
        (Some(_), _) => not_allowed("GET, HEAD"),
    }
}

/// Handles `POST /api/state`.
async fn state(lab: &Arc<Lab>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    if !is_json(request.headers().get(CONTENT_TYPE)) {
        let detail = "the request body must be application/json";
        return problem(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not-json", detail);
    }
    let body = Limited::new(request.into_body(), QUESTION_BYTES_MAX).collect();
    let body = match tokio::time::timeout(ARRIVAL_MAX, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(e)) if e.is::<http_body_util::LengthLimitError>() => {
            let detail = format!("the request body must not exceed {QUESTION_BYTES_MAX} bytes");
            return problem(StatusCode::PAYLOAD_TOO_LARGE, "too-large", &detail);
        }
        Ok(Err(_)) => {
            return problem(StatusCode::BAD_REQUEST, "bad-request", "the request body is incomplete");
        }
        Err(_) => {
            return problem(
                StatusCode::REQUEST_TIMEOUT,
                "slow-request",
                "the request body arrived too slowly",
            );
        }
    };
    let question: Question = match serde_json::from_slice(&body) {
        Ok(question) => question,
        Err(e) => {
            return problem(
                StatusCode::BAD_REQUEST,
                "bad-request",
                &format!("the request body is invalid: {e}"),
            );
        }
    };
    // Acquiring a permit cannot fail, because the semaphore is never closed. Even if it did fail,
    // two simulations would merely run at the same time.
    let turn = lab.turn.clone().acquire_owned().await.ok();
    let of_task = lab.clone();
    let simulated = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let mut sessions = locked(&of_task.sessions);
        sessions.view(&question).map(|view| serde_json::to_vec(&view))
    });
    match simulated.await {
        Ok(Ok(Ok(json))) => with_body(StatusCode::OK, "application/json", json.into()),
        Ok(Ok(Err(e))) => problem(StatusCode::INTERNAL_SERVER_ERROR, "internal", &e.to_string()),
        Ok(Err(e)) => refusal(&e),
        Err(_) => {
            // The simulation panicked, so the cached sessions may be inconsistent.
            *locked(&lab.sessions) = Sessions::default();
            let detail =
                "the simulation failed; please report its seed and actions, which reproduce the failure";
            problem(StatusCode::INTERNAL_SERVER_ERROR, "internal", detail)
        }
    }
}

fn refusal(error: &LabError) -> Response<Full<Bytes>> {
    let (status, kind) = match error {
        LabError::Parse(_) | LabError::Origin { .. } => (StatusCode::BAD_REQUEST, "bad-request"),
        LabError::Impossible { .. } => (StatusCode::UNPROCESSABLE_ENTITY, "impossible"),
        LabError::TooMuch { .. } => (StatusCode::UNPROCESSABLE_ENTITY, "too-much"),
    };
    problem(status, kind, &error.to_string())
}

fn not_allowed(allowed: &'static str) -> Response<Full<Bytes>> {
    let mut response = problem(
        StatusCode::METHOD_NOT_ALLOWED,
        "method-not-allowed",
        &format!("this path only supports {allowed}"),
    );
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

fn is_json(content_type: Option<&HeaderValue>) -> bool {
    let text = content_type.and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_answered() {
        let means_us = |host: &str| names_this_machine(Some(&HeaderValue::from_str(host).unwrap()));
        for host in [
            "localhost",
            "LOCALHOST:7080",
            "127.0.0.1",
            "127.0.0.1:7080",
            "[::1]:7080",
            "[::1]",
            "127.8.8.8:1",
        ] {
            assert!(means_us(host), "{host}");
        }
        for host in
            ["example.com", "localhost.example.com:7080", "10.0.0.1:7080", "127.0.0.1.example.com", ""]
        {
            assert!(!means_us(host), "{host}");
        }
        assert!(!names_this_machine(None));
    }

    #[test]
    fn an_address_that_others_can_reach_is_warned_of() {
        for (addr, warned) in [
            ("127.0.0.1:7080", false),
            ("[::1]:7080", false),
            ("0.0.0.0:7080", true),
            ("192.0.2.1:7080", true),
        ] {
            assert_eq!(warning(addr.parse().unwrap()).is_some(), warned, "{addr}");
        }
        assert_eq!(reachable("0.0.0.0:7080".parse().unwrap()), "localhost:7080");
    }

    #[test]
    fn json_is_told_by_its_media_type() {
        let taken = |value: &'static str| is_json(Some(&HeaderValue::from_static(value)));
        assert!(taken("application/json") && taken("Application/JSON; charset=utf-8"));
        assert!(!taken("text/plain") && !taken("application/jsonp") && !is_json(None));
    }
}
