//! Replica placement by greedy local search: proposes which peers should hold each cohort, based on
//! the peers' capacities and failure domains.
//!
//! The goals, in order of priority, are to keep a cohort's replicas in separate failure domains
//! where possible, to give each peer its fair share of the data within [`TOLERANCE`], and to move
//! few rows. The first goal is met optimally. The others are approached greedily: each step either
//! replaces one peer in a cohort or swaps peers between two cohorts, whichever helps most. The
//! result may move more rows than the optimum, but the search stops once the balance is good
//! enough.

use crate::HostId;
use std::collections::{BTreeMap, BTreeSet};

/// The permitted deviation of a peer's data size from its fair share, as a fraction of that share.
pub const TOLERANCE: f64 = 0.05;

/// A peer that may hold rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The peer's ID.
    pub host: HostId,
    /// The peer's capacity, which must be non-zero. Any unit works if all peers use the same one.
    pub capacity: u64,
    /// The peer's failure domains from largest to smallest, such as zone and rack. A peer without
    /// failure domains is assumed to fail independently.
    pub domains: Vec<String>,
}

/// The current placement of a cohort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// The peers that hold or will hold the cohort.
    pub hosts: BTreeSet<HostId>,
    /// Size of one replica in bytes.
    pub bytes: u64,
}

/// The reason why no placement can be proposed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpreadError {
    /// The replica count is even. One fewer replica would tolerate the same number of failures.
    #[error("a cohort needs an odd number of replicas, but {replicas} is even")]
    EvenReplicas {
        /// The requested replica count.
        replicas: usize,
    },
    /// There are too few peers to place each replica on a different peer.
    #[error("{replicas} replicas need the same number of peers, but only {peers} are available")]
    TooFewPeers {
        /// The requested replica count.
        replicas: usize,
        /// The number of available peers.
        peers: usize,
    },
    /// An atlas cannot have this number of cohorts.
    #[error("the number of cohorts must be a power of two, but got {cohorts}")]
    Count {
        /// The requested cohort count.
        cohorts: usize,
    },
    /// A peer is listed twice, or has no capacity.
    #[error("peer {0} is listed twice or has no capacity")]
    Site(HostId),
}

/// Proposes a placement for `count` cohorts, and returns a set of `replicas` peers for each cohort.
///
/// `now` lists the current cohorts in the order of the atlas, and is empty before the first atlas.
/// If the number of cohorts changes, a cohort starts from the hosts that have most of its rows.
pub fn spread(
    now: &[Share],
    sites: &[Site],
    replicas: usize,
    count: usize,
) -> Result<Vec<BTreeSet<HostId>>, SpreadError> {
    if replicas.is_multiple_of(2) {
        return Err(SpreadError::EvenReplicas { replicas });
    }
    if sites.len() < replicas {
        return Err(SpreadError::TooFewPeers { replicas, peers: sites.len() });
    }
    if !count.is_power_of_two() {
        return Err(SpreadError::Count { cohorts: count });
    }
    let mut order: BTreeMap<HostId, &Site> = BTreeMap::new();
    for site in sites {
        if site.capacity == 0 || order.insert(site.host, site).is_some() {
            return Err(SpreadError::Site(site.host));
        }
    }
    let sites: Vec<&Site> = order.into_values().collect();
    let mut plan = Plan::new(resized(now, count), &sites, replicas);
    plan.fill(replicas);
    plan.separate();
    plan.balance();
    let hosts = |cohort: &Cohort| cohort.on.iter().map(|at| sites[*at].host).collect();
    Ok(plan.cohorts.iter().map(hosts).collect())
}

/// Splits or merges the current cohorts into `count` cohorts. Each new cohort is assigned the hosts
/// that already have most of its rows.
pub fn resized(now: &[Share], count: usize) -> Vec<Share> {
    let Some(pieces) = count.checked_div(now.len()) else {
        return vec![Share { hosts: BTreeSet::new(), bytes: 0 }; count];
    };
    let one = |at: usize| {
        if 0 < pieces {
            let whole = &now[at % now.len()];
            return Share { hosts: whole.hosts.clone(), bytes: whole.bytes / pieces as u64 };
        }
        let merged = || now.iter().skip(at).step_by(count);
        let largest = merged().max_by_key(|share| share.bytes);
        let hosts = largest.map(|share| share.hosts.clone()).unwrap_or_default();
        Share { hosts, bytes: merged().map(|share| share.bytes).sum() }
    };
    (0..count).map(one).collect()
}

