//! Tests that the dashboard and the alert rules in `docs/monitoring` use only existing metrics.

use crate::support::peers::{FIRST, Ground, SECOND, THIRD};
use crate::support::wire::ask;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const BOARD: &str = include_str!("../../../../../docs/monitoring/grafana.json");
const RULES: &str = include_str!("../../../../../docs/monitoring/alerts.yml");

/// The metrics in an expression, with each of their labels as it appears in `/metrics`:
/// `name="value"` for an exact match, and `name="` otherwise.
fn selected(expression: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (start, _) in expression.match_indices("skein_") {
        let rest = &expression[start..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (name, rest) = rest.split_at(end);
        found.push((name.to_owned(), String::new()));
        let matchers = rest.strip_prefix('{').and_then(|rest| rest.split('}').next());
        for matcher in matchers.into_iter().flat_map(|all| all.split(',')) {
            let (label, test) = matcher.split_at(matcher.find(['=', '!']).unwrap());
            let is_exact = test.starts_with("=\"") && test != "=\"\"";
            // Prometheus adds the `instance` label.
            if label != "instance" {
                found.push((
                    name.to_owned(),
                    if is_exact { matcher.to_owned() } else { format!("{label}=\"") },
                ));
            }
        }
    }
    found
}

#[test]
fn every_metric_of_the_board_and_the_rules_exists_in_a_live_cell() {
    let board: Value = serde_json::from_str(BOARD).unwrap();
    let targets = board["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    let queries = targets.flatten().map(|target| target["expr"].as_str().unwrap());
    let rules = RULES.lines().filter_map(|line| line.trim().strip_prefix("expr:"));
    let mut missing: BTreeSet<_> = queries.chain(rules).flat_map(selected).collect();
    assert!(missing.contains(&("skein_alerts".to_owned(), "name=\"peer-down\"".to_owned())), "{missing:?}");
    assert!(25 < missing.len(), "{missing:?}");

    let ground = Ground::new();
    let [first, _second, _third] =
        ground.start_three(&["--backup-to", ground.path("backups").to_str().unwrap()]);
    first.put_atlas(&[&[FIRST, SECOND, THIRD]]);
    first.put("/table/0x1?key=a", "1");
    assert_eq!(ask(&first.server.admin, "PUT", "/admin/facts/zone", &[], b"north").status, 204);
    let deadline = Instant::now() + Duration::from_secs(90);
    while !missing.is_empty() {
        assert!(Instant::now() < deadline, "/metrics lacks {missing:?}");
        std::thread::sleep(Duration::from_millis(200));
        let metrics = ask(&first.server.admin, "GET", "/metrics", &[], b"");
        missing.retain(|(name, label)| {
            let mut rests = metrics.text().lines().filter_map(|line| line.strip_prefix(name.as_str()));
            !rests.any(|rest| rest.starts_with(['{', ' ']) && rest.contains(label.as_str()))
        });
    }
}
