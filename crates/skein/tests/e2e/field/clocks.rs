//! Tests that an incorrect wall clock does not cause data loss.
//!
//! The tests use libfaketime, which changes the wall clock but not the monotonic clock. Without it,
//! they are skipped.

use crate::support::clock::Clock;
use crate::support::peers::{Ground, HOSTS, replicate, start_all};
use crate::support::wire::{Reply, ask, head};
use crate::support::{Server, run, said, within};
use skein_testkit::assert_latency;
use std::assert_matches;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const DAY: u64 = 86_400_000_000;
const ROW: &str = "/table/0x1?key=a";

fn put(server: &Server, value: &str) -> Reply {
    within(|| {
        let reply = ask(&server.http, "PUT", ROW, &[], value.as_bytes());
        assert_matches!(reply.status, 200 | 503 | 504, "{reply:?}");
        (reply.status == 200).then_some(reply)
    })
}

fn read_at(server: &Server, time: u64) -> Reply {
    ask(&server.http, "GET", ROW, &[("Read-TxClock", &time.to_string())], b"")
}

/// The true time, in microseconds since 1970.
fn now() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    u64::try_from(since.as_micros()).unwrap()
}

/// A watcher that reads line by line.
struct Watcher(BufReader<TcpStream>);

impl Watcher {
    fn begin(server: &Server) -> Watcher {
        let mut stream = TcpStream::connect(&server.http).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        stream
            .write_all(&head("GET", "/table/0x1?watch", &[("Accept", "application/x-ndjson")], b""))
            .unwrap();
        let mut watcher = Watcher(BufReader::new(stream));
        assert!(watcher.line().starts_with("HTTP/1.1 200"), "the watch does not begin");
        watcher
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.0.read_line(&mut line).expect("nothing is told"), 0, "the watch ended");
        line
    }

    /// Returns the next closed timestamp.
    fn closed(&mut self) -> u64 {
        loop {
            let line = self.line();
            if let Some((_, time)) = line.split_once("\"closed\":") {
                return time.trim_end_matches(|c: char| !c.is_ascii_digit()).parse().unwrap();
            }
        }
    }
}

#[test]
fn a_start_with_the_clock_two_days_ahead_costs_neither_history_nor_watches() {
    let Some(clock) = Clock::new("+0") else { return };
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--solo", "--init"];
    let server = clock.start(&flags, dir.path());
    let first = put(&server, "\"v1\"").number("value-txclock");
    put(&server, "\"v2\"");
    server.stop();
    clock.set("+2d");
    let server = clock.start(&flags, dir.path());
    // A read is enough to advance the clock of the cohort.
    let ahead = ask(&server.http, "GET", ROW, &[], b"").number("read-txclock");
    assert!(now() + DAY < ahead);
    server.stop();

    clock.set("+0");
    let server = clock.start(&flags, dir.path());
    let began = Instant::now();
    let mut watcher = Watcher::begin(&server);
    assert_latency(began.elapsed(), Duration::from_secs(5));
    let closed = watcher.closed();
    assert!(closed < watcher.closed(), "closed times go on rising");
    let old = read_at(&server, first);
    assert_eq!((old.status, old.text()), (200, "\"v1\""));
    within(|| server.complaints().contains("ahead of the clock").then_some(()));
    server.raises("times-ahead");
    clock.step("+3d", &server);
    server.clears("times-ahead");
}

#[test]
fn a_watch_goes_on_while_the_clock_is_set_forward_and_back() {
    let Some(clock) = Clock::new("+0") else { return };
    let dir = tempfile::tempdir().unwrap();
    let server = clock.start(&["--solo", "--init"], dir.path());
    put(&server, "1");
    let mut watcher = Watcher::begin(&server);
    watcher.closed();
    clock.step("+2h", &server);
    let ahead = put(&server, "2").number("value-txclock");
    while watcher.closed() < ahead {}
    clock.step("+0", &server);
    let mut last = watcher.closed();
    for _ in 0..5 {
        let next = watcher.closed();
        assert!(last < next);
        last = next;
    }
    assert!(ahead < put(&server, "3").number("value-txclock"));
}

fn lock(server: &Server) -> u16 {
    let status = || ask(&server.http, "POST", "/table/0x1?key=lock", &[("Expires-In", "10m")], b"1").status;
    within(|| Some(status()).filter(|it| *it < 500))
}

