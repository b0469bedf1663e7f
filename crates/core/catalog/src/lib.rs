//! The catalog: a replicated state machine that holds the cell's metadata and a small key-value
//! store for users. It runs as a separate Raft group on some or all of cohort 0's hosts.
//!
//! Each module depends only on the modules listed before it:
//!
//! * [`geo`], [`backups`], [`state`]: what every peer knows, such as atlas, schema and members;
//! * [`policy`]: the rules for each table that follow from that state;
//! * [`command`]: the changes that can be requested;
//! * [`content`]: the pure functions that apply commands, the audit trail and the user keys;
//! * [`supervisor`]: pure functions that decide when a moving cohort advances to its next state;
//! * [`mod@file`], [`link`], [`machine`]: the formats on disk and on the wire, and the state
//!   machine;
//! * `known`, `errors`, `recovery`: the newest state that a peer has learned, and forced recovery;
//! * [`handle`](Catalog): the catalog as one peer sees it.
#![forbid(unsafe_code)]

pub mod backups;
pub mod command;
pub mod content;
mod errors;
pub mod file;
#[doc(hidden)]
pub mod fixtures;
pub mod geo;
mod handle;
mod known;
pub mod link;
pub mod machine;
pub mod policy;
mod recovery;
pub mod recovery_plan;
pub mod state;
pub mod supervisor;

pub use command::{
    AccessChange, Bootstrap, Command, KeyExpect, Outcome, RecoveryRecord, Refusal, Request, RequestFault,
    Requester, Step, StepFrom, Subject,
};
pub use content::Content;
pub use content::audit::AuditRecord;
pub use content::keys::{KeyEntry, Keys};
pub use errors::{CatalogError, OpenCatalogError};
pub use geo::state::Admission;
pub use handle::store::Freshness;
pub use handle::{Catalog, CatalogInfo, CatalogOptions, RandomSource, Summary};
pub use known::TwoBootstraps;
#[doc(hidden)]
pub use link::fuzz as fuzz_messages;
pub use link::{CatalogLink, LinkError};
pub use recovery::ForcedCatalog;
pub use state::{BootstrapId, CATALOG_HOSTS_MAX, CatalogState, CohortFacts, StateFault, catalog_hosts};
