//! Tests of the address that a peer announces when none is configured.

use crate::support::peers::{FIRST, Ground, SECOND};
use crate::support::within;

#[test]
fn a_peer_on_all_addresses_tells_the_one_from_which_it_reaches_those_it_hails() {
    let ground = Ground::new();
    let first = ground.start_with(FIRST, None, &["--open", "--peer-addr", ":0"]);
    let announced = first.server.peer.parse::<std::net::SocketAddr>().unwrap();
    assert!(!announced.ip().is_unspecified() && announced.port() != 0, "{announced}");
    within(|| first.server.complaints().contains("--advertise-peer-addr").then_some(()));

    let port = announced.port();
    let hail = format!("{FIRST}=127.0.0.1:{port}");
    let second = ground.start_with(SECOND, None, &["--open", "--peer-addr", ":0", "--hail", &hail]);
    let announced = second.server.peer.parse::<std::net::SocketAddr>().unwrap();
    assert!(announced.ip().is_loopback(), "{announced}");
    // Another thread reads the announced address, so wait for it.
    within(|| {
        let said = second.server.complaints();
        (said.contains("on this machine") && said.contains("--advertise-peer-addr")).then_some(())
    });
    within(|| {
        let status = first.status();
        let known = status["peers"].as_array()?.iter().find(|peer| peer["host"] == SECOND)?.clone();
        (known["connected"] == true && known["peerAddr"] == second.server.peer.as_str()).then_some(())
    });
}

#[test]
fn an_address_given_is_told_as_it_is() {
    let ground = Ground::new();
    let first =
        ground.start_with(FIRST, None, &["--peer-addr", ":0", "--advertise-peer-addr", "192.0.2.9:6278"]);
    assert_eq!(first.server.peer, "192.0.2.9:6278");
}
