//! Tests of the commands that use the client: `skein import` and `skein-tools bench`, against cells
//! whose leaders die and whose rows move.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::{said, skein, within};
use std::process::Stdio;

/// Starts three peers, with four cohorts replicated on every peer.
fn three(ground: &Ground) -> [Peer; 3] {
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    let third = ground.start(THIRD, Some(&first));
    let everywhere: [&[&str]; 4] = [&[FIRST, SECOND, THIRD]; 4];
    set_atlas(&first, &everywhere);
    wait_for_atlas(&[&first, &second, &third], &settled(&everywhere));
    [first, second, third]
}

/// Sets the atlas. Retries, because peers may not have joined yet.
fn set_atlas(peer: &Peer, cohorts: &[&[&str]]) {
    let cohorts: Vec<_> = cohorts.iter().map(|hosts| serde_json::json!({ "hosts": hosts })).collect();
    let body = serde_json::json!(cohorts).to_string();
    within(|| {
        let reply = peer.ask("PUT", "/atlas", &[("content-type", "application/json")], &body);
        (reply.status == 200).then_some(())
    });
}

/// Returns the number of rows, up to 200.
fn rows(peer: &Peer) -> usize {
    let reply = peer.get("/table/0x7?limit=200");
    if reply.status == 200 { reply.json().as_array().unwrap().len() } else { 0 }
}

#[test]
fn an_import_goes_on_though_its_contact_dies_and_rows_move_and_writes_each_row_once() {
    const ROWS: usize = 4000;
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    let lines: String = (0..ROWS).map(|n| format!("{{\"id\":{n},\"n\":{}}}\n", n * 7)).collect();
    let input = ground.path("in.jsonl");
    std::fs::write(&input, lines).unwrap();
    let (url, admin) = (third.server.url(), third.server.admin_url());
    let import = ["import", "orders", "--create-table=0x7", "--key", "id", "--batch", "5"];
    let child = skein()
        .args(import)
        .args(["--parallel", "4", "--url", &url])
        .env("SKEIN_ADMIN_URL", &admin)
        .arg(&input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    within(|| (100 < rows(&first)).then_some(()));
    third.server.kill();
    set_atlas(&second, &[&[FIRST], &[SECOND], &[FIRST], &[SECOND]]);
    let done = child.wait_with_output().unwrap();
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    let output = said(&done);
    assert!(output.contains(&format!("imported {ROWS} rows")), "{output}");
    assert!(!output.contains("does not tell the ID"), "{output}");

    // Read all versions, so that a row written twice would be visible.
    let reply = within(|| Some(first.get("/table/0x7?pick=between")).filter(|reply| reply.status == 200));
    let mut found: Vec<(usize, usize)> = reply
        .json()
        .as_array()
        .unwrap()
        .iter()
        .map(|row| {
            (row["key"].as_str().unwrap().parse().unwrap(), row["value"]["n"].as_u64().unwrap() as usize)
        })
        .collect();
    found.sort_unstable();
    assert_eq!(found, (0..ROWS).map(|n| (n, n * 7)).collect::<Vec<_>>());
}

#[test]
fn an_import_into_a_table_that_exists_needs_no_admin_port() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    first.put_atlas(&[&[FIRST], &[FIRST]]);
    wait_for_atlas(&[&first], &settled(&[&[FIRST], &[FIRST]]));
    let (url, admin) = (first.server.url(), first.server.admin_url());
    let input = ground.path("in.jsonl");
    std::fs::write(&input, (0..100).map(|n| format!("{{\"id\":{n}}}\n")).collect::<String>()).unwrap();
    let input = input.to_str().unwrap();
    let import = ["import", "orders", "--key", "id", "--url", &url, input];
    let import = |admin: &str, flags: &[&str]| {
        skein().args(import).args(flags).env("SKEIN_ADMIN_URL", admin).output().unwrap()
    };
    // No process listens on port 1 by default.
    let unused = "http://127.0.0.1:1";
    let created = import(&admin, &["--create-table=0x7"]);
    assert_eq!(created.status.code(), Some(0), "{}", said(&created));
    let done = import(unused, &[]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert_eq!(rows(&first), 100);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_benchmark_of_several_peers_goes_through_the_client_unless_told_to_ask_directly() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    let json = ground.path("bench.json");
    let load = ["--workload", "put,get,batch2,cond,scan", "--clients", "3", "--keys", "50", "--ops", "60"];
    let bench = |url: &str, more: &[&str]| {
        let json = json.to_str().unwrap();
        let fixed = ["bench", "--warmup", "0s", "--prefill", "--json", json, "--url", url];
        let done = crate::support::tools().args([&fixed[..], &load, more].concat()).output().unwrap();
        assert_eq!(done.status.code(), Some(0), "{}", said(&done));
        let output: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
        let runs = output["runs"].as_array().unwrap().clone();
        assert_eq!(runs.len(), 5);
        for run in &runs {
            assert_eq!((&run["ops"], &run["errors"]), (&60.into(), &serde_json::json!({})), "{run}");
        }
        runs[0]["system"].as_str().unwrap().to_owned()
    };
    assert_eq!(bench(&first.server.url(), &["--direct"]), "skein");
    assert_eq!(bench(&first.server.url(), &[]), "cell");
    // One running peer is enough.
    let both = format!("{},{}", third.server.url(), second.server.url());
    third.server.kill();
    assert_eq!(bench(&both, &[]), "cell");
}
