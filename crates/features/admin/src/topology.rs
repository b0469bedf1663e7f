//! Topology discovery (`GET /flock`): the leaders of the catalog and of all cohorts, for clients
//! that send each request to the right peer.

use http::StatusCode;
use http::header::{CACHE_CONTROL, ETAG, HeaderValue};
use serde::{Deserialize, Serialize};
use skein_api::status::{CatalogStatus, CellStatus};
use skein_model::access::{Principal, TableRef};
use skein_model::{CellId, HostId, Schema, TableId, TxClock};
use skein_server::View;
use skein_server::http::conditions::Conditions;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{empty, text_value, whole};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// How long this peer waits for the leaders of other cohorts before falling back to their last
/// known state.
const PATIENCE: Duration = Duration::from_millis(500);
/// The maximum age of cached leader responses. Requests are frequent, and leaders seldom change.
const AGE_MAX: Duration = Duration::from_millis(500);

/// One peer's view of where the cell's rows and catalog are located.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TopologyBody {
    /// The cell ID.
    pub cell: CellId,
    /// The atlas version, or 0 if there is no atlas.
    pub atlas_version: u64,
    /// The Raft group that stores the catalog.
    pub catalog: CatalogStatus,
    /// The cohorts in atlas order. A row's cohort index is its hash modulo the number of cohorts.
    pub cohorts: Vec<Led>,
    /// The peers' HTTP addresses. Peers that have not advertised an address are omitted.
    pub peers: Vec<Reach>,
    /// Table IDs by name, for the tables on which the user has any permission. Clients need the
    /// table ID to compute a row's hash.
    pub tables: BTreeMap<String, TableId>,
}

/// A cohort's leader and members.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Led {
    /// The cohort's index in the atlas.
    pub index: usize,
    /// The cohort's leader, if known.
    pub leader: Option<HostId>,
    /// The Raft term, or 0 if unknown.
    pub term: u64,
    /// The hosts that store the cohort's rows.
    pub hosts: BTreeSet<HostId>,
}

/// A peer and its address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reach {
    /// The peer's host ID.
    pub host: HostId,
    /// The peer's HTTP address.
    pub http_addr: String,
}

impl TopologyBody {
    fn new(status: CellStatus, schema: &Schema, user: &Principal) -> TopologyBody {
        let cohorts = status.cohorts.into_iter().map(|cohort| Led {
            index: cohort.index,
            leader: cohort.leader,
            term: cohort.term,
            hosts: cohort.origin,
        });
        let peers = status
            .peers
            .into_iter()
            .filter_map(|peer| Some(Reach { host: peer.host, http_addr: peer.http_addr? }));
        TopologyBody {
            cell: status.cell,
            atlas_version: status.atlas_version,
            catalog: status.catalog,
            cohorts: cohorts.collect(),
            peers: peers.collect(),
            tables: schema
                .tables()
                .filter(|(_, table)| user.knows(TableRef::Table(table.id)))
                .map(|(name, table)| (name.to_owned(), table.id))
                .collect(),
        }
    }

    /// A hash of everything but the catalog's commit index and version, which change with every
    /// commit.
    fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let members = self.catalog.members.iter().map(|m| (&m.host, m.votes, &m.peer_addr, &m.http_addr));
        (&self.cell, self.atlas_version, self.catalog.term, &self.catalog.leader).hash(&mut hasher);
        members.collect::<Vec<_>>().hash(&mut hasher);
        (&self.cohorts, &self.peers, &self.tables).hash(&mut hasher);
        hasher.finish()
    }
}

/// Handles `GET /flock`.
pub(crate) async fn topology(view: &View<'_>, headers: &RequestHeaders<'_>) -> HttpResult {
    let conditions = Conditions::parse(headers)?;
    let status = view.cell()?.monitor().status_lately(Instant::now() + PATIENCE, AGE_MAX).await;
    let body = TopologyBody::new(status, &view.schema(), view.user());
    let digest = body.digest();
    let known = conditions.if_none_match.is_some_and(|tags| tags.contain(TxClock(digest)));
    let mut response = if known {
        empty(StatusCode::NOT_MODIFIED)
    } else {
        // Serialising strings, numbers and lists to JSON cannot fail.
        let bytes = serde_json::to_vec(&body).map_err(|error| {
            Problem::new(Kind::Internal, format!("cannot serialise the topology: {error}"))
        })?;
        whole("application/json", bytes)
    };
    // The ETag is weak, because two responses with the same tag may differ in the commit index.
    response.headers_mut().insert(ETAG, text_value(&format!("W/\"0x{digest:X}\"")));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_api::status::CatalogMember;

    fn body() -> TopologyBody {
        let member = CatalogMember {
            host: HostId(1),
            votes: Some(true),
            peer_addr: None,
            http_addr: Some("a:1".into()),
        };
        TopologyBody {
            cell: CellId(12),
            atlas_version: 3,
            catalog: CatalogStatus {
                cell_version: None,
                finalizing: None,
                voters_changing: false,
                version: 9,
                schema_version: 1,
                term: 2,
                commit_index: Some(9),
                leader: Some(HostId(1)),
                members: vec![member],
            },
            cohorts: vec![Led { index: 0, leader: None, term: 4, hosts: BTreeSet::from([HostId(1)]) }],
            peers: vec![Reach { host: HostId(1), http_addr: "a:1".into() }],
            tables: BTreeMap::new(),
        }
    }

    #[test]
    fn the_tag_changes_with_leaders_members_and_addresses_and_not_with_every_commit() {
        let tag = body().digest();
        let mut later = body();
        later.catalog.commit_index = Some(10);
        later.catalog.version = 10;
        assert_eq!(later.digest(), tag);
        let changes: [fn(&mut TopologyBody); 7] = [
            |b| b.atlas_version += 1,
            |b| b.catalog.term += 1,
            |b| b.catalog.leader = None,
            |b| b.catalog.members.clear(),
            |b| b.cohorts[0].leader = Some(HostId(1)),
            |b| b.peers[0].http_addr = "b:1".into(),
            |b| b.tables = BTreeMap::from([("fruit".into(), TableId(7))]),
        ];
        for change in changes {
            let mut changed = body();
            change(&mut changed);
            assert_ne!(changed.digest(), tag, "{changed:?}");
        }
    }
}
