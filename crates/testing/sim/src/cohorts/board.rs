//! A fake catalog that never fails: one map that all peers share.

use skein_model::{Atlas, Cohort, HostId, StoreId};
use skein_raft::ReplicaAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The catalog. Changes are visible to all peers immediately.
pub struct Board {
    atlas: Arc<Atlas>,
    stores: BTreeMap<HostId, StoreId>,
    /// The initial members of each cohort.
    founders: Vec<BTreeSet<ReplicaAddr>>,
    /// Cohorts that have had a leader.
    opened: BTreeSet<usize>,
    /// The committed members of each cohort, as last reported by its leader.
    members: BTreeMap<usize, BTreeSet<ReplicaAddr>>,
}

impl Default for Board {
    fn default() -> Board {
        Board {
            atlas: Arc::new(Atlas::empty()),
            stores: BTreeMap::new(),
            founders: Vec::new(),
            opened: BTreeSet::new(),
            members: BTreeMap::new(),
        }
    }
}

impl Board {
    /// Registers the directory of a host.
    pub fn join(&mut self, host: HostId, store: StoreId) -> Result<(), String> {
        match self.stores.entry(host).or_insert(store) {
            known if *known == store => Ok(()),
            known => {
                Err(format!("{host} is known with store {known}, not {store}: it has to be forgotten first"))
            }
        }
    }

    /// Accepts the next directory that claims to be this host.
    pub fn forget(&mut self, host: HostId) {
        self.stores.remove(&host);
    }

    /// Whether this is the registered directory of the host.
    pub fn admits(&self, host: HostId, store: StoreId) -> bool {
        self.stores.get(&host) == Some(&store)
    }

    /// The current atlas.
    pub fn atlas(&self) -> Arc<Atlas> {
        self.atlas.clone()
    }

    /// Submits an atlas with these hosts.
    pub fn put(&mut self, cohorts: &[BTreeSet<HostId>]) -> Result<(), String> {
        let all_known = cohorts.iter().flatten().all(|host| self.stores.contains_key(host));
        if !all_known {
            return Err("not all hosts have joined".into());
        }
        let wanted: Vec<Cohort> =
            cohorts.iter().map(|hosts| Cohort::Settled { hosts: hosts.clone() }).collect();
        if self.atlas.is_empty() {
            self.founders = cohorts.iter().map(|hosts| self.replicas(hosts)).collect();
        }
        if let Some(next) = self.atlas.next(&wanted) {
            self.atlas = Arc::new(next);
        }
        Ok(())
    }

    fn replicas(&self, hosts: &BTreeSet<HostId>) -> BTreeSet<ReplicaAddr> {
        let replica = |host: &HostId| Some(ReplicaAddr { store: *self.stores.get(host)?, host: *host });
        hosts.iter().filter_map(replica).collect()
    }

    /// The target members of a cohort, or `None` until all of them have joined.
    pub fn wanted(&self, cohort: usize) -> Option<BTreeSet<ReplicaAddr>> {
        let hosts = match self.atlas.cohorts.get(cohort)? {
            Cohort::Moving { target, .. } => target,
            // A cohort in the settled or issuing state keeps its current hosts.
            other => other.origin(),
        };
        let replicas = self.replicas(hosts);
        (replicas.len() == hosts.len() && !replicas.is_empty()).then_some(replicas)
    }

    /// The initial members of a cohort that has not started yet.
    pub fn founders(&self, cohort: usize) -> Option<BTreeSet<ReplicaAddr>> {
        self.founders.get(cohort).filter(|_| !self.opened.contains(&cohort)).cloned()
    }

    /// Whether the replica is an initial member of the cohort, even if the cohort has already
    /// started.
    pub fn is_founder(&self, cohort: usize, replica: ReplicaAddr) -> bool {
        self.founders.get(cohort).is_some_and(|founders| founders.contains(&replica))
    }

    /// Records that the cohort has a leader.
    pub fn opened(&mut self, cohort: usize) {
        self.opened.insert(cohort);
    }

    /// Records the committed membership reported by a cohort's leader.
    pub fn has_members(&mut self, cohort: usize, members: BTreeSet<ReplicaAddr>) {
        let hosts: BTreeSet<HostId> = members.iter().map(|replica| replica.host).collect();
        self.members.insert(cohort, members);
        if let Some(Cohort::Moving { target, .. } | Cohort::Returning { hosts: target, .. }) =
            self.atlas.cohorts.get(cohort)
            && *target == hosts
        {
            self.change(cohort, Cohort::Settled { hosts });
        }
    }

    /// Records that the cohort's leader has seen the new target, which starts the move.
    pub fn seen(&mut self, cohort: usize) {
        if let Some(Cohort::Issuing { origin, target }) = self.atlas.cohorts.get(cohort).cloned() {
            self.change(cohort, Cohort::Moving { origin, target });
        }
    }

    fn change(&mut self, cohort: usize, to: Cohort) {
        let mut atlas = Atlas::clone(&self.atlas);
        atlas.version += 1;
        atlas.cohorts[cohort] = to;
        self.atlas = Arc::new(atlas);
    }

    /// Whether a replica is definitely no longer needed.
    pub fn is_spare(&self, cohort: usize, replica: ReplicaAddr) -> bool {
        let settled = self
            .atlas
            .cohorts
            .get(cohort)
            .is_some_and(|c| c.is_settled() && !c.origin().contains(&replica.host));
        settled && self.members.get(&cohort).is_some_and(|members| !members.contains(&replica))
    }
}
