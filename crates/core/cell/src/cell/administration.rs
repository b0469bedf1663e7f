//! The administrator's operations: changing the schema and the atlas, draining a peer, and
//! forgetting a host's directory.

use crate::cell::{Admin, Cell, Monitor, step_deadline};
use crate::rules::api::HostWeight;
use crate::rules::table_events::DroppedTable;
use futures_util::future::BoxFuture;
use skein_api::status::Finalization;
use skein_catalog::state::upgrade::{VersionRecord, obstacles};
use skein_catalog::{CatalogError, Command, Outcome, Refusal};
use skein_cohort::RequestError;
use skein_model::system_tables::DROPPED_TABLES;
use skein_model::{AtlasError, Cohort, HostId, Schema, SchemaError, Slice, TableId};
use std::collections::BTreeMap;
use tokio::time::Instant;

impl Cell {
    /// Waits until this peer's catalog includes a change, so that the client can see the change on
    /// this peer. If the wait fails, the updated catalog arrives by gossip shortly afterwards.
    pub(crate) async fn catch_up(&self, outcome: Outcome, deadline: Instant) {
        // A command that changed nothing does not create a new catalog version to wait for.
        let index = if outcome.changed { outcome.index } else { self.peer.catalog_state().version };
        if self.peer.catalog_state().version < index
            && let Ok(state) = self.peer.catalog.read_linearizable(deadline).await
            && let Err(error) = self.peer.catalog.learn(state).await
        {
            tracing::error!(%error, "cannot apply a catalog change");
        }
        if outcome.changed {
            self.peer.catalog.spread(deadline).await;
            // Update the recovery copies now, so that recovering the data directory cannot
            // reinstate a revoked token.
            self.peer.update_recovery_copies().await;
        }
        let mut routes = self.peer.routes.subscribe();
        let followed = routes.wait_for(|routes| index <= routes.state.version);
        if tokio::time::timeout_at(deadline, followed).await.is_err() {
            tracing::warn!(index, "this peer has not applied the latest catalog yet");
        }
    }
}

impl Monitor {
    /// The peers that store part of a slice, each weighted by the number of the slice's cohorts
    /// that it hosts.
    pub fn hosts(&self, slice: Slice) -> Vec<HostWeight> {
        let options = &self.peer.options;
        let view = self.peer.gossip.look();
        let addr = |host: HostId| match view.peers.get(&host) {
            _ if host == options.host => Some(options.share_http_addr.clone()),
            Some(peer) => peer.http.clone(),
            None => None,
        };
        let weights = self.atlas().slice_weights(slice).into_iter();
        weights.map(|(host, weight)| HostWeight { weight, host, addr: addr(host), ssl_addr: None }).collect()
    }
}

