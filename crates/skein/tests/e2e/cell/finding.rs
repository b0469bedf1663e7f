//! Tests of `--find lan` and `--secret-file`.

use crate::support::nets::Nets;
use crate::support::peers::{CELL, FIRST, Ground, Peer, SECOND, THIRD};
use crate::support::{run, said, within, without_settings};
use skein_model::{CellId, HostId};
use skein_testkit::{or_skip, skip};
use skein_transport::Secret;
use skein_transport::lan::{GROUP_V4, LanResponse, PORT, Request};
use socket2::{Domain, Socket, Type};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// Writes a secret unique to this test. Returns the file path and the secret.
fn secret(ground: &Ground, name: &str) -> (String, Secret) {
    let path = ground.path(name).to_str().unwrap().to_owned();
    let text = format!("the secret in {path}\n");
    std::fs::write(&path, &text).unwrap();
    (path, Secret::new(text.as_bytes()).unwrap())
}

/// A non-blocking socket that sends multicast on loopback.
fn socket(addr: SocketAddr) -> UdpSocket {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).unwrap();
    socket.bind(&addr.into()).unwrap();
    socket.into()
}

fn receive(socket: &UdpSocket) -> Option<(Vec<u8>, SocketAddr)> {
    let mut packet = [0; 200];
    socket.recv_from(&mut packet).ok().map(|(len, from)| (packet[..len].to_vec(), from))
}

/// Joins the multicast group on loopback. Returns `None` if loopback multicast is unavailable.
fn group_member() -> Option<UdpSocket> {
    let member = socket((GROUP_V4, PORT).into());
    let works = member.join_multicast_v4(&GROUP_V4, &Ipv4Addr::LOCALHOST).is_ok()
        && socket((Ipv4Addr::LOCALHOST, 0).into()).send_to(b"?", (GROUP_V4, PORT)).is_ok();
    if !works {
        skip("multicast", "the loopback interface has no multicast");
    }
    works.then_some(member)
}

fn known(peer: &Peer) -> usize {
    peer.status()["peers"].as_array().unwrap().len()
}

#[test]
fn three_peers_with_one_configuration_become_a_cell_that_refuses_joiners_without_the_secret() {
    if group_member().is_none() {
        return;
    }
    let ground = Ground::new();
    let (file, _) = secret(&ground, "secret");
    let start = |host| ground.start_with(host, None, &["--find", "lan", "--secret-file", &file]);
    let first = start(FIRST);
    let alone = run(&["atlas", "apply", "--hosts", FIRST, "--url", &first.server.admin_url()]);
    assert!(!alone.status.success() && said(&alone).contains("--find"), "{}", said(&alone));
    let peers = [first, start(SECOND), start(THIRD)];
    within(|| peers.iter().all(|peer| known(peer) == 3).then_some(()));
    peers[0].put_atlas(&[&[FIRST, SECOND, THIRD]]);
    peers[1].put("/table/0x1?key=a", "1");

    let (other, _) = secret(&ground, "other");
    for (host, member, flags, why) in [
        ("0x4", &peers[0], &[][..], "the connecting peer has no secret"),
        ("0x5", &peers[1], &["--find", "lan", "--secret-file", &other], "different secrets"),
    ] {
        let joiner = ground.start_with(host, Some(member), flags);
        within(|| [&joiner, member].iter().all(|it| it.server.complaints().contains(why)).then_some(()));
        assert_eq!((known(&joiner), known(member)), (1, 3));
    }

    // The path of the secret file is persisted in the data directory.
    let [first, _second, third] = peers;
    third.server.stop();
    let third = ground.start(THIRD, Some(&first));
    third.put("/table/0x1?key=b", "2");
}

