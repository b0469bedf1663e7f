//! Tests of range requests and uploads.

use crate::support::shared::{Table, problem, written};
use std::time::Duration;

const TEXT: (&str, &str) = ("Content-Type", "text/plain");

#[test]
fn an_id_repeats_only_the_same_overwrite() {
    let table = Table::new();
    written(&table.ask("PUT", "k", &[TEXT], "0123456789"));
    let overwrite = |range, body| {
        table.ask("PUT", "k", &[TEXT, ("Content-Range", range), ("Transaction-ID", "29a1")], body)
    };
    let time = written(&overwrite("bytes 2-3/*", "ab"));
    assert_eq!(table.get("k").text(), "01ab456789");
    table.delete("k");
    assert_eq!(written(&overwrite("bytes 2-3/*", "ab")), time);
    problem(&overwrite("bytes 4-5/*", "ab"), 422, "transaction-id-reused");
    problem(&overwrite("bytes 2-3/*", "cd"), 422, "transaction-id-reused");
}

#[test]
fn an_upload_takes_no_bytes_beyond_its_end() {
    let table = Table::new();
    let first = [TEXT, ("Upload-Complete", "?0"), ("Upload-Length", "6"), ("Transaction-ID", "29b1")];
    assert_eq!(table.ask("PUT", "k", &first, "abc").status, 201);
    let add = |offset, complete, body| {
        table.ask("PATCH", "k&upload=29b1", &[("Upload-Offset", offset), ("Upload-Complete", complete)], body)
    };
    problem(&add("3", "?0", "defgh"), 400, "bad-request");
    let other = [("Upload-Offset", "3"), ("Upload-Complete", "?1"), ("Transaction-ID", "29b2")];
    problem(&table.ask("PATCH", "k&upload=29b1", &other, "def"), 400, "bad-request");
    assert_eq!(add("3", "?0", "d").number("upload-offset"), 4);
    assert_eq!(written(&add("4", "?1", "ef")), written(&add("4", "?1", "ef")));
    problem(&add("6", "?1", "ghi"), 409, "too-late");
    problem(&table.ask("PUT", "k", &first, "abc"), 409, "too-late");
    let whole = [TEXT, ("Upload-Complete", "?1"), ("Transaction-ID", "29b1")];
    written(&table.ask("PUT", "k", &whole, "abcdef"));
    problem(&table.ask("PUT", "k", &whole, "abcdeg"), 422, "transaction-id-reused");
    problem(&table.ask("DELETE", "k&upload=29b1", &[], ""), 409, "too-late");
    let read = table.get("k");
    let from_4 = |known| table.ask("GET", "k", &[("Range", "bytes=4-"), ("If-Range", read.said(known))], "");
    assert_eq!(
        [read.text(), from_4("etag").text(), from_4("last-modified").text()],
        ["abcdef", "ef", "abcdef"]
    );
}

#[test]
fn appending_does_not_prolong_the_version_that_its_condition_names() {
    let table = Table::new();
    let first = table.ask("PUT", "k", &[TEXT, ("Expires-In", "6s idle")], "a");
    std::thread::sleep(Duration::from_millis(3500));
    written(&table.ask("PATCH", "k&append", &[TEXT, ("If-Match", first.said("etag"))], "b"));
}

#[test]
fn repetitions_of_the_last_request_of_an_upload_may_overlap() {
    let table = Table::new();
    for id in (0..20).map(|n| format!("29c{n}")) {
        table.ask("PUT", &id, &[TEXT, ("Upload-Complete", "?0"), ("Transaction-ID", &id)], "abc");
        let last = [("Upload-Offset", "3"), ("Upload-Complete", "?1")];
        let end = || written(&table.ask("PATCH", &format!("{id}&upload={id}"), &last, ""));
        let times =
            std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(end)).map(|it| it.join().unwrap()));
        assert_eq!(times, [times[0]; 3]);
    }
}

#[test]
fn the_total_in_content_range_must_be_the_size_of_the_result() {
    let table = Table::new();
    written(&table.ask("PUT", "k", &[TEXT], "0123456789"));
    let overwrite = |range| table.ask("PUT", "k", &[TEXT, ("Content-Range", range)], "abc");
    for range in ["bytes 0-2/3", "bytes 0-2/11", "bytes 9-11/13"] {
        problem(&overwrite(range), 409, "change-refused");
    }
    problem(&overwrite("bytes 2-4/3"), 400, "bad-request");
    assert_eq!(table.get("k").text(), "0123456789");
    written(&overwrite("bytes 0-2/10"));
    written(&overwrite("bytes 9-11/12"));
    assert_eq!(table.get("k").text(), "abc345678abc");
    let whole = [("Content-Type", "image/png"), ("Content-Range", "bytes 0-11/12")];
    written(&table.ask("PUT", "k", &whole, "a whole file"));
    assert_eq!(table.get("k").said("content-type"), "image/png");
}
