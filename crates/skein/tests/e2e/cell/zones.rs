//! Tests that the cell remembers its peers' zones.

use crate::support::peers::{Ground, settled, start_all, wait_for_atlas};
use crate::support::within;

const HOSTS: [&str; 4] =
    ["0x0000000000000001", "0x0000000000000002", "0x0000000000000003", "0x0000000000000004"];

#[test]
fn plans_respect_the_stored_zones_and_a_violation_raises_an_alert() {
    let ground = Ground::new();
    let peers = start_all(&HOSTS, |host, hail| {
        ground.start_with(host, hail, if host == HOSTS[0] { &["--zone", "north"] } else { &[] })
    });
    let (first, apply) = (&peers[0], ["atlas", "apply", "--yes"]);
    first.command(&[&apply[..], &["--spread", "1,2@north,3@south,4@west", "--cohorts", "2"]].concat());
    let is_spread = |atlas: serde_json::Value| {
        let has = |cohort: &serde_json::Value, host: &str| {
            cohort["hosts"].to_string().contains(&format!("{host:0>16}"))
        };
        atlas.as_array().unwrap().iter().all(|cohort| has(cohort, "3") && has(cohort, "4"))
    };
    assert!(is_spread(first.atlas()));
    within(|| (peers[3].status()["peers"][1]["domains"][0] == "north").then_some(()));
    let status = peers[3].command(&["status"]);
    let ends = |host, zone| status.lines().any(|line| line.starts_with(host) && line.ends_with(zone));
    assert!(ends("PEER", "  ZONE") && ends(HOSTS[1], "  north"), "{status}");
    let plan = peers[3].command(&["atlas", "plan", "--spread", "all", "--cohorts", "16", "--json"]);
    assert!(is_spread(serde_json::from_str(&plan).unwrap()), "{plan}");

    assert!(first.command(&["atlas", "plan", "--hosts", "1,2,3"]).contains("the loss of zone north"));
    let exposed: [&[&str]; 2] = [&[HOSTS[0], HOSTS[1], HOSTS[2]], &[HOSTS[1], HOSTS[2], HOSTS[3]]];
    first.put_atlas(&exposed);
    wait_for_atlas(&[first], &settled(&exposed));
    first.server.raises("zone-at-risk");
    first.command(&[&apply[..], &["--spread", "all", "--detach"]].concat());
    first.server.clears("zone-at-risk");
}
