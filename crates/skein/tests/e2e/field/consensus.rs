//! Tests of replicas that lost acknowledged entries, and of cells that restart without one of their
//! peers.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, start_all, wait_for_atlas};
use crate::support::start::own_loopback;
use crate::support::{run, said, within};
use skein_model::{HostId, StoreId};
use skein_storage::small_file::Kind;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A cell whose peers keep their addresses across restarts.
struct Cell {
    ground: Ground,
    addrs: Vec<(&'static str, String)>,
}

impl Cell {
    /// Starts a cell with one cohort replicated on all the given hosts.
    fn new(hosts: &[&'static str]) -> (Cell, Vec<Peer>) {
        let addrs = hosts.iter().map(|host| (*host, format!("{}:6278", own_loopback())));
        let cell = Cell { ground: Ground::new(), addrs: addrs.collect() };
        let peers = start_all(hosts, |host, hail| cell.start_hailing(host, hail));
        peers[0].command(&["atlas", "apply", "--hosts", &hosts.join(","), "--yes"]);
        wait_for_atlas(&peers.iter().collect::<Vec<_>>(), &settled(&[hosts]));
        (cell, peers)
    }

    /// Restarts a host, which must rediscover the other peers automatically.
    fn start(&self, host: &str) -> Peer {
        self.start_hailing(host, None)
    }

    fn start_hailing(&self, host: &str, hail: Option<&Peer>) -> Peer {
        let (host, addr) = self.addrs.iter().find(|(it, _)| *it == host).unwrap();
        self.ground.start_with(host, hail, &["--peer-addr", addr, "--request-timeout", "2s"])
    }

    fn dir(&self, host: &str) -> PathBuf {
        self.ground.dir(host)
    }

    /// The path for the copy of a host's directory.
    fn copy_of(&self, host: &str) -> PathBuf {
        self.ground.path(&format!("copy-{host}"))
    }

    fn copy(&self, host: &str) {
        skein_testkit::copy_dir(self.dir(host), self.copy_of(host));
    }

    /// Replaces the directory of a stopped host with its copy.
    fn put_back(&self, host: &str) {
        fs::remove_dir_all(self.dir(host)).unwrap();
        skein_testkit::copy_dir(self.copy_of(host), self.dir(host));
    }
}

/// Reorders the peers so that the leader of the only cohort comes first.
fn led(mut peers: Vec<Peer>) -> Vec<Peer> {
    let leader = within(|| peers[0].status()["cohorts"][0]["leader"].as_str().map(str::to_owned));
    peers.sort_by_key(|peer| peer.host != leader);
    peers
}

fn row(number: usize) -> String {
    format!("/table/0x1?key={number:04}")
}

fn write(peer: &Peer, rows: std::ops::Range<usize>) {
    rows.for_each(|number| _ = peer.put(&row(number), "1"));
}

fn assert_rows(peer: &Peer, rows: std::ops::Range<usize>) {
    for number in rows {
        let reply = within(|| Some(peer.get(&row(number))).filter(|reply| reply.status < 500));
        assert_eq!(reply.status, 200, "row {number} was acknowledged and is gone: {reply:?}");
    }
}

/// Tries a single write. Returns whether it succeeded.
fn try_write(peer: &Peer) -> bool {
    peer.ask("PUT", &row(9999), &[], "1").status == 200
}

/// Waits until a peer has rebuilt its replica and has no rebuilds pending.
fn rebuilt(peer: &Peer) {
    within(|| peer.server.complaints().contains("the replica has been rebuilt").then_some(()));
    within(|| {
        let alerts = peer.status()["alerts"].to_string();
        (!alerts.contains("rebuil")).then_some(())
    });
}

/// Overwrites the last bytes of a peer's log with zeros, like a disk that reported a sync without
/// writing.
fn tear(dir: &Path, bytes: usize) {
    let segments = fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let segments = segments.filter(|path| path.extension().is_some_and(|it| it == "segment"));
    let written = |path: &PathBuf| {
        let content = fs::read(path).unwrap();
        content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
    };
    // Skip any newly created segment, which contains little more than its header.
    let last = segments.filter(|path| 2000 < written(path)).max().unwrap();
    let (mut content, end) = (fs::read(&last).unwrap(), written(&last));
    content[end - bytes..end].fill(0);
    fs::write(&last, content).unwrap();
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_follower_that_lost_the_end_of_its_log_is_rebuilt_and_counts_again() {
    let (cell, peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    let mut peers = led(peers);
    write(&peers[0], 0..60);
    let (other, follower) = (peers.pop().unwrap(), peers.pop().unwrap());
    let host = follower.host;
    let term = |peer: &Peer| peer.status()["cohorts"][0]["term"].clone();
    let before = term(&peers[0]);
    follower.server.kill();
    tear(&cell.dir(host), 500);
    let follower = cell.start(host);
    // Also accept a change of term: a new leader does not know which entries the follower had, and
    // simply resends them.
    let is_rebuilt = || follower.server.complaints().contains("the replica has been rebuilt");
    within(|| (is_rebuilt() || term(&peers[0]) != before).then_some(()));
    within(|| {
        let status = peers[0].status();
        let replicas = status["cohorts"][0]["replicas"].as_array()?;
        let counts = |it: &serde_json::Value| it["votes"] == true && it["lag"] == 0;
        (replicas.len() == 3 && replicas.iter().all(counts)).then_some(())
    });
    // Check that the recovered follower can vote and has all acknowledged writes.
    let third = other.host;
    other.server.kill();
    write(&peers[0], 60..70);
    peers.remove(0).server.kill();
    let _other = cell.start(third);
    assert_rows(&follower, 0..70);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn an_older_copy_of_a_directory_does_not_vote_acknowledged_writes_away() {
    let (cell, peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    let mut peers = led(peers);
    write(&peers[0], 0..20);
    let (other, follower) = (peers.pop().unwrap(), peers.pop().unwrap());
    let leader = peers.pop().unwrap();
    let (leads, follows, third) = (leader.host, follower.host, other.host);
    follower.server.kill();
    cell.copy(follows);
    let (copied_mark, _) = saved_marks(&cell.dir(follows));
    let follower = cell.start(follows);
    within(|| {
        let connected =
            other.status()["peers"].as_array()?.iter().filter(|it| it["connected"] == true).count();
        (connected == 3).then_some(())
    });
    // A mark from a handshake is saved at once, without waiting for the next periodic save.
    let (connected_at, host) = (Instant::now(), follows.parse().unwrap());
    within(|| (copied_mark < *saved_marks(&cell.dir(third)).1.get(&host)?).then_some(()));
    skein_testkit::assert_latency(connected_at.elapsed(), Duration::from_millis(500));
    other.server.kill();
    write(&leader, 20..120);
    follower.server.kill();
    leader.server.kill();
    cell.put_back(follows);
    let (follower, other) = (cell.start(follows), cell.start(third));
    within(|| follower.server.complaints().contains("older copy").then_some(()));
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        assert!(!try_write(&other), "two peers went on without what they had acknowledged");
    }
    within(|| follower.status()["alerts"].to_string().contains("older copy").then_some(()));
    let leader = cell.start(leads);
    rebuilt(&follower);
    leader.server.kill();
    assert_rows(&other, 0..120);
    write(&other, 120..121);
}

/// The numbers of the newest rollback detection marks in a healthy peer's directory: its own, and
/// those of the other peers.
fn saved_marks(dir: &Path) -> (u64, BTreeMap<HostId, u64>) {
    type Layout = (u64, Vec<u64>, u64, BTreeMap<HostId, (StoreId, u64, u64)>, Vec<()>, u64);
    let file = fs::read(dir.join("marks")).unwrap();
    let body = Kind { name: "skein-marks", format: 2, bytes_max: 1 << 20 }.body(&file, "marks").unwrap();
    let (own, _, _, others, ..): Layout = skein_cell::codec::decode("marks", body).unwrap();
    (own, others.into_iter().map(|(host, (_, number, _))| (host, number)).collect())
}

/// Runs `skein recover` against a peer. Returns whether it succeeded, and its output.
fn recover(peer: &Peer, flags: &[&str]) -> (bool, String) {
    let output = run(&[&["recover", "--url", &peer.server.admin_url()], flags].concat());
    (output.status.success(), said(&output))
}

/// Waits for an alert of this kind, and returns its text.
fn alert(peer: &Peer, name: &str) -> String {
    within(|| {
        let status = peer.status();
        let found = status["alerts"].as_array()?.iter().find(|it| it["name"] == name)?;
        found["detail"].as_str().map(str::to_owned)
    })
}

fn wait_until_healthy(peer: &Peer) {
    let url = peer.server.admin_url();
    within(|| run(&["status", "--check", "--url", &url]).status.success().then_some(()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn two_older_copies_wait_for_the_operator_who_loses_nothing_with_the_third() {
    let (cell, mut peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    write(&peers[0], 0..10);
    let first = peers.remove(0);
    peers.into_iter().for_each(|peer| peer.server.kill());
    [SECOND, THIRD].iter().for_each(|host| cell.copy(host));
    let second = cell.start(SECOND);
    write(&first, 10..20);
    let third = cell.start(THIRD);
    wait_until_healthy(&first);
    [second, third].into_iter().for_each(|peer| peer.server.kill());
    // Start the peers one at a time, so that the stale copies are detected before they can form a
    // majority.
    let [second, _third] = [SECOND, THIRD].map(|host| {
        cell.put_back(host);
        let peer = cell.start(host);
        within(|| peer.server.complaints().contains("older copy").then_some(()));
        peer
    });
    assert!(alert(&second, "recovery-needed").contains("skein recover"));
    assert!(!try_write(&first));

    let shown = within(|| Some(recover(&second, &["--dry-run"])).filter(|it| it.0)).1;
    assert!(shown.contains("rolled back") && shown.contains(&format!("that {FIRST} lacks")), "{shown}");
    let (done, output) = recover(&second, &[]);
    assert!(!done && output.contains("--yes"), "{output}");
    assert!(!try_write(&first), "nothing happens without a confirmation");
    let (done, output) = recover(&second, &["--yes"]);
    assert!(done && !output.contains("never rejoin"), "{output}");
    wait_until_healthy(&first);
    assert_rows(&second, 0..20);
    assert!(recover(&first, &[]).1.contains("nothing to recover"));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_last_directory_recovers_the_cell_and_the_lost_ones_never_rejoin() {
    let (cell, mut peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    write(&peers[0], 0..10);
    peers.pop().unwrap().server.kill();
    write(&peers[0], 10..20);
    peers.pop().unwrap().server.kill();
    let first = peers.remove(0);
    within(|| alert(&first, "no-majority").contains(&format!("{SECOND}, {THIRD}")).then_some(()));

    let stale = crate::support::wire::ask(&first.server.admin, "POST", "/admin/recovery?plan=0", &[], b"");
    assert_eq!(stale.status, 412, "{stale:?}");
    let (done, output) = recover(&first, &["--keep", SECOND, "--yes"]);
    assert!(!done && output.contains("cannot be kept"), "{output}");
    let (done, output) = recover(&first, &["--yes"]);
    assert!(done && output.contains(&format!("{SECOND}, {THIRD} can never rejoin")), "{output}");
    assert_rows(&first, 0..20);
    write(&first, 20..30);

    // The forced recovery survives a crash.
    first.server.kill();
    let first = cell.start(FIRST);
    let audit = within(|| {
        Some(said(&run(&["audit", "--url", &first.server.admin_url()]))).filter(|it| it.contains("forced"))
    });
    assert!(audit.contains(&format!("cohort 0 continues from {FIRST}")), "{audit}");
    let old = cell.start(SECOND);
    within(|| old.server.complaints().contains("can never rejoin").then_some(()));
    let (done, output) = recover(&old, &["--yes"]);
    assert!(!done && output.contains("second cell"), "{output}");
    old.server.kill();

    let [second, _third] = [SECOND, THIRD].map(|host| {
        fs::remove_dir_all(cell.dir(host)).unwrap();
        cell.ground.start(host, Some(&first))
    });
    within(|| first.command(&["status"]).contains("Can tolerate the loss of 1 peer").then_some(()));
    first.server.kill();
    assert_rows(&second, 0..30);
}

/// Builds a cell in which rows 10 to 19 exist only on the first peer, which is down. Also returns
/// the other two peers, which have formed a majority without those rows and written row 100.
fn forked_cell() -> (Cell, Peer, Peer) {
    let (cell, mut peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    write(&peers[0], 0..10);
    let first = peers.remove(0);
    // Copy the third peer's directory after the second peer has stopped, so that the second peer
    // cannot later detect the copy as stale.
    peers.into_iter().for_each(|peer| peer.server.kill());
    cell.copy(THIRD);
    let third = cell.start(THIRD);
    // Make the catalog diverge too, because otherwise a resharding cannot be undone.
    for value in ["1", "2"] {
        within(|| (first.ask("PUT", "/catalog/fork", &[], value).status < 300).then_some(()));
    }
    write(&first, 10..20);
    third.server.kill();
    first.server.kill();
    cell.put_back(THIRD);
    let (second, third) = (cell.start(SECOND), cell.start(THIRD));
    write(&second, 100..101);
    (cell, second, third)
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_move_does_not_delete_overruled_writes() {
    overruled_writes_survive_an_atlas_of(1);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_resharding_does_not_delete_overruled_writes() {
    overruled_writes_survive_an_atlas_of(2);
}

/// The peers that lack the writes apply an atlas that places `cohorts` cohorts solely on the second
/// peer.
fn overruled_writes_survive_an_atlas_of(cohorts: usize) {
    let (cell, second, third) = forked_cell();
    let atlas = cell.ground.path("atlas.json");
    let cohorts = vec![serde_json::json!({ "hosts": [SECOND] }); cohorts];
    fs::write(&atlas, serde_json::json!(cohorts).to_string()).unwrap();
    second.command(&["atlas", "apply", atlas.to_str().unwrap(), "--yes"]);
    within(|| third.server.complaints().contains("removed the replica").then_some(()));

    let first = cell.start(FIRST);
    within(|| {
        first.server.complaints().contains("a replica has diverged; preserving its data").then_some(())
    });
    first.server.raises("recovery-needed");
    within(|| recover(&first, &["--keep", FIRST, "--yes"]).0.then_some(()));
    first.server.clears("recovery-needed");
    wait_until_healthy(&first);
    assert_rows(&second, 0..20);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn writes_that_an_unrecognised_copy_has_overruled_are_kept_for_the_operator() {
    let (cell, second, _third) = forked_cell();
    let first = cell.start(FIRST);
    alert(&first, "recovery-needed");
    let output = within(|| Some(recover(&second, &["--yes"]).1).filter(|it| it.contains("conflicting")));
    assert!(output.contains("--keep") && output.contains("nothing changed"), "{output}");
    within(|| recover(&second, &["--keep", FIRST, "--yes"]).0.then_some(()));
    wait_until_healthy(&second);
    assert_rows(&second, 0..20);
    assert_eq!(second.get(&row(100)).status, 404);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_cell_that_is_set_back_as_a_whole_goes_on_from_there() {
    let hosts = [FIRST, SECOND, THIRD];
    let (cell, peers) = Cell::new(&hosts);
    write(&peers[0], 0..10);
    peers.into_iter().for_each(|peer| peer.server.kill());
    hosts.iter().for_each(|host| cell.copy(host));
    let peers = hosts.map(|host| cell.start(host));
    write(&peers[0], 10..20);
    peers.into_iter().for_each(|peer| peer.server.kill());
    hosts.iter().for_each(|host| cell.put_back(host));
    let peers = hosts.map(|host| cell.start(host));
    assert_rows(&peers[1], 0..10);
    write(&peers[2], 20..30);
    assert_eq!(peers[0].get(&row(15)).status, 404);
    for peer in peers {
        assert!(!peer.server.complaints().contains("older copy"), "{}", peer.host);
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn peers_find_each_other_again_without_the_one_that_they_hailed() {
    let (cell, peers) = Cell::new(&[FIRST, SECOND, THIRD]);
    peers.into_iter().for_each(|peer| peer.server.kill());
    let (second, _third) = (cell.start(SECOND), cell.start(THIRD));
    write(&second, 0..1);
}
