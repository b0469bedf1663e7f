//! Tests that a hanging, slow, failing or full disk on one machine interrupts the cell for a few
//! seconds at most, and is reported. A machine that was paused must not return stale data.

use crate::support::peers::{FIRST, Ground, HOSTS, Peer, SECOND, THIRD, replicate, start_all};
use crate::support::wire::{Connection, ask, head};
use crate::support::{Stop, run, said, skein, within};
use serde_json::{Value, json};
use skein_testkit::{assert_latency, skip};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Enough rows to populate every cohort.
const ROWS: usize = 24;
/// A delay that outlasts any test, in milliseconds.
const FOR_EVER: i64 = 3_600_000;

/// The library that injects faults. Compiled once.
fn faults() -> &'static PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let library = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("faults.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/field/faults.c");
        // `cc` is always available, because rustc uses it for linking.
        let mut cc = Command::new("cc");
        let built = cc.args(["-O1", "-shared", "-fPIC", "-o"]).arg(&library).args([source, "-ldl"]).output();
        let built = built.unwrap();
        assert!(built.status.success(), "{}", said(&built));
        library
    })
}

/// Three peers whose disks and clocks can be manipulated.
pub struct Cell {
    pub ground: Ground,
    pub peers: Vec<Peer>,
}

impl Cell {
    /// Starts a cell with `cohorts` cohorts, and waits until each has its preferred leader.
    pub fn start(cohorts: usize) -> Cell {
        Cell::start_in(Ground::new(), cohorts, &[])
    }

    fn start_in(ground: Ground, cohorts: usize, more: &[&str]) -> Cell {
        let peers = start_all(&HOSTS, |host, hail| {
            let (disk, clock) =
                (ground.path(host).with_extension("disk"), ground.path(host).with_extension("clock"));
            std::fs::write(&clock, 0u64.to_ne_bytes()).unwrap();
            let mut binary = skein();
            binary.env("LD_PRELOAD", faults()).env("FAULT_DISK", disk).env("FAULT_CLOCK", clock);
            let flags = [&["--request-timeout", "2s"], more].concat();
            ground.start_as(binary, host, hail, &flags)
        });
        replicate(&peers, cohorts);
        // Wait for the peers to agree, because each computes the preferred leaders from its own
        // view of the cell. A leadership transfer is still pending if a leader's view differs, or
        // if the leader has not yet learned of its successor.
        let leaders = |peer: &Peer| {
            let status = peer.status();
            let voters = status["catalog"]["members"].as_array()?.iter().filter(|it| it["votes"] == true);
            let leader = |cohort: &Value| {
                cohort["leader"].as_str().filter(|it| cohort["preferred"] == *it).map(str::to_owned)
            };
            let leaders: Option<Vec<_>> = status["cohorts"].as_array()?.iter().map(leader).collect();
            leaders.filter(|_| voters.count() == 3)
        };
        within(|| {
            let views: Vec<_> = peers.iter().map(leaders).collect::<Option<_>>()?;
            views.iter().all(|view| *view == views[0]).then_some(())
        });
        Cell { ground, peers }
    }

    /// Makes every sync on a peer's disk take `fault` milliseconds. A negative value instead makes
    /// syncs fail with the corresponding errno.
    fn spoil(&self, peer: &Peer, fault: i64) {
        self.spoil_below(peer, fault, Path::new("/"));
    }

    /// Like [`Cell::spoil`], for the files in one directory.
    pub fn spoil_below(&self, peer: &Peer, fault: i64, dir: &Path) {
        let new = self.ground.path("new");
        std::fs::write(&new, format!("{fault} {}", dir.display())).unwrap();
        std::fs::rename(new, self.ground.path(peer.host).with_extension("disk")).unwrap();
    }

    /// Sets a peer's clock back by `by`, as if its machine had been paused.
    fn hold_clocks_back(&self, peer: &Peer, by: Duration) {
        // Write in place, because the process has mapped the file.
        let clock = OpenOptions::new().write(true).open(self.ground.path(peer.host).with_extension("clock"));
        clock.unwrap().write_all(&(by.as_nanos() as u64).to_ne_bytes()).unwrap();
    }

    fn mend(&self, peer: &Peer) {
        std::fs::remove_file(self.ground.path(peer.host).with_extension("disk")).unwrap();
    }

