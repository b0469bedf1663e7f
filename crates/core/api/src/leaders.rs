//! Leader balancing: chooses the preferred leader of each cohort, so that all hosts lead about the
//! same number of cohorts. Every peer computes the same result from the atlas.

use skein_model::{Atlas, Cohort, HostId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The preferred leader of each cohort, in the order of the atlas. `None` if no host is suitable.
///
/// Hosts that are `unfit` lead nothing, and those in `last` only what no other host can lead. The
/// others lead as equal numbers of cohorts as the atlas allows. If all cohorts have the same hosts,
/// the numbers differ by one at most. In general, no chain of hand-overs could bring the most and
/// the least loaded host closer together. While a cohort moves, hosts in both origin and target
/// come first, then the other hosts of the origin. Hosts of the target alone do not vote until the
/// end of the move.
///
/// The cohorts choose in turn: each takes the least loaded of its hosts, and the smaller ID on a
/// tie. Then chains of hand-overs even out the rest, as in Harvey et al., "Semi-matchings for
/// bipartite graphs and load balancing" (2003).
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
    // Each chain lowers the sum of the squared loads, so the loop ends soon. The bound guards
    // against a bug.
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

    /// Looks for a chain of hand-overs from one host to another that leads at least two cohorts
    /// fewer, and applies it. Returns whether there was one.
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
        // For each reached host: the cohort that it would take over, and from which host.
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
