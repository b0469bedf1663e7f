//! Incremental rebalancing (`skein atlas balance`): a limited step towards the atlas that
//! `--spread` proposes.

use super::spread::{BYTES_MIN, shares, sites};
use super::{Over, PlanError, Proposal, SpreadRequest, propose};
use crate::format::count;
use crate::status::{CellStatus, CohortState, Health};
use serde::{Deserialize, Serialize};
use skein_model::HostId;
use skein_model::atlas::spread::Share;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// The maximum amount of data that one run copies, as a percentage of the size of all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MoveLimit(f64);

impl FromStr for MoveLimit {
    type Err = String;
    fn from_str(text: &str) -> Result<MoveLimit, String> {
        let percent = text.strip_suffix('%').and_then(|number| number.parse().ok());
        let percent = percent.filter(|percent| 0.0 < *percent && *percent <= 100.0);
        percent
            .map(MoveLimit)
            .ok_or_else(|| "the limit must be a percentage above 0% and at most 100%, such as 5%".into())
    }
}

impl fmt::Display for MoveLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}

impl TryFrom<String> for MoveLimit {
    type Error = String;
    fn try_from(text: String) -> Result<MoveLimit, String> {
        text.parse()
    }
}

impl From<MoveLimit> for String {
    fn from(limit: MoveLimit) -> String {
        limit.to_string()
    }
}

/// The plan for one rebalancing run.
#[derive(Debug, PartialEq, Eq)]
pub struct Balanced {
    /// The hosts of each cohort. `None` if nothing needs to move.
    pub targets: Option<Vec<BTreeSet<HostId>>>,
    /// A human-readable summary of the moves.
    pub summary: String,
}

/// Parses the peers given to `--spread`, and checks that they are known to the cell.
pub(super) fn peers_of(status: &CellStatus, spread: &[String]) -> Result<Vec<Over>, PlanError> {
    let wrong = |why: String| PlanError::new(why, "correct --spread");
    let over: Vec<Over> = spread.iter().map(|peer| peer.parse()).collect::<Result<_, _>>().map_err(wrong)?;
    if over.is_empty() {
        return Err(wrong("no peers were specified".to_owned()));
    }
    let mut named = BTreeSet::new();
    for host in sites(status, &over)?.iter().map(|site| site.host) {
        if !status.peers.iter().any(|peer| peer.host == host) {
            return Err(wrong(format!("{host} is not a peer in this cell")));
        }
        if !named.insert(host) {
            return Err(wrong(format!("{host} is listed twice")));
        }
    }
    Ok(over)
}

/// The number of replicas per cohort, if the cell is stable enough to be rebalanced.
fn replicas_if_calm(status: &CellStatus) -> Result<usize, PlanError> {
    let Some(replicas) = status.cohorts.first().map(|cohort| cohort.target.len()) else {
        return Err(PlanError::new("there is no atlas yet", "create one with `skein atlas apply`"));
    };
    if status.resharding.is_some() || status.cohorts.iter().any(|it| it.state != CohortState::Settled) {
        return Err(PlanError::new(
            "a move is in progress",
            "run `skein atlas watch` to follow its progress",
        ));
    }
    for peer in &status.peers {
        if peer.health != Health::Healthy {
            let because = format!("{} is {}", peer.host, peer.health.name());
            return Err(PlanError::new(because, "start it again, or remove it from the cell"));
        }
        if peer.draining {
            return Err(PlanError::new(
                format!("{} is draining", peer.host),
                "run `skein rejoin` to stop draining the peer",
            ));
        }
    }
    for cohort in &status.cohorts {
        let is_copying = cohort.replicas.iter().any(|replica| !replica.votes || replica.copy.is_some());
        if cohort.bytes.is_none() || is_copying {
            let because = format!("cohort {} has no leader, or a replica is catching up", cohort.index);
            return Err(PlanError::new(because, "see `skein status`"));
        }
        if cohort.target.len() != replicas {
            let next = "give all cohorts the same number of replicas with `skein atlas apply --spread all --replicas N`";
            return Err(PlanError::new("the cohorts have different numbers of replicas", next));
        }
    }
    Ok(replicas)
}

