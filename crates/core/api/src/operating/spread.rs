//! Replica placement (`skein atlas plan --spread`): proposes an atlas for the given peers, based on
//! their capacities and failure domains.

use super::PlanError;
use crate::alerts::AlertKind;
use crate::format::size;
use crate::status::{CellStatus, CohortStatus, Health};
use skein_model::atlas::spread::{Share, Site, SpreadError, resized, spread};
use skein_model::number::parse_bytes;
use skein_model::{Atlas, HostId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// Minimum weight of a cohort, in bytes. The current size of a nearly empty cohort does not predict
/// its later size.
pub(super) const BYTES_MIN: u64 = 64 << 20;
/// The number of cohorts per peer in an initial atlas. Having several per peer allows the data to
/// be rebalanced when peers are added or removed.
const COHORTS_PER_PEER: usize = 4;
/// The maximum number of cohorts in a proposal. An atlas with more would be too large to apply.
const COHORTS_MAX: usize = 1 << 14;
/// Default number of replicas, which tolerates one failure.
const REPLICAS: usize = 3;
/// The maximum number of replicas to suggest. The cost of placement grows steeply with this number.
const ADVISED_REPLICAS_MAX: usize = 9;
/// The maximum depth of failure domains. Placement recurses once per level.
const DOMAINS_MAX: usize = 8;
/// The maximum length of a peer's failure domains, which the catalog stores.
const DOMAINS_BYTES_MAX: usize = 256;

/// A `--spread` argument, which selects the peers that will hold replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Over {
    /// All healthy peers that are not draining.
    All,
    /// One peer: `HOST[=CAPACITY][@ZONE[/RACK…]]`.
    One {
        /// The host ID.
        host: HostId,
        /// The capacity in bytes, if it is given.
        capacity: Option<u64>,
        /// See [`Site::domains`].
        domains: Vec<String>,
    },
}

impl FromStr for Over {
    type Err = String;
    fn from_str(text: &str) -> Result<Over, String> {
        if text == "all" {
            return Ok(Over::All);
        }
        let (peer, domains) = text.split_once('@').unwrap_or((text, ""));
        let (host, capacity) = peer.split_once('=').map_or((peer, None), |(host, room)| (host, Some(room)));
        let host =
            host.parse().map_err(|e| format!("{e}; valid examples are 1, 1=2TB and 1=2TB@zone1/rack3"))?;
        let wrong =
            |text| format!("the capacity of {host} is invalid: {text:?}; use a size such as 512MiB or 2GB");
        let capacity = capacity.map(|text| parse_bytes(text).ok_or_else(|| wrong(text))).transpose()?;
        let domains = if text.contains('@') { parse_domains(domains)? } else { Vec::new() };
        Ok(Over::One { host, capacity, domains })
    }
}

impl fmt::Display for Over {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Over::One { host, capacity, domains } = self else { return f.write_str("all") };
        write!(f, "{host}")?;
        capacity.iter().try_for_each(|bytes| write!(f, "={bytes}"))?;
        if domains.is_empty() { Ok(()) } else { write!(f, "@{}", domains.join("/")) }
    }
}

/// Parses failure domains of the form `ZONE[/RACK…]`.
///
/// # Errors
///
/// Describes a name that is empty, too long or unprintable, or too many levels.
pub fn parse_domains(text: &str) -> Result<Vec<String>, String> {
    let domains: Vec<String> = text.split('/').map(|it| it.trim().to_owned()).collect();
    if domains.iter().any(String::is_empty) {
        Err(format!("{text:?} contains an empty failure domain; use the form zone1/rack3"))
    } else if DOMAINS_MAX < domains.len() {
        Err(format!("{text:?} has {} levels of failure domains; use at most {DOMAINS_MAX}", domains.len()))
    } else if DOMAINS_BYTES_MAX < text.len() || text.contains(char::is_control) {
        Err(format!(
            "the failure domains of a peer must be at most {DOMAINS_BYTES_MAX} bytes of printable text"
        ))
    } else {
        Ok(domains)
    }
}

