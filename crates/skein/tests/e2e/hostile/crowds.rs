//! Tests with many concurrent clients that sit idle, send slowly or send too much.

use crate::hostile::{sound, unharmed};
use crate::support::Server;
use crate::support::shared::{Table, problem, written};
use crate::support::wire::{Connection, ask};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::assert_matches;
use std::time::Duration;

/// The number of idle connections. Each needs a file descriptor in both the client and the server.
const IDLE: usize = 2000;

/// Raises the open file limit for this process and its children.
pub(crate) fn allow_open_files(count: u64) {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < count) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(count), maximum: limit.maximum }).unwrap();
    }
}

#[test]
fn two_thousand_idle_connections_cost_little_and_disturb_nobody() {
    allow_open_files(IDLE as u64 * 2);
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let put = || written(&ask(&server.http, "PUT", "/table/0x1?key=a", &[], b"1"));
    put();
    let before = server.resident_bytes();
    let mut idle: Vec<Connection> = (0..IDLE).map(|_| Connection::open(&server.http)).collect();
    for (i, connection) in idle.iter_mut().enumerate() {
        match i % 4 {
            // Some connections are silent, some have sent part of a head or a body, and some have
            // been served.
            0 => {}
            1 => connection.send(b"GET /table/0x1?key=a HTTP/1.1\r\nHost: ").unwrap(),
            2 => connection
                .send(b"PUT /table/0x1?key=smuggled HTTP/1.1\r\nHost: x\r\nContent-Length: 9999\r\n\r\n1")
                .unwrap(),
            _ => assert_eq!(connection.ask("GET", "/table/0x1?key=a", &[], b"").text(), "1"),
        }
    }
    let time = put();
    let read = ask(&server.http, "GET", "/table/0x1?key=a", &[], b"");
    assert_eq!((read.status, read.number("value-txclock")), (200, time));
    let grown = server.resident_bytes().saturating_sub(before);
    assert!(grown < 64 << 20, "{} KiB for each connection", grown / IDLE as u64 / 1024);
    // All of these clients are still served when they resume.
    let reply = idle[3].ask("GET", "/table/0x1?key=a", &[], b"");
    assert_eq!(reply.number("value-txclock"), time);
    // Use the last connection with an incomplete head: the first ones may have timed out.
    let begun = &mut idle[IDLE - 3];
    begun.send(b"x\r\n\r\n").unwrap();
    assert_eq!(begun.reply_to("GET").unwrap().status, 200);
    drop(idle);
    put();
    assert_eq!(ask(&server.http, "GET", "/table/0x1?key=smuggled", &[], b"").status, 404);
    sound(&server);
    server.stop();
}

#[test]
fn bodies_that_want_more_than_the_memory_budget_are_turned_away() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init", "--memory", "128MiB"], dir.path());
    written(&ask(&server.http, "PUT", "/table/0x1?key=a", &[], b"1"));
    let part = vec![b'1'; 2 << 20];
    let mut senders: Vec<Connection> = (0..100)
        .map(|i| {
            let mut sender = Connection::open(&server.http);
            let head =
                format!("PUT /table/0x1?key=k{i} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", 4 << 20);
            // The server closes a rejected connection without reading the rest of the request.
            let _ = sender.send(head.as_bytes()).and_then(|()| sender.send(&part));
            sender
        })
        .collect();
    // In total, the clients send 200 MiB of a declared 400 MiB. The allocator may retain the memory
    // of rejected requests for a while, but that memory must not accumulate.
    let resident = server.resident_bytes();
    assert!(resident < 240 << 20, "{resident} bytes for bodies that never end");
    // Reads still succeed, because they do not need the memory that these clients hold.
    assert_eq!(ask(&server.http, "GET", "/table/0x1?key=a", &[], b"").text(), "1");
    let mut turned_away = 0;
    for sender in &mut senders {
        sender.finish();
        if let Some(reply) = sender.reply_to("PUT") {
            match reply.status {
                503 => {
                    problem(&reply, 503, "overloaded");
                    assert!(1 <= reply.number("retry-after"));
                    turned_away += 1;
                }
                // The request is incomplete, or has timed out if sending on the other connections
                // took too long.
                other => assert_matches!(other, 400 | 408, "{reply:?}"),
            }
        }
    }
    assert!(0 < turned_away);
    drop(senders);
    // The memory is released once the clients disconnect.
    crate::support::within(|| {
        let big =
            ask(&server.http, "PUT", "/table/0x1?key=a", &[("Content-Type", "a/b")], &vec![b'1'; 4 << 20]);
        (big.status == 200).then_some(())
    });
    assert_eq!(ask(&server.http, "GET", "/table/0x1", &[], b"").json().as_array().unwrap().len(), 1);
    sound(&server);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn clients_that_are_too_slow_are_cut() {
    let table = Table::new();
    let addr = &table.solo.server.http;
    // Three cases: stalled headers, trickled headers and a stalled body. They run in parallel,
    // because the timeouts are long.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stopped = Connection::open(addr);
            stopped.send(b"GET / HTTP/1.1\r\nHost: ").unwrap();
            assert!(stopped.reply_to("GET").is_none_or(|reply| reply.status == 408));
        });
        scope.spawn(|| {
            let mut crawling = Connection::open(addr);
            crawling.send(b"GET / HTTP/1.1\r\nX-Crawl: ").unwrap();
            let cut = (0..600).any(|_| {
                std::thread::sleep(Duration::from_millis(50));
                crawling.send(b"x").is_err()
            });
            assert!(cut, "a head may not take half a minute");
        });
        scope.spawn(|| {
            let mut stopped = Connection::open(addr);
            let head =
                format!("PUT {} HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n1", table.row("smuggled"));
            stopped.send(head.as_bytes()).unwrap();
            problem(&stopped.reply_to("PUT").unwrap(), 408, "slow-request");
            assert!(stopped.ends());
        });
    });
    unharmed(&table);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn clients_that_vanish_leave_nothing_behind() {
    let table = Table::new();
    let value = format!("\"{}\"", "x".repeat(1 << 20));
    for i in 0..20 {
        table.put(&format!("k{i}"), &value);
    }
    for target in [table.path(), format!("{}?limit=100", table.path()), table.row("k1")] {
        for _ in 0..20 {
            let mut connection = Connection::open(&table.solo.server.http);
            connection.send(format!("GET {target} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).unwrap();
            connection.wait_for_bytes();
        }
    }
    crate::support::within(|| {
        let metrics = ask(&table.solo.server.admin, "GET", "/metrics", &[], b"");
        let used = metrics
            .text()
            .lines()
            .find_map(|l| l.strip_prefix("skein_request_memory_bytes "))
            .unwrap()
            .to_owned();
        // Other tests share this server but hold memory only briefly, so the usage eventually
        // reaches zero.
        (used == "0").then_some(())
    });
    unharmed(&table);
}
