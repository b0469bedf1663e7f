use super::*;
use proptest::prelude::*;

fn site(host: u64, capacity: u64, domains: &str) -> Site {
    let domains = domains.split('/').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    Site { host: HostId(host), capacity, domains }
}

fn alike(hosts: std::ops::RangeInclusive<u64>) -> Vec<Site> {
    hosts.map(|host| site(host, 1, "")).collect()
}

fn shares(atlas: &[BTreeSet<HostId>]) -> Vec<Share> {
    atlas.iter().map(|hosts| Share { hosts: hosts.clone(), bytes: 1000 }).collect()
}

/// The number of replicas on each host.
fn held(atlas: &[BTreeSet<HostId>]) -> BTreeMap<u64, usize> {
    let mut held = BTreeMap::new();
    atlas.iter().flatten().for_each(|host| *held.entry(host.0).or_default() += 1);
    held
}

fn moved(from: &[BTreeSet<HostId>], to: &[BTreeSet<HostId>]) -> usize {
    from.iter().zip(to).map(|(from, to)| to.difference(from).count()).sum()
}

#[test]
fn a_new_peer_gets_its_share_whatever_the_size_of_the_cohorts() {
    for bytes in [1, 1000, 64 << 20, 1 << 40] {
        let now = vec![Share { hosts: (1..=3).map(HostId).collect(), bytes }; 8];
        let atlas = spread(&now, &alike(1..=4), 3, 8).unwrap();
        assert_eq!(held(&atlas).into_values().collect::<Vec<_>>(), [6; 4], "{bytes}");
    }
}

#[test]
fn a_first_atlas_gives_everybody_as_much() {
    let atlas = spread(&[], &alike(1..=4), 3, 16).unwrap();
    assert!(atlas.iter().all(|hosts| hosts.len() == 3));
    assert_eq!(held(&atlas), BTreeMap::from([(1, 12), (2, 12), (3, 12), (4, 12)]));
}

#[test]
fn a_new_peer_is_given_its_share_and_nothing_else_moves() {
    let before = spread(&[], &alike(1..=5), 3, 64).unwrap();
    let after = spread(&shares(&before), &alike(1..=6), 3, 64).unwrap();
    // A sixth of 192 replicas is 32. The tolerance of 5 % allows 31 to 33.
    let held = held(&after);
    assert!((31..=33).contains(&held[&6]), "{held:?}");
    assert_eq!(moved(&before, &after), held[&6]);
}

#[test]
fn what_is_good_enough_stays_as_it_is() {
    let atlas = spread(&[], &alike(1..=6), 3, 32).unwrap();
    assert_eq!(spread(&shares(&atlas), &alike(1..=6), 3, 32).unwrap(), atlas);
}

#[test]
fn cohorts_trade_places_where_moving_either_would_be_too_much() {
    let share = |host, bytes| Share { hosts: [HostId(host)].into(), bytes };
    let now = [share(1, 7_000), share(1, 5_000), share(2, 5_000), share(2, 3_000)];
    let after = spread(&now, &alike(1..=2), 1, 4).unwrap();
    let held: u64 =
        now.iter().zip(&after).filter(|(_, hosts)| hosts.contains(&HostId(1))).map(|(it, _)| it.bytes).sum();
    assert_eq!(held, 10_000, "{after:?}");
}

#[test]
fn a_peer_that_is_not_named_any_more_gives_only_its_own_replicas_away() {
    let before = spread(&[], &alike(1..=6), 1, 64).unwrap();
    let after = spread(&shares(&before), &alike(1..=5), 1, 64).unwrap();
    assert_eq!(held(&after).len(), 5);
    assert_eq!(moved(&before, &after), held(&before)[&6]);
}

#[test]
fn whoever_can_take_twice_as_much_gets_twice_as_much() {
    let sites = [site(1, 2, ""), site(2, 1, ""), site(3, 1, ""), site(4, 1, ""), site(5, 1, "")];
    let atlas = spread(&[], &sites, 1, 64).unwrap();
    let held = held(&atlas);
    assert!((20..=22).contains(&held[&1]) && (10..=12).contains(&held[&5]), "{held:?}");
}

#[test]
fn no_two_replicas_are_in_one_zone_where_there_are_enough_whatever_the_balance() {
    let sites = [
        site(1, 1, "north/1"),
        site(2, 1, "north/2"),
        site(3, 1, "north/3"),
        site(4, 1, "south/1"),
        site(5, 1, "west/1"),
    ];
    let atlas = spread(&[], &sites, 3, 32).unwrap();
    for hosts in &atlas {
        assert!(hosts.contains(&HostId(4)) && hosts.contains(&HostId(5)), "{hosts:?}");
    }
    let held = held(&atlas);
    assert!([1, 2, 3].iter().all(|host| (10..=11).contains(&held[host])), "{held:?}");
}

