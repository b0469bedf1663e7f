//! Tests that a peer honours credentials only while it is in contact with the catalog.

use crate::support::locked::bearer;
use crate::support::peers::{FIRST, Ground, Peer, SECOND};
use crate::support::shared::problem_saying;
use crate::support::wire::{Connection, ask, head};
use crate::support::{Server, said, skein, within};
use rustix::process::Signal;

const FLAGS: [&str; 1] = ["--open"];

/// Runs `skein user` on the first host, and returns its output.
fn user(ground: &Ground, first: &Peer, words: &[&str]) -> String {
    let mut command = skein();
    command.arg("user").args(words).args(["--url", &first.server.admin]).env("SKEIN_DIR", ground.dir(FIRST));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Starts a host with the catalog and a second one without, and returns a token that both accept.
fn two_peers(ground: &Ground) -> (Peer, Peer, String) {
    let first = ground.start_with(FIRST, None, &FLAGS);
    first.put_atlas(&[&[FIRST]]);
    let second = ground.start_with(SECOND, Some(&first), &FLAGS);
    second.put("/table/1?key=a", "1");
    within(|| second.server.complaints().contains("joined the cell").then_some(()));
    let token = bearer(&user(ground, &first, &["add", "ann", "--grant", "all"]));
    within(|| (second.ask("GET", "/flock", &[("Authorization", &token)], "").status == 200).then_some(()));
    (first, second, token)
}

#[test]
fn a_server_without_users_says_so_at_its_start_and_in_its_status() {
    let ground = Ground::new();
    let server = Server::start(&["--solo", "--init"], &ground.dir(FIRST));
    assert!(server.wait_for_line("  users").contains("every account on this machine"));
    let peer = Peer { host: FIRST, server };
    let is_open = || {
        let mut command = skein();
        command.args(["status", "--url", &peer.server.admin]).env("SKEIN_DIR", ground.dir(FIRST));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        said(&output).contains("no users")
    };
    assert!(is_open());
    user(&ground, &peer, &["add", "ann", "--grant", "all"]);
    assert!(!is_open());
}

#[test]
fn a_peer_that_restarts_without_the_catalog_accepts_only_the_local_key() {
    let ground = Ground::new();
    let (first, second, token) = two_peers(&ground);
    second.server.stop();
    let revoked = user(&ground, &first, &["revoke", "ann"]);
    assert!(revoked.contains("except") && revoked.contains(SECOND), "{revoked}");
    first.server.stop();
    let second = ground.start_with(SECOND, None, &FLAGS);
    let refused = second.ask("GET", "/flock", &[("Authorization", &token)], "");
    problem_saying(&refused, 503, "access-changed", "local key");
    let key = bearer(std::fs::read_to_string(ground.dir(SECOND).join("local.key")).unwrap().trim());
    assert_eq!(
        ask(&second.server.admin, "GET", "/admin/status", &[("Authorization", &key)], b"").status,
        200
    );
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_peer_that_is_cut_off_ends_its_watches_and_resumes_service_on_contact() {
    let ground = Ground::new();
    let (first, second, token) = two_peers(&ground);
    let headers = [("Authorization", &token[..])];
    let mut watch = Connection::open(&second.server.http);
    watch.send(&head("GET", "/table/1?watch", &headers, b"")).unwrap();
    watch.wait_for_bytes();
    first.server.signal(Signal::STOP);
    within(|| (second.ask("GET", "/flock", &headers, "").status == 503).then_some(()));
    assert!(watch.reply_to("GET").unwrap().text().contains(r#""cut":"failed""#));
    first.server.signal(Signal::CONT);
    within(|| (second.ask("GET", "/table/1?key=a", &headers, "").status == 200).then_some(()));
}