impl Admin {
    /// Starts to finalise an upgrade to the newest release in the cell. The catalog leader
    /// completes it in the background. The call is idempotent.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotUpgraded`] if a member runs an older release or does not respond.
    pub fn finalize_upgrade(&self, deadline: Instant) -> BoxFuture<'_, Result<Finalization, CatalogError>> {
        Box::pin(async move {
            if !self.state().is_bootstrapped() {
                return Err(Refusal::NotBootstrapped.into());
            }
            let state = self.peer.catalog.read_linearizable(deadline).await?;
            let VersionRecord { active: from, required } = state.cell_version;
            let survey = self.peer.catalog.survey_versions(state.members.clone()).await;
            let to = survey.values().flatten().map(|it| it.supported).fold(required, Ord::max);
            // A member that does not respond may be the only one with a new release.
            if let Some(detail) = obstacles(&survey, to).filter(|_| from == to || required < to) {
                return Err(Refusal::NotUpgraded { detail }.into());
            }
            if required < to {
                // The survey of a large cell may have outlasted the deadline.
                self.change_catalog(Command::RequireVersion(to), deadline.max(step_deadline())).await?;
            }
            Ok(Finalization { from, to })
        })
    }

    /// Replaces the schema. Returns the new version once the change is durable and in effect on
    /// this peer. If `if_version` is set, it must match the current schema version.
    ///
    /// # Errors
    ///
    /// Fails if the text is invalid, or with a catalog error. Nothing has changed, except possibly
    /// after [`CatalogError::Unknown`].
    pub fn put_schema<'a>(
        &'a self,
        text: &'a str,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<u64, PutSchemaError>> {
        Box::pin(async move {
            Schema::parse(text)?;
            let command = Command::PutSchema { text: text.to_owned(), if_version, now: self.now() };
            let outcome = self.change_catalog(command, deadline).await?;
            let version = outcome.version;
            Ok(version)
        })
    }

    /// Sets the target cohorts. Returns the new atlas version once the change is durable and in
    /// effect on this peer. If `if_version` is set, it must match the current atlas version.
    ///
    /// # Errors
    ///
    /// Fails if the targets are invalid, or with a catalog error. Nothing has changed, except
    /// possibly after [`CatalogError::Unknown`].
    pub fn put_atlas(
        &self,
        targets: Vec<Cohort>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, PutAtlasError>> {
        Box::pin(async move {
            self.check_replicas_fit(&targets)?;
            let changed = self.peer.catalog.put_atlas(self.requester(), targets, if_version, deadline).await;
            let outcome = changed.map_err(|error| match error {
                CatalogError::NoFounder { .. } => PutAtlasError::Unsupported {
                    detail: format!(
                        "{error}; start that host with --hail set to the address of this peer, or begin with \
                     this host alone: PUT [{{\"hosts\":[\"{}\"]}}].",
                        self.host()
                    ),
                },
                other => other.into(),
            })?;
            let version = outcome.version;
            self.catch_up(outcome, deadline).await;
            Ok(version)
        })
    }

    /// Rejects an atlas that assigns a host more replicas than its log can support, because the
    /// host would then stop. Assumes that all peers use the same log segment size.
    fn check_replicas_fit(&self, targets: &[Cohort]) -> Result<(), PutAtlasError> {
        let (atlas, max) = (self.atlas(), self.peer.options.log_options().groups_max());
        let mut replicas = BTreeMap::<HostId, usize>::new();
        // During resharding, the old cohorts remain until it completes.
        let old = atlas.cohorts.iter().filter(|_| atlas.cohorts.len() != targets.len());
        for host in old.chain(targets).flat_map(Cohort::hosts) {
            // Start at 1 to account for the catalog replica.
            *replicas.entry(host).or_insert(1) += 1;
        }
        match replicas.into_iter().find(|(_, count)| max < *count) {
            None => Ok(()),
            Some((host, count)) => Err(PutAtlasError::Unsupported {
                detail: format!(
                    "host {host} would hold {count} replicas during this change, but a log has space for \
                     only {max}; use fewer cohorts or more peers, or raise --log-segment on all peers if \
                     it is below 32MiB."
                ),
            }),
        }
    }

    /// Declares a host's directory permanently lost, so that the host may rejoin with a different
    /// one. Returns whether the directory was known.
    ///
    /// # Errors
    ///
    /// [`CatalogError::StillNeeded`], or any other catalog error. Nothing has changed, except
    /// possibly after [`CatalogError::Unknown`].
    pub fn forget(&self, host: HostId, deadline: Instant) -> BoxFuture<'_, Result<bool, CatalogError>> {
        Box::pin(async move {
            self.peer.check_not_needed(host, deadline).await?;
            let command = Command::Forget { host };
            let outcome = self.change_catalog(command, deadline).await?;
            Ok(outcome.changed)
        })
    }

    /// Waits until all reachable peers are using the given catalog version.
    pub async fn spread_catalog(&self, version: u64, deadline: Instant) {
        self.catch_up(Outcome { version, changed: true, index: version }, deadline).await;
    }

    /// Returns the record for a dropped table, if the table can still be restored.
    pub fn dropped_table(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<DroppedTable>, RequestError>> {
        Box::pin(async move {
            let read = self.read_boxed(DROPPED_TABLES, DroppedTable::key(table), None, deadline).await?;
            read.value.map(|value| DroppedTable::decode(read.time, &value)).transpose()
        })
    }

    /// The record that would be kept if the table were dropped now.
    pub fn record_of(&self, table: TableId) -> DroppedTable {
        DroppedTable::of(&self.schema(), table, self.peer.options.dropped_kept_for)
    }

    /// Enables or disables draining. A draining peer does not act as a leader. The setting persists
    /// across restarts.
    pub fn drain(&self, on: bool) {
        self.peer.gossip.drain(on);
    }

    /// Whether this peer is draining.
    pub fn is_draining(&self) -> bool {
        self.peer.gossip.is_draining()
    }
}

/// Why a schema was not applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutSchemaError {
    /// The text is not a valid schema. Nothing changed.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// The catalog was not changed, or the outcome is unknown.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
}

/// Why an atlas was not accepted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutAtlasError {
    /// The atlas is invalid. Nothing changed.
    #[error(transparent)]
    Atlas(#[from] AtlasError),
    /// The atlas does not have the expected version. Nothing changed.
    #[error("the atlas is at version {current}, not {expected}")]
    Stale {
        /// The current version.
        current: u64,
        /// The expected version.
        expected: u64,
    },
    /// The peers cannot serve this atlas. Nothing changed.
    #[error("{detail}")]
    Unsupported {
        /// The reason, and what to do.
        detail: String,
    },
    /// The catalog was not changed, or the outcome is unknown.
    #[error(transparent)]
    Catalog(CatalogError),
}

impl From<CatalogError> for PutAtlasError {
    fn from(error: CatalogError) -> PutAtlasError {
        match error {
            CatalogError::Refused(Refusal::Stale { current, expected, .. }) => {
                PutAtlasError::Stale { current, expected }
            }
            other => PutAtlasError::Catalog(other),
        }
    }
}
