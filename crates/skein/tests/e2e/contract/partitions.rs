//! Tests of partitioned tables. See `docs/http/ranges.md`.

use super::ranges::Tenants;
use crate::support::shared::{problem_saying, written};
use crate::support::wire::{Connection, ask, head};
use crate::support::within;
use serde_json::json;

#[test]
fn the_separator_is_fixed_when_a_table_is_created() {
    let cell = Tenants::start(1);
    let admin =
        |method, target: &str, body: &str| ask(&cell.server.admin, method, target, &[], body.as_bytes());
    let table = admin("GET", "/admin/tables/parted", "").json();
    assert_eq!((&table["id"], &table["settings"]["partition"]), (&json!("0xFFFFFFFF2000002F"), &json!("/")));
    assert!(cell.succeed(&["table", "list"]).contains("partition /"));
    for (table, body, why) in [
        ("parted", r#"{"partition":":"}"#, "is fixed"),
        ("parted", r#"{"partition":null}"#, "is fixed"),
        ("plain", r#"{"partition":"/"}"#, "is fixed"),
        ("new", r#"{"partition":"/","id":"0x7"}"#, "is fixed"),
        ("new", r#"{"partition":"::"}"#, "one ASCII character"),
        ("new", r#"{"partition":"é"}"#, "one ASCII character"),
    ] {
        problem_saying(&admin("PUT", &format!("/admin/tables/{table}"), body), 400, "invalid-schema", why);
    }

    for schema in [r#"table plain { partition: "/"; };"#, "table parted { };"] {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file, schema.as_bytes()).unwrap();
        let (applied, text) = cell.command(&["schema", "apply", "--yes", file.path().to_str().unwrap()]);
        assert!(!applied && text.contains("is fixed; to change it, create another table"), "{text}");
    }

    // A new table does not get the ID of a dropped one, which keeps its separator and its rows.
    cell.put("parted", &[("a/1", 1)]);
    cell.succeed(&["table", "drop", "parted", "--yes"]);
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, br#"table parted { partition: "/"; };"#).unwrap();
    let apply = || cell.succeed(&["schema", "apply", file.path().to_str().unwrap()]);
    assert!(apply().contains("applied") && apply().contains("up to date"));
    cell.succeed(&["table", "restore", "0xFFFFFFFF2000002F", "--as", "old"]);
    assert_eq!(cell.get("/flock").json()["tables"]["parted"], "0xFFFFFFFF2000012F");
    assert_eq!((cell.keys("/parted").len(), cell.keys("/old").len()), (0, 1));
}

#[test]
fn a_table_is_converted_by_copying_and_renaming_it() {
    let cell = Tenants::start(1);
    cell.put("plain", &[("a/1", 1), ("b/1", 2)]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let file = file.path().to_str().unwrap();
    cell.succeed(&["table", "set", "plain", "--writes", "no"]);
    cell.succeed(&["export", "plain", "--out", file]);
    cell.succeed(&["import", "parted", file]);
    cell.succeed(&["table", "rename", "plain", "old"]);
    cell.succeed(&["table", "rename", "parted", "plain"]);
    cell.succeed(&["table", "set", "plain", "--wait"]);
    assert_eq!(cell.keys("/plain?prefix=b/&by=n"), ["b/1"]);
    assert!(!cell.command(&["table", "set", "parted", "--wait"]).0);
}

#[test]
fn requests_within_a_partition_involve_one_cohort() {
    let cell = Tenants::start(8);
    cell.succeed(&["table", "create", "totals", "--partition", "/"]);
    let metrics = || {
        let text = ask(&cell.server.admin, "GET", "/metrics", &[], b"").text().to_owned();
        [
            "skein_batches_over_cohorts_total ",
            "skein_scan_cut_attempts_count ",
            "skein_scan_write_pauses_total ",
        ]
        .map(|name| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok()).unwrap_or(0))
    };
    let before = metrics();
    let since = cell.put("parted", &[("acme/1", 1), ("acme/2", 2), ("acme/3", 3)]);
    let mut watch = Connection::open(&cell.server.http);
    watch.send(&head("GET", "/parted?watch&prefix=acme/", &[], b"")).unwrap();
    watch.wait_for_text("closed");
    assert_eq!(cell.keys("/parted?prefix=acme/&limit=2&reverse"), ["acme/3", "acme/2"]);
    assert_eq!(cell.keys("/parted?prefix=acme/&by=n&from=3"), ["acme/3"]);
    assert_eq!(cell.get("/parted?prefix=acme/&count").json()["count"], 3);
    let ops = json!([
        {"table": "parted", "op": "hold", "prefix": "acme/", "conditionTxClock": since},
        {"table": "parted", "op": "delete", "prefix": "acme/1"},
        {"table": "parted", "op": "put", "key": "acme/4", "value": 4},
        {"table": "totals", "op": "add", "key": "acme/rows", "by": 1},
    ]);
    written(&cell.batch(&[], ops));
    watch.wait_for_text("acme/4");
    assert_eq!(cell.ask("DELETE", "/parted?prefix=acme/", &[], "").json()["rows"], 3);
    assert_eq!(metrics(), before);
    // The metrics do notice requests that involve several cohorts.
    cell.put("plain", &[("acme/1", 1), ("acme/2", 2), ("acme/3", 3)]);
    assert_eq!(cell.keys("/plain?prefix=acme/").len(), 3);
    assert!(before[0] < metrics()[0] && before[1] < metrics()[1], "{before:?}");
}

#[test]
fn each_index_of_each_partitioned_table_has_its_own_entries() {
    let cell = Tenants::start(2);
    cell.succeed(&["table", "create", "other", "--partition", "/", "--index", "n", "--index", "m"]);
    cell.put("parted", &[("a/1", 1)]);
    cell.put("other", &[("a/2", 1)]);
    cell.succeed(&["table", "set", "other", "--index", "m", "--wait"]);
    let found = ["/parted?by=n", "/other?by=n", "/other?by=m"].map(|query| cell.keys(query).concat());
    assert_eq!(found, ["a/1", "a/2", ""]);
}

#[test]
fn a_client_may_anchor_its_transaction_in_any_cohort() {
    let cell = Tenants::start(4);
    for id in 1..=8 {
        let put =
            cell.ask("PUT", &format!("/parted/acme%2F{id}"), &[("Transaction-ID", &id.to_string())], "1");
        written(&put);
    }
    assert_eq!(cell.keys("/parted?prefix=acme/").len(), 8);
}

#[test]
fn the_largest_partitions_are_counted_only_on_request() {
    let cell = Tenants::start(2);
    let partitions =
        || crate::support::wire::ask(&cell.server.admin, "GET", "/admin/partitions", &[], b"").json();
    let status = || serde_json::from_str::<serde_json::Value>(&cell.succeed(&["status", "--json"])).unwrap();
    cell.put("parted", &[("a/1", 1), ("b", 1), ("b/1", 1), ("b/2", 1), ("b/3/4", 1), ("c/1", 1), ("c/2", 1)]);
    let largest = within(|| {
        let largest = partitions()["largest"].as_array()?.clone();
        (!largest.is_empty()).then_some(largest)
    });
    let sizes =
        Vec::from_iter(largest.iter().map(|it| (it["key"].as_str().unwrap(), it["rows"].as_u64().unwrap())));
    assert_eq!(sizes, [("b/", 3), ("c/", 2), ("a/", 1), ("b", 1)]);
    let text = cell.succeed(&["status"]);
    let first = text.lines().skip_while(|line| !line.starts_with("LARGEST PARTITION")).nth(1);
    assert!(first.is_some_and(|line| line.starts_with("b/ ") && line.ends_with(" 3")), "{text}");
    assert_eq!(status()["partitions"]["largest"][0]["key"], "b/");
    assert_eq!(cell.server.status().get("partitions"), None);
    assert!(!cell.command(&["status", "--check"]).1.contains("PARTITION"));
    cell.succeed(&["table", "drop", "parted", "--yes"]);
    assert!(partitions().is_null() && status().get("partitions").is_none());
}
