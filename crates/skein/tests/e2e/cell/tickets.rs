//! Tests of a cell set up with tickets: mutual TLS between peers, HTTPS for clients, and an initial
//! administrator.

use crate::cell::backups::{back_up, ends, path, solo};
use crate::support::peers::Ground;
use crate::support::start::{own_loopback, try_start};
use crate::support::{Server, run, said, skein, within};
use skein_client::{Client, Config, Connector, Table, json};
use std::path::{Path, PathBuf};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Sends a request over TLS and returns the whole response. The server closes the connection.
async fn https(ca: &Path, addr: &str, head: &str) -> std::io::Result<String> {
    let mut stream = Connector::new(true, Some(ca))?.connect(addr).await?;
    let request = format!("{head} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Joins using a ticket, listening on the address in the ticket.
fn join(ticket: &Path, ip: &str, dir: &Path) -> Server {
    try_start(&join_flags(ticket, ip).iter().map(String::as_str).collect::<Vec<_>>(), dir)
        .unwrap_or_else(|refused| panic!("{refused:?}"))
}

/// Runs a command as the initial administrator. Returns whether it succeeded, and its output.
fn as_admin(tickets: &Path, args: &[&str]) -> (bool, String) {
    let env = std::fs::read_to_string(tickets.join("admin.env")).unwrap();
    let variables = env.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
    let variables = variables.map(|(name, value)| (name, value.trim_matches('\'')));
    let output = skein().envs(variables).args(args).output().unwrap();
    (output.status.success(), said(&output))
}

fn join_flags(ticket: &Path, ip: &str) -> [String; 8] {
    [
        "--join".to_owned(),
        ticket.display().to_string(),
        "--peer-addr".to_owned(),
        format!("{ip}:6278"),
        "--http-addr".to_owned(),
        format!("{ip}:7070"),
        "--admin-addr".to_owned(),
        format!("{ip}:9990"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_with_a_ticket_makes_a_locked_cell_with_tls() {
    let (ground, ip) = (Ground::new(), own_loopback());
    let [target, acme, dir] = ["backups", "acme", "new"].map(|name| path(&ground, name));
    let old = solo(&path(&ground, "old"), &[]);
    old.put("/table/0x2?key=a", "7");
    back_up(&old, &[&target]);
    ends(0, &["tickets", &acme, &ip]);
    let ticket = format!("{acme}/{ip}.ticket");
    assert!(ends(0, &["restore", &target, &dir, "--join", &ticket]).contains("skein serve --join"));
    let server = join(Path::new(&ticket), &ip, Path::new(&dir));
    assert!(server.wait_for_line("  admin").contains("https://"));
    let hint = std::iter::repeat_with(|| server.wait_for_line("")).find(|line| !line.starts_with(' '));
    assert!(!hint.unwrap().contains("http://"));

    let anonymous =
        https(&Path::new(&acme).join("ca.pem"), &format!("{ip}:7070"), "GET /table/2?key=a").await;
    assert!(anonymous.unwrap().starts_with("HTTP/1.1 401 "));
    let env = std::fs::read_to_string(format!("{acme}/admin.env")).unwrap();
    let variables = env.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
    let mut export = skein();
    export.envs(variables.map(|(name, value)| (name, value.trim_matches('\'')))).args(["export", "0x2"]);
    let exported = within(|| Some(export.output().unwrap()).filter(|output| output.status.success()));
    assert!(said(&exported).contains("\"value\":7"), "{}", said(&exported));
}

#[tokio::test(flavor = "multi_thread")]
async fn three_commands_make_a_locked_cell_with_tls() {
    let scratch = tempfile::tempdir().unwrap();
    let acme = scratch.path().join("acme");
    let ips = [own_loopback(), own_loopback(), own_loopback()];
    let [a, b, c] = &ips;
    let made = run(&["tickets", acme.to_str().unwrap(), a, b, c]);
    assert_eq!(made.status.code(), Some(0), "{}", said(&made));
    // A reissued ticket works like the original.
    std::fs::remove_file(acme.join(format!("{a}.ticket"))).unwrap();
    assert!(run(&["tickets", acme.to_str().unwrap(), a]).status.success());
    let again = run(&["tickets", acme.to_str().unwrap(), a]);
    assert!(said(&again).contains("already exists"), "{}", said(&again));

    let ticket = |ip: &str| acme.join(format!("{ip}.ticket"));
    let dir = |name: &str| scratch.path().join(name);
    // Simulate an incomplete file left behind by an interrupted startup.
    std::fs::create_dir_all(dir(b).join("tls")).unwrap();
    std::fs::write(dir(b).join("tls/host.pem"), "half").unwrap();
    let servers = [a, b, c].map(|ip| join(&ticket(ip), ip, &dir(ip)));
    let admin = |args: &[&str]| as_admin(&acme, args);
    // Until there is an atlas, the peers recognise the administrator's token from their tickets.
    within(|| {
        let status = admin(&["status", "--json"]).1;
        let status: serde_json::Value = serde_json::from_str(status.lines().next()?).ok()?;
        (status["peers"].as_array()?.len() == 3).then_some(())
    });
    let applied = admin(&["atlas", "apply", "--spread", "all"]);
    assert!(applied.0, "{}", applied.1);
    let rows = concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/airports.jsonl");
    let (done, told) = admin(&["import", "--create-table", "airports", "--key", "iata", rows]);
    assert!(done, "{told}");
    let (done, token) = admin(&["user", "add", "web", "--grant", "read *; write *"]);
    assert!(done, "{token}");
    let token = token.lines().find(|line| line.starts_with("skein_")).unwrap().to_owned();

    let ca: PathBuf = acme.join("ca.pem");
    let anonymous = https(&ca, &format!("{a}:7070"), "GET /table/1?key=a").await.unwrap();
    assert!(anonymous.starts_with("HTTP/1.1 401 "), "{anonymous}");
    // The client learns the other addresses from the cell, and uses TLS with all peers.
    let config = Config {
        ca: Some(ca.clone()),
        token: Some(token.as_str().into()),
        ..Config::new([format!("https://{a}:7070")])
    };
    let client = Client::connect(config.clone()).await.unwrap();
    let table = Table::id(1);
    for key in 0..20 {
        client.put(&table, key.to_string(), json(&key).unwrap()).await.unwrap();
    }
    assert_eq!(client.topology().peers.len(), 3);
    // A response that spans several TLS records, over a shared connection.
    let large = json(&"x".repeat(1 << 20)).unwrap();
    client.put(&table, "large", large.clone()).await.unwrap();
    let read = client.get(&table, "large").await.unwrap();
    assert_eq!(read.value, Some(large));
    let wrong = Config { ca: None, ..config };
    assert!(Client::connect(Config { deadline: std::time::Duration::from_secs(1), ..wrong }).await.is_err());

    // The administrator from the tickets is now an ordinary entry in the user list.
    assert!(admin(&["user", "list"]).1.contains("admin: 1 token"));
    // A ticket can be used only once.
    let [first, _second, third] = servers;
    first.stop();
    let second =
        try_start(&join_flags(&ticket(a), a).iter().map(String::as_str).collect::<Vec<_>>(), &dir("stolen"));
    let told = |server: &Server| server.complaints().contains("its directory holds store").then_some(());
    if let Ok(second) = &second {
        within(|| told(second));
    }
    drop(second);
    // A peer that restarts with its existing directory needs no ticket, and remembers the other
    // peers.
    std::fs::remove_file(ticket(a)).unwrap();
    let back = join(&ticket(a), a, &dir(a));
    assert_eq!(back.http, format!("{a}:7070"));
    within(|| (client.topology().peers.len() == 3).then_some(()));
    let alive = https(&ca, &back.http, "GET /health/live").await.unwrap();
    assert!(alive.starts_with("HTTP/1.1 200 "), "{alive}");

    // The disk of a forgotten host may be compromised, so its certificate is no longer accepted.
    drop(third);
    let id = std::fs::read_to_string(ticket(c)).unwrap();
    let id: serde_json::Value = serde_json::from_str(&id).unwrap();
    within(|| admin(&["forget", id["host"].as_str().unwrap(), "--yes"]).0.then_some(()));
    let old =
        try_start(&join_flags(&ticket(c), c).iter().map(String::as_str).collect::<Vec<_>>(), &dir("old"));
    if let Ok(old) = &old {
        within(|| old.complaints().contains("is no longer accepted").then_some(()));
    }
    drop(old);
    std::fs::remove_file(ticket(c)).unwrap();
    assert!(run(&["tickets", acme.to_str().unwrap(), c]).status.success());
    let _new = join(&ticket(c), c, &dir("new"));
    within(|| {
        let status: serde_json::Value =
            serde_json::from_str(admin(&["status", "--json"]).1.lines().next()?).ok()?;
        let up = status["peers"].as_array()?.iter().filter(|peer| peer["connected"] == true).count();
        (up == 3).then_some(())
    });
}

#[test]
fn new_and_restarted_peers_never_connect_to_a_host_that_was_revoked_in_their_absence() {
    let ground = Ground::new();
    let acme = ground.path("acme");
    let [first, stale, stolen, new] = [(); 4].map(|()| own_loopback());
    let ticket = |ip: &str| acme.join(format!("{ip}.ticket"));
    let start = |ip: &str| {
        ends(0, &["tickets", acme.to_str().unwrap(), ip]);
        let fields: serde_json::Value = serde_json::from_slice(&std::fs::read(ticket(ip)).unwrap()).unwrap();
        (join(&ticket(ip), ip, &ground.path(ip)), fields["host"].as_str().unwrap().to_owned())
    };
    let admin = |args: &[&str]| within(|| as_admin(&acme, args).0.then_some(()));
    let has_connected = |server: &Server, host: &str| {
        server.complaints().lines().any(|line| line.contains("connected to a peer") && line.contains(host))
    };
    let (_first, first_id) = start(&first);
    admin(&["atlas", "apply", "--hosts", &first_id, "--yes"]);
    // Later tickets list the stolen host as a seed. That host is down during the revocation, so it
    // still considers itself a member afterwards.
    let (thief, stolen_id) = start(&stolen);
    let (before, _) = start(&stale);
    within(|| has_connected(&before, &stolen_id).then_some(()));
    before.stop();
    thief.stop();
    admin(&["forget", &stolen_id, "--revoke", "--yes"]);
    let _thief = join(&ticket(&stolen), &stolen, &ground.path(&stolen));
    for server in [join(&ticket(&stale), &stale, &ground.path(&stale)), start(&new).0] {
        within(|| {
            (has_connected(&server, &first_id) && server.complaints().contains("revoked")).then_some(())
        });
        assert!(!has_connected(&server, &stolen_id), "{}", server.complaints());
    }
}
