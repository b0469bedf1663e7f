//! The HTTP interface for administration and monitoring: the atlas, the schema, tables, users,
//! peers, drives, jobs, health, metrics and the OpenAPI document.
//!
//! `routes` lists the routes, and each of the other modules handles one family of routes. `relay`
//! runs a request on the peer specified by its `host` parameter.
#![forbid(unsafe_code)]

mod access;
mod atlas;
mod audit;
mod balancer;
mod catalog_keys;
mod clock;
mod console;
mod ddl;
mod drives;
mod health;
mod jobs;
mod monitor;
mod openapi;
mod peers;
mod recent_log;
mod relay;
mod routes;
mod schema;
mod status;
mod table;
mod tables;
mod token_expiry;
mod topology;
mod welcome;

pub use ddl::{TableError, TablePut, TableSpec, Tables};
pub use openapi::document as openapi_document;
pub use recent_log::{AUDIT_TARGET, RecentLog};

use skein_cell::{Cell, Service};
use skein_server::Extensions;

/// Adds the routes to a server, and starts the jobs that record metrics and balance the atlas.
/// `/admin/log` serves the lines buffered in `log`.
pub fn install(cell: &Cell, server: &mut Extensions, log: RecentLog) {
    let (history, rescheduled) = (monitor::SharedHistory::default(), balancer::Rescheduled::default());
    cell.start_job(balancer::BalanceAtlas::new(rescheduled.clone()));
    cell.start_job(token_expiry::WatchTokens);
    server.shared.insert(monitor::external::ExternalStats::default());
    server.shared.insert(monitor::partitions::PartitionCensus::default());
    server.routes.extend(routes::routes());
    server.shared.insert(log);
    server.pages = Some(console::page);
    server.shared.insert(rescheduled);
    server.shared.insert(history.clone());
    let cell = cell.clone();
    server.on_start.push(Box::new(move |server| {
        cell.start_job(monitor::RecordSeries::new(server.clone(), history));
        cell.serve(Service::Relay, move |request| Box::pin(relay::respond(server.clone(), request.body)));
    }));
}
