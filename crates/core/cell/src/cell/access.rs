//! Administration of users, their permissions and their tokens.

use crate::cell::Admin;
use futures_util::future::BoxFuture;
use skein_catalog::{AccessChange, CatalogError, Command};
use skein_model::HostId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How often [`Admin::change_access`] checks whether all peers have applied a change.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// The result of a change to users or tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessChanged {
    /// The version of the access list.
    pub version: u64,
    /// The peers that did not apply the change in time. They will apply it once they are reachable.
    pub waits_for: BTreeSet<HostId>,
}

impl Admin {
    /// Changes users or tokens. Returns once the change is durable and in effect on all peers, or
    /// at the deadline if some cannot be reached.
    ///
    /// # Errors
    ///
    /// Any catalog error. Nothing has changed, except possibly after [`CatalogError::Unknown`].
    pub fn change_access(
        &self,
        change: AccessChange,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<AccessChanged, CatalogError>> {
        Box::pin(async move {
            let ends_rights = !matches!(change, AccessChange::NumberUser { .. });
            let command = Command::ChangeAccess { change, now: self.now() };
            let outcome = self.change_catalog(command, deadline).await?;
            loop {
                let waits_for = match outcome.changed && ends_rights {
                    true => self.peer.behind(outcome.index),
                    false => BTreeSet::new(),
                };
                if waits_for.is_empty() || deadline <= Instant::now() + LOOK_AGAIN {
                    return Ok(AccessChanged { version: outcome.version, waits_for });
                }
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        })
    }
}
