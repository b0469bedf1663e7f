//! The topology of the cell: its peers, and the leader of each cohort. It is only a hint about
//! where to send requests first, and correctness does not depend on it.

use crate::socket::Address;
use serde::{Deserialize, Serialize};
use skein_model::{CellId, HostId, TableId, row_hash};
use std::collections::BTreeMap;

/// The maximum number of peers accepted from a response or a topology file.
const PEERS_MAX: usize = 16 << 10;
/// The maximum number of cohorts accepted from a response or a topology file.
const COHORTS_MAX: usize = 64 << 10;
/// The maximum number of named tables accepted from a response or a topology file.
const TABLES_MAX: usize = 64 << 10;
/// The maximum number of replicas per cohort. Any beyond this limit are ignored.
const HOSTS_MAX: usize = 64;

/// The topology of the cell, as one of its peers reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// The cell's ID.
    pub cell: CellId,
    /// The atlas version, or 0 if there is no atlas.
    pub atlas_version: u64,
    /// The cohorts in atlas order. The length is a power of two.
    pub cohorts: Vec<Cohort>,
    /// The HTTP addresses of the peers, as `host:port`.
    pub peers: BTreeMap<HostId, String>,
    /// The named tables in the schema.
    #[serde(default)]
    pub tables: BTreeMap<String, TableId>,
}

/// The peers that serve one slice of the rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cohort {
    /// The leader, if known.
    pub leader: Option<HostId>,
    /// The hosts that hold the rows.
    pub hosts: Vec<HostId>,
}

