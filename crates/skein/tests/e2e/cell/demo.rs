//! Tests of `skein demo`.

use crate::support::start::Process;
use crate::support::wire::{Connection, Reply, ask};
use crate::support::{run, said, skein, within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

struct Demo {
    process: Process,
    addr: String,
    temporary: tempfile::TempDir,
}

impl Demo {
    fn start(flags: &[&str]) -> Demo {
        let temporary = tempfile::tempdir().unwrap();
        let mut command = skein();
        command.args(["demo", "--port", "0", "--json"]).args(flags).env("TMPDIR", temporary.path());
        // The demo peers must not inherit the user's settings.
        command.env("SKEIN_SOLO", "true").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process(command.spawn().unwrap());
        let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap();
        Demo { process, addr: bare(&ready["url"]), temporary }
    }

    fn ask(&self, method: &str, path: &str) -> Reply {
        ask(&self.addr, method, path, &[], b"")
    }

    fn state(&self) -> Value {
        self.ask("GET", "/demo").json()
    }

    fn peers(&self, member: &str) -> Vec<Value> {
        self.state()["peers"].as_array().unwrap().iter().map(|peer| peer[member].clone()).collect()
    }

    fn act(&self, action: &str) -> String {
        let reply = self.ask("POST", &format!("/demo/{action}"));
        assert_eq!(reply.status, 200, "{}", reply.text());
        reply.json()["message"].as_str().unwrap().to_owned()
    }

    fn press(&mut self, key: &str) {
        self.process.0.stdin.as_mut().unwrap().write_all(key.as_bytes()).unwrap();
    }

    /// Waits until each of the samples works.
    fn await_samples(&self) {
        for (path, expected) in [
            ("/table/airports?by=country&is=IS", "KEF"),
            ("/table/weather?key=OSL", "snow"),
            ("/admin/groups/flights/status", r#""waits":null"#),
            ("/admin/apps/travel/runs?since=0", "succeeded"),
            ("/admin/apps/travel/runs?since=0", "rejected"),
            ("/admin/apps/travel/events", "reserve a seat"),
        ] {
            within(|| self.ask("GET", path).text().contains(expected).then_some(()));
        }
        within(|| self.ask("GET", "/admin/backups").json()[0]["backedUp"].as_u64());
    }

    /// Stops the demo and checks that it leaves no processes or files behind.
    fn end(mut self, signal: Signal) {
        let pids = self.peers("pid");
        let is_clean = |dir: &Path| {
            let is_alive = |pid: &Value| {
                std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
            };
            !pids.iter().any(is_alive) && dir.read_dir().unwrap().count() == 0
        };
        assert!(!is_clean(self.temporary.path()));
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
        let status = within(|| self.process.0.try_wait().unwrap());
        if signal == Signal::KILL {
            within(|| is_clean(self.temporary.path()).then_some(()));
        } else {
            assert!(status.success() && is_clean(self.temporary.path()), "{status}");
        }
    }
}

fn bare(url: &Value) -> String {
    url.as_str().unwrap().trim_start_matches("http://").trim_end_matches('/').to_owned()
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn the_page_outlives_any_peer_and_a_killed_demo_leaves_nothing_behind() {
    let mut demo = Demo::start(&["--rate", "50"]);
    let addr = bare(&demo.peers("url")[0]);
    // On a busy machine, a cohort may have no leader for longer than the request's deadline.
    let airports = within(|| {
        Some(ask(&addr, "GET", "/airports", &[("accept", "application/x-ndjson")], b""))
            .filter(|reply| !matches!(reply.status, 503 | 504))
    });
    assert_eq!((airports.status, airports.text().lines().count()), (200, 7884), "{airports:?}");
    within(|| (0 < demo.state()["load"]["done"].as_u64().unwrap()).then_some(()));
    assert!(demo.act("look-back").contains("s ago"));

    for path in ["/demo/kill", "/admin/drain"] {
        assert_eq!(ask(&demo.addr, "POST", path, &[("Host", "evil.example")], b"").status, 421, "{path}");
        for header in [("origin", "http://localhost:1"), ("sec-fetch-site", "same-site")] {
            assert_eq!(ask(&demo.addr, "POST", path, &[header], b"").status, 403, "{path} {header:?}");
        }
    }
    for (method, path, status) in [
        ("GET", "/demo/kill", 405),
        ("POST", "/demo/dance", 404),
        ("POST", "/demo/kill?peer=1", 400),
        ("POST", "/demo/kill?host=7", 409),
        ("POST", "/demo/restart", 409),
    ] {
        assert_eq!(demo.ask(method, path).status, status, "{method} {path}");
    }
    assert_eq!(demo.peers("state"), ["running"; 3]);

    // Streams are proxied, and fail instead of hanging when the peer freezes.
    let mut watch = TcpStream::connect(&demo.addr).unwrap();
    watch.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    watch.write_all(b"GET /table/visits?watch HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    let mut watch = BufReader::new(watch);
    assert!(watch.by_ref().lines().map(Result::unwrap).any(|line| line.contains(r#""key""#)));
    let serving = |demo: &Demo| demo.ask("GET", "/admin/status").json()["host"].clone();
    let first = serving(&demo);
    demo.act("freeze");
    let mut rest = String::new();
    watch.read_to_string(&mut rest).unwrap();
    assert!(!rest.ends_with("\r\n0\r\n\r\n"), "the stream looks complete");
    assert_ne!(serving(&demo), first);
    demo.act("restart");

    // The peer is frozen externally while a read is in flight.
    let second = serving(&demo);
    let at = demo.peers("host").iter().position(|host| *host == second).unwrap();
    let pid = Pid::from_raw(demo.peers("pid")[at].as_i64().unwrap() as i32).unwrap();
    let mut browser = Connection::open(&demo.addr);
    kill_process(pid, Signal::STOP).unwrap();
    within(|| (browser.ask("GET", "/admin/status", &[], b"").json()["host"] != second).then_some(()));

    demo.press("kk");
    within(|| (demo.ask("GET", "/admin/status").status == 503).then_some(()));
    demo.act("restart");
    demo.act("add");
    assert_eq!(demo.peers("state"), ["running"; 4]);
    within(|| (demo.ask("POST", "/demo/spread").status == 200).then_some(()));
    within(|| {
        (demo.ask("GET", "/admin/atlas").text().matches("0x0000000000000004").count() == 6).then_some(())
    });
    demo.act("freeze?host=2");
    demo.end(Signal::KILL);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_demo_continues_in_a_kept_directory_and_leaves_other_directories_alone() {
    let root = tempfile::tempdir().unwrap();
    let kept = root.path().join("kept");
    let flags = ["--rate", "0", "--keep", kept.to_str().unwrap()];
    let row = |demo: &Demo, method, body: &[u8]| {
        let addr = bare(&demo.peers("url")[0]);
        within(|| Some(ask(&addr, method, "/airports/OSL", &[], body)).filter(|reply| reply.status == 200))
    };
    let demo = Demo::start(&flags);
    demo.await_samples();
    row(&demo, "PUT", b"1");
    demo.end(Signal::TERM);
    let demo = Demo::start(&flags);
    assert_eq!(row(&demo, "GET", b"").text(), "1");
    // The group uses the new ports, and the app has started new runs.
    within(|| demo.ask("POST", "/admin/groups/flights/hand-over?to=osl").json()[0].get("writer").cloned());
    within(|| {
        (2 <= demo.ask("GET", "/admin/apps/travel/events").text().matches("a sleep").count()).then_some(())
    });
    demo.end(Signal::TERM);

    let refused = run(&["demo", "--port", "0", "--keep", root.path().to_str().unwrap()]);
    assert!(!refused.status.success() && said(&refused).contains("other files"), "{}", said(&refused));
}

#[test]
fn ctrl_c_ends_five_peers_and_removes_their_files() {
    let demo = Demo::start(&["--peers", "5", "--rate", "0"]);
    assert_eq!(demo.peers("state"), ["running"; 5]);
    demo.end(Signal::INT);
}
