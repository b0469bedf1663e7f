//! A Raft group's configuration: its voters and learners, and quorums under joint consensus.
//!
//! Voters change through a joint configuration (Ongaro, "Consensus: Bridging Theory and Practice",
//! 2014, 4.3): while there are two sets of voters, a majority of each must agree. A member that is
//! in neither set is a learner.

use super::types::LogId;
use crate::peers::ReplicaAddr;
use std::collections::{BTreeMap, BTreeSet};

/// The members of a group, by replica ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Membership {
    /// The sets of voters: none before the bootstrap, two during a change.
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, ReplicaAddr>,
}

/// A membership, and the entry that holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct StoredMembership {
    pub(crate) at: Option<LogId>,
    pub(crate) membership: Membership,
}

/// One step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// These replicas become learners.
    Learn(BTreeMap<u64, ReplicaAddr>),
    /// These members become the voters. A member that loses its vote leaves the group.
    Vote(BTreeSet<u64>),
    /// These learners leave the group.
    Leave(BTreeSet<u64>),
}

impl Membership {
    /// Returns `None` if a voter is not a member.
    pub(crate) fn new(configs: Vec<BTreeSet<u64>>, nodes: BTreeMap<u64, ReplicaAddr>) -> Option<Membership> {
        let known = configs.iter().flatten().all(|voter| nodes.contains_key(voter));
        known.then_some(Membership { configs, nodes })
    }

    /// A membership in which all nodes vote.
    pub(crate) fn of(nodes: BTreeMap<u64, ReplicaAddr>) -> Membership {
        Membership { configs: vec![nodes.keys().copied().collect()], nodes }
    }

    pub(crate) fn configs(&self) -> &[BTreeSet<u64>] {
        &self.configs
    }

    /// All members and their addresses.
    pub(crate) fn nodes(&self) -> &BTreeMap<u64, ReplicaAddr> {
        &self.nodes
    }

    pub(crate) fn get(&self, node: u64) -> Option<ReplicaAddr> {
        self.nodes.get(&node).copied()
    }