/// The parameters for proposing an atlas.
#[derive(Debug, Clone)]
pub struct SpreadRequest {
    /// The peers.
    pub spread: Vec<Over>,
    /// Replicas per cohort. Defaults to the current count, with a minimum of 3 if there are enough
    /// peers.
    pub replicas: Option<usize>,
    /// The number of cohorts. Defaults to the current count, or about four per peer for the initial
    /// atlas.
    pub cohorts: Option<usize>,
}

/// An atlas proposed by `--spread`.
#[derive(Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The hosts of each cohort.
    pub targets: Vec<BTreeSet<HostId>>,
    /// A hint listing the peers that would hold no data, and the flags that would put them to use.
    /// `None` if all peers are used.
    pub advice: Option<String>,
    /// The peers whose zones or capacities the cell should store with this atlas.
    pub sites: Vec<Over>,
}

impl Proposal {
    /// Reads an atlas that a user has written.
    ///
    /// # Errors
    ///
    /// Describes what is wrong with the JSON.
    pub fn parse(json: &str) -> Result<Proposal, String> {
        let cohorts = Atlas::parse_targets(json.as_bytes()).map_err(|why| why.to_string())?;
        let targets = cohorts.iter().map(|cohort| cohort.target().clone()).collect();
        Ok(Proposal { targets, advice: None, sites: super::sites_in_atlas(json)? })
    }

    /// The atlas as JSON. The first cohort carries the zones and capacities.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = super::atlas_json(&self.targets);
        if let Some(first) = json.get_mut(0).filter(|_| !self.sites.is_empty()) {
            first["spread"] = self.sites.iter().map(Over::to_string).collect();
        }
        json
    }
}

/// Proposes the hosts of each cohort.
pub fn propose(status: &CellStatus, wanted: &SpreadRequest) -> Result<Proposal, PlanError> {
    let sites = sites(status, &wanted.spread)?;
    let now = shares(status, BYTES_MIN);
    let unanswered = status.alerts.iter().find(|it| it.alert.kind == AlertKind::HailUnanswered);
    if let Some(missing) = unanswered.filter(|_| now.is_empty() && wanted.spread.contains(&Over::All)) {
        // A seed peer has not responded yet. An initial atlas created now would omit that peer and
        // have fewer replicas than intended.
        return Err(PlanError::new(
            format!("{} {}", missing.alert.subject, missing.alert.detail),
            "start the missing peer, or list the hosts explicitly: --spread 1,2,3",
        ));
    }
    let cohorts = match (wanted.cohorts, now.len()) {
        (Some(cohorts), _) => cohorts,
        (None, 0) => (sites.len() * COHORTS_PER_PEER).next_power_of_two(),
        (None, now) => status.resharding.as_ref().map_or(now, |change| change.to.len()),
    };
    if COHORTS_MAX < cohorts {
        return Err(PlanError::new(
            format!("too many cohorts: {cohorts}"),
            format!("use at most {COHORTS_MAX}"),
        ));
    }
    // Keep at least the current number of replicas, even when a peer is down, unless the user
    // chooses fewer.
    let present = now.iter().map(|share| share.hosts.len()).max().unwrap_or_default();
    let replicas = wanted.replicas.unwrap_or_else(|| REPLICAS.min(most_replicas(&sites)).max(present));
    let targets = spread(&now, &sites, replicas, cohorts).map_err(|error| {
        let next = match error {
            SpreadError::TooFewPeers { .. } => format!(
                "start the missing peers (see `skein status`), add peers to --spread, or use --replicas {} \
                 to keep fewer copies",
                most_replicas(&sites)
            ),
            SpreadError::EvenReplicas { .. } => "use --replicas 1, 3 or 5".to_owned(),
            SpreadError::Count { .. } => "use --cohorts 4, 8, 16, …".to_owned(),
            _ => "list each peer once, with a capacity above zero".to_owned(),
        };
        PlanError::new(error, next)
    })?;
    let advice = advice(&now, &sites, replicas, &targets);
    let has_site = |it: &&Over| matches!(it, Over::One { capacity, domains, .. } if capacity.is_some() || !domains.is_empty());
    Ok(Proposal { targets, advice, sites: wanted.spread.iter().filter(has_site).cloned().collect() })
}