/// Why a response or a topology file is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TopologyError {
    #[error("it is not a valid JSON topology: {0}")]
    Json(String),
    #[error("the number of cohorts is {0}, which is not a power of two")]
    Cohorts(usize),
    #[error("it lists {0} {1}, which exceeds the client's limit")]
    TooMany(usize, &'static str),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopologyBody {
    cell: CellId,
    atlas_version: u64,
    cohorts: Vec<Cohort>,
    peers: Vec<Reach>,
    /// The table IDs, keyed by name.
    #[serde(default)]
    tables: BTreeMap<String, TableId>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reach {
    host: HostId,
    http_addr: String,
}

impl Topology {
    /// Parses the response to `GET /flock`. Peers with an invalid address are omitted.
    pub(crate) fn parse(json: &[u8]) -> Result<Topology, TopologyError> {
        let TopologyBody { cell, atlas_version, mut cohorts, peers, tables } =
            serde_json::from_slice(json).map_err(|why| TopologyError::Json(why.to_string()))?;
        cohorts.iter_mut().for_each(|cohort| cohort.hosts.truncate(HOSTS_MAX));
        if cohorts.is_empty() {
            // There is no atlas yet.
            cohorts.push(Cohort { leader: None, hosts: Vec::new() });
        }
        let peers = peers
            .iter()
            .filter_map(|peer| Some((peer.host, Address::parse(&peer.http_addr)?.host_port)))
            .collect();
        Topology { cell, atlas_version, cohorts, peers, tables }.check()
    }

    /// Validates an untrusted topology.
    pub(crate) fn check(self) -> Result<Topology, TopologyError> {
        let cohorts = self.cohorts.len();
        if COHORTS_MAX < cohorts {
            return Err(TopologyError::TooMany(cohorts, "cohorts"));
        }
        if !cohorts.is_power_of_two() {
            return Err(TopologyError::Cohorts(cohorts));
        }
        if PEERS_MAX < self.peers.len() {
            return Err(TopologyError::TooMany(self.peers.len(), "peers"));
        }
        if TABLES_MAX < self.tables.len() {
            return Err(TopologyError::TooMany(self.tables.len(), "tables"));
        }
        Ok(self)
    }

    /// Returns the row's cohort number. Without a table ID the row cannot be hashed, which matters
    /// only if there is more than one cohort.
    pub(crate) fn cohort_of(&self, table: Option<TableId>, key: &[u8]) -> Option<u32> {
        match table {
            _ if self.cohorts.len() == 1 => Some(0),
            Some(table) => Some(row_hash(table, key) & self.mask()),
            None => None,
        }
    }

    /// The number of the cohort that owns all rows of the slice, if there is one.
    pub(crate) fn cohort_of_slice(&self, slice: u32, nslices: u32) -> Option<u32> {
        (self.cohorts.len() <= nslices as usize).then_some(slice & self.mask())
    }

    fn mask(&self) -> u32 {
        // `check` ensures that the number of cohorts is small and a power of two.
        (self.cohorts.len() as u32).wrapping_sub(1)
    }

    /// The address of a cohort's leader, if known.
    pub(crate) fn leader(&self, cohort: u32) -> Option<&str> {
        let leader = self.cohorts.get(cohort as usize)?.leader?;
        self.peers.get(&leader).map(String::as_str)
    }

    /// The addresses to try for a cohort, in order: the leader, the cohort's other hosts, then all
    /// other peers. `turn` rotates the last group to spread the load.
    pub(crate) fn order(&self, cohort: Option<u32>, turn: usize) -> Vec<&str> {
        let mut order: Vec<&str> = Vec::new();
        let seat = cohort.and_then(|number| self.cohorts.get(number as usize));
        if let Some(seat) = seat {
            let rest = seat.hosts.iter().filter(|host| Some(**host) != seat.leader);
            order.extend(
                seat.leader.iter().chain(rest).filter_map(|host| self.peers.get(host)).map(String::as_str),
            );
        }
        let named = order.len();
        let near = |host: &HostId| seat.is_some_and(|s| s.leader == Some(*host) || s.hosts.contains(host));
        order.extend(self.peers.iter().filter(|(host, _)| !near(host)).map(|(_, address)| address.as_str()));
        let others = order.len() - named;
        if 0 < others {
            order[named..].rotate_left(turn % others);
        }
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology_json(cohorts: &str, peers: &str) -> String {
        format!(r#"{{"cell":"0xC","atlasVersion":3,"catalog":{{}},"cohorts":{cohorts},"peers":{peers}}}"#)
    }

    fn three() -> Topology {
        let cohorts = r#"[{"index":0,"leader":"0x2","term":1,"hosts":["0x1","0x2","0x3"]},
                          {"index":1,"leader":null,"term":0,"hosts":["0x3"]}]"#;
        let peers = r#"[{"host":"0x1","httpAddr":"a:1"},{"host":"0x2","httpAddr":"b:1"},
                        {"host":"0x3","httpAddr":"c:1"},{"host":"0x4","httpAddr":"d:1"},
                        {"host":"0x5","httpAddr":"no address"}]"#;
        Topology::parse(topology_json(cohorts, peers).as_bytes()).unwrap()
    }

    #[test]
    fn the_leader_is_asked_first_then_the_other_hosts_then_the_rest() {
        let topology = three();
        assert_eq!(topology.order(Some(0), 0), ["b:1", "a:1", "c:1", "d:1"]);
        assert_eq!(topology.order(Some(1), 0), ["c:1", "a:1", "b:1", "d:1"]);
        assert_eq!(topology.order(Some(1), 1), ["c:1", "b:1", "d:1", "a:1"]);
        assert_eq!(topology.order(None, 2), ["c:1", "d:1", "a:1", "b:1"]);
    }

    #[test]
    fn a_row_and_a_slice_find_their_cohort() {
        let topology = three();
        assert_eq!(topology.cohort_of(Some(TableId(1)), b"apple"), Some(1));
        assert_eq!(topology.cohort_of(Some(TableId(1)), b"banana"), Some(0));
        assert_eq!(topology.cohort_of(None, b"banana"), None);
        assert_eq!(topology.cohort_of_slice(3, 4), Some(1));
        assert_eq!(topology.cohort_of_slice(0, 1), None, "a whole table belongs to both");
    }

    #[test]
    fn lies_that_cannot_be_a_topology_are_not_believed() {
        let parse = |cohorts: &str, peers: &str| Topology::parse(topology_json(cohorts, peers).as_bytes());
        let led = r#"{"leader":null,"hosts":[]}"#;
        assert_eq!(
            parse("[]", "[]").unwrap().order(Some(0), 0),
            Vec::<&str>::new(),
            "before the first atlas"
        );
        assert_eq!(parse(&format!("[{led},{led},{led}]"), "[]"), Err(TopologyError::Cohorts(3)));
        assert!(matches!(
            parse(&format!("[{led}]"), r#"[{"host":"x","httpAddr":"a:1"}]"#),
            Err(TopologyError::Json(_))
        ));
        assert!(matches!(Topology::parse(b"[]"), Err(TopologyError::Json(_))));
        let many = vec![led; COHORTS_MAX * 2].join(",");
        assert_eq!(
            parse(&format!("[{many}]"), "[]"),
            Err(TopologyError::TooMany(COHORTS_MAX * 2, "cohorts"))
        );
    }

    #[test]
    fn a_leader_without_an_address_is_passed_over() {
        let cohorts = r#"[{"leader":"0x9","hosts":["0x9","0x1"]}]"#;
        let topology =
            Topology::parse(topology_json(cohorts, r#"[{"host":"0x1","httpAddr":"a:1"}]"#).as_bytes())
                .unwrap();
        assert_eq!(topology.order(Some(0), 7), ["a:1"]);
    }
}
