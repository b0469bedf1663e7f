//! Torture test for a three-peer cell. Peers are killed, paused, partitioned and upgraded under
//! client load, and no acknowledged write may be lost.

use crate::support::nets::Nets;
use crate::support::peers::{Ground, HOSTS};
use crate::support::start::own_loopback;
use crate::support::wire::ask;
use crate::support::{Server, Stop, said, skein, within, without_settings};
use crate::torture::kill::settle;
use crate::torture::ledger::Ledger;
use crate::torture::load::{Client, Load, SCHEMA, assert_healthy};
use crate::torture::rng::{Rng, number_from_environment};
use rustix::process::Signal;
use skein_model::version::{CellVersion, next};
use skein_testkit::or_skip;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

const UNDER_TEST: &str = env!("CARGO_BIN_EXE_skein");
const PEERS: usize = HOSTS.len();
const CLIENTS: u64 = 8;
/// Small limits, to force frequent segment rollovers and checkpoints.
const SMALL: [&str; 4] = ["--log-segment", "64KiB", "--checkpoint-every", "96KiB"];

/// A cell and its environment.
struct Cell {
    ground: Ground,
    nets: Option<Nets>,
    /// The common address of all peers, if network namespaces are not available.
    loopback: String,
    /// Each peer's ports: the peer port and, when peers share an address, the client-facing ports.
    ports: Vec<[u16; 3]>,
    /// The binary that the peers run unless they are upgraded.
    binary: PathBuf,
    /// The cell version that follows that of `binary`.
    upgrade_to: CellVersion,
    is_upgraded: [bool; PEERS],
    peers: Vec<Option<Server>>,
}

/// A temporary fault injected into one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Restart,
    Pause,
    /// All messages to and from the peer are lost.
    CutOff,
    /// All messages from the faulty peer to the peer with the given index are lost.
    Deaf(usize),
    /// The peer is shut down gracefully, and restarts as the next release.
    Upgrade,
    /// The peer is killed, and restarts as the previous release.
    RollBack,
    /// The upgrade is finalised, and the peer is killed as soon as that has begun.
    Finalize,
}

impl Cell {
    /// Starts the peers using `binary`, with `cohorts` cohorts replicated on every peer.
    fn start(cohorts: usize, binary: &Path) -> Cell {
        let nets = or_skip("namespaces", Nets::new(PEERS).map_err(|why| format!("no link is cut: {why}")));
        let loopback = own_loopback();
        let free = || TcpListener::bind((loopback.as_str(), 0)).unwrap();
        let ports = (0..PEERS)
            .map(|_| {
                let found = [free(), free(), free()];
                found.map(|listener| listener.local_addr().unwrap().port())
            })
            .collect();
        let peers = (0..PEERS).map(|_| None).collect();
        let (ground, binary, is_upgraded) = (Ground::new(), binary.to_owned(), [false; PEERS]);
        let upgrade_to = CellVersion(cell_version_of(&binary).0 + 1);
        let mut cell = Cell { ground, nets, loopback, ports, binary, upgrade_to, is_upgraded, peers };
        for peer in 0..PEERS {
            cell.boot(peer);
        }
        let hosts: Vec<String> = (0..PEERS).map(|peer| format!("\"{}\"", HOSTS[peer])).collect();
        let cohort = format!("{{\"hosts\":[{}]}}", hosts.join(","));
        let atlas = format!("[{}]", vec![cohort; cohorts].join(","));
        let first = cell.server(0);
        within(|| {
            let reply = ask(&first.http, "PUT", "/atlas", &[], atlas.as_bytes());
            (reply.status == 200).then_some(())
        });
        within(|| {
            let reply = ask(&first.admin, "PUT", "/admin/schema", &[], SCHEMA.as_bytes());
            (reply.status == 200).then_some(())
        });
        for peer in 0..PEERS {
            cell.wait_for_service(peer);
        }
        cell
    }

    fn ip(&self, peer: usize) -> String {
        self.nets.as_ref().map_or_else(|| self.loopback.clone(), |nets| nets.address(peer))
    }

    fn dir(&self, peer: usize) -> PathBuf {
        self.ground.dir(HOSTS[peer])
    }

    fn server(&self, peer: usize) -> &Server {
        self.peers[peer].as_ref().unwrap()
    }