#[test]
fn where_zones_are_too_few_replicas_are_at_least_in_different_racks() {
    let sites: Vec<Site> =
        (0..8).map(|host| site(host + 1, 1, &format!("zone{}/rack{}", host % 2, host / 4))).collect();
    let crowded = Share { hosts: [1, 3, 5].map(HostId).into(), bytes: 1000 };
    let atlas = spread(&vec![crowded; 16], &sites, 3, 16).unwrap();
    for hosts in &atlas {
        let domains = |host: &HostId| sites[host.0 as usize - 1].domains.clone();
        let racks: BTreeSet<Vec<String>> = hosts.iter().map(domains).collect();
        let zones: BTreeSet<String> = hosts.iter().map(|host| domains(host)[0].clone()).collect();
        assert_eq!((zones.len(), racks.len()), (2, 3), "{hosts:?}");
    }
    assert!(held(&atlas).values().all(|held| *held == 6), "{:?}", held(&atlas));
}

#[test]
fn another_number_of_cohorts_begins_where_the_rows_are() {
    let before = spread(&[], &alike(1..=4), 1, 4).unwrap();
    let more = spread(&shares(&before), &alike(1..=4), 1, 16).unwrap();
    assert!((0..16).all(|at| more[at] == before[at % 4]));
    assert_eq!(spread(&shares(&more), &alike(1..=4), 1, 4).unwrap(), before);
}

#[test]
fn what_cannot_be_is_refused_with_the_numbers() {
    let refused = |sites: &[Site], replicas, count| spread(&[], sites, replicas, count).unwrap_err();
    assert_eq!(refused(&alike(1..=2), 3, 4), SpreadError::TooFewPeers { replicas: 3, peers: 2 });
    assert_eq!(refused(&alike(1..=2), 2, 4), SpreadError::EvenReplicas { replicas: 2 });
    assert_eq!(refused(&alike(1..=3), 3, 3), SpreadError::Count { cohorts: 3 });
    assert_eq!(refused(&[site(1, 1, ""), site(1, 1, "")], 1, 1), SpreadError::Site(HostId(1)));
    assert_eq!(refused(&[site(1, 0, "")], 1, 1), SpreadError::Site(HostId(1)));
}

/// The smallest number of pairs that share domains, by exhaustive search.
fn fewest_together(plan: &Plan<'_>, replicas: usize) -> Together {
    let sets = (0u32..1 << plan.sites.len()).filter(|set| set.count_ones() as usize == replicas);
    let sites = |set: u32| (0..plan.sites.len()).filter(|at| set >> at & 1 == 1).collect();
    sets.map(|set| plan.together(&sites(set))).min().unwrap()
}

proptest! {
    #[test]
    fn replicas_are_as_far_apart_as_can_be_and_balanced_unless_no_step_helps(
        places in proptest::collection::vec((0u8..4, 0u8..3, 1u64..4), 3..9),
        now in proptest::collection::vec((proptest::collection::btree_set(1u64..10, 1..5), 0u64..2000), 8),
        five: bool,
    ) {
        let sites: Vec<Site> = (1..)
            .zip(&places)
            .map(|(host, (zone, rack, capacity))| site(host, *capacity, &format!("{zone}/{rack}")))
            .collect();
        let replicas = if five && 5 <= sites.len() { 5 } else { 3 };
        let now: Vec<Share> = now
            .into_iter()
            .map(|(hosts, bytes)| Share { hosts: hosts.into_iter().map(HostId).collect(), bytes })
            .collect();
        let atlas = spread(&now, &sites, replicas, 8).unwrap();
        let sites: Vec<&Site> = sites.iter().collect();
        let after: Vec<Share> =
            atlas.iter().zip(&now).map(|(hosts, now)| Share { hosts: hosts.clone(), bytes: now.bytes }).collect();
        let plan = Plan::new(after, &sites, replicas);
        let least = fewest_together(&plan, replicas);
        prop_assert_eq!(&plan.least, &least);
        for cohort in &plan.cohorts {
            prop_assert_eq!(cohort.on.len(), replicas);
            prop_assert_eq!(plan.together(&cohort.on), least.clone());
        }
        let shared: f64 = plan.fair.iter().sum();
        let held: f64 = plan.load.iter().sum();
        prop_assert!((shared / held - 1.0).abs() < 1e-6, "fair shares come to {}, not {}", shared, held);
        let even = (0..sites.len()).all(|at| (plan.load[at] / plan.fair[at] - 1.0).abs() <= TOLERANCE);
        let helps = |it: Exchange| plan.change(it) < -1e-6 && plan.after(it) <= plan.least;
        prop_assert!(even || !(0..8).flat_map(|at| plan.exchanges(at)).any(helps));
    }
}