    /// Returns a leader and one other peer. Picks the cohort's leader if there is only one cohort,
    /// and the catalog's leader otherwise.
    fn leader(&self) -> (&Peer, &Peer) {
        let status = self.peers[0].status();
        let one = status["cohorts"].as_array().unwrap().len() == 1;
        let leader = if one { &status["cohorts"][0]["leader"] } else { &status["catalog"]["leader"] };
        let (mut leading, mut others) = self.peers.iter().partition::<Vec<_>, _>(|peer| *leader == peer.host);
        (leading.pop().unwrap(), others.pop().unwrap())
    }
}

/// The number of groups that a host leads, including the catalog, as seen by another peer.
fn led(host: &str, asked: &Peer) -> usize {
    let status = asked.status();
    let cohorts = status["cohorts"].as_array().unwrap().iter().chain([&status["catalog"]]);
    cohorts.filter(|group| group["leader"] == host).count()
}

/// Writes through a peer while `meanwhile` runs, with one writer per row, so that every cohort gets
/// writes. Returns the longest time that a write took, including retries.
pub fn while_writing(peer: &Peer, meanwhile: impl FnOnce()) -> Duration {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let writers: Vec<_> = (0..ROWS)
            .map(|row| {
                let done = &done;
                scope.spawn(move || {
                    let mut longest = Duration::ZERO;
                    while !done.load(Ordering::Relaxed) {
                        let began = Instant::now();
                        let target = format!("/table/0x1?key={row}");
                        within(|| (peer.ask("PUT", &target, &[], "1").status == 200).then_some(()));
                        longest = longest.max(began.elapsed());
                        thread::sleep(Duration::from_millis(50));
                    }
                    longest
                })
            })
            .collect();
        {
            // Stop the writers even on a panic, or the scope would wait for them forever.
            let _stop = Stop(&done);
            meanwhile();
        }
        writers.into_iter().map(|writer| writer.join().unwrap()).max().unwrap()
    })
}

/// Waits until a host no longer leads any group, and returns the elapsed time.
fn steps_aside(host: &str, asked: &Peer) -> Duration {
    let began = Instant::now();
    within(|| (led(host, asked) == 0).then_some(began.elapsed()))
}

pub fn ready(peer: &Peer) -> (u16, String) {
    let reply = ask(&peer.server.admin, "GET", "/health/ready", &[], b"");
    (reply.status, reply.text().to_owned())
}

