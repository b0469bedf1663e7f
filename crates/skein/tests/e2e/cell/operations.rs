//! Tests of administrative commands against a cell of three peers, and of the catalog.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::start::try_start;
use crate::support::wire::ask;
use crate::support::{run, said, within};
use std::assert_matches;

/// Starts three peers that share one cohort, created by `skein atlas apply`.
pub fn three(ground: &Ground) -> [Peer; 3] {
    let [first, second, third] = ground.start_three(&[]);
    let hosts = [FIRST, SECOND, THIRD].join(",");
    let planned = first.command(&["atlas", "plan", "--hosts", &hosts]);
    assert!(planned.contains("first atlas"), "{planned}");
    let applied = first.command(&["atlas", "apply", "--hosts", &hosts, "--yes"]);
    assert!(applied.contains("settled: 1 cohort"), "{applied}");
    let all = [first, second, third];
    wait_for_atlas(&[&all[0], &all[1], &all[2]], &settled(&[&[FIRST, SECOND, THIRD]]));
    all
}

#[test]
fn an_atlas_is_proposed_for_the_peers_there_are_and_stays_when_it_is_proposed_again() {
    let ground = Ground::new();
    let [first, _second, _third] = ground.start_three(&[]);
    let spread = format!("{FIRST}=2TB@north,{SECOND}=1TB@south,{THIRD}=1TB@south");
    let words = ["atlas", "apply", "--spread", &spread, "--replicas", "1", "--cohorts", "8", "--yes"];
    assert!(first.command(&words).contains("settled: 8 cohorts"));
    let atlas = first.atlas();
    let held = |host: &str| atlas.as_array().unwrap().iter().filter(|it| it["hosts"][0] == host).count();
    assert_eq!([held(FIRST), held(SECOND), held(THIRD)], [4, 2, 2], "{atlas}");
    let again = first.command(&["atlas", "plan", "--spread", &spread, "--replicas", "1"]);
    assert!(again.contains("nothing to change"), "{again}");
}

/// Returns the index of the peer that leads cohort 0.
fn leader(peers: &[Peer]) -> usize {
    within(|| {
        let status = peers[0].status();
        let leader = status["cohorts"][0]["leader"].as_str()?;
        peers.iter().position(|peer| peer.host == leader)
    })
}

#[test]
fn a_drained_peer_leads_nothing_until_it_rejoins() {
    let ground = Ground::new();
    let peers = three(&ground);
    peers[0].put("/table/0x1?key=a", "1");
    let before = leader(&peers);
    let said = peers[before].command(&["drain", "--wait"]);
    assert!(said.contains("drained"), "{said}");
    let after = leader(&peers);
    assert_ne!(after, before);
    // The drained peer still serves requests, by forwarding them to the leader.
    assert_eq!(peers[before].get("/table/0x1?key=a").text(), "1");
    peers[before].put("/table/0x1?key=b", "2");
    within(|| {
        let text = peers[after].command(&["status"]);
        text.lines().any(|line| line.contains(peers[before].host) && line.contains("draining")).then_some(())
    });
    peers[before].command(&["rejoin"]);
    within(|| {
        let draining = |peer: &serde_json::Value| peer["draining"] == true;
        (!peers[after].status()["peers"].as_array().unwrap().iter().any(draining)).then_some(())
    });
    // SIGTERM also drains the peer, so the other peers take over immediately and nothing is lost.
    let [first, second, third] = peers;
    first.server.stop();
    second.put("/table/0x1?key=c", "3");
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
        assert_eq!(third.get(&format!("/table/0x1?key={key}")).text(), value);
    }
}

