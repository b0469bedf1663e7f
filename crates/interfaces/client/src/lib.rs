//! The Rust client for Skein, built on the public HTTP API (`docs/http/`).
//!
//! A [`Client`] needs one or more addresses of a cell and learns the rest: the peers, and the
//! leader of each cohort. It sends a request directly to the leader of the row's cohort if it knows
//! the leader. If that fails it tries other peers, because every peer serves every row. The
//! topology is only a hint: a wrong one costs time, never correctness. If a topology file is
//! configured, the client stores the addresses there, and a restart finds the cell even if the
//! first contact is gone.
//!
//! **Retries are idempotent.** The client retries reads freely. Every write carries a transaction
//! ID. If the response is lost, the client resends the write with the same ID, and it takes effect
//! once. If the deadline passes first, the error is [`Error::Unknown`] and contains the ID. Every
//! other write error means that the write did not happen; [`Error::certainty`] distinguishes the
//! two cases.
//!
//! **Transactions** ([`Client::transaction`]) read one snapshot, and are written only if none of
//! the rows they read has changed; otherwise they run again. **Scans** ([`Client::scan`]) stream
//! one snapshot in parallel slices, and resume after a broken connection. **Watches**
//! ([`Client::watch`]) follow the changes of a table. **The cache** stores rows
//! with the time span over which each is known to be valid, so that a transaction only takes rows
//! from it that were valid at the same moment.
//!
//! **Queries** ([`Client::query`]) find rows by an index. **Large values** are streams:
//! [`Client::upload`] and [`Client::download`].
//!
//! **Replication groups** of several cells use a [`GroupClient`], which fails over between them.
//!
//! ```no_run
#![doc = include_str!("../examples/stock.rs")]
//! ```
//!
//! Read in this order: `client`, `routed_request` (routing and retries), `pool`, `shared` and
//! `socket` (connections), `topology`, `rows`, `batch`, `transaction`, `cache`, `scan`, `watch`,
//! `query`, `large`, `group`.
#![forbid(unsafe_code)]

mod answer;
mod batch;
mod cache;
mod client;
mod config;
mod copies;
mod error;
mod group;
mod large;
mod pool;
mod query;
mod routed_request;
mod rows;
mod scan;
mod shared;
mod socket;
mod topology;
mod topology_file;
mod transaction;
mod watch;

pub use batch::Batch;
pub use client::Client;
pub use config::{Config, Token};
pub use copies::{Copies, CopyReport, CopyStatus};
pub use error::{Error, Refused, WriteCertainty};
pub use group::{CellRow, CellWrite, GroupClient, GroupConfig, Latest};
pub use large::{Download, UploadOptions};
pub use query::{Query, QueryRows};
pub use rows::{Row, Table, Written, json, typed};
pub use scan::{Scan, ScanOptions, ScannedRow};
pub use shared::{Gone, SharedConnection};
pub use skein_model::{CellId, ContentType, HostId, Origin, Patch, Pick, TableId, Ttl, TxClock, TxId, Value};
pub use socket::{Address, Connector, Socket, host_of, http1};
pub use topology::{Cohort, Topology};
pub use transaction::{Transaction, TransactionOptions};
pub use watch::{Changes, Watch, WatchOptions};
