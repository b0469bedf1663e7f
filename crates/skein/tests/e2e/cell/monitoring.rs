//! Monitoring and operating a cell through the admin port of one peer.

use crate::cell::operations::three;
use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD};
use crate::support::shared::problem_saying;
use crate::support::wire::{Reply, ask};
use crate::support::{run, said, within};
use rustix::process::Signal;
use serde_json::{Value, json};

fn admin(peer: &Peer, method: &str, target: &str, body: &str) -> Reply {
    ask(&peer.server.admin, method, target, &[], body.as_bytes())
}

#[track_caller]
fn ok(peer: &Peer, method: &str, target: &str, body: &str) -> Value {
    let reply = admin(peer, method, target, body);
    assert_eq!(reply.status, 200, "{method} {target}: {reply:?}");
    reply.json()
}

fn of_peer(status: &Value, host: &str) -> Value {
    status["peers"].as_array().unwrap().iter().find(|peer| peer["host"] == host).unwrap().clone()
}

#[test]
fn one_peer_answers_for_the_others_and_says_which_are_missing() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    within(|| {
        first.command(&["status"]).starts_with("Healthy. Can tolerate the loss of 1 peer.\n").then_some(())
    });

    for (path, draining) in [("drain", true), ("rejoin", false)] {
        let response = ok(&first, "POST", &format!("/admin/{path}?host={SECOND}"), "");
        assert_eq!(response, json!({"host": SECOND, "draining": draining}));
        assert_eq!(of_peer(&second.status(), SECOND)["draining"], draining);
        assert_eq!(of_peer(&first.status(), FIRST)["draining"], false);
    }
    let log = ok(&first, "GET", &format!("/admin/log?host={SECOND}"), "");
    assert!(log["lines"].as_array().unwrap().iter().any(|line| line["fields"]["via"] == FIRST), "{log}");

    let (drives, drive) = (format!("/admin/drives?host={SECOND}"), ground.path("drive"));
    std::fs::create_dir(&drive).unwrap();
    let attach = json!({"attach": [{"path": drive}]}).to_string();
    assert_eq!(admin(&first, "POST", &drives, &attach).status, 200);
    let again =
        problem_saying(&admin(&first, "POST", &drives, &attach), 400, "invalid-drives", "Already attached");
    assert_eq!(again["errors"].as_array().unwrap().len(), 1);
    assert_eq!(ok(&first, "GET", &drives, "").as_array().unwrap().len(), 2);
    assert_eq!(ok(&first, "GET", &format!("/admin/stats?of=disk&host={SECOND}"), "")["disk"]["drives"], 2);
    assert_eq!(ok(&first, "GET", "/admin/stats?of=disk", "")["disk"]["drives"], 1);
    problem_saying(&admin(&first, "POST", "/admin/drain?host=7", ""), 400, "bad-request", "no peer");

    for (peer, degrees, zone) in
        [(&first, "20", "north"), (&second, "41.5", "north"), (&third, "99", "south")]
    {
        assert_eq!(admin(peer, "PUT", "/admin/facts/temperature", degrees).status, 204);
        assert_eq!(admin(peer, "PUT", "/admin/facts/zone", zone).status, 204);
    }
    let complete = |query| {
        within(|| {
            Some(ok(&first, "POST", "/admin/query", query)).filter(|it| it["coverage"]["complete"] == true)
        })
    };
    assert_eq!(
        complete("top 3 temperature where zone = north")["rows"],
        json!([[SECOND, 41.5], [FIRST, 20]])
    );
    assert_eq!(complete("top 3 disk.free")["rows"].as_array().unwrap().len(), 3);
    let printed = first.command(&["gossip", "query", "bottom 1 temperature"]);
    assert_eq!(
        printed,
        format!("HOST                TEMPERATURE\n{FIRST}  20\ncomplete: 3 of 3 known peers\n")
    );
    within(|| {
        (of_peer(&first.status(), THIRD)["facts"] == json!({"temperature": 99, "zone": "south"}))
            .then_some(())
    });
    assert!(of_peer(&first.status(), THIRD)["diskFreeBytes"].is_u64());
    assert_eq!(admin(&third, "DELETE", "/admin/facts/zone", "").status, 204);
    within(|| (of_peer(&first.status(), THIRD)["facts"] == json!({"temperature": 99})).then_some(()));

    // A peer that shuts down cleanly leaves the gossip network, but not the cell.
    third.server.stop();
    let partial = run(&["gossip", "query", "count", "--url", &first.server.admin]);
    let coverage = format!("partial: 2 of 3 known peers; no response from {THIRD}");
    assert!(partial.status.code() == Some(1) && said(&partial).contains(&coverage), "{}", said(&partial));
    assert_eq!(ok(&first, "GET", "/admin/stats?of=hot&host=all", "")["missing"], json!([THIRD]));
    problem_saying(
        &admin(&first, "GET", &format!("/admin/log?host={THIRD}"), ""),
        504,
        "peer-unreachable",
        THIRD,
    );
    let status = within(|| {
        Some(first.status())
            .filter(|it| it["summary"] == "1 peer down. Cannot tolerate the loss of another peer.")
    });
    let problem = &status["problems"][0];
    assert_eq!(
        (&status["mayFail"], &problem["name"], &problem["subject"]),
        (&json!(0), &json!("peer-down"), &json!(THIRD))
    );
    assert!(problem["action"].as_str().unwrap().starts_with("restart the peer"), "{problem}");
}

