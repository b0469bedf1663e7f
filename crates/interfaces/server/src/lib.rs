//! A cell's HTTP server: connections, authentication, the route table, and the routes for rows,
//! batches, scans and watches.
//!
//! The modules form layers, and each imports only from the layers below it. From top to bottom:
//!
//! 1. `server`: binds both ports, and runs until the last response is sent;
//! 2. `dispatch`: routes a request, calls its handler, and completes the response;
//! 3. `handlers`: one module for each family of routes;
//! 4. `state`: shared server state, and the view through which a request accesses the cell;
//! 5. `connection`: accepts connections, enforces their limits, and reads requests from them;
//! 6. `http`: headers, conditions, parameters, bodies, problems, JSON and the route table.
//!
//! Features add routes and hooks through [`Extensions`]. The server does not depend on any feature
//! crate.
//!
//! `docs/http/` defines the API. The route table also generates `/openapi.json`.
//!
//! Each connection is served by one task, which either runs hyper's HTTP/1 core or multiplexes many
//! requests. One sweeper enforces the timeouts of all connections, so a request that is neither
//! slow nor large sets no timer. Bodies and scans count against a
//! [`MemoryBudget`](skein_cell::MemoryBudget). When the budget is exhausted, the server rejects
//! requests to avoid running out of memory. Each user has a memory quota and a connection quota
//! (`connection::quota`).
#![forbid(unsafe_code)]

mod config;
mod connection;
mod dispatch;
#[doc(hidden)]
pub mod fuzzing;
pub mod handlers;
pub mod http;
mod server;
mod state;

pub use config::{Access, AllowedOrigins, RequestConfig, ServerConfig};
pub use server::{BindError, ReservedPort, Server};
pub use state::State;
pub use state::extensions::{AwaitCopies, Extensions, FoundValue, Replication, ValueRequest, ValueRequests};
pub use state::listeners::{Caller, Client, Listener, ListenerHandler};
pub use state::metrics::{MetricsHandle, install_metrics};
pub use state::monitor;
pub use state::users::LongRead;
pub use state::view::View;

/// The route table, and the types used to define routes.
pub mod route {
    pub use crate::http::route::*;
    pub use crate::state::routes::{Description, Found, Handler, Request, Resource, Route, Routes};
}
