//! Liveness and readiness probes and Prometheus metrics, for load balancers and monitoring.

use http::Response;
use skein_api::status::FactValue;
use skein_cell::{Cell, Readiness};
use skein_model::access::Action;
use skein_server::View;
use skein_server::http::body::Body;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{TEXT, whole};
use std::fmt::Write as _;

pub(crate) fn ping() -> Response<Body> {
    whole(TEXT, "pong")
}

/// Handles the liveness probe. It always succeeds, because a restart would not repair a process
/// that can still respond.
pub(crate) fn live() -> Response<Body> {
    whole(TEXT, "live\n")
}

pub(crate) fn ready(view: &View<'_>) -> HttpResult {
    if view.is_stopping() {
        return Err(Problem::new(
            Kind::NotReady,
            "The server is shutting down and is not accepting new requests.",
        ));
    }
    let alerts = view.cell()?.alerts().list();
    let is_ready = matches!(view.readiness(), Readiness::Ready);
    if !view.user().allows(&Action::Observe) {
        return match is_ready {
            true => Ok(whole(TEXT, "ready\n")),
            false => Err(Problem::new(
                Kind::NotReady,
                "Rows are not being served. The observe permission is required to see the reason.",
            )),
        };
    }
    match view.readiness() {
        Readiness::Ready => {
            // Load balancers use only the status code. The body is for operators.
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

pub(crate) fn metrics(view: &View<'_>) -> HttpResult {
    Ok(whole("text/plain; version=0.0.4; charset=utf-8", all_metrics(view, &view.cell()?)))
}

/// Renders all metrics for this process. Node attributes are appended separately, because they can
/// expire, whereas metrics cannot be removed from the registry.
fn all_metrics(view: &View<'_>, cell: &Cell) -> String {
    let mut text = view.registered_metrics();
    let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let mut lines = Vec::new();
    for (name, value) in cell.monitor().facts() {
        match value {
            FactValue::Int(number) => lines.push(format!("name=\"{name}\"}} {number}")),
            FactValue::Float(number) => lines.push(format!("name=\"{name}\"}} {number:?}")),
            FactValue::Text(text) => lines.push(format!("name=\"{name}\",text={}}} 1", quoted(&text))),
            FactValue::Counters(counts) => lines.extend(
                counts
                    .iter()
                    .map(|(label, count)| format!("name=\"{name}\",label={}}} {count}", quoted(label))),
            ),
        }
    }
    if !lines.is_empty() {
        text.push_str(
            "# HELP skein_fact A node attribute published by another program.\n# TYPE skein_fact gauge\n",
        );
    }
    for line in lines {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "skein_fact{{{line}");
    }
    text
}