#[test]
fn a_plan_is_that_of_the_command_and_can_be_applied_and_cancelled() {
    let ground = Ground::new();
    let [first, second, third] = ground.start_three(&[]);
    assert_eq!(first.status()["problems"][0]["name"], "not-serving");
    first.command(&["atlas", "apply", "--hosts", FIRST, "--yes"]);
    first.put("/table/0x1?key=a", "1");
    assert_eq!(first.status()["mayFail"], 0);
    // Retry until the two plans match, because data sizes may change between the requests.
    within(|| {
        let plan = ok(&first, "POST", "/admin/atlas/plan", r#"{"spread":["all"],"cohorts":4}"#);
        assert!(plan["text"].as_str().unwrap().starts_with("1 cohort becomes 4"), "{plan}");
        (plan["text"] == first.command(&["atlas", "plan", "--spread", "all", "--cohorts", "4"])).then_some(())
    });
    for (body, why) in [
        (r#"{"spread":["all"],"replicas":5}"#, "only 3 are available"),
        (r#"{"spread":["all"],"cohorts":1099511627776}"#, "too many"),
        (r#"{"spread":["all"],"cohrts":2}"#, "cohrts"),
        (r#"{"atlas":[]}"#, "power of two"),
        ("{}", "either"),
    ] {
        problem_saying(&admin(&first, "POST", "/admin/atlas/plan", body), 400, "invalid-atlas", why);
    }
    assert_eq!(ok(&first, "POST", "/admin/atlas/cancel", "")["cancelled"], false);

    // The move cannot complete while its only target is frozen.
    let before = first.atlas();
    let plan = ok(&first, "POST", "/admin/atlas/plan", &json!({"atlas": [{"hosts": [THIRD]}]}).to_string());
    third.server.signal(Signal::STOP);
    let version = format!("\"{}\"", plan["atlasVersion"]);
    let body = plan["atlas"].to_string();
    let applied = ask(&first.server.admin, "PUT", "/admin/atlas", &[("if-match", &version)], body.as_bytes());
    assert_eq!(applied.status, 200, "{applied:?}");
    let cancelled =
        within(|| Some(admin(&second, "POST", "/admin/atlas/cancel", "")).filter(|it| it.status != 412));
    assert_eq!(cancelled.json()["cancelled"], true, "{cancelled:?}");
    third.server.signal(Signal::CONT);
    within(|| (first.atlas() == before).then_some(()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_hot_row_and_a_frozen_leader_show_on_any_peer() {
    let ground = Ground::new();
    let peers = three(&ground);
    let mut cold = 0;
    let stats = within(|| {
        for peer in &peers[1..] {
            cold += 1;
            peer.put("/table/0x1?key=hot", "1");
            peer.get(&format!("/table/0x1?key={cold}"));
            peer.get(&format!("/table/0x2?key={cold}"));
        }
        let stats = ok(&peers[0], "GET", "/admin/stats?of=hot,cohorts&host=all", "");
        (2.0 < stats["cohorts"][0]["writes"].as_f64()?).then_some(stats)
    });
    let hottest = &stats["hot"][0];
    assert!(
        hottest["key"] == "hot" && (0.25..0.45).contains(&hottest["share"].as_f64().unwrap()),
        "{hottest}"
    );
    assert_eq!(ok(&peers[0], "GET", "/admin/stats?of=hot", "")["hot"], json!([]));
    within(|| {
        let chart = ok(&peers[0], "GET", "/admin/series?of=writes,latency.p99,cohort&host=all", "");
        let is_busy = |at: usize| {
            Some(chart["series"][at]["values"].as_array()?.iter().any(|it| Some(0.0) < it.as_f64()))
        };
        (is_busy(0)? && is_busy(1)? && is_busy(2)? && chart["series"][2]["name"] == "cohort.0").then_some(())
    });

    let leader = within(|| peers[0].status()["cohorts"][0]["leader"].as_str().map(str::to_owned));
    let (frozen, others): (Vec<&Peer>, Vec<&Peer>) = peers.iter().partition(|peer| peer.host == leader);
    frozen[0].server.signal(Signal::STOP);
    others[0].put("/table/0x1?key=late", "1");
    let stats = ok(others[1], "GET", "/admin/stats?of=slow&host=all", "");
    let slow = &stats["slow"][0];
    assert!(
        stats["missing"] == json!([leader]) && slow["key"] == "late" && slow["host"] == others[0].host,
        "{stats}"
    );
    let seconds = |names: &[&str]| -> f64 {
        let phases = slow["phases"].as_array().unwrap().iter();
        phases
            .filter(|it| names.iter().any(|name| it["name"] == *name))
            .map(|it| it["seconds"].as_f64().unwrap())
            .sum()
    };
    let (waited, took) = (seconds(&["forward", "find-leader"]), slow["seconds"].as_f64().unwrap());
    assert!(
        took / 2.0 < waited && (waited + seconds(&["receive", "replica"]) - took).abs() < 0.001,
        "{slow}"
    );
}

#[test]
fn any_peer_lists_the_jobs_of_all_and_names_a_peer_that_does_not_respond() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    let builders = || {
        let jobs = ok(&first, "GET", "/admin/jobs", "")["jobs"].as_array().unwrap().clone();
        jobs.into_iter().filter(|job| job["name"] == "build-indexes").collect::<Vec<_>>()
    };
    within(|| {
        let jobs = builders();
        (jobs.len() == 3 && jobs.iter().filter(|job| job["state"] == "standby").count() == 2).then_some(())
    });
    let listed = said(&run(&["job", "list", "--host", THIRD, "--url", &second.server.admin]));
    let line =
        listed.lines().find(|line| line.starts_with("manage-replicas")).unwrap_or_else(|| panic!("{listed}"));
    assert!(line.contains(THIRD) && line.contains(" replicas") && !listed.contains(FIRST), "{listed}");

    drop(third);
    let listed = said(&run(&["job", "list", "--url", &first.server.admin]));
    assert!(listed.contains(&format!("peer {THIRD} did not respond")) && listed.contains(SECOND), "{listed}");
}

#[test]
fn a_program_adds_a_category_of_statistics_that_other_peers_can_ask_for() {
    let ground = Ground::new();
    let [first, second, _third] = ground.cell_of_three(&[]);
    let send = |method, name: &str, headers, body: &str| {
        ask(&first.server.admin, method, &format!("/admin/stats/{name}"), headers, body.as_bytes()).status
    };
    let stats = |query: &str| {
        ask(&second.server.admin, "GET", &format!("/admin/stats?host={}{query}", first.host), &[], b"")
    };
    assert_eq!(
        [send("PUT", "disk", &[], "{}"), send("PUT", "host", &[], "{}"), send("PUT", "raid", &[], "1")],
        [400; 3]
    );
    assert_eq!(send("PUT", "raid", &[], r#"{"md0":{"degraded":1}}"#), 204);
    assert!(stats("").text().contains("\"raid\""));
    assert_eq!(stats("&of=raid,disk").json()["raid"]["md0"]["degraded"], 1);
    assert_eq!((send("DELETE", "raid", &[], ""), stats("&of=raid").status), (204, 400));
    assert_eq!(send("PUT", "raid", &[("Expires-In", "1")], "{}"), 204);
    within(|| (stats("&of=raid").status == 400).then_some(()));
}

#[test]
fn the_status_shows_peer_names_even_for_a_peer_that_is_down() {
    let ground = Ground::new();
    let [first, second, third] = ground.cell_of_three(&["--name", "db1"]);
    within(|| (of_peer(&second.status(), FIRST)["name"] == "db1").then_some(()));
    assert_eq!(of_peer(&first.status(), SECOND)["name"], Value::Null);
    let text = first.command(&["status"]);
    assert!(text.contains("as seen by db1\n") && text.contains(&format!("db1 ({FIRST})")), "{text}");

    // A peer's name is still shown after that peer has stopped and the observing peer has
    // restarted.
    first.server.stop();
    second.server.stop();
    let second = ground.start(SECOND, Some(&third));
    assert_eq!(of_peer(&second.status(), FIRST)["name"], "db1");
    within(|| second.command(&["status"]).contains("peer-down db1: ").then_some(()));

    let _first = ground.start_with(FIRST, Some(&third), &["--name", "renamed"]);
    within(|| (of_peer(&second.status(), FIRST)["name"] == "renamed").then_some(()));
}
