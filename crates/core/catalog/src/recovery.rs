//! The changes that a forced recovery (loss-of-quorum recovery) makes to the catalog. These rules
//! are pure.

use crate::command::{Command, RecoveryRecord, Request, Requester};
use crate::file::Saved;
use crate::state::CatalogState;
use serde::{Deserialize, Serialize};
use skein_raft::{MachineError, place_skipping_to};
use std::sync::Arc;

/// The number of log indexes skipped by a forced recovery. Catalog and key versions are log
/// indexes, and versions seen only by lost replicas must not be reused.
const INDEX_GAP: u64 = 1_000_000;

/// An instruction to make one replica the only member of the catalog's group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedCatalog {
    /// The term of the forced membership.
    pub term: u64,
    /// The newest state that any reachable peer has learned.
    pub newest: Arc<CatalogState>,
    /// Whether `newest` is known to be a later version of the replica's own state. This may be
    /// false if the catalog's replicas have diverged.
    pub continues: bool,
    /// The user who ordered the recovery.
    pub by: Requester,
    /// The recovery record for the audit trail and the catalog.
    pub record: RecoveryRecord,
}

impl ForcedCatalog {
    /// Returns the replica's content after recovery. `saved` reflects the replica's entire log. The
    /// new version is higher than any version known to a peer, so every peer adopts it.
    pub(crate) fn apply(self, mut saved: Saved, request_id: u128) -> Result<Saved, MachineError> {
        let ForcedCatalog { newest, continues, by, record, .. } = self;
        let own = &saved.content.state;
        let mut state =
            CatalogState::clone(if continues && own.version < newest.version { &newest } else { own });
        // Cohorts may already use the formats that the discarded history activated.
        state.cell_version = state.cell_version.max(newest.cell_version);
        // Do not reuse group or table IDs allocated in the discarded history, because stores and
        // rows may still exist under those IDs.
        state.next_group = state.next_group.max(newest.next_group);
        if !continues {
            state.table_ids.skip_past(&newest.table_ids);
        }
        // Clients and peers adopt an atlas or schema only if its version is higher than theirs, so
        // advance both versions beyond any known value.
        state.schema_version = state.schema_version.max(newest.schema_version) + 1;
        Arc::make_mut(&mut state.atlas).version = state.atlas.version.max(newest.atlas.version) + 1;
        let index = saved.position.max(newest.version) + INDEX_GAP;
        state.forced_at = index;
        saved.content.state = Arc::new(state);
        let command = Command::Recover(record);
        let request = Request { id: request_id, after: index, again: false, by: Some(by), command };
        saved.content.apply(index, &request).map_err(|refusal| MachineError::Refused(refusal.to_string()))?;
        saved.place = saved.place.map(|place| place_skipping_to(place, index)).transpose()?;
        saved.position = index + 1;
        Ok(saved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::state_of;
    use crate::{Content, Refusal};
    use skein_model::{HostId, StoreId, TableId, TxClock};

    /// Recovers a replica at catalog version 5 while another peer has learned version 9, which
    /// defines a table.
    fn recovered(continues: bool) -> Saved {
        let own = CatalogState { version: 5, ..state_of(&[&[1, 2, 3]]) };
        let mut newest = CatalogState { version: 9, cohorts_wanted: 7, ..own.clone() };
        newest.table_ids.add(TableId(0x1000));
        let forced = ForcedCatalog {
            term: 1,
            newest: Arc::new(newest),
            continues,
            by: Requester { user: "ann".into(), time: TxClock(1) },
            record: RecoveryRecord {
                excluded: [(StoreId(103), HostId(3))].into(),
                description: "why".into(),
            },
        };
        let place = Some(skein_raft::place_after(5, 1, 1));
        forced.apply(Saved { place, position: 6, content: Content::of_state(Arc::new(own)) }, 1).unwrap()
    }

    #[test]
    fn the_recovered_state_supersedes_all_known_ones_and_reuses_no_table_id() {
        for continues in [true, false] {
            let Saved { place, position, content } = recovered(continues);
            assert_eq!((content.state.version, content.state.check()), (9 + INDEX_GAP, Ok(())));
            assert_eq!(skein_raft::position_at(place.unwrap()).unwrap(), position);
            assert_eq!(content.state.cohorts_wanted == 7, continues);
            assert_eq!(content.state.table_ids.unused_from(TableId(0)), Some(TableId(0x1001)));
            assert_eq!(content.audit.records().map(|it| &*it.change).collect::<Vec<_>>(), ["why"]);
        }
    }

    #[test]
    fn a_directory_that_only_the_lost_catalog_knew_is_excluded() {
        let state = recovered(true).content.state;
        assert!(state.excludes(HostId(99), StoreId(199), 12));
        assert!(!state.excludes(HostId(2), StoreId(102), 5), "a member that is behind");
        for version in [0, state.version] {
            assert!(!state.excludes(HostId(99), StoreId(299), version), "a new directory");
        }
    }

    #[test]
    fn an_excluded_host_joins_only_with_a_new_directory() {
        let Saved { position, mut content, .. } = recovered(true);
        assert_eq!(content.state.excluded_hosts(), [HostId(3)].into());
        let mut join = |id, store| {
            let command = Command::Join { host: HostId(3), store };
            content.apply(position, &Request { id, after: position, again: false, by: None, command })
        };
        assert_eq!(join(2, StoreId(103)), Err(Refusal::Excluded { host: HostId(3), store: StoreId(103) }));
        assert!(join(3, StoreId(203)).is_ok());
        assert!(content.state.excluded_hosts().is_empty());
    }
}
