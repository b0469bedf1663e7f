//! Tests of watches, which stream every write for as long as the connection stays open.

use crate::support::shared::{Table, problem_saying, solo};
use crate::support::wire::head;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A watcher that reads line by line.
struct Watcher {
    lines: BufReader<TcpStream>,
}

impl Watcher {
    /// Starts watching. Also returns the content type of the response.
    fn begin(target: &str, headers: &[(&str, &str)]) -> (Watcher, String) {
        let mut stream = TcpStream::connect(&solo().server.http).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(&head("GET", target, headers, b"")).unwrap();
        let mut watcher = Watcher { lines: BufReader::new(stream) };
        assert!(watcher.line().starts_with("HTTP/1.1 200"));
        let mut media = String::new();
        loop {
            let line = watcher.line();
            match line.split_once(": ") {
                Some((name, value)) if name.eq_ignore_ascii_case("content-type") => media = value.to_owned(),
                Some(_) => {}
                None => return (watcher, media),
            }
        }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "the watch ended");
        line.trim_end().to_owned()
    }

    /// Returns the next JSON line. Each HTTP chunk contains whole lines, so any non-JSON line is
    /// just chunk framing and can be skipped.
    fn json(&mut self) -> Value {
        loop {
            let line = self.line();
            if line.starts_with('{') {
                return serde_json::from_str(&line).unwrap();
            }
        }
    }

    /// Returns the next `count` rows and the closed timestamp that follows them.
    fn rows(&mut self, count: usize) -> (Vec<Value>, u64) {
        let mut rows = Vec::new();
        loop {
            let line = self.json();
            match line["closed"].as_u64() {
                Some(closed) if rows.len() == count => return (rows, closed),
                Some(_) => {}
                None => rows.push(line),
            }
        }
    }
}

#[test]
fn a_watcher_is_told_what_is_written_and_goes_on_from_the_last_closed_time() {
    let table = Table::new();
    let before = table.put("a", "0");
    let target = format!("{}?watch", table.path());
    let (mut now, media) = Watcher::begin(&target, &[]);
    assert_eq!(media, "application/x-ndjson");
    let (_, start) = now.rows(0);
    assert!(before <= start);
    let first = table.put("a", "{\"v\":1}");
    let gone = table.ask("DELETE", "b", &[], "").number("value-txclock");
    let (rows, closed) = now.rows(2);
    assert_eq!(
        rows,
        [
            json!({"key": "a", "time": first, "value": {"v": 1}}),
            json!({"key": "b", "time": gone, "value": null}),
        ]
    );
    assert!(gone <= closed);
    drop(now);
    let second = table.put("a", "2");
    let (mut again, _) = Watcher::begin(&format!("{target}&since={closed}"), &[]);
    assert_eq!(again.rows(1).0, [json!({"key": "a", "time": second, "value": 2})]);
    // Watch all versions in a key range. Each row's versions arrive in timestamp order.
    let (mut all, _) = Watcher::begin(&format!("{target}&since={}&end=b", before - 1), &[]);
    let times: Vec<u64> = all.rows(3).0.iter().map(|row| row["time"].as_u64().unwrap()).collect();
    assert_eq!(times, [before, first, second]);
}

#[test]
fn a_browser_is_told_events_whose_ids_are_closed_times() {
    let table = Table::new();
    let before = table.put("a", "0");
    let target = format!("{}?watch&since=1", table.path());
    let last = (before - 1).to_string();
    let headers = [("Accept", "text/event-stream"), ("Last-Event-ID", last.as_str())];
    let (mut events, media) = Watcher::begin(&target, &headers);
    assert_eq!(media, "text/event-stream");
    let data = format!("data: {{\"key\":\"a\",\"time\":{before},\"value\":0}}");
    while events.line() != data {}
    while events.line() != "event: closed" {}
    let id: u64 = events.line().strip_prefix("id: ").unwrap().parse().unwrap();
    assert!(before <= id);
    assert_eq!(events.line(), format!("data: {{\"closed\":{id}}}"));
}

#[test]
fn a_watch_that_makes_no_sense_is_refused_before_it_begins() {
    let table = Table::new();
    let ask = |query: &str| table.scan(&format!("watch&{query}"));
    for unsupported in ["until", "limit", "pick", "time"] {
        problem_saying(
            &ask(&format!("{unsupported}=1")),
            400,
            "bad-request",
            &format!("no parameter {unsupported}"),
        );
    }
    problem_saying(&ask("since=x"), 400, "bad-request", "Bad time for since: x");
    problem_saying(&ask("sinse=1"), 400, "bad-request", "Did you mean since?");
    problem_saying(&ask("since=1"), 410, "history-gone", "since=0");
    problem_saying(&ask("since=0xFFFFFFFFFFFFFFFF"), 400, "future-time", "");
}

#[test]
fn a_watcher_sees_the_deletion_of_each_row_when_the_table_is_emptied() {
    let table = Table::new();
    table.put("a", "1");
    table.put("b", "1");
    let (mut watcher, _) = Watcher::begin(&format!("{}?watch", table.path()), &[]);
    watcher.rows(0);
    let emptied = table.solo.admin("DELETE", &format!("/admin/tables/{}/rows", table.name()), &[], "").json();
    let deletion = |key| json!({"key": key, "time": emptied["time"], "value": null});
    assert_eq!(watcher.rows(2).0, [deletion("a"), deletion("b")]);
    table.put("a", "2");
    assert_eq!(watcher.rows(1).0[0]["value"], 2);
    table.solo.admin("DELETE", &format!("/admin/tables/{}", table.name()), &[], "");
    assert!((0..100).any(|_| watcher.json().to_string().contains("has been dropped")));
}