/// The number of replica pairs that share a failure domain, at each domain level. The level with
/// the largest domains comes first, because it matters most.
type Together = Vec<u32>;

struct Cohort {
    /// Indices of the sites that currently hold the cohort.
    before: BTreeSet<usize>,
    /// Indices of the sites that should hold the cohort.
    on: BTreeSet<usize>,
    bytes: f64,
}

struct Plan<'a> {
    sites: &'a [&'a Site],
    /// The number of failure domain levels.
    kinds: usize,
    cohorts: Vec<Cohort>,
    /// The total size of all cohorts in bytes, counting one replica each.
    total: f64,
    /// Bytes on each site.
    load: Vec<f64>,
    /// The fair share of each site in bytes.
    fair: Vec<f64>,
    /// The smallest number of shared domains that any placement can reach.
    least: Together,
}

/// Replaces one peer in a cohort with another.
#[derive(Clone, Copy)]
struct Exchange {
    cohort: usize,
    out: usize,
    into: usize,
}

impl Plan<'_> {
    fn new<'a>(shares: Vec<Share>, sites: &'a [&'a Site], replicas: usize) -> Plan<'a> {
        let at = |host: &HostId| sites.binary_search_by_key(host, |site| site.host).ok();
        // Count an empty cohort as one byte, so that it is also balanced: it will receive rows
        // later.
        let cohort = |share: &Share| {
            let on: BTreeSet<usize> = share.hosts.iter().filter_map(at).collect();
            Cohort { before: on.clone(), on, bytes: share.bytes.max(1) as f64 }
        };
        let cohorts: Vec<Cohort> = shares.iter().map(cohort).collect();
        let all: f64 = cohorts.iter().map(|cohort| cohort.bytes).sum();
        let mut fair = vec![0.0; sites.len()];
        let every_site: Vec<usize> = (0..sites.len()).collect();
        share_out(sites, &every_site, 0, replicas as f64, &mut fair);
        fair.iter_mut().for_each(|part| *part = (*part * all).max(f64::MIN_POSITIVE));
        let kinds = sites.iter().map(|site| site.domains.len()).max().unwrap_or(0);
        let mut plan =
            Plan { sites, kinds, cohorts, total: all, load: vec![0.0; sites.len()], fair, least: Vec::new() };
        for cohort in &plan.cohorts {
            cohort.on.iter().for_each(|site| plan.load[*site] += cohort.bytes);
        }
        let mut alone = BTreeSet::new();
        // Find the best possible separation by repeatedly adding the site that shares the fewest
        // domains. This greedy choice is optimal, because domains are nested.
        while alone.len() < replicas {
            let free = (0..sites.len()).filter(|site| !alone.contains(site));
            let Some(best) = free.min_by_key(|site| plan.together(&with(&alone, *site))) else { break };
            alone.insert(best);
        }
        plan.least = plan.together(&alone);
        plan
    }

    fn together(&self, on: &BTreeSet<usize>) -> Together {
        let mut pairs = vec![0; self.kinds];
        for (one, other) in on.iter().flat_map(|one| on.range(one + 1..).map(move |other| (one, other))) {
            let (one, other) = (&self.sites[*one].domains, &self.sites[*other].domains);
            let shared = one.iter().zip(other).take_while(|(a, b)| a == b).count();
            pairs.iter_mut().take(shared).for_each(|pair| *pair += 1);
        }
        pairs
    }

    /// How an exchange changes the total deviation from the fair shares. Negative is better.
    fn change(&self, Exchange { cohort, out, into }: Exchange) -> f64 {
        self.shift(out, into, self.cohorts[cohort].bytes)
    }

    /// The change in total deviation when `bytes` move from one site to another.
    fn shift(&self, out: usize, into: usize, bytes: f64) -> f64 {
        let off =
            |site: usize, more: f64| (self.load[site] + more - self.fair[site]).powi(2) / self.fair[site];
        off(out, -bytes) - off(out, 0.0) + off(into, bytes) - off(into, 0.0)
    }

    /// Whether `change` is a real improvement rather than a rounding error. Rounding error grows
    /// with the data size.
    fn helps(&self, change: f64) -> bool {
        change < -1e-12 * self.total
    }

    /// How many additional copies of the cohort an exchange needs.
    fn copies(&self, Exchange { cohort, out, into }: Exchange) -> i8 {
        let before = &self.cohorts[cohort].before;
        i8::from(!before.contains(&into)) - i8::from(!before.contains(&out))
    }

    fn put(&mut self, cohort: usize, site: usize) {
        self.cohorts[cohort].on.insert(site);
        self.load[site] += self.cohorts[cohort].bytes;
    }

    fn take(&mut self, cohort: usize, site: usize) {
        self.cohorts[cohort].on.remove(&site);
        self.load[site] -= self.cohorts[cohort].bytes;
    }

    fn execute(&mut self, exchange: Exchange) {
        self.take(exchange.cohort, exchange.out);
        self.put(exchange.cohort, exchange.into);
    }

    /// Adjusts every cohort to the required replica count.
    fn fill(&mut self, replicas: usize) {
        for at in 0..self.cohorts.len() {
            while replicas < self.cohorts[at].on.len() {
                let on = &self.cohorts[at].on;
                let key =
                    |site: &usize| (self.together(&without(on, *site)), -self.load[*site] / self.fair[*site]);
                let Some(worst) = least_by(on.iter().copied(), key) else { break };
                self.take(at, worst);
            }
        }
        for at in 0..self.cohorts.len() {
            while self.cohorts[at].on.len() < replicas {
                let Cohort { on, bytes, .. } = &self.cohorts[at];
                let free = (0..self.sites.len()).filter(|site| !on.contains(site));
                let key = |site: &usize| {
                    (self.together(&with(on, *site)), (self.load[*site] + bytes) / self.fair[*site])
                };
                let Some(best) = least_by(free, key) else { break };
                self.put(at, best);
            }
        }
    }

    fn exchanges(&self, cohort: usize) -> impl Iterator<Item = Exchange> {
        let on = &self.cohorts[cohort].on;
        let free = (0..self.sites.len()).filter(move |site| !on.contains(site));
        free.flat_map(move |into| on.iter().map(move |out| Exchange { cohort, out: *out, into }))
    }

    fn after(&self, exchange: Exchange) -> Together {
        self.together(&with(&without(&self.cohorts[exchange.cohort].on, exchange.out), exchange.into))
    }

    /// Separates replicas that share a domain unnecessarily.
    fn separate(&mut self) {
        for at in 0..self.cohorts.len() {
            while self.least < self.together(&self.cohorts[at].on) {
                let best = least_by(self.exchanges(at), |it| {
                    ((self.after(*it), self.copies(*it)), self.change(*it))
                });
                let Some(best) = best.filter(|it| self.after(*it) < self.together(&self.cohorts[at].on))
                else {
                    break;
                };
                self.execute(best);
            }
        }
    }

    /// Rebalances the sites until the load is within tolerance or no step improves it.
    fn balance(&mut self) {
        // Each step reduces the deviation, so the loop terminates. The iteration limit only guards
        // against rounding errors.
        for _ in 0..self.cohorts.len() * self.sites.len() * 4 {
            let off = |site: usize| (self.load[site] / self.fair[site] - 1.0).abs();
            if (0..self.sites.len()).all(|site| off(site) <= TOLERANCE) {
                return;
            }
            let allowed = |it: &Exchange| self.helps(self.change(*it)) && self.after(*it) <= self.least;
            let steps = (0..self.cohorts.len()).flat_map(|at| self.exchanges(at)).filter(allowed);
            match least_by(steps, |it| (self.copies(*it), self.change(*it))) {
                Some(best) => self.execute(best),
                None => match self.best_trade() {
                    Some(trade) => trade.into_iter().for_each(|exchange| self.execute(exchange)),
                    None => return,
                },
            }
        }
    }

    /// Finds the best peer swap between two cohorts, one of which is on the most or least loaded
    /// site. A swap helps when moving either cohort alone would transfer too much data to improve
    /// the balance.
    fn best_trade(&self) -> Option<[Exchange; 2]> {
        let off = |site: &usize| self.load[*site] / self.fair[*site];
        let fullest = (0..self.sites.len()).max_by(|a, b| off(a).total_cmp(&off(b)))?;
        let emptiest = (0..self.sites.len()).min_by(|a, b| off(a).total_cmp(&off(b)))?;
        let change = |[there, back]: &[Exchange; 2]| {
            let bytes = self.cohorts[there.cohort].bytes - self.cohorts[back.cohort].bytes;
            self.shift(there.out, there.into, bytes)
        };
        let allowed = |trade: &[Exchange; 2]| {
            self.helps(change(trade)) && trade.iter().all(|exchange| self.after(*exchange) <= self.least)
        };
        [fullest, emptiest].into_iter().find_map(|site| {
            let trades = (0..self.sites.len()).flat_map(|other| self.trades(site, other)).filter(allowed);
            least_by(trades, |it| (it.iter().map(|exchange| self.copies(*exchange)).sum::<i8>(), change(it)))
        })
    }

    fn trades(&self, site: usize, other: usize) -> impl Iterator<Item = [Exchange; 2]> {
        let only = move |here: usize, not: usize| {
            let on = move |at: &usize| {
                self.cohorts[*at].on.contains(&here) && !self.cohorts[*at].on.contains(&not)
            };
            (0..self.cohorts.len()).filter(on)
        };
        only(site, other).flat_map(move |cohort| {
            let there = Exchange { cohort, out: site, into: other };
            only(other, site).map(move |cohort| [there, Exchange { cohort, out: other, into: site }])
        })
    }
}