/// Plans one run, preserving the numbers of cohorts and replicas. The error explains why the cell
/// cannot be rebalanced now.
pub fn balance(status: &CellStatus, spread: &[String], limit: MoveLimit) -> Result<Balanced, PlanError> {
    let replicas = Some(replicas_if_calm(status)?);
    let request = SpreadRequest { spread: peers_of(status, spread)?, replicas, cohorts: None };
    let Proposal { targets: goal, advice, .. } = propose(status, &request)?;
    let now = shares(status, BYTES_MIN);
    let stored: f64 = now.iter().map(|share| share.bytes as f64 * share.hosts.len() as f64).sum();
    let percent = |targets: &[BTreeSet<HostId>]| {
        100.0 * now.iter().zip(targets).map(|(share, to)| copied(share, to)).sum::<f64>() / stored
    };
    let changed =
        |targets: &[BTreeSet<HostId>]| now.iter().zip(targets).filter(|(it, to)| it.hosts != **to).count();
    if changed(&goal) == 0 {
        let advice = advice.map_or(String::new(), |advice| format!("; {advice} with `skein atlas apply`"));
        let summary = format!("the peers are as balanced as possible without splitting cohorts{advice}");
        return Ok(Balanced { targets: None, summary });
    }
    let whole = percent(&goal);
    let targets = if whole <= limit.0 { goal } else { step(&now, &goal, stored * limit.0 / 100.0) };
    if changed(&targets) == 0 {
        return Err(PlanError::new(
            format!(
                "no move within {limit} improves the balance, and a full rebalance would copy {whole:.1}%"
            ),
            "raise --move-max, or use more cohorts",
        ));
    }
    let (cohorts, part) = (count(changed(&targets), "cohort"), percent(&targets));
    let rest =
        if part < whole { format!("; {:.1}% is left for later runs", whole - part) } else { String::new() };
    Ok(Balanced {
        targets: Some(targets),
        summary: format!("moving {cohorts} copies {part:.1}% of the bytes{rest}"),
    })
}

/// The number of bytes that must be copied to move a cohort to the hosts in `to`.
fn copied(share: &Share, to: &BTreeSet<HostId>) -> f64 {
    share.bytes as f64 * to.difference(&share.hosts).count() as f64
}