/// The largest possible number of replicas. The number must be odd, and each replica needs its own
/// peer.
fn most_replicas(sites: &[Site]) -> usize {
    sites.len().saturating_sub(1) | 1
}

/// Lists the peers that would hold no data, and the flags that would put them to use.
fn advice(now: &[Share], sites: &[Site], replicas: usize, targets: &[BTreeSet<HostId>]) -> Option<String> {
    let idle = |targets: &[BTreeSet<HostId>]| -> Vec<HostId> {
        let hosts = sites.iter().map(|site| site.host);
        hosts.filter(|host| !targets.iter().any(|on| on.contains(host))).collect()
    };
    let without = idle(targets);
    let (last, others) = without.split_last()?;
    let fills = |replicas: usize, cohorts: usize| {
        cohorts <= COHORTS_MAX
            && spread(now, sites, replicas, cohorts).is_ok_and(|targets| idle(&targets).is_empty())
    };
    let most = most_replicas(sites).min(ADVISED_REPLICAS_MAX);
    let more = (replicas + 2..=most).step_by(2).find(|more| fills(*more, targets.len()));
    let fewest = sites.len().next_power_of_two().max(targets.len() * 2);
    let split = (0..4).map(|power| fewest << power).find(|split| fills(replicas, *split));
    let flags = [more.map(|it| format!("--replicas {it}")), split.map(|it| format!("--cohorts {it}"))];
    let flags: Vec<String> = flags.into_iter().flatten().collect();
    let names = match others {
        [] => format!("{last} holds"),
        _ => {
            let others: Vec<String> = others.iter().map(HostId::to_string).collect();
            format!("{} and {last} hold", others.join(", "))
        }
    };
    Some(match flags.is_empty() {
        true => format!("{names} nothing"),
        false => format!("{names} nothing: use {}", flags.join(" or ")),
    })
}

/// Resolves `--spread` to peers with capacity and failure domains. What it omits comes from the
/// catalog.
pub(super) fn sites(status: &CellStatus, over: &[Over]) -> Result<Vec<Site>, PlanError> {
    let text = |over: &Over| matches!(over, Over::One { capacity: Some(_), .. });
    if over.iter().any(text) && !over.iter().all(text) {
        return Err(PlanError::new(
            "--spread gives a capacity for only some of the peers",
            "specify a capacity for all peers, as in 1=2TB,2=1TB, or for none",
        ));
    }
    let mut sites: Vec<Site> = Vec::new();
    for over in over {
        match over {
            Over::One { host, capacity, domains } => {
                sites.push(Site { host: *host, capacity: capacity.unwrap_or(1), domains: domains.clone() });
            }
            Over::All => {
                let well =
                    status.peers.iter().filter(|peer| peer.health == Health::Healthy && !peer.draining);
                let well: BTreeSet<HostId> = well.map(|peer| peer.host).collect();
                let named: BTreeSet<HostId> = sites.iter().map(|site| site.host).collect();
                let site = |host: &HostId| Site { host: *host, capacity: 1, domains: Vec::new() };
                sites.extend(well.difference(&named).map(site));
            }
        }
    }
    let peers: BTreeMap<HostId, _> = status.peers.iter().map(|peer| (peer.host, peer)).collect();
    let stored_capacity = |site: &Site| peers.get(&site.host)?.capacity_bytes;
    // Capacities are relative, so the stored ones apply only if every peer has one.
    let uses_stored = !over.iter().any(text) && sites.iter().all(|site| stored_capacity(site).is_some());
    for site in &mut sites {
        site.capacity = stored_capacity(site).filter(|_| uses_stored).unwrap_or(site.capacity);
        if let Some(peer) = peers.get(&site.host).filter(|_| site.domains.is_empty()) {
            site.domains.clone_from(&peer.domains);
        }
    }
    Ok(sites)
}

/// The current cohorts, each with a weight of at least `bytes_min`.
pub(super) fn shares(status: &CellStatus, bytes_min: u64) -> Vec<Share> {
    let share = |cohort: &CohortStatus| Share {
        hosts: cohort.target.clone(),
        bytes: cohort.bytes.unwrap_or_default().max(bytes_min),
    };
    status.cohorts.iter().map(share).collect()
}

