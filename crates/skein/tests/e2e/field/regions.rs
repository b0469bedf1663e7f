//! Tests of a two-cell replication group in network namespaces, with TLS and tokens.

use crate::field::http::nginx;
use crate::support::nets::Nets;
use crate::support::start::Starting;
use crate::support::{Server, get, http, put, said, skein, within, without_settings};
use serde_json::json;
use skein_testkit::or_skip;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const NAMES: [&str; 2] = ["ams", "osl"];

/// A cell in its own namespace.
struct Region<'a> {
    nets: &'a Nets,
    number: usize,
    dir: PathBuf,
    _server: Server,
}

fn printed(output: std::io::Result<Output>) -> String {
    let output = output.unwrap();
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

impl Region<'_> {
    fn start<'a>(nets: &'a Nets, number: usize, root: &Path) -> Region<'a> {
        let (dir, cell, shared) = (root.join(NAMES[number]), (1 + number).to_string(), nets.address(number));
        let shared = format!("{shared}:7070");
        let mut flags = vec!["--solo", "--init", "--cell", &cell, "--advertise-http-addr", &shared];
        flags.extend(["--http-addr", "0.0.0.0:7070", "--admin-addr", "0.0.0.0:9990"]);
        let server = Starting::spawn_as(Region::binary(nets, number), &flags, &dir).ready().unwrap();
        Region { nets, number, dir, _server: server }
    }

    fn binary(nets: &Nets, number: usize) -> Command {
        let mut command = nets.within(number);
        command.arg(env!("CARGO_BIN_EXE_skein"));
        without_settings(command)
    }

    /// Runs a command on the cell's own machine, so that it works even while the region is cut off.
    fn run(&self, words: &[&str]) -> std::io::Result<Output> {
        Region::binary(self.nets, self.number).args(words).env("SKEIN_DIR", &self.dir).output()
    }

    fn says(&self, words: &[&str]) -> String {
        printed(self.run(words))
    }

    /// Waits until a command's output or error message contains `text`.
    fn comes_to_say(&self, words: &[&str], text: &str) {
        within(|| said(&self.run(words).unwrap()).contains(text).then_some(()));
    }

    fn url(&self, port: u16) -> String {
        format!("https://{}:{port}", self.nets.address(self.number))
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_region_is_cut_off_replaced_and_made_the_writer_again() {
    let Some(nets) = or_skip("namespaces", Nets::new(2)) else { return };
    let root = tempfile::tempdir().unwrap();
    let [ams, osl] = [0, 1].map(|number| Region::start(&nets, number, root.path()));
    let (mut tokens, mut cas) = (Vec::new(), String::new());
    for (region, other) in [(&ams, &osl), (&osl, &ams)] {
        region.says(&["table", "create", "orders", "--id", "1"]);
        region.says(&["table", "create", "carts", "--id", "2"]);
        tokens.push(region.says(&["user", "add", "root", "--grant", "all"]).trim().to_owned());
        let token = region.says(&["user", "add", NAMES[other.number], "--grant", "copy shop"]);
        let ca = std::fs::read_to_string(region.dir.join("https/ca.pem")).unwrap();
        let file = other.dir.join("groups").join(NAMES[region.number]);
        std::fs::create_dir(other.dir.join("groups")).unwrap();
        std::fs::write(file.with_extension("token"), token).unwrap();
        std::fs::write(file.with_extension("pem"), &ca).unwrap();
        cas.push_str(&ca);
    }
    let document = json!({
        "cells": {"ams": {"cell": "1", "at": [ams.url(7070)]}, "osl": {"cell": "2", "at": [osl.url(7070)]}},
        "tables": [{"table": "orders", "writer": "ams"}, {"table": "carts", "writer": "all"}],
    });
    std::fs::write(root.path().join("shop.json"), document.to_string()).unwrap();
    std::fs::write(root.path().join("cas.pem"), cas).unwrap();
    // The operator is on a third machine.
    let in_both = |words: &[&str]| {
        let mut command = skein();
        command.current_dir(root.path()).env("SKEIN_TOKEN", tokens.join(",")).env("SKEIN_CA", "cas.pem");
        printed(
            command
                .arg("group")
                .args(words)
                .args(["--url", &ams.url(9990), "--url", &osl.url(9990)])
                .output(),
        )
    };
    let is_calm = || {
        let status = in_both(&["status", "shop"]);
        ["not consistent", "waits", "filling", "replacing"]
            .iter()
            .all(|it| !status.contains(it))
            .then_some(())
    };
    ams.says(&["put", "orders", "17", "40"]);
    assert!(in_both(&["plan", "shop.json"]).starts_with("orders  ams -> osl  1 row"));
    in_both(&["apply", "shop.json"]);
    within(is_calm);
    assert_eq!(osl.says(&["get", "orders", "17"]).trim(), "40");

    nets.cut(ams.number, true);
    ams.says(&["put", "orders", "18", "12"]);
    ams.says(&["put", "carts", "ann", "1"]);
    osl.says(&["put", "carts", "bob", "2"]);
    assert!(!osl.run(&["put", "orders", "17", "45"]).unwrap().status.success());
    osl.comes_to_say(&["group", "status"], "waits");
    let taken = osl.says(&["group", "failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]);
    assert!(
        taken.starts_with("osl now accepts writes to orders. It has every write that ams acknowledged up to"),
        "{taken}"
    );
    osl.says(&["put", "orders", "17", "45"]);

    nets.cut(ams.number, false);
    within(|| (ams.says(&["get", "orders", "17"]).trim() == "45").then_some(()));
    within(is_calm);
    assert!(!ams.run(&["put", "orders", "19", "1"]).unwrap().status.success());
    osl.says(&["group", "switchover", "shop", "--to", "ams"]);
    ams.says(&["put", "orders", "19", "7"]);
    for region in [&ams, &osl] {
        for (table, key, value) in [("orders", "19", "7"), ("carts", "ann", "1"), ("carts", "bob", "2")] {
            within(|| (said(&region.run(&["get", table, key]).unwrap()).trim() == value).then_some(()));
        }
        assert!(
            !region.run(&["get", "orders", "18"]).unwrap().status.success(),
            "a divergent write was merged"
        );
    }
}

#[test]
fn a_link_works_through_a_proxy_with_its_defaults() {
    let root = tempfile::tempdir().unwrap();
    let [ams, osl] =
        ["1", "2"].map(|id| Server::start(&["--solo", "--init", "--cell", id], &root.path().join(id)));
    let Some((_nginx, proxy)) = nginx(root.path(), &ams.http) else { return };
    let document = json!({
        "cells": {"ams": {"cell": "1", "at": [format!("http://{proxy}")]}, "osl": {"cell": "2", "at": [osl.url()]}},
        "tables": [{"table": "orders", "writer": "ams"}],
    });
    for server in [&ams, &osl] {
        assert_eq!(http(&server.admin, "PUT", "/admin/schema", &[], "table orders { id: 1; };").status, 200);
        assert_eq!(http(&server.admin, "PUT", "/admin/groups/shop", &[], &document.to_string()).status, 200);
    }
    // The first row may arrive with the initial copy. The second row is replicated as a change.
    for path in ["/orders/first", "/orders/second"] {
        put(&ams.http, path, "1");
        within(|| (get(&osl.http, path).status == 200).then_some(()));
    }
}
