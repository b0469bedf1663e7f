//! Peer certificate keys and their revocation. When a host is forgotten, its keys are barred,
//! because its disk may have been compromised.

use serde::{Deserialize, Serialize};
use skein_model::{HostId, PeerKey};
use std::collections::{BTreeMap, BTreeSet};

/// The active and barred certificate keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKeys {
    hosts: BTreeMap<HostId, HostKeys>,
    /// Keys of forgotten hosts that other hosts still use. Each is barred once no host uses it.
    lost: BTreeSet<PeerKey>,
    barred: BTreeSet<PeerKey>,
    /// The hosts whose keys have been barred. These hosts may rejoin with new keys.
    forgotten: BTreeSet<HostId>,
    /// The host IDs that all peers reject, regardless of key.
    revoked: BTreeSet<HostId>,
}

/// The keys that a host has presented.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HostKeys {
    all: BTreeSet<PeerKey>,
    latest: PeerKey,
}

impl PeerKeys {
    /// Whether `key` is the host's latest key.
    pub fn has(&self, host: HostId, key: PeerKey) -> bool {
        self.hosts.get(&host).is_some_and(|keys| keys.latest == key)
    }

    /// Whether the key belonged to a host that was forgotten.
    pub fn is_barred(&self, key: PeerKey) -> bool {
        self.barred.contains(&key)
    }

    /// Whether a peer is denied access because of its host ID or, with TLS, its key.
    pub fn rejects(&self, host: HostId, key: Option<PeerKey>) -> bool {
        self.is_revoked(host) || key.is_some_and(|key| self.is_barred(key))
    }

    /// Whether the host ID is revoked.
    pub fn is_revoked(&self, host: HostId) -> bool {
        self.revoked.contains(&host)
    }

    /// Whether the host has ever been forgotten. It may have rejoined since.
    pub fn was_forgotten(&self, host: HostId) -> bool {
        self.forgotten.contains(&host)
    }

    /// All revoked host IDs and all barred keys.
    pub fn revocations(&self) -> (&BTreeSet<HostId>, &BTreeSet<PeerKey>) {
        (&self.revoked, &self.barred)
    }

    /// Whether the host may have a certificate whose key the cell has never seen.
    pub(crate) fn is_unseen(&self, host: HostId) -> bool {
        !self.hosts.is_empty() && !self.hosts.contains_key(&host) && !self.forgotten.contains(&host)
    }

    pub(crate) fn revoke(&mut self, host: HostId) {
        self.revoked.insert(host);
    }

    pub(crate) fn add(&mut self, host: HostId, key: PeerKey) {
        let keys = self.hosts.entry(host).or_insert(HostKeys { all: BTreeSet::new(), latest: key });
        keys.all.insert(key);
        keys.latest = key;
        self.bar_lost();
    }

    /// Bars all keys of a host, as soon as no other host uses them.
    pub(crate) fn bar(&mut self, host: HostId) {
        self.forgotten.insert(host);
        self.lost.extend(self.hosts.remove(&host).map(|keys| keys.all).unwrap_or_default());
        self.bar_lost();
    }

    fn bar_lost(&mut self) {
        let PeerKeys { hosts, lost, barred, .. } = self;
        let used: BTreeSet<PeerKey> = hosts.values().map(|keys| keys.latest).collect();
        barred.extend(lost.difference(&used));
        lost.retain(|key| used.contains(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_key_is_barred_once_no_other_host_uses_it() {
        let (shared, own, next) = (PeerKey([1; 16]), PeerKey([2; 16]), PeerKey([3; 16]));
        let mut keys = PeerKeys::default();
        for host in 1..=3 {
            keys.add(HostId(host), shared);
        }
        keys.add(HostId(2), own);
        keys.bar(HostId(2));
        assert!(keys.is_barred(own) && !keys.is_barred(shared));
        keys.add(HostId(1), next);
        assert!(!keys.is_barred(shared), "host 3 still uses it");
        keys.add(HostId(3), next);
        assert!(keys.is_barred(shared) && !keys.is_barred(next));
    }
}
