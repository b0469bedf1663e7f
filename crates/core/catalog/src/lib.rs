//! The catalog: the cell's facts about itself, and a small key-value store for users. It is a Raft
//! group of its own on hosts of cohort 0.
//!
//! * [`state`]: what every peer knows: atlas, schema, members;
//! * [`command`]: the changes that can be requested; [`content`]: the pure rules that apply them;
//! * [`reshard`]: the state and the rules of a change of the number of cohorts;
//! * [`supervisor`]: decides when a cohort that is moving reaches its next state; pure;
//! * [`table_ids`]: the IDs that tables have or had;
//! * [`audit`]: who has changed the cell; [`peer_keys`]: the keys in the peers' certificates;
//! * [`keys`]: the users' store, which only the members of the group keep;
//! * `recovery`: what a forced recovery changes;
//! * `recent`: makes sure that a repeated request takes effect once;
//! * [`handle`](Catalog): the catalog as one peer sees it.
#![forbid(unsafe_code)]

pub mod apps;
mod audit;
pub mod backups;
mod bootstrap;
pub mod command;
pub mod content;
mod driver;
mod errors;
pub mod file;
#[doc(hidden)]
pub mod fixtures;
pub mod geo;
mod geo_changes;
mod handle;
pub mod keys;
mod known;
mod leader;
pub mod link;
pub mod machine;
pub mod peer_keys;
mod recent;
mod recovery;
pub mod reshard;
pub mod state;
mod store;
pub mod supervisor;
pub mod table_ids;

pub use audit::AuditRecord;
pub use command::{
    AccessChange, Bootstrap, Command, KeyExpect, Outcome, RecoveryRecord, Refusal, Request, RequestFault,
    Requester, Step, StepFrom, Subject,
};
pub use content::Content;
pub use errors::{CatalogError, OpenCatalogError};
pub use handle::{Catalog, CatalogInfo, CatalogOptions, RandomSource, Summary};
pub use keys::{KeyEntry, Keys};
pub use known::TwoBootstraps;
#[doc(hidden)]
pub use link::fuzz as fuzz_messages;
pub use link::{CatalogLink, LinkError};
pub use recovery::ForcedCatalog;
pub use state::{BootstrapId, CATALOG_HOSTS_MAX, CatalogState, CohortFacts, StateFault, catalog_hosts};
pub use store::Freshness;