    /// The distinct voters across all voter sets.
    pub(crate) fn voters(&self) -> impl Iterator<Item = u64> + '_ {
        self.nodes.keys().copied().filter(|node| self.is_voter(*node))
    }

    pub(crate) fn is_voter(&self, node: u64) -> bool {
        self.configs.iter().any(|config| config.contains(&node))
    }

    /// Whether the voters are changing.
    pub(crate) fn is_joint(&self) -> bool {
        1 < self.configs.len()
    }

    /// Whether `node` is the only voter.
    pub(crate) fn is_alone(&self, node: u64) -> bool {
        !self.configs.is_empty() && self.configs.iter().flatten().all(|voter| *voter == node)
    }

    /// Whether a majority of each set agrees.
    pub(crate) fn is_quorum(&self, agrees: impl Fn(u64) -> bool) -> bool {
        let majority =
            |config: &BTreeSet<u64>| config.len() < 2 * config.iter().filter(|voter| agrees(**voter)).count();
        !self.configs.is_empty() && self.configs.iter().all(majority)
    }

    /// The greatest value that a majority of each set has reached; 0 if there are no voters.
    pub(crate) fn reached(&self, by: impl Fn(u64) -> u64) -> u64 {
        let majority = |config: &BTreeSet<u64>| {
            let mut numbers: Vec<u64> = config.iter().map(|voter| by(*voter)).collect();
            numbers.sort_unstable();
            numbers.get(numbers.len().saturating_sub(1) / 2).copied().unwrap_or(0)
        };
        self.configs.iter().map(majority).min().unwrap_or(0)
    }

    /// The membership after applying `change`, or `None` if the change is invalid or has no effect.
    pub(crate) fn after(&self, change: &Change) -> Option<Membership> {
        let [voters] = &self.configs[..] else { return None };
        let mut next = self.clone();
        match change {
            Change::Learn(nodes) => {
                for (node, replica) in nodes {
                    next.nodes.entry(*node).or_insert(*replica);
                }
            }
            Change::Vote(wanted) => {
                if wanted.is_empty() || !wanted.iter().all(|node| self.nodes.contains_key(node)) {
                    return None;
                }
                if wanted != voters {
                    next.configs.push(wanted.clone());
                }
            }
            Change::Leave(nodes) => {
                next.nodes.retain(|node, _| voters.contains(node) || !nodes.contains(node))
            }
        }
        (next != *self).then_some(next)
    }

    /// The membership after leaving the joint configuration: the new voters and the existing
    /// learners.
    pub(crate) fn settled(&self) -> Membership {
        let Some((last, before)) = self.configs.split_last() else { return self.clone() };
        let leaves = |node: &u64| !last.contains(node) && before.iter().any(|config| config.contains(node));
        let nodes =
            self.nodes.iter().filter(|(node, _)| !leaves(node)).map(|(node, at)| (*node, *at)).collect();
        Membership { configs: vec![last.clone()], nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{HostId, StoreId};

    fn at(node: u64) -> ReplicaAddr {
        ReplicaAddr { store: StoreId(node), host: HostId(node) }
    }

    fn members(nodes: &[u64]) -> Membership {
        Membership::of(nodes.iter().map(|node| (*node, at(*node))).collect())
    }

    #[test]
    fn a_majority_of_each_set_has_to_agree() {
        let three = members(&[1, 2, 3]);
        assert!(three.is_quorum(|node| node != 2) && !three.is_quorum(|node| node == 2));
        assert_eq!(three.reached(|node| node * 10), 20);
        let learning = three.after(&Change::Learn([(4, at(4)), (5, at(5))].into())).unwrap();
        assert_eq!(learning.reached(|node| node * 10), 20, "who learns has no say");
        let joint = learning.after(&Change::Vote([3, 4, 5].into())).unwrap();
        assert!(joint.is_joint() && !joint.is_quorum(|node| 3 <= node) && joint.is_quorum(|node| node != 1));
        assert_eq!(joint.reached(|node| node * 10), 20);
        assert_eq!(members(&[1, 2, 3, 4]).reached(|node| node), 2, "three of four");
        assert_eq!(Membership::default().reached(|_| 7), 0);
        assert!(!Membership::default().is_quorum(|_| true));
    }

    #[test]
    fn who_loses_its_vote_leaves_and_who_only_learns_stays() {
        let joint = members(&[1, 2, 3])
            .after(&Change::Learn([(4, at(4)), (5, at(5))].into()))
            .and_then(|learning| learning.after(&Change::Vote([1, 4].into())))
            .unwrap();
        let settled = joint.settled();
        assert_eq!(settled.nodes().keys().copied().collect::<Vec<_>>(), [1, 4, 5]);
        assert_eq!(settled.voters().collect::<Vec<_>>(), [1, 4]);
        let left = settled.after(&Change::Leave([1, 5].into())).unwrap();
        assert_eq!(left.nodes().keys().copied().collect::<Vec<_>>(), [1, 4], "voters do not just leave");
    }

    #[test]
    fn steps_that_change_nothing_or_make_no_sense_are_none() {
        let three = members(&[1, 2, 3]);
        for change in [
            Change::Vote([1, 2, 3].into()),
            Change::Vote([].into()),
            Change::Vote([1, 9].into()),
            Change::Learn([(1, at(1))].into()),
            Change::Leave([9].into()),
        ] {
            assert_eq!(three.after(&change), None, "{change:?}");
        }
        let joint = three.after(&Change::Vote([1].into())).unwrap();
        assert_eq!(joint.after(&Change::Vote([2].into())), None, "one change at a time");
        assert!(members(&[7]).is_alone(7) && !three.is_alone(1) && !Membership::default().is_alone(1));
    }
}