fn with(on: &BTreeSet<usize>, site: usize) -> BTreeSet<usize> {
    on.iter().copied().chain([site]).collect()
}

fn without(on: &BTreeSet<usize>, site: usize) -> BTreeSet<usize> {
    on.iter().copied().filter(|other| *other != site).collect()
}

/// The first item with the smallest key.
fn least_by<T, K: Ord>(from: impl Iterator<Item = T>, key: impl Fn(&T) -> (K, f64)) -> Option<T> {
    let keyed = from.map(|it| (key(&it), it));
    let least = keyed.min_by(|((a, x), _), ((b, y), _)| a.cmp(b).then(x.total_cmp(y)));
    least.map(|(_, it)| it)
}

/// Computes the fair shares for the sites in `those`, which share their first `depth` failure
/// domains. Distributes the `replicas` copies of each row in proportion to capacity, subject to
/// replica separation.
fn share_out(sites: &[&Site], those: &[usize], depth: usize, replicas: f64, fair: &mut [f64]) {
    if let [only] = those {
        fair[*only] = replicas;
        return;
    }
    let mut domains: Vec<Vec<usize>> = Vec::new();
    let mut named: BTreeMap<&str, usize> = BTreeMap::new();
    for at in those {
        match sites[*at].domains.get(depth) {
            None => domains.push(vec![*at]),
            Some(name) => {
                let number = *named.entry(name).or_insert(domains.len());
                if number == domains.len() {
                    domains.push(Vec::new());
                }
                domains[number].push(*at);
            }
        }
    }
    let sizes: Vec<usize> = domains.iter().map(Vec::len).collect();
    let (fewest, most) = (even(&sizes, replicas.floor() as usize), even(&sizes, replicas.ceil() as usize));
    let capacity = |those: &[usize]| those.iter().map(|at| sites[*at].capacity as f64).sum::<f64>();
    let capacities: Vec<f64> = domains.iter().map(|those| capacity(those)).collect();
    let share = |domain: usize, level: f64| {
        (level * capacities[domain]).clamp(fewest[domain].0 as f64, most[domain].1 as f64)
    };
    // Use bisection to find the level (replicas per unit of capacity) at which the shares add up to
    // `replicas`. This works because the sum grows with the level.
    let (mut low, mut high) = (0.0, replicas / capacities.iter().copied().fold(f64::INFINITY, f64::min));
    for _ in 0..100 {
        let middle = (low + high) / 2.0;
        let all: f64 = (0..domains.len()).map(|domain| share(domain, middle)).sum();
        if all < replicas { low = middle } else { high = middle }
    }
    for (number, domain) in domains.iter().enumerate() {
        share_out(sites, domain, depth + 1, share(number, high), fair);
    }
}

/// For each domain, the minimum and maximum number of a cohort's replicas that it holds when they
/// are spread as evenly as possible. `sizes` gives the number of sites in each domain.
fn even(sizes: &[usize], replicas: usize) -> Vec<(usize, usize)> {
    let held = |level: usize| sizes.iter().map(|size| level.min(*size)).sum::<usize>();
    let level = (0..=replicas).rev().find(|level| held(*level) <= replicas).unwrap_or(0);
    let rest = usize::from(held(level) < replicas);
    sizes.iter().map(|size| (level.min(*size), (level + rest).min(*size))).collect()
}

#[cfg(test)]
mod tests;
