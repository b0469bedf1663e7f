//! The HTTP server of a cell: rows, batches, scans, the atlas and the schema, health and metrics.
//!
//! The modules lie on floors, and each imports only from the floors below it. From the top:
//!
//! 1. `server`: binds both ports, and runs until the last answer is sent;
//! 2. `dispatch`: finds the route of a request, calls its handler, and completes the answer;
//! 3. `handlers`: one module for each family of routes;
//! 4. `state`: what all requests share, and the view through which one request reaches the cell;
//! 5. `connection`: accepts connections, keeps their limits, and reads requests from them;
//! 6. `http`: headers, conditions, parameters, bodies, problems, JSON and the table of routes.
//!
//! `platform` starts the workers of apps, and sends their requests.
//!
//! `docs/HTTP.md` defines the interface. The table that routes requests also builds
//! `/openapi.json`.
//!
//! Each connection is one task on hyper's HTTP/1 core, or answers many requests at a time. One
//! sweeper keeps the time limits of all connections, so a request that is neither slow nor large
//! sets no timer. Bodies and scans count against a [`MemoryBudget`](skein_cell::MemoryBudget). Past
//! it the server refuses requests rather than run out of memory. Each user has a quota of this
//! memory and of the connections (`connection::quota`).
#![forbid(unsafe_code)]

mod config;
mod connection;
mod dispatch;
#[doc(hidden)]
pub mod fuzzing;
mod handlers;
mod http;
mod platform;
mod recent_log;
mod server;
mod state;

pub use config::{Access, ServerConfig};
pub use recent_log::RecentLog;
pub use server::{BindError, Server};
pub use state::metrics::{MetricsHandle, install_metrics};