/// Selects the moves from `goal` that fit within `budget` bytes, in order of benefit per byte. Each
/// cohort's move is all-or-nothing, because a partial move might put two replicas in one failure
/// domain.
fn step(now: &[Share], goal: &[BTreeSet<HostId>], mut budget: f64) -> Vec<BTreeSet<HostId>> {
    // Computes how many bytes each host gains or loses in a cohort's move.
    let shifts = |at: usize| {
        let (Share { hosts, bytes }, to) = (&now[at], &goal[at]);
        let leaves = hosts.difference(to).map(move |host| (*host, -(*bytes as f64)));
        leaves.chain(to.difference(hosts).map(move |host| (*host, *bytes as f64)))
    };
    // How many more bytes each host stores now than it would in the target placement.
    let mut excess: BTreeMap<HostId, f64> = BTreeMap::new();
    for (host, bytes) in (0..now.len()).flat_map(shifts) {
        *excess.entry(host).or_default() -= bytes;
    }
    let mut targets: Vec<BTreeSet<HostId>> = now.iter().map(|share| share.hosts.clone()).collect();
    let mut open: Vec<usize> = (0..now.len()).filter(|at| targets[*at] != goal[*at]).collect();
    loop {
        open.retain(|at| targets[*at] != goal[*at] && copied(&now[*at], &goal[*at]) <= budget);
        let gain = |at: usize| {
            let gains =
                shifts(at).map(|(host, bytes)| excess[&host].powi(2) - (excess[&host] + bytes).powi(2));
            gains.sum::<f64>() / copied(&now[at], &goal[at])
        };
        let useful = open.iter().map(|at| (gain(*at), *at)).filter(|(gain, _)| 0.0 < *gain);
        let Some((_, best)) = useful.max_by(|a, b| a.0.total_cmp(&b.0)) else { return targets };
        shifts(best).for_each(|(host, bytes)| *excess.entry(host).or_default() += bytes);
        budget -= copied(&now[best], &goal[best]);
        targets[best].clone_from(&goal[best]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operating::plan::tests::status;
    use serde_json::json;

    /// A four-peer cell with 1 GiB cohorts, all placed on the given hosts.
    fn cell(cohorts: usize, hosts: &[&str]) -> CellStatus {
        let cohort = |index: usize| {
            json!({"index": index, "group": index + 1, "state": "settled", "origin": hosts, "target": hosts,
                "term": 1, "committed": 1, "replicas": [], "bytes": 1 << 30, "rows": 12})
        };
        status((0..cohorts).map(cohort).collect())
    }

    fn run(status: &CellStatus, spread: &str, limit: &str) -> Result<Balanced, PlanError> {
        balance(status, &spread.split(',').map(str::to_owned).collect::<Vec<_>>(), limit.parse().unwrap())
    }

    /// Rebalances repeatedly until no more replicas move. Returns the number of replicas that each
    /// run copied.
    fn settle(status: &mut CellStatus, spread: &str, limit: &str) -> Vec<usize> {
        let mut copies = Vec::new();
        while let Some(targets) = run(status, spread, limit).unwrap().targets {
            let moves = status.cohorts.iter_mut().zip(targets).map(|(cohort, to)| {
                let copied = to.difference(&cohort.target).count();
                (cohort.origin, cohort.target) = (to.clone(), to);
                copied
            });
            copies.push(moves.sum());
            assert!(copies.len() < 50, "{copies:?}");
        }
        copies
    }

    fn held(status: &CellStatus) -> [usize; 4] {
        [1, 2, 3, 4].map(|host| status.cohorts.iter().filter(|it| it.target.contains(&HostId(host))).count())
    }

    #[test]
    fn runs_stay_within_the_limit_and_end_with_even_peers() {
        let mut status = cell(16, &["0x1", "0x2", "0x3"]);
        assert_eq!(settle(&mut status, "all", "5%"), [2; 6]);
        assert_eq!(held(&status), [12; 4]);
    }

    #[test]
    fn the_number_of_replicas_and_the_named_zones_are_kept() {
        let mut status = cell(8, &["0x1"]);
        assert_eq!(settle(&mut status, "all", "100%"), [6]);
        assert_eq!(held(&status), [2; 4]);
        let mut status = cell(16, &["0x1", "0x2", "0x3"]);
        settle(&mut status, "1@a,2@b,3@c,4@c", "5%");
        assert_eq!(held(&status), [16, 16, 8, 8]);
    }

    #[test]
    fn a_cell_that_is_not_calm_is_left_alone_with_the_reason() {
        let refused = |change: fn(&mut CellStatus), spread: &str, limit: &str, text: &str| {
            let mut status = cell(4, &["0x1", "0x2", "0x3"]);
            change(&mut status);
            let why = run(&status, spread, limit).unwrap_err().to_string();
            assert!(why.contains(text), "{why}");
        };
        refused(|it| it.peers[3].health = Health::Down, "1,2,3", "50%", "0x0000000000000004 is down");
        refused(|it| it.peers[0].draining = true, "all", "50%", "is draining");
        refused(|it| it.cohorts[2].state = CohortState::Moving, "all", "50%", "in progress");
        refused(|it| it.cohorts[2].bytes = None, "all", "50%", "cohort 2 has no leader");
        refused(|it| it.cohorts[2].target = [HostId(1)].into(), "all", "50%", "numbers of replicas");
        refused(|it| it.cohorts.clear(), "all", "50%", "no atlas");
        refused(|_| (), "1,2,3,9", "50%", "not a peer");
        refused(|_| (), "all", "5%", "would copy 25.0%; raise --move-max");
    }

    #[test]
    fn a_limit_is_a_percentage() {
        assert_eq!("2.5%".parse::<MoveLimit>().unwrap().to_string(), "2.5%");
        assert!(["5", "0%", "101%", "NaN%", "-1%"].iter().all(|it| it.parse::<MoveLimit>().is_err()));
    }
}
