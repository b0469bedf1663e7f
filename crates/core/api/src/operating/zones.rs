//! Zone tolerance: finds cohorts that the loss of one zone would needlessly stop.

use super::Over;
use serde::Deserialize;
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};

/// Counts the cohorts that have a majority in each zone, although the peers in `zones` allow a
/// placement without one. A peer without a zone is assumed to fail independently.
pub fn zones_at_risk<'a, 'b>(
    zones: &BTreeMap<HostId, &'a str>,
    cohorts: impl IntoIterator<Item = &'b BTreeSet<HostId>>,
) -> BTreeMap<&'a str, usize> {
    let (sizes, mut at_risk) = (tally(zones.values().copied()), BTreeMap::new());
    for hosts in cohorts {
        let (held, minority) = (tally(hosts.iter().filter_map(|it| zones.get(it).copied())), hosts.len() / 2);
        let without_zone = hosts.len() - held.values().sum::<usize>();
        let places: usize = sizes.values().map(|size| minority.min(*size)).sum();
        for (zone, count) in held {
            if minority < count && hosts.len() <= places + without_zone {
                *at_risk.entry(zone).or_default() += 1;
            }
        }
    }
    at_risk
}

fn tally<'a>(zones: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    zones.for_each(|zone| *counts.entry(zone).or_default() += 1);
    counts
}

/// Reads the zones and capacities in the `spread` fields of an atlas.
///
/// # Errors
///
/// Describes the first field that is not a list of peers as for `--spread`.
pub fn sites_in_atlas(json: &str) -> Result<Vec<Over>, String> {
    #[derive(Deserialize)]
    struct Fields {
        #[serde(default)]
        spread: Vec<String>,
    }
    let cohorts: Vec<Fields> =
        serde_json::from_str(json).map_err(|why| format!("`spread` must be a list of strings: {why}"))?;
    cohorts.iter().flat_map(|it| &it.spread).map(|peer| peer.parse()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_in_one_zone_is_a_risk_only_if_it_can_be_avoided() {
        let at_risk = |zones: &[&'static str], hosts: &[u64]| {
            let zones = (1..).map(HostId).zip(zones.iter().copied()).collect();
            Vec::from_iter(zones_at_risk(&zones, [&hosts.iter().copied().map(HostId).collect()]))
        };
        assert_eq!(at_risk(&["a", "a", "b", "c"], &[1, 2, 3]), [("a", 1)]);
        assert_eq!(at_risk(&["a", "a", "b", "c"], &[1, 3, 4]), []);
        assert_eq!(at_risk(&["a", "a", "b", "c"], &[1]), []);
        assert_eq!(at_risk(&["a", "a", "b", "b"], &[1, 2, 3]), []);
        assert_eq!(at_risk(&["a", "a", "a", "b", "b", "c"], &[1, 2, 3, 4, 6]), [("a", 1)]);
    }
}
