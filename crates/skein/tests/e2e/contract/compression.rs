//! Compression on the wire and on disk.

use crate::support::shared::{Table, problem, written};
use crate::support::wire::{Reply, ask};
use crate::support::{Server, run, said};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use serde_json::json;
use std::io::{Read as _, Write as _};

const AIRPORTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/airports.jsonl");

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn decoded(reply: &Reply) -> Vec<u8> {
    let mut plain = Vec::new();
    match reply.said("content-encoding") {
        "zstd" => plain = zstd::decode_all(&reply.body[..]).unwrap(),
        _ => _ = MultiGzDecoder::new(&reply.body[..]).read_to_end(&mut plain).unwrap(),
    }
    plain
}

#[test]
fn a_scan_shrinks_to_a_third_for_a_client_that_asks() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        Server::start(&["--solo", "--init", "--import", &format!("airports:iata={AIRPORTS}")], dir.path());
    server.wait_for_line("imported");
    for target in ["/airports", "/airports?limit=5000"] {
        let plain = ask(&server.http, "GET", target, &[], b"");
        assert_eq!(plain.header("content-encoding"), None);
        for coding in ["zstd", "gzip"] {
            let packed = ask(&server.http, "GET", target, &[("Accept-Encoding", coding)], b"");
            assert_eq!(packed.said("content-encoding"), coding);
            assert!(decoded(&packed) == plain.body);
            assert!(100 * packed.body.len() <= 35 * plain.body.len(), "{packed:?} against {plain:?}");
        }
    }
}

#[test]
fn the_tag_of_a_compressed_value_works_in_conditions() {
    let (table, asks) = (Table::new(), ("Accept-Encoding", "gzip, zstd"));
    let value = json!("ab".repeat(1000)).to_string();
    table.put("k", &value);
    let packed = table.ask("GET", "k", &[asks], "");
    let tag = packed.said("etag");
    assert!(tag.starts_with("W/") && decoded(&packed) == value.as_bytes());
    assert_eq!(table.ask("GET", "k", &[asks, ("If-None-Match", tag)], "").status, 304);
    assert_eq!(table.ask("GET", "k", &[asks, ("Range", "bytes=1-4")], "").text(), "abab");
    written(&table.ask("PUT", "k", &[("If-Match", tag), ("Content-Type", "image/png")], &value));
    table.put("small", "1");
    for key in ["k", "small"] {
        assert_eq!(table.ask("GET", key, &[asks], "").header("content-encoding"), None);
    }
}

#[test]
fn a_compressed_body_is_stored_plain_unless_it_is_broken_or_a_bomb() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let send = |method, target, coding, body: &[u8]| {
        ask(&server.http, method, target, &[("Content-Encoding", coding)], body)
    };
    let put = |coding, body: &[u8]| send("PUT", "/table/1?key=k", coding, body);
    written(&put("gzip", &gzip(b"1")));
    written(&put("zstd", &zstd::encode_all(&b"[2]"[..], 1).unwrap()));
    problem(&put("gzip", &gzip(b"345")[..12]), 400, "bad-request");
    problem(&put("zstd", b"3"), 400, "bad-request");
    problem(&put("br", b"3"), 415, "unsupported-encoding");
    // A 10 MB body that decompresses to 10 GB.
    let (bomb, before) = (gzip(&vec![b' '; 10 << 20]).repeat(1000), server.peak_bytes());
    problem(&put("gzip", &bomb), 413, "too-large");
    problem(&send("POST", "/batch-write", "gzip", &bomb), 413, "too-large");
    assert!(server.peak_bytes() < before + (96 << 20));
    assert_eq!(ask(&server.http, "GET", "/table/1?key=k", &[], b"").text(), "[2]");
}

#[test]
fn a_compressed_table_has_the_same_values_after_a_restart_and_without_the_setting() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let table = |server: &Server, words: &[&str]| {
        let output = run(&[&["table"], words, &["--url", &server.admin_url()]].concat());
        assert!(output.status.success(), "{}", said(&output));
    };
    table(&server, &["create", "packed", "--compress", "zstd"]);
    table(&server, &["create", "plain"]);
    let airports = std::fs::read_to_string(AIRPORTS).unwrap();
    let airports: Vec<_> = airports.lines().take(1500).collect();
    let values = |server: &Server, table: &str| {
        let rows = ask(&server.http, "GET", &format!("/{table}?pick=between"), &[], b"").json();
        Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row["value"].clone()))
    };
    for table in ["packed", "plain"] {
        for (n, some) in airports.chunks(15).enumerate() {
            let (target, value) =
                (format!("/{table}/{}", n % 70), format!("{{\"all\":[{}]}}", some.join(",")));
            written(&ask(&server.http, "PUT", &target, &[], value.as_bytes()));
        }
        written(&ask(&server.http, "PATCH", &format!("/{table}/7"), &[], b"{\"more\":1}"));
    }
    server.kill();
    let server = Server::start(&["--solo"], dir.path());
    table(&server, &["set", "packed", "--compress", "default"]);
    assert!(values(&server, "packed") == values(&server, "plain"));
    server.stop();
    assert!(run(&["doctor", &dir.path().display().to_string()]).status.success());
}