    fn boot(&mut self, peer: usize) {
        let addr = |peer: usize, port: usize| format!("{}:{}", self.ip(peer), self.ports[peer][port]);
        let others = (0..PEERS).filter(|other| *other != peer);
        let hail: Vec<String> = others.map(|other| format!("{}={}", HOSTS[other], addr(other, 0))).collect();
        let mut flags: Vec<String> = SMALL.iter().map(|flag| (*flag).to_owned()).collect();
        for (name, value) in [
            ("--peer-addr", addr(peer, 0)),
            ("--http-addr", addr(peer, 1)),
            ("--admin-addr", addr(peer, 2)),
            ("--hail", hail.join(",")),
        ] {
            flags.extend([name.to_owned(), value]);
        }
        flags.push("--open".to_owned());
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut command = without_settings(match &self.nets {
            Some(nets) => nets.within(peer),
            None => Command::new("env"),
        });
        match self.is_upgraded[peer] {
            true => command.arg(UNDER_TEST).envs(self.upgraded_environment()),
            false => command.arg(&self.binary),
        };
        let server = self.ground.start_as(command, HOSTS[peer], None, &flags).server;
        self.peers[peer] = Some(server);
    }

    /// Makes the test build act as the next release, unless it is already newer than `binary`.
    fn upgraded_environment(&self) -> Option<(&str, &str)> {
        (self.upgrade_to == next::VERSION).then_some((next::VARIABLE, "1"))
    }

    /// Waits until this peer serves rows.
    fn wait_for_service(&self, peer: usize) {
        let door = &self.server(peer).http;
        within(|| (ask(door, "GET", "/table/0x2?key=none", &[], b"").status == 404).then_some(()));
    }

    fn begin(&mut self, peer: usize, fault: Fault) {
        match fault {
            Fault::Kill | Fault::RollBack => self.peers[peer].take().unwrap().kill(),
            Fault::Finalize => {
                let server = self.peers[peer].take().unwrap();
                server.finalize_upgrade();
                server.kill();
            }
            Fault::Restart | Fault::Upgrade => self.peers[peer].take().unwrap().stop(),
            Fault::Pause => self.server(peer).signal(Signal::STOP),
            Fault::CutOff => self.nets.as_ref().unwrap().cut(peer, true),
            Fault::Deaf(other) => self.nets.as_ref().unwrap().lose(peer, other, true),
        }
    }

    fn end(&mut self, peer: usize, fault: Fault) {
        match fault {
            Fault::Kill | Fault::Restart => self.boot(peer),
            Fault::Upgrade | Fault::RollBack => {
                self.is_upgraded[peer] = fault == Fault::Upgrade;
                self.boot(peer);
            }
            Fault::Finalize => {
                self.boot(peer);
                within(|| self.server(peer).has_cell_version(self.upgrade_to).then_some(()));
            }
            Fault::Pause => self.server(peer).signal(Signal::CONT),
            Fault::CutOff => self.nets.as_ref().unwrap().cut(peer, false),
            Fault::Deaf(other) => self.nets.as_ref().unwrap().lose(peer, other, false),
        }
    }

    fn draw(&self, peer: usize, rng: &mut Rng) -> Fault {
        let kinds = if self.nets.is_some() { 5 } else { 3 };
        match rng.below(kinds) {
            0 => Fault::Kill,
            1 => Fault::Restart,
            2 => Fault::Pause,
            3 => Fault::CutOff,
            _ => Fault::Deaf((peer + 1 + rng.below(PEERS as u64 - 1) as usize) % PEERS),
        }
    }
}

/// The newest cell version that a binary supports, which is the start of its release number.
fn cell_version_of(binary: &Path) -> CellVersion {
    let printed = said(&Command::new(binary).arg("--version").output().unwrap());
    let release = printed.split_whitespace().nth(1).unwrap();
    release.rsplit_once('.').unwrap().0.parse().unwrap()
}

/// One round of a test: a fault and its peer, or `None` for a random choice.
type Round = Option<(usize, Fault)>;

fn random_rounds() -> Vec<Round> {
    vec![None; number_from_environment("SKEIN_FAULTS").unwrap_or(3) as usize]
}