fn hands_over_when_its_disk_hangs(cohorts: usize) {
    let cell = Cell::start(cohorts);
    let (leader, other) = cell.leader();
    let longest = while_writing(other, || {
        cell.spoil(leader, FOR_EVER);
        let took = steps_aside(leader.host, other);
        assert_latency(took, Duration::from_secs(3));
    });
    assert_latency(longest, Duration::from_secs(5));

    // The peer reports the cause, and still serves requests by forwarding them. Poll for the
    // report, because the peer may have just transferred leadership for another reason.
    let why = within(|| Some(ready(leader)).filter(|(status, _)| *status == 503)).1;
    assert!(why.contains("has been running"), "{why}");
    leader.server.raises("disk-slow");
    assert!(1.2 <= leader.server.metric("skein_log_waiting_seconds"));
    let output = said(&run(&["status", "--check", "--url", &other.server.admin]));
    assert!(output.starts_with("DEGRADED: ") && output.contains("disk-slow"), "{output}");
    leader.put("/table/0x1?key=0", "2");
    assert_eq!(other.get("/table/0x1?key=0").text(), "2");
    let op = |row: usize| json!({"table": "0x1", "key": row.to_string(), "op": "update", "value": 3});
    let batch = json!((0..ROWS).map(op).collect::<Vec<_>>()).to_string();
    assert_eq!(other.ask("POST", "/batch-write", &[], &batch).status, 200);
    let scan = other.get("/table/0x1?scan");
    assert!(scan.status == 200 && scan.whole, "{scan:?}");

    cell.mend(leader);
    within(|| (ready(leader).0 == 200).then_some(()));
    leader.server.clears("disk-slow");
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_says_why() {
    hands_over_when_its_disk_hangs(1);
}

#[test]
fn a_leader_of_several_cohorts_whose_disk_hangs_hands_over_all_of_them() {
    hands_over_when_its_disk_hangs(8);
}

/// Shuts down a peer while its disk hangs. The arguments select whether the peer is the leader and
/// whether there are concurrent writes.
fn stops_though_its_disk_hangs(leads: bool, is_written: bool) {
    let mut cell = Cell::start(1);
    let at = cell.peers.iter().position(|peer| (peer.host == cell.leader().0.host) == leads).unwrap();
    let mut peer = cell.peers.remove(at);
    let mut stop = || {
        cell.spoil(&peer, FOR_EVER);
        let began = Instant::now();
        peer.server.terminate();
        let status = peer.server.wait();
        assert_latency(began.elapsed(), Duration::from_secs(12));
        let why = peer.server.complaints();
        assert!(status.code() == Some(1) && why.contains("the disk is not responding"), "{status:?}: {why}");
    };
    match is_written {
        true => drop(while_writing(&cell.peers[0], stop)),
        false => stop(),
    }
}

#[test]
fn an_idle_peer_whose_disk_hangs_ends_when_it_is_told_to() {
    stops_though_its_disk_hangs(false, false);
}

#[test]
fn a_leader_whose_disk_hangs_ends_when_it_is_told_to() {
    stops_though_its_disk_hangs(true, true);
}

#[test]
fn a_slow_disk_costs_its_peer_the_leadership_and_not_the_cell_its_speed() {
    let cell = Cell::start(4);
    let (leader, other) = cell.leader();
    while_writing(other, || {
        cell.spoil(leader, 1000);
        let took = steps_aside(leader.host, other);
        assert_latency(took, Duration::from_secs(5));
    });
    // On a busy machine, a slow write may briefly be reported as hung.
    within(|| (ready(leader).0 == 200).then_some(()));
    leader.server.raises("disk-slow");
    // The peer does not regain leadership, and no write waits for its disk.
    let longest = while_writing(other, || thread::sleep(Duration::from_secs(1)));
    assert_latency(longest, Duration::from_millis(900));
    assert_eq!(led(leader.host, other), 0);
}

#[test]
fn all_leaders_stay_when_all_disks_are_slow() {
    let cell = Cell::start(4);
    let before = cell.peers.iter().map(|peer| peer.server.metric("skein_handovers_total")).sum::<f64>();
    while_writing(&cell.peers[0], || {
        cell.peers.iter().for_each(|peer| cell.spoil(peer, 200));
        thread::sleep(Duration::from_secs(4));
    });
    // The disks are still slow, so the fault was in effect.
    let began = Instant::now();
    cell.peers[0].put("/table/0x1?key=0", "2");
    assert!(Duration::from_millis(200) <= began.elapsed());
    let after = cell.peers.iter().map(|peer| peer.server.metric("skein_handovers_total")).sum::<f64>();
    assert_eq!(before, after, "{}", cell.peers[0].status()["alerts"]);
}

#[test]
fn a_disk_that_fails_costs_its_peer_the_leadership_of_all_cohorts() {
    let mut cell = Cell::start(4);
    let (leader, other) = cell.leader();
    let longest = while_writing(other, || {
        // Fail like a file system that the kernel has remounted read-only.
        cell.spoil(leader, -i64::from(rustix::io::Errno::ROFS.raw_os_error()));
        let took = steps_aside(leader.host, other);
        assert_latency(took, Duration::from_secs(3));
    });
    assert_latency(longest, Duration::from_secs(5));
    assert_eq!(ready(leader).0, 503);
    leader.server.raises("log-failed");
    let host = leader.host;
    cell.peers.retain(|peer| peer.host != host);
    let restarted = cell.ground.start(host, cell.peers.first());
    within(|| (ready(&restarted).0 == 200).then_some(()));
    restarted.server.clears("log-failed");
}

/// A small file system in memory, mounted on a new directory. Unmounted when dropped.
struct SmallDrive(PathBuf);

impl SmallDrive {
    /// Mounts the file system, or returns an error explaining why it cannot be mounted.
    fn mount(at: PathBuf) -> Result<SmallDrive, String> {
        std::fs::create_dir(&at).unwrap();
        let mut mount = Command::new("mount");
        let mounted = mount.args(["-t", "tmpfs", "-o", "size=32m", "skein-field"]).arg(&at).output();
        let mounted = mounted.map_err(|error| error.to_string())?;
        if mounted.status.success() { Ok(SmallDrive(at)) } else { Err(said(&mounted)) }
    }
}

impl Drop for SmallDrive {
    fn drop(&mut self) {
        // Use a lazy unmount, because a server may still be using the file system.
        let unmounted = Command::new("umount").arg("-l").arg(&self.0).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} stays mounted", self.0.display());
        }
    }
}

