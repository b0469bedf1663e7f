//! Health and metrics, for load balancers and monitoring.

use crate::http::body::Body;
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{TEXT, whole};
use crate::state::view::View;
use http::Response;
use skein_cell::Readiness;
use skein_model::access::Action;
use std::fmt::Write as _;

pub(crate) fn ping() -> Response<Body> {
    whole(TEXT, "pong")
}

/// Always a success: a restart would not repair a process that can still answer.
pub(crate) fn live() -> Response<Body> {
    whole(TEXT, "live\n")
}

pub(crate) fn ready(view: &View<'_>) -> Answer {
    if view.is_stopping() {
        return Err(Problem::new(Kind::NotReady, "The server is shutting down and accepts no new requests."));
    }
    let alerts = view.alerts();
    let is_ready = matches!(view.readiness(), Readiness::Ready);
    if !view.user().allows(&Action::Observe) {
        return match is_ready {
            true => Ok(whole(TEXT, "ready\n")),
            false => {
                Err(Problem::new(Kind::NotReady, "Rows are not being served. The right observe shows why."))
            }
        };
    }
    match view.readiness() {
        Readiness::Ready => {
            // Load balancers need only the status. The text is for people.
            let lines = alerts.iter().map(|it| format!("{} {}: {}\n", it.kind.name(), it.subject, it.detail));
            Ok(whole(TEXT, format!("ready\n{}", lines.collect::<String>())))
        }
        Readiness::NotReady(mut why) => {
            // Other alerts may explain why the peer is not ready.
            for alert in alerts.iter().filter(|alert| !alert.kind.stops_rows()) {
                let _ = write!(why, "; {}: {}", alert.subject, alert.detail);
            }
            Err(Problem::new(Kind::NotReady, why))
        }
    }
}

pub(crate) fn metrics(view: &View<'_>) -> Response<Body> {
    whole("text/plain; version=0.0.4; charset=utf-8", view.metrics())
}
