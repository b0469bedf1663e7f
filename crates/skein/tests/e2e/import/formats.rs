//! Tests of the formats that need a server or the command line. `skein-bulk` tests the parsers.

use super::{file, rows, text};
use crate::support::wire::ask;
use crate::support::{Server, get, http, noise, put, run, run_with_input, said};
use serde_json::json;
use skein_bulk::plan::{Deal, RunId};
use skein_bulk::progress::{FileFacts, Job, Progress};
use skein_bulk::source::Format;
use skein_model::{TableId, TxClock};
use std::fs;

#[track_caller]
fn exits(code: i32, server: &Server, args: &[&str]) -> String {
    let output = run(&[args, &["--url", &server.url()]].concat());
    assert_eq!(output.status.code(), Some(code), "{}", said(&output));
    said(&output)
}

#[test]
fn an_export_in_any_format_comes_back_with_its_types_and_ttls() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    put(&server.http, "/table/0x1?key=a", r#"{"id":9007199254740993,"zip":"01234","note":null}"#);
    put(&server.http, "/table/0x1?key=%3Db", r#"{"id":1.50,"note":"=1+1","tags":["x"]}"#);
    http(
        &server.http,
        "PUT",
        "/table/0x1?key=%FF",
        &[("Content-Type", "text/plain"), ("Expires-In", "1h")],
        "hi",
    );
    let scan = |table: &str| {
        let mut rows: Vec<serde_json::Value> =
            serde_json::from_str(&get(&server.http, &format!("/table/{table}")).body).unwrap();
        rows.iter_mut().for_each(|row| row["time"] = json!(0));
        rows
    };
    for (name, start, table) in [("out.csv", "\u{feff}\"skein:key\"", "0x2"), ("out.parquet", "PAR1", "0x3")]
    {
        let out = root.path().join(name);
        exits(0, &server, &["export", "0x1", "--out", text(&out)]);
        assert!(fs::read(&out).unwrap().starts_with(start.as_bytes()));
        assert!(exits(0, &server, &["import", table, text(&out)]).contains("imported 3 rows"));
        assert_eq!(scan(table), scan("0x1"));
    }
    server.stop();
}

#[test]
fn export_and_import_convert_to_and_from_a_partitioned_table() {
    let root = tempfile::tempdir().unwrap();
    let (server, out) = (Server::solo(&root.path().join("data")), root.path().join("out.jsonl"));
    for key in ["a%261/x", "a%261/y", "b/x", "c"] {
        put(&server.http, &format!("/table/0x1?key={key}"), "1");
    }
    assert!(http(&server.admin, "PUT", "/admin/tables/parts", &[], r#"{"partition":"/"}"#).status < 300);
    exits(0, &server, &["export", "0x1", "--out", text(&out)]);
    exits(0, &server, &["import", "parts", "--create-table", text(&out)]);
    assert_eq!(rows(&server, "parts"), rows(&server, "0x1"));
    exits(0, &server, &["export", "parts", "--prefix", "a&1/", "--out", text(&out)]);
    exits(0, &server, &["import", "0x2", text(&out)]);
    assert_eq!(Vec::from_iter(rows(&server, "0x2").into_keys()), ["a&1/x", "a&1/y"]);
    server.stop();
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_large_value_is_exported_in_parts_and_imported_only_whole() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let (film, url) = (noise(7, (16 << 20) + 1), server.url());
    let stored =
        run_with_input(&["put", "0x1", "dune", "--type", "video/mp4", "--ttl", "1h", "--url", &url], &film);
    assert!(stored.status.success(), "{}", said(&stored));
    put(&server.http, "/table/0x1?key=small", "1");
    let scan = |table: &str| {
        let rows: serde_json::Value =
            serde_json::from_str(&get(&server.http, &format!("/table/{table}")).body).unwrap();
        [&rows[0]["expires"], &rows[0]["clipped"], &rows[0]["value"], &rows[1]["value"]].map(Clone::clone)
    };
    for (name, table) in [("out.jsonl", "0x2"), ("out.csv", "0x3"), ("out.parquet", "0x4")] {
        let out = root.path().join(name);
        exits(0, &server, &["export", "0x1", "--out", text(&out)]);
        assert!(exits(0, &server, &["import", table, text(&out)]).contains("imported 2 rows"));
        assert!(run(&["get", table, "dune", "--url", &url]).stdout == film, "{name}");
        assert_eq!(scan(table), scan("0x1"));
    }
    server.stop();
}

#[test]
fn a_value_in_parts_is_written_only_if_none_is_missing() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let part = |key: &str, offset: u64| {
        let value = json!({"contentType": "text/plain", "base64": "aGk="});
        format!("{}\n", json!({"key": key, "clipped": 6, "offset": offset, "encoded": true, "value": value}))
    };
    let parts = [("gap", 0), ("gap", 4), ("whole", 0), ("whole", 2), ("whole", 4), ("cut", 0), ("cut", 2)];
    let input = file(root.path(), "parts", &parts.map(|(key, offset)| part(key, offset)).concat());
    let report = exits(6, &server, &["import", "0x1", "--format", "rows", text(&input)]);
    assert!(
        report.contains("line 2: the previous part") && report.contains("lacks its last 2 bytes"),
        "{report}"
    );
    assert_eq!(rows(&server, "0x1").into_keys().collect::<Vec<_>>(), ["whole"]);
    assert_eq!(get(&server.http, "/table/0x1?key=whole").body, "hihihi");
    server.stop();
}

#[test]
fn progress_of_release_0_9_is_used_only_if_the_rows_are_the_same() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    for (table, name, content, format, expected) in [
        ("0x1", "a.jsonl", "{\"id\":1}\n{\"id\":2}\n", Format::Jsonl, &["2"][..]),
        ("0x2", "a.csv", "id,a\n1,x\n2,y\n", Format::Csv, &["2"]),
        // That release skipped the first line, so its first batch had the second.
        ("0x3", "b.jsonl", "{\"ID\":1}\n{\"id\":2}\n", Format::Jsonl, &["1", "2"]),
    ] {
        let input = file(root.path(), name, content);
        let file = FileFacts::of(&mut fs::File::open(&input).unwrap()).unwrap();
        let job = Job { table: table.into(), key: Some("id".into()), format, numbers: false, file };
        let deal = Deal { table: TableId(0), cohorts: 1, lanes: 1, batch: 1 };
        let mut progress =
            Progress::new(RunId(u128::from(crc32c::crc32c(name.as_bytes()))), job, deal, TxClock(1));
        (progress.reached.rows, progress.reached.lanes[0].done) = (1, 1);
        progress.save(&input.with_added_extension("skein-progress")).unwrap();
        let report = exits(0, &server, &["import", table, "--key", "id", text(&input)]);
        assert_eq!(rows(&server, table).into_keys().collect::<Vec<_>>(), expected, "{report}");
    }
    server.stop();
}

#[test]
fn edited_files_may_have_a_byte_order_mark() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let sent =
        ask(&server.admin, "PUT", "/admin/schema", &[], "\u{feff}table pets { id: 0x7; };\r\n".as_bytes());
    assert_eq!(sent.status, 200, "{sent:?}");
    let schema = root.path().join("app.schema");
    let utf16 = "\u{feff}table users { };\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    fs::write(&schema, Vec::from_iter(utf16)).unwrap();
    exits(0, &server, &["schema", "apply", text(&schema)]);
    let tables = exits(0, &server, &["schema", "show"]);
    assert!(tables.contains("table pets") && tables.contains("table users"), "{tables}");
    server.stop();
}
