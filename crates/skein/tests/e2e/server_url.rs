//! Tests of `--url` and `SKEIN_URL`, which accept either port of a server.

use crate::support::start::free_addr;
use crate::support::{Server, get, run, said, skein};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::Output;
use std::sync::mpsc::{Receiver, channel};

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn either_port_is_enough_for_every_kind_of_command() {
    let root = tempfile::tempdir().unwrap();
    let http_addr = free_addr();
    let (data, admin) = (http_addr.to_string(), format!("{}:0", http_addr.ip()));
    let flags = ["--solo", "--init", "--http-addr", &data, "--admin-addr", &admin];
    let server = Server::start(&flags, &root.path().join("db"));
    for (table, url) in [("first", server.url()), ("second", server.admin_url())] {
        let command = |words: &[&str]| {
            succeeded(skein().current_dir(root.path()).env("SKEIN_URL", &url).args(words).output().unwrap())
        };
        let file = format!("{table}.jsonl");
        std::fs::write(root.path().join(&file), "{\"id\":\"apple\"}\n").unwrap();
        command(&["import", table, &file, "--key", "id", "--create-table"]);
        command(&["put", table, "pear", "42"]);
        assert_eq!(command(&["get", table, "pear"]).trim(), "42");
        assert!(command(&["history", table, "apple"]).contains("apple"));
        assert_eq!(command(&["export", table]).lines().count(), 2);
        assert!(command(&["table", "list"]).contains(table));
        assert_eq!(command(&["console", "--print"]).trim(), format!("{}/console/", server.admin_url()));
        succeeded(run(&["status", "--url", &url]));
    }
}

#[test]
fn the_admin_url_and_the_advertised_address_can_come_from_variables() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("db"));
    let variables = [("SKEIN_URL", "127.0.0.1:1"), ("SKEIN_ADMIN_URL", server.admin.as_str())];
    succeeded(skein().arg("status").envs(variables).output().unwrap());
    let mut serve = skein();
    serve
        .args(["serve", "--init"])
        .arg(root.path().join("other"))
        .env("SKEIN_ADVERTISE_HTTP_ADDR", "portless");
    let output = serve.output().unwrap();
    assert!(said(&output).contains("advertise_http_addr"), "{}", said(&output));
}

#[test]
fn discovery_ignores_the_advertised_host_name() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init", "--advertise-admin-addr", "db.invalid:1"], root.path());
    let page = succeeded(run(&["console", "--print", "--url", &server.http]));
    assert_eq!(page.trim(), format!("{}/console/", server.admin_url()));
}

/// Imitates a tunnel to the data port of a remote server whose admin port is `other`. Returns the
/// address of the tunnel and the heads of the requests that it receives.
fn tunnel(other: u16) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (addr, (sender, requests)) = (listener.local_addr().unwrap().to_string(), channel());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let lines = BufReader::new(&stream).lines().map(Result::unwrap);
        sender.send(lines.take_while(|line| !line.is_empty()).collect::<String>()).unwrap();
        let ports = format!("role=data, other={other}, advertised={other}, instance=1");
        stream
            .write_all(format!("HTTP/1.1 204 No Content\r\nSkein-Ports: {ports}\r\n\r\n").as_bytes())
            .unwrap();
    });
    (addr, requests)
}

#[test]
fn a_discovered_port_that_is_closed_or_belongs_to_another_server_is_not_used() {
    let root = tempfile::tempdir().unwrap();
    let unrelated = Server::solo(root.path());
    let port = unrelated.admin.parse::<SocketAddr>().unwrap().port();
    for (other, reason) in [(1, "cannot connect"), (port, "belongs to a different server")] {
        let (url, requests) = tunnel(other);
        let words = ["table", "create", "fruit", "--url", &url];
        let output = skein().args(words).env("SKEIN_TOKEN", "secret").output().unwrap();
        let text = said(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(reason) && text.contains("address of the admin port"), "{text}");
        assert!(!requests.recv().unwrap().contains("secret"));
    }
    assert!(!get(&unrelated.admin, "/admin/schema").body.contains("fruit"));
}

#[test]
fn an_import_never_uses_a_table_id_from_another_cell() {
    let root = tempfile::tempdir().unwrap();
    let start = |dir: &str, cell: &str| {
        Server::start(&["--solo", "--init", "--host", "0x1", "--cell", cell], &root.path().join(dir))
    };
    let (server, other, same_id) = (start("a", "0xA"), start("b", "0xB"), start("c", "0xA"));
    std::fs::write(root.path().join("rows.jsonl"), "{\"id\":\"apple\"}\n").unwrap();
    let command = |admin: &str, line: &str| {
        let variables = [("SKEIN_URL", server.http.as_str()), ("SKEIN_ADMIN_URL", admin)];
        skein().current_dir(root.path()).envs(variables).args(line.split(' ')).output().unwrap()
    };
    // An empty variable counts as unset.
    succeeded(command("", "table create unrelated"));
    let import = "import fruit rows.jsonl --key id --create-table";
    for (admin, reason) in [(&other.admin, "nothing was changed"), (&same_id.admin, "no rows were written")] {
        let output = command(admin, import);
        assert!(output.status.code() == Some(1) && said(&output).contains(reason), "{}", said(&output));
    }
    assert!(!get(&other.admin, "/admin/schema").body.contains("fruit"));
    assert_eq!(succeeded(command("", "scan unrelated")), "");
    succeeded(command("", import));
}
