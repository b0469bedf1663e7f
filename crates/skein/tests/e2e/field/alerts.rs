//! Tests of alerts for dead peers, lost majorities and unreachable addresses.

use crate::support::peers::{CELL, FIRST, Ground, Peer, SECOND, THIRD, replicate, start_all};
use crate::support::start::{Process, own_loopback};
use crate::support::wire::ask;
use crate::support::{Server, noise, run, said, skein, within};
use skein_testkit::{assert_latency, skip};
use std::assert_matches;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Status and text of the readiness check.
fn ready(server: &Server) -> (u16, String) {
    let reply = ask(&server.admin, "GET", "/health/ready", &[], b"");
    (reply.status, reply.text().to_owned())
}

/// Exit code and output of `skein status --check`.
fn checked(server: &Server) -> (i32, String) {
    let output = run(&["status", "--check", "--url", &server.admin_url()]);
    (output.status.code().unwrap(), said(&output))
}

/// Waits until `observer` knows that the host has joined the cell.
fn wait_for_member(observer: &Peer, host: &str) {
    within(|| {
        let status = observer.status();
        let peers = status["peers"].as_array()?;
        peers.iter().any(|peer| peer["host"] == host && peer["store"].is_string()).then_some(())
    });
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_dead_peer_and_a_lost_majority_are_reported_until_they_are_back() {
    let ground = Ground::new();
    let [first, second, third] = ground.cell_of_three(&[]);
    first.put("/table/0x1?key=a", "1");
    let (_, text) = within(|| Some(checked(&first.server)).filter(|(code, _)| *code == 0));
    assert!(text.starts_with("Healthy. Can tolerate the loss of 1 peer.\n"), "{text}");
    assert_eq!(first.server.metric("skein_peers_unhealthy"), 0.0);

    third.server.kill();
    within(|| (first.server.metric("skein_peers_unhealthy") == 1.0).then_some(()));
    first.server.raises("peer-down");
    let (code, text) = checked(&first.server);
    assert!(
        code == 1 && text.starts_with("DEGRADED: 1 peer down. Cannot tolerate the loss of another peer.\n"),
        "{text}"
    );
    let row = |line: &str| line.starts_with(THIRD) && line.contains(" down ");
    assert!(text.lines().any(row), "{text}");
    // Two of the three peers are enough to serve all rows.
    assert_eq!(ready(&first.server).0, 200);
    assert_eq!(first.server.metric("skein_replicas_leaderless"), 0.0);

    second.server.kill();
    let (_, why) = within(|| Some(ready(&first.server)).filter(|(status, _)| *status == 503));
    assert!(why.contains("cannot reach any cohort leader"), "{why}");
    within(|| (first.server.metric("skein_alerts{name=\"no-majority\"}") == 2.0).then_some(()));
    assert_eq!(first.server.metric("skein_replicas_leaderless"), 1.0);
    assert_eq!(first.server.metric("skein_replicas_led"), 0.0);
    assert!(first.status()["cohorts"][0]["leader"].is_null(), "{}", first.status());
    let (_, text) = checked(&first.server);
    assert!(text.starts_with("DEGRADED: 2 peers down, cohort 0 unavailable"), "{text}");
    for target in ["/table/0x1?key=a", "/table/0x1?scan", "/table/0x1?limit=1", "/table/0x1?watch"] {
        let reply = first.get(target);
        assert_matches!(reply.status, 503 | 504, "{target}: {reply:?}");
    }

    // The catalog on disk lists the missing peers, even after a restart.
    first.server.kill();
    let first = ground.start(FIRST, None);
    assert_eq!(ready(&first.server).0, 503);
    within(|| (first.server.metric("skein_peers_unhealthy") == 2.0).then_some(()));

    first.server.raises("no-majority");
    first.server.raises("not-serving");
    let _second = ground.start(SECOND, Some(&first));
    within(|| (ready(&first.server).0 == 200).then_some(()));
    first.server.clears("no-majority");
    first.server.clears("not-serving");
    within(|| (first.server.metric("skein_peers_unhealthy") == 1.0).then_some(()));
    // After `skein forget`, the host is considered permanently lost, and its slot in the cohort is
    // vacant.
    within(|| {
        run(&["forget", THIRD, "--yes", "--url", &first.server.admin_url()]).status.success().then_some(())
    });
    within(|| (first.server.metric("skein_peers_unhealthy") == 0.0).then_some(()));
    first.server.raises("host-missing");
    first.server.clears("peer-down");
    std::fs::remove_dir_all(ground.dir(THIRD)).unwrap();
    let _third = ground.start(THIRD, Some(&first));
    first.server.clears("host-missing");
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_peer_that_is_cut_off_is_not_ready_and_the_others_are() {
    let ground = Ground::new();
    let peers = ground.cell_of_three(&[]);
    peers[0].put("/table/0x1?key=a", "1");
    // A suspended process sends nothing, just like a partitioned peer.
    peers[1..].iter().for_each(|peer| peer.server.signal(rustix::process::Signal::STOP));
    within(|| (ready(&peers[0].server).0 == 503).then_some(()));
    peers[1..].iter().for_each(|peer| peer.server.signal(rustix::process::Signal::CONT));
    for peer in &peers {
        within(|| (ready(&peer.server).0 == 200).then_some(()));
    }
    peers[0].server.signal(rustix::process::Signal::STOP);
    let (one, other) = (ready(&peers[1].server), ready(&peers[2].server));
    assert_eq!((one.0, other.0), (200, 200), "{one:?} {other:?}");
    within(|| (peers[1].server.metric("skein_peers_unhealthy") == 1.0).then_some(()));
    peers[0].server.signal(rustix::process::Signal::CONT);
    within(|| (peers[1].server.metric("skein_peers_unhealthy") == 0.0).then_some(()));
}

#[test]
fn a_peer_that_holds_no_rows_is_ready_while_it_reaches_a_leader() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    within(|| (first.status()["peers"].as_array().unwrap().len() == 2).then_some(()));
    first.command(&["atlas", "apply", "--hosts", FIRST, "--yes"]);
    within(|| (ready(&second.server).0 == 200).then_some(()));
    first.server.kill();
    within(|| (ready(&second.server).0 == 503).then_some(()));
}

#[test]
fn an_address_that_does_not_answer_is_reported_everywhere() {
    let ground = Ground::new();
    let hail = format!("{SECOND}=127.0.0.1:1,{THIRD}=no-such-host.invalid:6278");
    let peer = ground.start_with(FIRST, None, &["--open", "--hail", &hail]);
    let line = peer.server.wait_for_line("listening, but not serving rows yet");
    assert!(line.contains("skein atlas apply --hosts"), "{line}");
    for (host, addr) in [(SECOND, "127.0.0.1:1"), (THIRD, "no-such-host.invalid:6278")] {
        let named = |text: &str| text.lines().any(|line| line.contains(host) && line.contains(addr));
        let warned = |line: &str| line.contains("WARN") && line.contains(host) && line.contains(addr);
        within(|| peer.server.complaints().lines().any(warned).then_some(()));
        within(|| {
            let (status, text) = ready(&peer.server);
            (status == 503 && named(&text)).then_some(())
        });
        within(|| {
            let (code, text) = checked(&peer.server);
            (code == 1 && text.starts_with("DEGRADED: ") && named(&text)).then_some(())
        });
    }
    assert!(ready(&peer.server).1.contains("refused"), "{}", ready(&peer.server).1);
}

#[test]
fn a_server_whose_own_name_is_unknown_starts_and_says_so() {
    let ground = Ground::new();
    let peer = ground.start_with(FIRST, None, &["--advertise-peer-addr", "db-0.no-such-host.invalid:6278"]);
    within(|| peer.server.complaints().contains("db-0.no-such-host.invalid:6278").then_some(()));
    peer.server.raises("address-unresolved");
    // Despite the alert, the peer works normally.
    within(|| {
        run(&["atlas", "apply", "--hosts", FIRST, "--yes", "--url", &peer.server.admin_url()])
            .status
            .success()
            .then_some(())
    });
    peer.put("/table/0x1?key=a", "1");
    peer.server.stop();
    let peer = ground.start_with(FIRST, None, &["--advertise-peer-addr", "localhost:6278"]);
    peer.put("/table/0x1?key=a", "2");
    peer.server.clears("address-unresolved");
}

#[test]
fn a_hailed_address_is_reported_until_it_responds() {
    let (ground, addr) = (Ground::new(), format!("{}:6278", own_loopback()));
    let second = ground.start_with(SECOND, None, &["--hail", &addr]);
    second.server.raises("hail-unanswered");
    let _first = ground.start_with(FIRST, None, &["--peer-addr", &addr]);
    second.server.clears("hail-unanswered");
}

#[test]
fn the_address_of_a_forgotten_or_revoked_host_raises_no_alert() {
    let ground = Ground::new();
    let mut peers = start_all(&[FIRST, SECOND], |host, seed| ground.start(host, seed));
    replicate(&peers[..1], 1);
    wait_for_member(&peers[0], SECOND);
    peers.pop().unwrap().server.kill();
    within(|| {
        run(&["forget", SECOND, "--yes", "--url", &peers[0].server.admin_url()])
            .status
            .success()
            .then_some(())
    });
    peers.pop().unwrap().server.stop();

    // The third host stands for a ticket that was never used.
    let [second, third] = [SECOND, THIRD].map(|host| format!("--hail={host}={}:6278", own_loopback()));
    let first = ground.start_with(FIRST, None, &[&second, &third]);
    first.server.raises("hail-unanswered");
    first.command(&["forget", THIRD, "--revoke", "--yes"]);
    first.server.clears("hail-unanswered");
}

#[test]
fn duplicates_keep_an_index_stuck_until_one_is_deleted() {
    let ground = Ground::new();
    let peer = ground.start_with(FIRST, None, &["--solo"]);
    peer.command(&["table", "create", "t"]);
    for row in ["/t/a", "/t/b"] {
        peer.put(row, r#"{"n":1}"#);
    }
    ask(&peer.server.admin, "PUT", "/admin/tables/t", &[], br#"{"unique":{"n":"/n"}}"#);
    peer.server.raises("index-stuck");
    peer.ask("DELETE", "/t/b", &[], "");
    peer.server.clears("index-stuck");
}

#[test]
fn a_damaged_only_replica_is_reported_until_its_directory_is_replaced() {
    let ground = Ground::new();
    let (dir, copy) = (ground.path("db"), ground.path("copy"));
    let server = Server::solo(&dir);
    let mark = noise(1, 100_000);
    assert_eq!(ask(&server.http, "PUT", "/table/1?key=a", &[("Content-Type", "a/b")], &mark).status, 200);
    server.stop();
    skein_testkit::copy_dir(&dir, &copy);
    for file in crate::cell::backups::files(&dir.join("cohorts")) {
        let mut bytes = std::fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(16).position(|it| *it == mark[50_000..50_016]) {
            bytes[at] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }
    let server = Server::solo(&dir);
    assert!(500 <= ask(&server.http, "GET", "/table/1?key=a", &[], b"").status);
    server.raises("replica-failed");
    server.kill();
    let server = Server::solo(&copy);
    assert_eq!(ask(&server.http, "GET", "/table/1?key=a", &[], b"").status, 200);
    server.clears("replica-failed");
}

#[test]
fn an_unknown_host_cannot_be_forgotten_and_nothing_is_claimed_before_it_is_done() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    first.command(&["atlas", "apply", "--hosts", FIRST, "--yes"]);
    wait_for_member(&first, SECOND);
    let url = first.server.admin_url();
    let unknown = run(&["forget", "0xBAD", "--yes", "--url", &url]);
    assert_eq!(unknown.status.code(), Some(1), "{}", said(&unknown));
    assert!(said(&unknown).contains("does not know this host"), "{}", said(&unknown));
    second.server.kill();
    within(|| (first.server.metric("skein_peers_connected") == 0.0).then_some(()));
    // Without a terminal the command cannot ask for confirmation, so it changes nothing.
    let asked = run(&["forget", SECOND, "--url", &url]);
    assert!(
        asked.status.code() == Some(2) && said(&asked).contains("will permanently mark"),
        "{}",
        said(&asked)
    );
    let status = first.status();
    let peers = status["peers"].as_array().unwrap();
    assert!(peers.iter().any(|peer| peer["host"] == SECOND && peer["store"].is_string()), "{status}");
}

#[test]
fn the_version_names_the_commit_wherever_it_is_shown() {
    let version = said(&skein().arg("--version").output().unwrap());
    let version = version.trim().strip_prefix("skein ").unwrap();
    let ground = Ground::new();
    let peer = ground.start(FIRST, None);
    assert_eq!(peer.status()["peers"][0]["build"], version);
    assert_eq!(peer.server.metric(&format!("skein_build_info{{version=\"{version}\"}}")), 1.0);
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    if std::path::Path::new(root).join(".git").exists() {
        assert!(version.contains(" (") && version.ends_with(')'), "{version}");
    }
}

#[test]
fn a_slow_request_is_logged_with_its_table_cohort_and_leader() {
    let ground = Ground::new();
    let flags = ["--solo", "--init", "--host", FIRST, "--cell", CELL, "--slow-request", "1us"];
    let server = Server::start(&flags, &ground.dir(FIRST));
    assert_eq!(ask(&server.http, "PUT", "/table/0x1?key=a", &[], b"1").status, 200);
    let line = within(|| {
        let said = server.complaints();
        said.lines().find(|line| line.contains("slow request") && line.contains("PUT")).map(str::to_owned)
    });
    for part in ["INFO", "table=\"0x0000000000000001\"", "cohort=0", &format!("leader=\"{FIRST}\"")] {
        assert!(line.contains(part), "{part} is not in {line}");
    }
}

/// The name and expression of each alert rule shipped with Skein.
fn rules() -> Vec<(String, String)> {
    let text = include_str!("../../../../../docs/monitoring/alerts.yml");
    let of = |key: &str| -> Vec<String> {
        text.lines().filter_map(|line| line.trim().strip_prefix(key)).map(|it| it.trim().to_owned()).collect()
    };
    let (names, expressions) = (of("- alert:"), of("expr:"));
    assert_eq!(names.len(), expressions.len());
    names.into_iter().zip(expressions).collect()
}

/// Evaluates an expression of the form `metric{label="value"} > 1` against a peer's metrics. This
/// stands in for Prometheus on machines where it is not installed.
fn holds(expression: &str, metrics: &str) -> bool {
    let (selector, bound) =
        expression.split_once(" > ").unwrap_or_else(|| panic!("{expression} is too hard"));
    let (name, matcher) = selector.split_once('{').unwrap_or((selector, "}"));
    let bound: f64 = bound.parse().unwrap();
    let matches = |labels: &str| match matcher.trim_end_matches('}').split_once("!~") {
        Some((label, values)) => {
            let values = values.trim_matches('"').split('|');
            labels.contains(label)
                && !values.into_iter().any(|it| labels.contains(&format!("{label}=\"{it}\"")))
        }
        None => labels.contains(matcher.trim_end_matches('}')),
    };
    metrics.lines().filter(|line| !line.starts_with('#')).any(|line| {
        let Some((series, value)) = line.rsplit_once(' ') else { return false };
        let (found, labels) = series.split_once('{').unwrap_or((series, ""));
        found == name && matches(labels) && bound < value.parse().unwrap()
    })
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_rules_about_backups_have_metrics_that_follow_the_target() {
    let ground = Ground::new();
    let target = ground.path("backups");
    let flags = ["--solo", "--backup-to", target.to_str().unwrap()];
    let peer = ground.start_with(FIRST, None, &flags);
    let metrics = || ask(&peer.server.admin, "GET", "/metrics", &[], b"").text().to_owned();
    let rule = |name: &str| rules().into_iter().find(|(it, _)| it == name).unwrap().1;
    let (late, verified) = (rule("SkeinBackupLate"), "skein_backup_last_verified_seconds");
    assert!(rule("SkeinBackupUnverified").contains(verified));
    within(|| holds(&format!("{verified} > 0"), &metrics()).then_some(()));
    assert!(!holds(&late, &metrics()));
    std::fs::rename(&target, ground.path("gone")).unwrap();
    peer.put("/table/0x1?key=a", "1");
    within(|| holds(&late, &metrics()).then_some(()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_rules_about_peers_fire_when_peers_are_killed() {
    let ground = Ground::new();
    let dead_seed = "0xBAD=127.0.0.1:1";
    let [first, second, third] = ground.cell_of_three(&["--hail", dead_seed]);
    // A slow start raises alerts, which are cleared only by the next health check.
    first.put("/table/0x1?key=a", "1");
    within(|| (ready(&first.server).0 == 200).then_some(()));
    first.server.clears("not-serving");
    let prometheus = Prometheus::start(&ground, &[&first, &second, &third]);
    let metrics = || ask(&first.server.admin, "GET", "/metrics", &[], b"").text().to_owned();
    let mut rules = rules();
    rules.retain(|(name, _)| !name.starts_with("SkeinBackup") && name != "SkeinCredentialExpiring");
    assert!(5 < rules.len(), "{rules:?}");
    let fires = |name: &str, expression: &str| match &prometheus {
        Some(prometheus) => prometheus.fires(name),
        None => name == "SkeinDown" || holds(expression, &metrics()),
    };
    let is_for_later = |name: &str| ["SkeinFault", "SkeinDown"].contains(&name);
    for (name, expression) in rules.iter().filter(|(name, _)| !is_for_later(name)) {
        assert!(!holds(expression, &metrics()), "{name} fires while the cell is healthy");
    }
    third.server.kill();
    for row in 0..1100 {
        first.put(&format!("/table/0x1?key={row}"), "1");
    }
    // Only the leader knows the lag.
    let leader = within(|| first.status()["cohorts"][0]["leader"].as_str().map(str::to_owned));
    let lag = if leader == FIRST { &first } else { &second };
    within(|| (1000.0 < lag.server.metric("skein_replica_lag_entries")).then_some(()));
    if prometheus.is_some() || leader == FIRST {
        within(|| rules.iter().any(|(name, it)| name == "SkeinLag" && fires(name, it)).then_some(()));
    }
    second.server.kill();
    for (name, expression) in rules.iter().filter(|(name, _)| name != "SkeinLag") {
        within(|| fires(name, expression).then_some(()));
    }
}

/// A Prometheus server that monitors a cell with the shipped rules.
struct Prometheus {
    _process: Process,
    addr: String,
}

impl Prometheus {
    /// Starts Prometheus from `SKEIN_PROMETHEUS` or the `PATH`. Returns `None` if it is not found.
    fn start(ground: &Ground, peers: &[&Peer]) -> Option<Prometheus> {
        let program = std::env::var_os("SKEIN_PROMETHEUS").unwrap_or_else(|| "prometheus".into());
        let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/monitoring/alerts.yml");
        let targets: Vec<String> = peers.iter().map(|peer| format!("'{}'", peer.server.admin)).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: ['{rules}']\nscrape_configs:\n  \
             - job_name: skein\n    static_configs: [{{ targets: [{}] }}]\n",
            targets.join(", ")
        );
        let file = ground.path("prometheus.yml");
        std::fs::write(&file, config).unwrap();
        let addr = crate::support::start::free_addr().to_string();
        let child = Command::new(program)
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", ground.path("prometheus").display()))
            .arg(format!("--web.listen-address={addr}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let Ok(child) = child else {
            skip("prometheus", "it is not installed; only the expressions of the rules are checked");
            return None;
        };
        let prometheus = Prometheus { _process: Process(child), addr };
        within(|| std::net::TcpStream::connect(&prometheus.addr).ok());
        Some(prometheus)
    }

    /// Whether an alert is pending or firing.
    fn fires(&self, rule: &str) -> bool {
        let alerts = ask(&self.addr, "GET", "/api/v1/alerts", &[], b"");
        let alerts = alerts.json();
        let all = alerts["data"]["alerts"].as_array().cloned().unwrap_or_default();
        all.iter().any(|alert| alert["labels"]["alertname"] == rule)
    }
}

#[test]
fn a_leadership_transfer_is_not_reported_as_an_outage() {
    let ground = Ground::new();
    let peers = ground.start_three(&[]);
    replicate(&peers, 8);
    let peer = &peers[0];
    within(|| (checked(&peer.server).0 == 0).then_some(()));
    for (path, leads) in [("/admin/drain", false), ("/admin/rejoin", true)].repeat(4) {
        assert!(ask(&peer.server.admin, "POST", path, &[], b"").status < 300);
        within(|| {
            // A transfer may take less time than the pause between two attempts.
            (0..50).find(|_| {
                let (began, status) = (Instant::now(), peer.status());
                if status["summary"].as_str().unwrap().contains("unavailable") {
                    // This is correct only if the election has outlasted the server's wait.
                    let limit = Duration::from_millis(1400);
                    assert!(limit <= began.elapsed(), "{status}");
                    assert_latency(began.elapsed(), limit);
                }
                status["cohorts"].as_array().unwrap().iter().any(|it| it["leader"] == peer.host) == leads
            })
        });
    }
}

#[test]
fn a_peer_without_replicas_reports_dead_voters_and_lost_quorums() {
    let ground = Ground::new();
    let mut peers = start_all(&["0x1", FIRST, SECOND, THIRD], |host, hail| ground.start(host, hail));
    let observer = peers.remove(0);
    replicate(&peers, 4);
    // The last voter must be cached as a leader when it loses its quorum.
    within(|| observer.status()["cohorts"].as_array()?.iter().any(|it| it["leader"] == FIRST).then_some(()));
    within(|| (checked(&observer.server).0 == 0).then_some(()));

    peers.pop().unwrap().server.kill();
    let (code, text) = checked(&observer.server);
    assert!(code == 1 && !text.contains("Can tolerate"), "{text}");

    peers.pop().unwrap().server.kill();
    within(|| checked(&observer.server).1.contains("cohorts 0, 1, 2 and 3 unavailable").then_some(()));
}

#[test]
fn a_peer_that_has_just_frozen_fails_the_check() {
    let ground = Ground::new();
    let [first, _second, third] = ground.cell_of_three(&[]);
    third.command(&["drain", "--wait"]);
    within(|| (checked(&first.server).0 == 0).then_some(()));
    third.server.signal(rustix::process::Signal::STOP);
    let (code, text) = checked(&first.server);
    third.server.signal(rustix::process::Signal::CONT);
    assert!(code == 1 && !text.contains("Can tolerate"), "{text}");
    within(|| (checked(&first.server).0 == 0).then_some(()));
}

#[test]
fn a_voter_cannot_be_revoked_while_the_quorum_needs_it() {
    let ground = Ground::new();
    let [first, _second, third] = ground.cell_of_three(&[]);
    third.command(&["drain", "--wait"]);
    third.server.kill();
    let output = run(&["forget", SECOND, "--revoke", "--yes", "--url", &first.server.admin_url()]);
    assert!(!output.status.success() && said(&output).contains("is not responding"), "{output:?}");
    first.put("/table/0x1?key=a", "1");
    first.command(&["forget", THIRD, "--revoke", "--yes"]);
    // A revoked host cannot return, so the alert must not suggest starting it.
    within(|| {
        first.status().to_string().contains("was revoked; next: apply an atlas without it").then_some(())
    });
}

#[test]
fn a_revocation_warns_about_drained_peers_and_a_rejoin_ends_the_wait_for_a_drain() {
    let ground = Ground::new();
    let [first, _second, third] = ground.cell_of_three(&[]);
    third.command(&["drain", "--wait"]);
    assert!(third.command(&["forget", SECOND, "--revoke", "--yes"]).contains("another peer is drained"));
    // This drain cannot succeed, because the quorum needs the peer.
    let url = first.server.admin_url();
    let drain = std::thread::spawn(move || run(&["drain", "--wait", "--url", &url]));
    within(|| {
        first.command(&["rejoin"]);
        drain.is_finished().then_some(())
    });
    let output = drain.join().unwrap();
    assert!(!output.status.success() && said(&output).contains("no longer draining"), "{output:?}");
}