/// Describes how many cohorts and bytes each host holds once these targets are reached.
pub(super) fn held_after(status: &CellStatus, targets: &[BTreeSet<HostId>]) -> String {
    let mut held: BTreeMap<HostId, (usize, u64)> = BTreeMap::new();
    for (hosts, share) in targets.iter().zip(resized(&shares(status, 0), targets.len())) {
        for host in hosts {
            let (cohorts, bytes) = held.entry(*host).or_default();
            *cohorts += 1;
            *bytes += share.bytes;
        }
    }
    let text = held.iter().map(|(host, (cohorts, bytes))| format!("{host} {cohorts} ({})", size(*bytes)));
    text.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(cohorts: &[&[&str]], peers: &[(&str, &str, bool)]) -> CellStatus {
        let peer = |(host, health, draining): &(&str, &str, bool)| {
            json!({"host": host, "isMe": false, "health": health, "connected": true, "draining": draining,
                "cohorts": 0, "leads": 0})
        };
        let cohort = |(index, hosts): (usize, &&[&str])| {
            json!({"index": index, "group": index + 1, "state": "settled", "origin": hosts, "target": hosts,
                "term": 1, "committed": 1, "replicas": [], "bytes": 2048 * (index + 1), "rows": 12})
        };
        serde_json::from_value(json!({
            "cell": "0x1", "host": "0x1", "atlasVersion": 4, "alerts": [], "peers": peers.iter().map(peer).collect::<Vec<_>>(),
            "cohorts": cohorts.iter().enumerate().map(cohort).collect::<Vec<_>>(),
            "catalog": {"version": 9, "schemaVersion": 1, "term": 1, "members": []}
        }))
        .unwrap()
    }

    fn over(words: &[&str]) -> SpreadRequest {
        let spread = words.iter().map(|word| word.parse().unwrap()).collect();
        SpreadRequest { spread, replicas: None, cohorts: None }
    }

    #[test]
    fn peers_are_written_with_what_they_can_take_and_where_they_stand() {
        let one = |capacity, domains: &[&str]| {
            let domains = domains.iter().map(|name| (*name).to_owned()).collect();
            Ok(Over::One { host: HostId(10), capacity, domains })
        };
        assert_eq!("0xA".parse::<Over>(), one(None, &[]));
        assert_eq!("0xA=2TB@north/r1".parse::<Over>(), one(Some(2_000_000_000_000), &["north", "r1"]));
        assert_eq!("0xA@north".parse::<Over>(), one(None, &["north"]));
        assert_eq!("all".parse::<Over>(), Ok(Over::All));
        for (wrong, why) in [
            ("0xA=much", "the capacity of"),
            ("0xA@", "empty failure domain"),
            ("0xA@a//b", "empty failure domain"),
        ] {
            let text = wrong.parse::<Over>().unwrap_err();
            assert!(text.contains(why), "{wrong}: {text}");
        }
        let deep = |levels: usize| format!("0xA@{}", vec!["a"; levels].join("/")).parse::<Over>();
        assert!(deep(DOMAINS_MAX).is_ok());
        assert!(deep(DOMAINS_MAX + 1).unwrap_err().contains("at most 8"));
        assert!("north".parse::<Over>().unwrap_err().contains("valid examples"));
    }

    #[test]
    fn zones_travel_with_the_atlas_and_later_plans_respect_them() {
        let peers = ["0x1", "0x2", "0x3", "0x4"].map(|host| (host, "healthy", false));
        let mut status = status(&[], &peers);
        let first = propose(&status, &over(&["1=2TB@a/r1", "2=2TB@a/r2", "3=1TB@b", "4=1TB@c"])).unwrap();
        assert_eq!(Proposal::parse(&first.to_json().to_string()).unwrap().sites, first.sites);
        for (peer, zone) in status.peers.iter_mut().zip(["a", "a", "b", "c"]) {
            peer.domains = vec![zone.to_owned()];
        }
        let later = propose(&status, &over(&["all"])).unwrap().targets;
        assert!(later.iter().all(|hosts| hosts.is_superset(&[3, 4].map(HostId).into())), "{later:?}");
    }

    #[test]
    fn all_are_those_who_are_well_and_do_not_drain() {
        let peers = [
            ("0x1", "healthy", false),
            ("0x2", "missing", false),
            ("0x3", "healthy", true),
            ("0x4", "healthy", false),
        ];
        let atlas = propose(&status(&[], &peers), &over(&["all"])).unwrap().targets;
        assert_eq!(atlas.len(), 8);
        assert_eq!(atlas.iter().flatten().copied().collect::<BTreeSet<_>>(), [1, 4].map(HostId).into());
        assert!(atlas.iter().all(|hosts| hosts.len() == 1));
    }

    #[test]
    fn an_atlas_keeps_its_number_of_cohorts_and_what_is_well_spread_stays() {
        let four: [&[&str]; 4] = [&["0x1"], &["0x2"], &["0x1"], &["0x2"]];
        let atlas = propose(&status(&four, &[]), &over(&["0x1", "0x2"])).unwrap();
        assert_eq!(atlas.targets, [1, 2, 1, 2].map(|host| BTreeSet::from([HostId(host)])));
        assert_eq!(atlas.advice, None);
    }

    #[test]
    fn peers_that_get_nothing_are_named_with_the_flags_that_give_them_something() {
        let five = over(&["0x1", "0x2", "0x3", "0x10", "0x11"]);
        let now = status(&[&["0x1", "0x2", "0x3"]], &[]);
        let proposal = propose(&now, &five).unwrap();
        assert_eq!(proposal.targets, [BTreeSet::from([1, 2, 3].map(HostId))]);
        let (a, b) = (HostId(0x10), HostId(0x11));
        let text = format!("{a} and {b} hold nothing: use --replicas 5 or --cohorts 8");
        assert_eq!(proposal.advice.as_deref(), Some(&*text));
        let four = over(&["0x1", "0x2", "0x3", "0x10"]);
        let text = format!("{a} holds nothing: use --cohorts 4");
        assert_eq!(propose(&now, &four).unwrap().advice.as_deref(), Some(&*text));
    }

    #[test]
    fn many_idle_peers_are_advised_more_cohorts_and_not_a_replica_each() {
        let hosts: Vec<String> = (1..=11).map(|host| format!("{host:#x}")).collect();
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        let advice = propose(&status(&[&hosts[..3]], &[]), &over(&hosts)).unwrap().advice.unwrap();
        assert!(advice.contains("use --cohorts") && !advice.contains("--replicas"), "{advice}");
    }

    #[test]
    fn the_number_of_replicas_stays_unless_it_is_given() {
        let five = ["0x1", "0x2", "0x3", "0x4", "0x5"];
        let now = status(&[&five], &[]);
        let sizes = |wanted: &SpreadRequest| {
            let atlas = propose(&now, wanted).unwrap().targets;
            atlas.iter().map(BTreeSet::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(&SpreadRequest { cohorts: Some(4), ..over(&five) }), [5; 4]);
        assert_eq!(sizes(&SpreadRequest { replicas: Some(3), ..over(&five) }), [3]);
        // The proposal must keep the same number of replicas even though a peer is down.
        let text = propose(&now, &over(&five[..4])).unwrap_err().to_string();
        assert!(text.contains("only 4 are available") && text.contains("--replicas 3"), "{text}");
        let alone = status(&[&["0x1"]], &[]);
        assert_eq!(propose(&alone, &over(&five[..3])).unwrap().targets[0].len(), 3);
    }

    #[test]
    fn too_few_peers_and_half_told_capacities_are_refused_with_the_way_out() {
        let wanted = SpreadRequest { replicas: Some(5), ..over(&["0x1", "0x2", "0x3"]) };
        let text = propose(&status(&[], &[]), &wanted).unwrap_err().to_string();
        assert!(
            text.contains("5 replicas need the same number of peers, but only 3 are available")
                && text.contains("--replicas"),
            "{text}"
        );
    }
}