#[test]
fn forged_replayed_and_foreign_packets_get_no_answer_and_lead_to_no_connection() {
    let Some(member) = group_member() else { return };
    let ground = Ground::new();
    let ((file, secret), (_, wrong)) = (secret(&ground, "secret"), secret(&ground, "wrong"));
    let peer = ground.start_with(FIRST, None, &["--find", "lan", "--secret-file", &file]);
    let cell: CellId = CELL.parse().unwrap();
    let asker = socket((Ipv4Addr::LOCALHOST, 0).into());

    let [trap, genuine] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    [&trap, &genuine].iter().for_each(|it| it.set_nonblocking(true).unwrap());
    let answer = |at: &TcpListener, host| LanResponse {
        host: HostId(host),
        addr: at.local_addr().unwrap(),
        nonce: [0; 16],
    };
    let next_request = || {
        let mut packets = std::iter::from_fn(|| receive(&member));
        packets.find_map(|(packet, from)| Some((Request::decode(&packet, cell, &secret)?, from)))
    };
    let (earlier, _) = within(next_request);
    within(|| {
        if let Some((request, from)) = next_request() {
            let mut redirected = answer(&genuine, 4).encode(&request, &secret);
            redirected[58..60].copy_from_slice(&trap.local_addr().unwrap().port().to_le_bytes());
            for packet in [
                answer(&trap, 1).encode(&request, &wrong),
                answer(&trap, 2).encode(&Request { cell: CellId(9), ..request }, &secret),
                answer(&trap, 3).encode(&earlier, &secret),
                redirected,
                answer(&genuine, 5).encode(&request, &secret),
            ] {
                asker.send_to(&packet, from).unwrap();
            }
        }
        genuine.accept().ok()
    });

    // The peer responds in order, so the last response shows that it has seen all requests.
    let request = |byte| Request { cell, nonce: [byte; 16] };
    for packet in [
        request(1).encode(&secret),
        request(1).encode(&secret),
        request(2).encode(&wrong),
        Request { cell: CellId(9), ..request(3) }.encode(&secret),
        b"SKEINfd\n".to_vec(),
        request(4).encode(&secret),
    ] {
        asker.send_to(&packet, (GROUP_V4, PORT)).unwrap();
    }
    for asked in [request(1), request(4)] {
        let answer = LanResponse::decode(&within(|| receive(&asker)).0, &asked, &secret).unwrap();
        assert_eq!(
            (answer.host.to_string(), answer.addr.to_string()),
            (FIRST.into(), peer.server.peer.clone())
        );
    }
    within(|| peer.status()["alerts"].to_string().contains("no peers found").then_some(()));
    assert!(trap.accept().is_err());
}

/// Tests discovery among three machines on one network that has no default route.
fn three_machines_find_each_other(has_ipv4: bool) {
    let Some(nets) = or_skip("namespaces", Nets::new(3)) else { return };
    for at in (0..3).filter(|_| !has_ipv4) {
        let script =
            format!("ip -4 addr flush dev eth0 && ip addr add fd62:78::{}/64 dev eth0 nodad", at + 1);
        if !nets.within(at).args(["sh", "-c", &script]).status().unwrap().success() {
            return skip("ipv6", "cannot assign an IPv6 address");
        }
    }
    let skein = |at: usize| {
        let mut command = without_settings(nets.within(at));
        command.arg(env!("CARGO_BIN_EXE_skein"));
        command
    };
    let ground = Ground::new();
    let (file, _) = secret(&ground, "secret");
    let flags = ["--find", "lan", "--secret-file", &file, "--peer-addr", ":6278"];
    let hosts = [FIRST, SECOND, THIRD];
    let peers = [0, 1, 2].map(|at| ground.start_as(skein(at), hosts[at], None, &flags));
    let prefix = if has_ipv4 { "10.213." } else { "[fd62:78::" };
    assert!(peers.iter().all(|peer| peer.server.peer.starts_with(prefix)), "{}", peers[0].server.peer);
    let words =
        ["atlas", "apply", "--yes", "--hosts", &hosts.join(","), "--url", &peers[0].server.admin_url()];
    within(|| said(&skein(0).args(words).output().unwrap()).contains("settled: 1 cohort").then_some(()));
}

#[test]
fn three_machines_find_each_other_by_ipv4() {
    three_machines_find_each_other(true);
}

#[test]
fn three_machines_find_each_other_by_ipv6() {
    three_machines_find_each_other(false);
}