#[test]
fn a_step_of_a_single_servers_clock_expires_nothing_until_it_is_accepted() {
    let Some(clock) = Clock::new("+0") else { return };
    let dir = tempfile::tempdir().unwrap();
    let server = clock.start(&["--solo", "--init"], dir.path());
    assert_eq!(lock(&server), 200);
    for wrong in ["+40d", "-40d"] {
        clock.set(wrong);
        assert_eq!(lock(&server), 409);
        server.raises("clock-stepped");
        assert!(put(&server, "1").number("value-txclock").abs_diff(now()) < 60_000_000);
        clock.set("+0");
        server.clears("clock-stepped");
    }
    clock.set("+1h");
    assert_eq!(ask(&server.admin, "POST", "/admin/clock/accept?step=60", &[], b"").status, 412);
    assert_eq!(lock(&server), 409);
    clock.step("+1h", &server);
    assert_eq!(lock(&server), 200);
}

#[test]
fn a_step_of_all_clocks_survives_a_restart_and_is_accepted_by_all_peers() {
    let (Some(clock), ground) = (Clock::new("+0"), Ground::new()) else { return };
    let mut peers = start_all(&HOSTS, |host, hail| ground.start_as(clock.skein(), host, hail, &[]));
    replicate(&peers, 1);
    assert_eq!(lock(&peers[0].server), 200);
    clock.set("+40d");
    peers.remove(2).server.kill();
    peers.push(ground.start_as(clock.skein(), HOSTS[2], peers.first(), &[]));
    let time = |server: &Server| {
        within(|| ask(&server.admin, "GET", "/admin/clock", &[], b"").json()["time"].as_u64())
    };
    for peer in &peers {
        peer.server.raises("clock-stepped");
        assert!(time(&peer.server) < now() + DAY && lock(&peer.server) == 409);
    }
    peers[1].command(&["clock", "accept", "--yes"]);
    for peer in &peers {
        peer.server.clears("clock-stepped");
        assert!(now() + 39 * DAY < time(&peer.server));
    }
    assert_eq!(lock(&peers[2].server), 200);
}

#[test]
fn a_peer_whose_clock_is_a_year_ahead_leads_nothing_and_gives_no_wrong_times() {
    let (Some(right), Some(wrong)) = (Clock::new("+0"), Clock::new("+365d")) else { return };
    let dir = tempfile::tempdir().unwrap();
    let hosts = ["0x1", "0x2", "0x3"];
    let mut peers: Vec<Server> = Vec::new();
    for host in hosts {
        let clock = if host == "0x3" { &wrong } else { &right };
        let hail = peers.first().map(|first| format!("0x1={}", first.peer));
        let mut flags = vec!["--init", "--cell", "0xC", "--host", host];
        if let Some(hail) = &hail {
            flags.extend(["--hail", hail]);
        }
        peers.push(clock.start(&flags, &dir.path().join(host)));
    }
    let admin = |peer: &Server, what: &str| ask(&peer.admin, "POST", what, &[], b"").status;
    within(|| {
        let url = peers[0].admin_url();
        let done = run(&["atlas", "apply", "--yes", "--hosts", &hosts.join(","), "--url", &url, "--detach"]);
        done.status.success().then_some(()).or_else(|| {
            eprintln!("{}", said(&done));
            None
        })
    });
    let is_right = |reply: &Reply| reply.number("value-txclock").abs_diff(now()) < 60_000_000;
    assert!(is_right(&put(&peers[0], "1")));
    // Both the affected peer and the other peers report the clock skew.
    within(|| peers[2].complaints().contains("days ahead of the").then_some(()));
    let offset = peers[2].metric("skein_clock_offset_seconds");
    assert!((offset - 365.0 * 86_400.0).abs() < 60.0, "{offset}");
    for peer in &peers {
        peer.raises("clock-off");
    }
    // Drain the other peers, so that only the one with the wrong clock is willing to lead.
    for peer in &peers[..2] {
        assert!(admin(peer, "/admin/drain") < 300);
    }
    let until = Instant::now() + Duration::from_secs(4);
    while Instant::now() < until {
        assert!(is_right(&put(&peers[0], "2")));
        std::thread::sleep(Duration::from_millis(100));
    }
    // The skewed peer uses the other peers' time even when the loss of another peer forces it to
    // lead.
    peers.remove(0).kill();
    for _ in 0..3 {
        assert!(is_right(&put(&peers[0], "3")));
    }
    wrong.set("+0");
    peers[1].clears("clock-off");
}