#[test]
fn a_full_drive_costs_its_peer_the_leadership_of_all_cohorts() {
    let ground = Ground::new();
    let drives = [FIRST, SECOND, THIRD].map(|host| SmallDrive::mount(ground.dir(host)));
    if let Some(why) = drives.iter().find_map(|drive| drive.as_ref().err()) {
        skip("mount", why);
        return;
    }
    let cell = Cell::start_in(ground, 4, &["--log-segment", "1MiB", "--checkpoint-every", "2MiB"]);
    let (leader, other) = cell.leader();
    let longest = while_writing(other, || {
        let filler = std::fs::File::create(cell.ground.dir(leader.host).join("filler")).unwrap();
        // The copy stops when the disk is full.
        let _ = std::io::copy(&mut std::io::repeat(7), &mut &filler);
        let took = steps_aside(leader.host, other);
        assert_latency(took, Duration::from_secs(3));
    });
    assert_latency(longest, Duration::from_secs(5));
    leader.server.raises("disk-full");
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_peer_without_room_for_the_rows_that_it_is_to_get_says_so() {
    let ground = Ground::new();
    let drive = SmallDrive::mount(ground.dir(SECOND));
    if let Err(why) = &drive {
        skip("mount", why);
        return;
    }
    let flags = ["--log-segment", "1MiB", "--checkpoint-every", "2MiB", "--disk-reserve", "0"];
    let first = ground.start_with(FIRST, None, &flags);
    let second = ground.start_with(SECOND, Some(&first), &flags);
    within(|| (first.status()["peers"].as_array()?.len() == 2).then_some(()));
    first.put_atlas(&[&[FIRST]]);
    // Write 1.5 times the drive's capacity in incompressible data.
    for row in 0..80u64 {
        let number = |n: u64| (row << 32 | n).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string();
        let value: String = (0..30_000).map(number).collect();
        first.put(&format!("/table/0x1?key={row}"), &json!(value).to_string());
    }
    first.put_atlas(&[&[SECOND]]);
    let alerts = within(|| {
        let alerts = first.status()["alerts"].to_string();
        alerts.contains("replica-rebuilding").then_some(alerts)
    });
    assert!(
        alerts.contains("attempts to copy the rows have failed") && alerts.contains("out of space"),
        "{alerts}"
    );
    assert!(!alerts.contains("no-majority"), "{alerts}");
    let reporter = if first.server.has_alert("replica-rebuilding") { &first } else { &second };
    reporter.server.raises("replica-rebuilding");
    assert!(
        Command::new("mount")
            .args(["-o", "remount,size=512m"])
            .arg(ground.dir(SECOND))
            .status()
            .unwrap()
            .success()
    );
    reporter.server.clears("replica-rebuilding");
}

#[test]
fn a_machine_that_was_paused_without_noticing_answers_no_read_with_what_was_true_before() {
    let cell = Cell::start(1);
    let (leader, other) = cell.leader();
    leader.put("/table/0x1?key=a", "1");
    let mut reads: Vec<Connection> = (0..60).map(|_| Connection::open(&leader.server.http)).collect();
    for read in &mut reads {
        assert_eq!(read.ask("GET", "/table/0x1?key=a", &[], b"").text(), "1");
    }
    let paused = Instant::now();
    leader.server.signal(rustix::process::Signal::STOP);
    other.put("/table/0x1?key=a", "2");
    // Send reads while the leader is suspended. They are queued until it resumes, as they would be
    // by a paused machine's network card.
    for read in &mut reads {
        read.send(&head("GET", "/table/0x1?key=a", &[], b"")).unwrap();
    }
    cell.hold_clocks_back(leader, paused.elapsed());
    leader.server.signal(rustix::process::Signal::CONT);
    for read in &mut reads {
        let reply = read.reply_to("GET").unwrap();
        assert!(reply.text() == "2" || reply.status == 503 || reply.status == 504, "{reply:?}");
    }
    // Rejecting every read would also be safe, but the peer must resume serving.
    for read in &mut reads {
        let reply =
            within(|| Some(read.ask("GET", "/table/0x1?key=a", &[], b"")).filter(|it| it.status == 200));
        assert_eq!(reply.text(), "2");
    }
}
