//! Leader balancing: chooses the preferred leader of each cohort, so that all hosts lead about the
//! same number of cohorts. Every peer computes the same result from the atlas.

use skein_model::{Atlas, Cohort, HostId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The preferred leader of each cohort, in atlas order. `None` if no host is suitable.
///
/// Hosts in `unfit` lead no cohorts, and hosts in `last` lead only cohorts that no other host can
/// lead. Leadership is spread over the remaining hosts as evenly as the atlas allows. If all
/// cohorts have the same hosts, the numbers of cohorts that those hosts lead differ by at most one.
/// In the general case, no chain of leadership transfers can further narrow the gap between the
/// most and the least loaded host. While a cohort is moving, hosts in both its origin and its
/// target are preferred, followed by the other origin hosts. Hosts that are only in the target do
/// not vote until the end of the move.
///
/// Each cohort in turn is assigned its least loaded host, with ties broken by the smaller ID.
/// Chains of leadership transfers then remove the remaining imbalance, as in Harvey et al.,
/// "Semi-matchings for bipartite graphs and load balancing" (2003).
pub fn preferred_leaders(
    atlas: &Atlas,
    unfit: &BTreeSet<HostId>,
    last: &BTreeSet<HostId>,
) -> Vec<Option<HostId>> {
    let fit = |host: &HostId| !unfit.contains(host);
    let of = |cohort| match candidates(cohort, |host| fit(host) && !last.contains(host)) {
        hosts if hosts.is_empty() => candidates(cohort, fit),
        hosts => hosts,
    };
    let candidates: Vec<Vec<HostId>> = atlas.cohorts.iter().map(of).collect();
    let mut chosen = Chosen::default();
    for hosts in &candidates {
        let least = hosts.iter().copied().min_by_key(|host| (chosen.load(*host), *host));
        chosen.give(least);
    }
    // Each chain of transfers lowers the sum of the squared loads, so the loop terminates quickly.
    // The iteration limit only guards against a bug.
    for _ in 0..candidates.len() * candidates.len() {
        if !chosen.even_out(&candidates) {
            break;
        }
    }
    chosen.leaders
}

fn candidates(cohort: &Cohort, fit: impl Fn(&HostId) -> bool) -> Vec<HostId> {
    let stay: Vec<HostId> = cohort.origin().intersection(cohort.target()).copied().filter(&fit).collect();
    if stay.is_empty() { cohort.origin().iter().copied().filter(&fit).collect() } else { stay }
}

#[derive(Default)]
struct Chosen {
    leaders: Vec<Option<HostId>>,
    loads: BTreeMap<HostId, usize>,
}

impl Chosen {
    fn load(&self, host: HostId) -> usize {
        self.loads.get(&host).copied().unwrap_or(0)
    }

    fn give(&mut self, host: Option<HostId>) {
        self.leaders.push(host);
        if let Some(host) = host {
            *self.loads.entry(host).or_default() += 1;
        }
    }

    /// Finds and applies a chain of leadership transfers from one host to another that leads at
    /// least two fewer cohorts. Returns whether such a chain existed.
    fn even_out(&mut self, candidates: &[Vec<HostId>]) -> bool {
        let mut led: BTreeMap<HostId, Vec<usize>> = BTreeMap::new();
        for (position, leader) in self.leaders.iter().enumerate() {
            if let Some(leader) = leader {
                led.entry(*leader).or_default().push(position);
            }
        }
        let mut by_load: Vec<HostId> = led.keys().copied().collect();
        by_load.sort_by_key(|host| (std::cmp::Reverse(self.load(*host)), *host));
        by_load.into_iter().any(|from| self.hand_on_from(from, &led, candidates))
    }

    fn hand_on_from(
        &mut self,
        from: HostId,
        led: &BTreeMap<HostId, Vec<usize>>,
        candidates: &[Vec<HostId>],
    ) -> bool {
        // Maps each host visited by the search to the cohort that it would take over and that
        // cohort's current leader.
        let mut reached: BTreeMap<HostId, (usize, HostId)> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(host) = queue.pop_front() {
            if self.load(host) + 2 <= self.load(from) {
                let mut at = host;
                while let Some((position, source)) = reached.get(&at).copied().filter(|_| at != from) {
                    self.leaders[position] = Some(at);
                    at = source;
                }
                *self.loads.entry(host).or_default() += 1;
                if let Some(load) = self.loads.get_mut(&from) {
                    *load -= 1;
                }
                return true;
            }
            for position in led.get(&host).into_iter().flatten() {
                for next in &candidates[*position] {
                    if *next != from && !reached.contains_key(next) {
                        reached.insert(*next, (*position, host));
                        queue.push_back(*next);
                    }
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests;
