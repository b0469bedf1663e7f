//! Tests of timestamps: their notation, how far in the future they may be, and what a read at a
//! given timestamp guarantees.

use crate::support::Server;
use crate::support::shared::{Table, etag, problem, problem_saying, solo, written};
use crate::support::wire;
use std::assert_matches;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SECOND: u64 = 1_000_000;

fn wall() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64
}

#[test]
fn a_time_may_be_decimal_hexadecimal_or_octal() {
    let table = Table::new();
    let time = table.put("a", "1");
    for (i, text) in [
        format!("{time}"),
        format!("0x{time:x}"),
        format!("0X{time:X}"),
        format!("#{time:x}"),
        format!("0{time:o}"),
        format!("+{time}"),
    ]
    .iter()
    .enumerate()
    {
        let read = table.ask("GET", "a", &[("Read-TxClock", text)], "");
        assert_eq!((read.status, read.number("read-txclock")), (200, time), "{text}");
        assert_eq!(table.ask("GET", "a", &[("Condition-TxClock", text)], "").status, 304, "{text}");
        assert_eq!(
            table.ask("PUT", &format!("b{i}"), &[("Condition-TxClock", text)], "1").status,
            200,
            "{text}"
        );
        let scanned = table.scan(&format!("until={}", text.replace('#', "%23")));
        assert_eq!(scanned.number("read-txclock"), time, "{text}");
    }
    let zero = table.ask("GET", "a", &[("Read-TxClock", "0")], "");
    assert_matches!(zero.status, 404 | 410, "{zero:?}");
}

#[test]
fn a_time_that_is_none_is_refused_and_quoted() {
    let table = Table::new();
    for bad in [
        "abc",
        "",
        "-1",
        "0x",
        "09",
        "1.5",
        "1e3",
        "18446744073709551616",
        "0x10000000000000000",
        "1 2",
        "++1",
    ] {
        for name in ["Read-TxClock", "Condition-TxClock"] {
            for method in ["GET", "PUT", "POST", "DELETE"] {
                let reply = table.ask(method, "a", &[(name, bad)], "1");
                problem_saying(&reply, 400, "bad-request", &format!("Bad time for {name}: {bad}"));
            }
            let reply = table.solo.batch(&[(name, bad)], "[]");
            problem_saying(&reply, 400, "bad-request", &format!("Bad time for {name}: {bad}"));
        }
        for name in ["time", "since", "until"] {
            let query = format!("{name}={}", bad.replace(' ', "%20").replace('+', "%2B"));
            problem_saying(&table.scan(&query), 400, "bad-request", &format!("Bad time for {name}: {bad}"));
        }
    }
    assert_eq!(table.scan("pick=between").text(), "[]", "nothing was written");
}

#[test]
fn a_bad_read_time_is_reported_before_anything_but_a_wrong_method() {
    let solo = solo();
    let bad = [("Read-TxClock", "abc"), ("Transaction-ID", "xyz")];
    for (method, path) in [
        ("GET", "/nowhere/key"),
        ("PATCH", "/table/0x1?key=a"),
        ("GET", "/nowhere"),
        ("POST", "/batch-write"),
        ("GET", "/tx-status"),
    ] {
        problem_saying(
            &solo.ask(method, path, &bad, ""),
            400,
            "bad-request",
            "Bad time for Read-TxClock: abc",
        );
    }
    assert_eq!(solo.ask("PUT", "/tx-status", &bad, "").status, 405);
    for path in ["/peers", "/atlas", "/health/live"] {
        problem_saying(&solo.ask("GET", path, &bad, ""), 400, "bad-request", "no header Read-TxClock");
    }
}

#[test]
fn a_read_in_the_past_shows_what_was() {
    let table = Table::new();
    let first = table.put("a", "1");
    let second = table.put("a", "2");
    let deleted = table.delete("a");
    let at = |time: u64| table.ask("GET", "a", &[("Read-TxClock", &time.to_string())], "");
    for (time, version, value) in
        [(first, first, "1"), (second - 1, first, "1"), (second, second, "2"), (deleted - 1, second, "2")]
    {
        let read = at(time);
        assert_eq!((read.status, read.text()), (200, value));
        assert_eq!((read.number("value-txclock"), read.number("read-txclock")), (version, time));
    }
    assert_eq!(at(first - 1).number("value-txclock"), 0);
    let gone = at(deleted);
    problem(&gone, 404, "row-not-found");
    assert_eq!((gone.number("value-txclock"), gone.number("read-txclock")), (deleted, deleted));
}

