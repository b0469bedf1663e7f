//! Tests of `--hail HOST:PORT`, without a host ID.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD};
use crate::support::start::own_loopback;
use crate::support::{run, said, within, without_settings};
use skein_testkit::skip;
use std::process::Command;

const PORT: u16 = 6278;

fn unanswered(peer: &Peer) -> bool {
    peer.status()["alerts"].to_string().contains("hail-unanswered")
}

fn knows(peer: &Peer, count: usize) {
    within(|| (peer.status()["peers"].as_array()?.len() == count && !unanswered(peer)).then_some(()));
}

fn apply(peer: &Peer, flags: &[&str]) -> std::process::Output {
    run(&[&["atlas", "apply", "--yes", "--url", &peer.server.admin_url()], flags].concat())
}

#[test]
fn a_peer_creates_no_cell_before_the_hailed_address_answers_unless_that_is_its_own() {
    let ground = Ground::new();
    let addr = format!("{}:{PORT}", own_loopback());
    let second = ground.start_with(SECOND, None, &["--hail", &addr]);
    let refused = apply(&second, &["--hosts", SECOND]);
    assert!(said(&refused).contains("no peer specified with --hail"), "{}", said(&refused));
    within(|| unanswered(&second).then_some(()));

    // This peer has its own listen address as a seed (`--hail`), but advertises a different
    // address.
    let flags = ["--hail", &addr, "--peer-addr", &addr, "--advertise-peer-addr", "127.0.0.1:9"];
    second.server.stop();
    let first = ground.start_with(FIRST, None, &flags);
    let applied = apply(&first, &["--hosts", FIRST]);
    assert!(applied.status.success(), "{}", said(&applied));
    assert!(!unanswered(&first) && !first.server.complaints().contains("itself"));
}

#[test]
fn three_peers_that_hail_one_name_become_one_cell_when_the_name_gets_their_addresses() {
    let ground = Ground::new();
    let (hosts, switch) = (ground.path("hosts"), ground.path("nsswitch.conf"));
    std::fs::write(&hosts, "").unwrap();
    std::fs::write(&switch, "hosts: files\n").unwrap();
    // Each peer gets a mount namespace in which these files replace the system files.
    let with_names = |program: &str| {
        let script =
            r#"mount --bind "$0" /etc/hosts && mount --bind "$1" /etc/nsswitch.conf && shift && exec "$@""#;
        let mut command = without_settings(Command::new("unshare"));
        command.args(["-rm", "sh", "-c", script]).args([&hosts, &switch]).arg(program);
        command.env("RESOLV_MULTI", "on");
        command
    };
    if !with_names("true").status().is_ok_and(|status| status.success()) {
        return skip("namespaces", "cannot create a mount namespace");
    }
    let ips = [own_loopback(), own_loopback(), own_loopback()];
    let start = |(host, ip): (&'static str, &String)| {
        let flags =
            ["--open", "--hail", &format!("db.example:{PORT}"), "--peer-addr", &format!("{ip}:{PORT}")];
        ground.start_as(with_names(env!("CARGO_BIN_EXE_skein")), host, None, &flags)
    };
    let peers: Vec<Peer> = [FIRST, SECOND, THIRD].into_iter().zip(&ips).map(start).collect();
    within(|| unanswered(&peers[0]).then_some(()));
    let refused = apply(&peers[0], &["--spread", "all"]);
    assert!(!refused.status.success() && said(&refused).contains("db.example"), "{}", said(&refused));

    std::fs::write(&hosts, ips.map(|ip| format!("{ip} db.example\n")).concat()).unwrap();
    peers.iter().for_each(|peer| knows(peer, 3));
    let applied = apply(&peers[1], &["--hosts", &[FIRST, SECOND, THIRD].join(",")]);
    assert!(applied.status.success(), "{}", said(&applied));
    peers[0].put("/table/0x1?key=a", "1");
    assert_eq!(peers[2].get("/table/0x1?key=a").text(), "1");
}

#[test]
fn a_hail_file_is_read_again_and_its_faults_are_alerts() {
    let ground = Ground::new();
    let file = ground.path("peers");
    let first = ground.start(FIRST, None);
    let second = ground.start_with(SECOND, None, &["--hail-file", file.to_str().unwrap()]);
    let alerts = || second.status()["alerts"].to_string();
    within(|| alerts().contains("--hail-file, but cannot be read").then_some(()));
    std::fs::write(&file, format!("# the cell\nno address\n{}\n", first.server.peer)).unwrap();
    knows(&first, 2);
    within(|| alerts().contains("line 2 is not HOST:PORT").then_some(()));
    std::fs::write(&file, &first.server.peer).unwrap();
    knows(&second, 2);
}
