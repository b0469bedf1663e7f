//! Catalog state fixtures for tests in this crate and its dependants.

use crate::command::{Bootstrap, Command, Request};
use crate::content::Content;
use crate::state::{BootstrapId, CatalogState};
use skein_model::{Cohort, HostId, StoreId};
use std::collections::BTreeSet;

pub(crate) fn set(hosts: &[u64]) -> BTreeSet<HostId> {
    hosts.iter().copied().map(HostId).collect()
}

pub(crate) fn settled(hosts: &[u64]) -> Cohort {
    Cohort::Settled { hosts: set(hosts) }
}

pub(crate) fn bootstrap(cohorts: &[&[u64]]) -> Bootstrap {
    Bootstrap {
        cell_version: Default::default(),
        bootstrap_id: BootstrapId(7),
        cohorts: cohorts.iter().map(|hosts| settled(hosts)).collect(),
        atlas_version: 1,
        schema_version: 0,
        schema: String::new(),
        members: (1..=7).map(|id| (HostId(id), StoreId(100 + id))).collect(),
        opened: false,
    }
}

/// The state after a bootstrap with these cohorts. Hosts 1 to 7 have the directories 101 to 107.
///
/// # Panics
///
/// If the cohorts do not form a valid atlas.
pub fn state_of(cohorts: &[&[u64]]) -> CatalogState {
    let (mut content, command) = (Content::default(), Command::Bootstrap(bootstrap(cohorts)));
    let request = Request { id: 0, after: 0, again: false, by: None, command };
    content.apply(1, &request).expect("a valid atlas");
    CatalogState::clone(&content.state)
}