/// Injects a series of faults into a cell that starts with `binary`.
fn torture(cohorts: usize, default_seed: u64, binary: &str, rounds: &[Round]) {
    let mut rng = Rng::of_run(default_seed);
    let mut cell = Cell::start(cohorts, Path::new(binary));
    let doors: Vec<String> = (0..PEERS).map(|peer| cell.server(peer).http.clone()).collect();
    let load =
        Load { value_bytes_max: 2000, of_a_cell: true, several_cohorts: 1 < cohorts, ..Load::default() };
    load.may_remove.store(true, Ordering::SeqCst);
    let mut ledger = Ledger { times_may_meet: 1 < cohorts, requests_may_be_late: true, ..Ledger::default() };
    for (round, planned) in rounds.iter().enumerate() {
        let (peer, fault) = planned.unwrap_or_else(|| {
            let peer = rng.below(PEERS as u64) as usize;
            (peer, cell.draw(peer, &mut rng))
        });
        load.stop.store(false, Ordering::SeqCst);
        let acknowledged = || load.acknowledged.load(Ordering::Relaxed);
        let more = |count: u64| {
            let before = acknowledged();
            within(|| (before + count <= acknowledged()).then_some(()));
        };
        let during = std::thread::scope(|scope| {
            let stop = Stop(&load.stop);
            let clients: Vec<_> = (0..CLIENTS)
                .map(|name| Client::of_a_cell(&load, rng.split(), name, doors.clone()))
                .collect::<Vec<_>>()
                .into_iter()
                .map(|client| scope.spawn(move || client.run()))
                .collect();
            more(30 + rng.below(300));
            cell.begin(peer, fault);
            let before = acknowledged();
            // Two of three peers are a majority, so writes continue without the third.
            more(50);
            std::thread::sleep(Duration::from_millis(rng.below(if planned.is_some() { 200 } else { 4000 })));
            let during = acknowledged() - before;
            cell.end(peer, fault);
            more(50);
            drop(stop);
            for client in clients {
                let Ledger { attempts, seen, .. } = client.join().unwrap();
                ledger.attempts.extend(attempts);
                ledger.seen.extend(seen);
            }
            during
        });
        let asked = rng.below(PEERS as u64) as usize;
        cell.wait_for_service(asked);
        settle(cell.server(asked), &mut ledger, &mut rng);
        let (committed, dead, _) = ledger.counts();
        eprintln!(
            "round {}: {fault:?} of peer {peer}, {during} acknowledged meanwhile; {committed} transactions written, {dead} not",
            round + 1
        );
    }
    for peer in 0..PEERS {
        let server = cell.peers[peer].take().unwrap();
        let complaints = server.complaints();
        assert!(!complaints.contains("panicked"), "{complaints}");
        server.stop();
        if cell.is_upgraded[peer] {
            let mut upgraded = skein();
            upgraded.envs(cell.upgraded_environment());
            let [old, new] = [Command::new(binary), upgraded]
                .map(|mut it| it.arg("doctor").arg(cell.dir(peer)).output().unwrap());
            assert_eq!(
                [old.status.code(), new.status.code()],
                [Some(7), Some(0)],
                "{}{}",
                said(&old),
                said(&new)
            );
        } else {
            assert_healthy(&cell.dir(peer));
        }
    }
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_cell_of_three_goes_on_and_loses_nothing_whichever_peer_falls_out() {
    torture(1, 20_261_123, UNDER_TEST, &random_rounds());
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn four_cohorts_on_three_peers_lose_nothing_whichever_peer_falls_out() {
    torture(4, 20_261_124, UNDER_TEST, &random_rounds());
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn batches_continue_while_the_leaders_of_two_cohorts_cannot_reach_each_other() {
    if or_skip("namespaces", Nets::new(0)).is_some() {
        torture(2, 1, UNDER_TEST, &[Some((1, Fault::Deaf(2))); 3]);
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn an_upgrade_with_a_rollback_and_a_finalisation_loses_nothing() {
    let from = std::env::var("SKEIN_UPGRADE_FROM").unwrap_or_else(|_| UNDER_TEST.to_owned());
    let [upgrade, roll_back, finalize] =
        [Fault::Upgrade, Fault::RollBack, Fault::Finalize].map(|fault| move |peer| Some((peer, fault)));
    let trial = [upgrade(0), upgrade(1), roll_back(0), None];
    let completion = [upgrade(0), upgrade(2), finalize(0), Some((1, Fault::Kill))];
    torture(2, 20_261_222, &from, &[trial, completion].concat());
}