#[test]
fn a_peer_that_finds_none_of_those_it_was_told_of_begins_no_cell_of_its_own() {
    let ground = Ground::new();
    // No process listens on port 1.
    let lone = ground.start_with(SECOND, None, &["--hail", &format!("{FIRST}=127.0.0.1:1")]);
    let atlas = format!(r#"[{{"hosts":["{SECOND}"]}}]"#);
    let reply = lone.ask("PUT", "/atlas", &[("content-type", "application/json")], &atlas);
    assert_eq!(reply.status, 400, "{}", reply.text());
    assert!(reply.text().contains("--hail"), "{}", reply.text());
    assert_eq!(lone.get("/atlas").text(), r#"[{"state":"empty"}]"#);
}

#[test]
fn a_peer_that_lost_its_directory_is_refused_until_it_is_forgotten_and_then_filled_again() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    first.put("/table/0x1?key=a", "1");
    let lost = within(|| {
        let status = first.status();
        let peer = status["peers"].as_array()?.iter().find(|peer| peer["host"] == THIRD)?.clone();
        peer["store"].is_string().then(|| peer["store"].clone())
    });
    third.server.stop();
    std::fs::remove_dir_all(ground.dir(THIRD)).unwrap();

    let hail = format!("{FIRST}={}", first.server.peer);
    let flags = ["--init", "--host", THIRD, "--cell", crate::support::peers::CELL, "--hail", &hail];
    // The server may start, but the other peers reject its connections, so it learns nothing.
    let replacement = try_start(&flags, &ground.dir(THIRD));
    if let Ok(replacement) = replacement {
        within(|| replacement.complaints().contains("skein forget").then_some(()));
        assert_eq!(ask(&replacement.http, "GET", "/atlas", &[], b"").text(), r#"[{"state":"empty"}]"#);
        replacement.kill();
    }

    // `skein forget` rejects a host that is still connected, because that host cannot have lost its
    // data directory.
    let url = second.server.admin_url();
    let refused = run(&["forget", FIRST, "--yes", "--url", &url]);
    assert!(
        !refused.status.success() && said(&refused).contains("running and connected"),
        "{}",
        said(&refused)
    );
    let said = second.command(&["forget", THIRD, "--yes"]);
    assert!(said.contains("forgotten"), "{said}");
    let again = second.command(&["forget", THIRD, "--yes"]);
    assert!(again.contains("nothing changed"), "{again}");
    let third = ground.start(THIRD, Some(&first));
    within(|| {
        let status = first.status();
        let replicas = status["cohorts"][0]["replicas"].as_array()?.clone();
        // Check the store ID too, because the lost replica remains a member, with zero lag, until
        // its replacement has caught up.
        let caught_up = replicas.iter().any(|replica| {
            replica["host"] == THIRD
                && replica["store"] != lost
                && replica["votes"] == true
                && replica["lag"].as_u64() == Some(0)
        });
        (replicas.len() == 3 && caught_up).then_some(())
    });
    // Kill one of the other peers, so that reads depend on the data copied to the replacement peer.
    first.server.kill();
    let read = within(|| Some(third.get("/table/0x1?key=a")).filter(|reply| reply.status == 200));
    assert_eq!(read.text(), "1");
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn the_catalog_is_one_store_whichever_peer_is_asked() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    let put = |peer: &Peer, headers: &[(&str, &str)], body: &str| {
        peer.ask("PUT", "/catalog/app%2Fcolour", headers, body)
    };
    let created = put(&second, &[("If-None-Match", "*")], r#""red""#);
    assert_eq!(created.status, 200, "{created:?}");
    let version = created.said("etag").to_owned();
    let refused = put(&third, &[("If-None-Match", "*")], r#""blue""#);
    assert_eq!((refused.status, refused.said("etag")), (412, version.as_str()));

    for peer in [&first, &second, &third] {
        let read = peer.get("/catalog/app%2Fcolour");
        assert_eq!((read.text(), read.said("etag")), (r#""red""#, version.as_str()));
        assert_eq!(read.said("catalog-read"), "linearizable");
    }
    let number = version.trim_matches('"').to_owned();
    let watch = format!("/catalog/app%2Fcolour?watch={number}&timeout=60s");
    let changed = std::thread::scope(|scope| {
        let watching = scope.spawn(|| third.get(&watch));
        let changed = put(&first, &[("If-Match", &version)], r#""green""#);
        assert_eq!(changed.status, 200, "{changed:?}");
        let seen = watching.join().unwrap();
        assert_eq!((seen.text(), seen.said("etag")), (r#""green""#, changed.said("etag")));
        assert_eq!(seen.said("catalog-read"), "linearizable");
        changed.said("etag").to_owned()
    });
    let number = changed.trim_matches('"');
    let quiet = second.get(&format!("/catalog/app%2Fcolour?watch={number}&timeout=100ms"));
    assert_eq!((quiet.status, quiet.said("etag")), (304, changed.as_str()));
    let listed = second.get("/catalog?prefix=app%2F").json();
    assert_eq!((listed[0]["key"].as_str(), listed[0]["value"].as_str()), (Some("app/colour"), Some("green")));

    let topology = within(|| {
        let topology = second.get("/flock");
        let body = topology.json();
        let members = body["catalog"]["members"].as_array()?.clone();
        (members.iter().all(|member| member["votes"] == true)
            && body["catalog"]["leader"].is_string()
            && body["cohorts"][0]["leader"].is_string()
            && body["peers"].as_array().unwrap().len() == 3)
            .then_some(topology)
    });
    assert_eq!(topology.json()["catalog"]["members"].as_array().unwrap().len(), 3, "{topology:?}");
    within(|| {
        let tag = second.get("/flock").said("etag").to_owned();
        (second.ask("GET", "/flock", &[("If-None-Match", &tag)], "").status == 304).then_some(())
    });

    // Without a majority, nothing can be changed, but a member can still read its local state.
    first.server.kill();
    third.server.kill();
    let lonely = put(&second, &[], "1");
    assert_matches!(lonely.status, 503 | 504, "{lonely:?}");
    let fresh = second.get("/catalog/app%2Fcolour");
    assert_eq!(fresh.status, 503, "{fresh:?}");
    assert_eq!(fresh.json()["type"], "urn:skein:problem:no-leader");
    let watch = format!("/catalog/app%2Fcolour?watch={number}&timeout=100ms");
    assert_eq!([watch.clone(), watch + "&local=true"].map(|path| second.get(&path).status), [503, 304]);
    let local = second.get("/catalog/app%2Fcolour?local=true");
    assert_eq!((local.text(), local.said("catalog-read")), (r#""green""#, "local"));
}