#[test]
fn every_timestamp_far_in_the_future_is_rejected_with_the_current_time() {
    let table = Table::new();
    let first = table.put("a", "1");
    let (row, scan, name) = (table.row("a"), table.path(), table.name());
    let delete = |more: &str| format!(r#"[{{"table":"{name}","key":"a","op":"delete"{more}}}]"#);
    let read = format!(r#"[{{"table":"{name}","key":"a"}}]"#);
    // A timestamp four minutes ahead stays in the future for the whole test, even on a very busy
    // machine.
    for time in [wall() + 240 * SECOND, u64::MAX] {
        let (text, tag) = (time.to_string(), etag(time));
        let mut replies = Vec::new();
        for header in [
            ("Read-TxClock", &*text),
            ("Condition-TxClock", &*text),
            ("If-Match", &*tag),
            ("If-None-Match", &*tag),
            ("If-Modified-Since", "Fri, 01 Jan 2100 00:00:00 GMT"),
            ("If-Unmodified-Since", "Fri, 01 Jan 2100 00:00:00 GMT"),
        ] {
            for (method, path, body) in [
                ("GET", &*row, ""),
                ("PUT", &*row, "2"),
                ("PATCH", &*row, "{}"),
                ("DELETE", &*row, ""),
                ("GET", &*scan, ""),
                ("POST", "/batch-write", &*delete("")),
                ("POST", "/batch-read", &*read),
                ("GET", "/app@handler", ""),
            ] {
                replies.push(table.solo.ask(method, path, &[header], body));
            }
        }
        for query in
            ["at=", "key=a&at=", "until=", "since=", "count&until=", "pick=between&until=", "watch&since="]
        {
            replies.push(table.scan(&format!("{query}{time}")));
        }
        replies.push(table.solo.ask("GET", &format!("{scan}?watch"), &[("Last-Event-ID", &text)], ""));
        for field in ["conditionTxClock", "ifMatch", "ifNoneMatch"] {
            replies.push(table.solo.batch(&[], &delete(&format!(r#","{field}":"{time}""#))));
        }
        replies.push(table.solo.admin("POST", &format!("/admin/tables/{name}/rewind?to={time}"), &[], ""));
        for reply in replies {
            let rejected = problem(&reply, 400, "future-time");
            let now = rejected["now"].as_u64().unwrap();
            assert!((first..wall() + 10 * SECOND).contains(&now), "{now}");
            assert_eq!(rejected["latest"], now + 2 * SECOND);
        }
    }
    let unchanged = table.get("a");
    assert_eq!(unchanged.number("value-txclock"), first, "nothing was written");
    assert!(unchanged.number("read-txclock") < wall() + 10 * SECOND);
}

#[test]
fn a_request_waits_for_a_timestamp_in_the_near_future_instead_of_advancing_the_clock() {
    // Use a new server, whose clock still matches the wall clock.
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let ask = |method, query: &str, headers: &[(&str, &str)]| {
        let body = if method == "GET" { "" } else { "1" };
        wire::ask(&server.http, method, &format!("/table/0x1?{query}"), headers, body.as_bytes())
    };
    for kind in ["Read-TxClock", "Condition-TxClock", "until"] {
        let ahead = written(&ask("PUT", "key=a", &[])) + SECOND / 3;
        let reply = match kind {
            "until" => ask("GET", &format!("until={ahead}"), &[]),
            "Read-TxClock" => ask("GET", "key=a", &[(kind, &ahead.to_string())]),
            _ => ask("PUT", "key=a", &[(kind, &ahead.to_string())]),
        };
        assert!(reply.status == 200 && ahead <= wall(), "{kind}: {reply:?}");
        assert!(ahead < written(&ask("PUT", "key=a", &[])), "what was read at {ahead} must not change");
    }
}

#[test]
fn no_write_gets_a_time_at_or_before_one_that_was_read() {
    let table = Table::new();
    let first = table.put("a", "1");
    let ahead = first + SECOND / 20;
    assert_eq!(table.ask("GET", "a", &[("Read-TxClock", &ahead.to_string())], "").text(), "1");
    let second = table.put("a", "2");
    assert!(ahead < second, "the read at {ahead} would have to change");
    assert_eq!(table.ask("GET", "a", &[("Read-TxClock", &ahead.to_string())], "").text(), "1");
    assert!(second <= table.get("a").number("read-txclock"), "and a plain read still sees it");
    let present = table.get("a").number("read-txclock");
    assert!(present < table.put("a", "4"), "also after a read at the present");
}

#[test]
fn a_header_given_twice_has_to_say_the_same() {
    let table = Table::new();
    let time = table.put("a", "1").to_string();
    for name in ["Read-TxClock", "Condition-TxClock"] {
        let same = table.ask("GET", "a", &[(name, &time), (name, &time)], "");
        assert_matches!(same.status, 200 | 304, "{name}");
        let torn = table.ask("GET", "a", &[(name, &time), (name, "7")], "");
        problem_saying(&torn, 400, "bad-request", name);
    }
    for (name, one, two) in [
        ("Transaction-ID", "abc1", "abc2"),
        ("Content-Type", "text/plain", "image/png"),
        ("If-Unmodified-Since", "Thu, 01 Jan 2037 00:00:00 GMT", "Thu, 01 Jan 2037 00:00:01 GMT"),
    ] {
        let torn = table.ask("PUT", "b", &[(name, one), (name, two)], "1");
        problem_saying(&torn, 400, "bad-request", name);
    }
    assert_eq!(table.get("b").status, 404);
}

#[test]
fn the_cells_clock_is_said_with_every_answer_about_rows_and_never_falls() {
    let table = Table::new();
    let mut last = table.put("a", "1");
    let cases: [(&str, String, wire::Headers<'_>, u16); 9] = [
        ("GET", table.row("a"), &[], 200),
        ("GET", table.row("a"), &[("If-None-Match", "*")], 304),
        ("GET", table.row("a"), &[("Read-TxClock", "abc")], 400),
        ("GET", table.row("b"), &[], 404),
        ("TRACE", table.row("a"), &[], 405),
        ("POST", table.row("a"), &[], 409),
        ("PUT", table.row("a"), &[("If-Match", "\"0x1\"")], 412),
        ("GET", table.path(), &[], 200),
        ("POST", "/batch-write".to_owned(), &[], 400),
    ];
    for (method, path, headers, status) in cases {
        let reply = table.solo.ask(method, &path, headers, if method == "GET" { "" } else { "1" });
        assert_eq!(reply.status, status, "{method} {path}");
        let now = reply.number("server-txclock");
        assert!(last <= now, "{method} {path}");
        last = now;
    }
    for path in ["/peers", "/atlas", "/metrics", "/nothing/at/all"] {
        assert_eq!(table.solo.get(path).header("server-txclock"), None, "{path}");
    }
}

#[test]
fn an_answer_that_may_be_old_says_which_time_it_shows() {
    let table = Table::new();
    let time = table.put("a", "1");
    for (age, may_be_old) in [
        ("max-age=1", true),
        ("max-age=3600", true),
        ("max-age=0", false),
        ("no-cache", false),
        ("max-age=never", false),
    ] {
        let read = table.ask("GET", "a", &[("Cache-Control", age)], "");
        let shown = time <= read.number("read-txclock");
        assert!(shown || may_be_old, "{age}");
        assert_eq!(read.status, if shown { 200 } else { 404 }, "{age}");
        assert_eq!(read.said("vary"), "Read-TxClock");
    }
    std::thread::sleep(Duration::from_secs(1));
    let read = table.ask("GET", "a", &[("Cache-Control", "max-age=1")], "");
    assert_eq!((read.status, read.text()), (200, "1"), "the write is more than a second old");
    // An explicit read timestamp takes precedence over `max-age`.
    let past = (time - 1).to_string();
    let read = table.ask("GET", "a", &[("Cache-Control", "max-age=3600"), ("Read-TxClock", &past)], "");
    assert_eq!((read.status, read.number("read-txclock")), (404, time - 1));
}
