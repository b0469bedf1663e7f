//! Runs the demo peers as child processes, and uses signals to kill, freeze and resume them.
//!
//! The kernel kills a peer as soon as the thread that spawned it exits (`--child-of`). Peers are
//! therefore started only on the main thread, where the demo's runtime runs all tasks.

use super::directory::DemoDir;
use super::{POLL, START_WITHIN, patiently, this_binary};
use crate::memory::BUDGET_BYTES_MIN;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use skein_model::{HostId, locked};
use skein_server::ReservedPort;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Mutex;
use tokio::sync::watch;

/// The maximum number of peers in a demo.
const PEERS_MAX: u8 = 9;
/// The total memory budget, divided among the initial peers.
const MEMORY_BYTES: u64 = 768 << 20;
/// The configuration for each peer. Log segments are small, because the temporary directory may be
/// in memory, but they can still hold the largest value.
const SETTINGS: &str = "--init --log-segment 24MiB --checkpoint-every 48MiB --disk-reserve 32MiB";
/// The ID of the demo's cell.
pub(super) const CELL: &str = "0xDE30";
/// The ID of the one-peer cell with which it forms a replication group.
pub(super) const SECOND_CELL: &str = "0xDE31";

/// The state of a peer process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessState {
    Starting,
    Running,
    Frozen,
    Killed,
}

impl ProcessState {
    pub(super) fn name(self) -> &'static str {
        match self {
            ProcessState::Starting => "starting",
            ProcessState::Running => "running",
            ProcessState::Frozen => "frozen",
            ProcessState::Killed => "killed",
        }
    }
}

/// The addresses of a peer. They stay the same when it restarts.
#[derive(Debug, Clone, Copy)]
pub(super) struct PeerAddrs {
    pub(super) rows: SocketAddr,
    pub(super) admin: SocketAddr,
    peers: SocketAddr,
}

/// One peer. Clones share its state.
#[derive(Clone)]
pub(super) struct DemoPeer {
    pub(super) host: HostId,
    pub(super) addrs: PeerAddrs,
    /// The process ID. It is cleared when the process is reaped, so that a signal is never sent to
    /// another process that reuses the ID.
    pub(super) pid: Option<Pid>,
    state: watch::Sender<ProcessState>,
}

impl DemoPeer {
    pub(super) fn state(&self) -> ProcessState {
        *self.state.borrow()
    }

    /// Waits until the peer is not running.
    pub(super) async fn down(&self) {
        // `self` owns the sender, so the channel stays open.
        let _ = self.state.subscribe().wait_for(|state| *state != ProcessState::Running).await;
    }

    fn signal(&mut self, signal: Signal, state: ProcessState) {
        let Some(pid) = self.pid else { return };
        // Neither call can fail until the child has been reaped.
        let _ = kill_process(pid, signal);
        if state == ProcessState::Killed {
            let _ = waitpid(self.pid.take(), WaitOptions::empty());
        }
        self.state.send_replace(state);
    }
}

/// All peers.
pub(super) struct Processes {
    dir: DemoDir,
    /// The initial number of peers.
    first: u8,
    /// Whether peers use consecutive ports starting at the defaults, where available.
    usual_ports: bool,
    peers: Mutex<Vec<DemoPeer>>,
    /// Every peer's ports, which stay reserved while the peer is down.
    reserved: Mutex<Vec<ReservedPort>>,
    serving: Mutex<Option<HostId>>,
    second_cell: Mutex<Option<Child>>,
}

impl Processes {
    /// Sets up `peers` peers, or all the peers that an earlier demo left in the directory.
    pub(super) fn new(dir: DemoDir, peers: u8, usual_ports: bool) -> Processes {
        let kept = (1..=PEERS_MAX).rfind(|number| dir.path.join(format!("peer{number}")).exists());
        let first = peers.max(kept.unwrap_or_default());
        let (peers, reserved, serving, second_cell) = Default::default();
        Processes { dir, first, usual_ports, peers, reserved, serving, second_cell }
    }

    pub(super) fn path(&self) -> &Path {
        &self.dir.path
    }

    /// The peer's directory, or a file beside it.
    fn file(&self, host: HostId, extension: &str) -> PathBuf {
        self.dir.path.join(format!("peer{}", host.0)).with_extension(extension)
    }

    pub(super) fn list(&self) -> Vec<DemoPeer> {
        locked(&self.peers).clone()
    }

    /// The peer that serves the demo page. It is replaced only if it goes down. The replacement is
    /// the last running peer in the list, because the first peer has the ports that other commands
    /// use by default.
    pub(super) fn serving(&self) -> Option<DemoPeer> {
        let mut serving = locked(&self.serving);
        let running = self.list().into_iter().filter(|peer| peer.state() == ProcessState::Running);
        let peer = running.max_by_key(|peer| (Some(peer.host) == *serving, peer.host));
        *serving = peer.as_ref().map(|peer| peer.host);
        peer
    }

    /// Starts the initial peers and waits until they are listening.
    pub(super) async fn start_all(&self) -> Result<(), String> {
        let hosts = self.add(self.first)?;
        self.start(&hosts).await
    }

    /// Finds ports for more peers, without starting them.
    pub(super) fn add(&self, count: u8) -> Result<Vec<HostId>, String> {
        let mut peers = locked(&self.peers);
        let before = peers.len() as u16;
        if u16::from(PEERS_MAX) < before + u16::from(count) {
            return Err(format!("a demo can have at most {PEERS_MAX} peers"));
        }
        let mut reserved = locked(&self.reserved);
        let mut free = |usual: u16| -> Result<SocketAddr, String> {
            let port = if self.usual_ports { usual } else { 0 };
            let reserve = |port| ReservedPort::new((Ipv4Addr::LOCALHOST, port).into());
            let port =
                reserve(port).or_else(|_| reserve(0)).map_err(|e| format!("cannot find a free port: {e}"))?;
            let addr = port.addr;
            reserved.push(port);
            Ok(addr)
        };
        for index in before..before + u16::from(count) {
            let addrs = PeerAddrs { rows: free(7070 + index)?, admin: free(9990 + index)?, peers: free(0)? };
            let state = watch::Sender::new(ProcessState::Killed);
            peers.push(DemoPeer { host: HostId(u64::from(index) + 1), addrs, pid: None, state });
        }
        // Keep the ports reserved only on Linux. On other operating systems, a reservation would
        // also prevent the peer from binding its port.
        reserved.retain(|_| cfg!(target_os = "linux"));
        Ok(peers[before.into()..].iter().map(|peer| peer.host).collect())
    }

    /// Starts or resumes the given peers and waits until they are listening.
    pub(super) async fn start(&self, hosts: &[HostId]) -> Result<(), String> {
        let all = self.list();
        for peer in locked(&self.peers).iter_mut().filter(|peer| hosts.contains(&peer.host)) {
            match peer.state() {
                ProcessState::Frozen => peer.signal(Signal::CONT, ProcessState::Starting),
                ProcessState::Killed => {
                    let pid = self.spawn(peer, &all);
                    peer.pid = Some(pid.map_err(|e| format!("cannot start peer {}: {e}", peer.host.0))?);
                    peer.state.send_replace(ProcessState::Starting);
                }
                ProcessState::Starting | ProcessState::Running => {}
            }
        }
        let began = tokio::time::Instant::now();
        for peer in all.iter().filter(|peer| hosts.contains(&peer.host)) {
            while peer.state() == ProcessState::Starting && began.elapsed() < START_WITHIN {
                tokio::time::sleep(POLL).await;
                self.check();
            }
            if peer.state() != ProcessState::Running {
                return Err(format!("peer {} did not start:\n{}", peer.host.0, self.last_words(peer.host)));
            }
        }
        Ok(())
    }

    fn spawn(&self, peer: &DemoPeer, all: &[DemoPeer]) -> io::Result<Pid> {
        let ready = self.file(peer.host, "ready");
        // Remove any stale ready file that a killed peer has left behind.
        let _ = fs::remove_file(&ready);
        let log = File::options().create(true).append(true).open(self.file(peer.host, "log"))?;
        let memory = (MEMORY_BYTES / u64::from(self.first)).max(BUDGET_BYTES_MIN) >> 20;
        let PeerAddrs { rows, admin, peers } = peer.addrs;
        let flags = format!(
            "serve {SETTINGS} --host {} --memory {memory}MiB --http-addr {rows} --admin-addr {admin} \
             --peer-addr {peers} --cell {CELL} --child-of {}",
            peer.host,
            std::process::id()
        );
        let mut command = this_binary()?;
        command.args(flags.split(' ')).arg("--ready-file").arg(ready);
        // Only one peer may back up to a directory.
        if peer.host == HostId(1) {
            command.arg("--backup-to").arg(std::path::absolute(self.path().join("backups"))?);
        }
        for other in all.iter().filter(|other| other.host != peer.host) {
            command.arg(format!("--hail={}={}", other.host, other.addrs.peers));
        }
        command.arg("--").arg(self.file(peer.host, ""));
        let child = command.stdin(self.dir.hold()?).stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Pid::from_child(&child))
    }

    /// Starts the second cell, and returns the addresses of its data port and its admin port.
    pub(super) async fn start_second_cell(&self) -> Result<(SocketAddr, SocketAddr), String> {
        let [dir, ready, log] = ["osl", "osl.ready", "osl.log"].map(|name| self.path().join(name));
        // Remove any stale ready file that an earlier demo has left behind.
        let _ = fs::remove_file(&ready);
        let flags = format!(
            "serve {SETTINGS} --solo --cell {SECOND_CELL} --memory {}MiB --http-addr 127.0.0.1:0 \
             --admin-addr 127.0.0.1:0 --child-of {}",
            BUDGET_BYTES_MIN >> 20,
            std::process::id()
        );
        let spawn = || -> io::Result<Child> {
            let (mut command, log) = (this_binary()?, File::create(&log)?);
            command.args(flags.split(' ')).arg("--ready-file").arg(&ready).arg("--").arg(&dir);
            command.stdin(self.dir.hold()?).stdout(log.try_clone()?).stderr(log).spawn()
        };
        *locked(&self.second_cell) = Some(spawn().map_err(|e| e.to_string())?);
        let addrs = || -> Option<(SocketAddr, SocketAddr)> {
            let ports: serde_json::Value = serde_json::from_slice(&fs::read(&ready).ok()?).ok()?;
            Some((ports["http"].as_str()?.parse().ok()?, ports["admin"].as_str()?.parse().ok()?))
        };
        let failure = format!("the second cell did not start; see {}", log.display());
        patiently(|| std::future::ready(addrs().ok_or_else(|| failure.clone()))).await
    }

    /// The tail of a peer's log.
    fn last_words(&self, host: HostId) -> String {
        let log = fs::read_to_string(self.file(host, "log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(4)..].join("\n")
    }

    /// Sends `signal` to a peer and records the resulting `state`.
    pub(super) fn signal(&self, host: HostId, signal: Signal, state: ProcessState) {
        locked(&self.peers).iter_mut().filter(|it| it.host == host).for_each(|it| it.signal(signal, state));
    }

    /// Refreshes the process states, which external signals may have changed. Returns a message for
    /// each peer that exited unexpectedly.
    pub(super) fn check(&self) -> Vec<String> {
        let mut news = Vec::new();
        for peer in locked(&self.peers).iter_mut().filter(|peer| peer.pid.is_some()) {
            let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
            let state = match (waitpid(peer.pid, options), peer.state()) {
                (Ok(Some((_, status))), _) if status.stopped() => ProcessState::Frozen,
                (Ok(Some((_, status))), ProcessState::Frozen) if status.continued() => ProcessState::Starting,
                (Ok(Some((_, status))), _) if !status.continued() => {
                    peer.pid = None;
                    let log = self.file(peer.host, "log");
                    news.push(format!(
                        "peer {} has exited; see {}. Press r to restart it",
                        peer.host.0,
                        log.display()
                    ));
                    ProcessState::Killed
                }
                (_, ProcessState::Starting) if self.file(peer.host, "ready").exists() => {
                    ProcessState::Running
                }
                _ => continue,
            };
            peer.state.send_replace(state);
        }
        news
    }

    /// Kills all peers and removes the directory if it is temporary. Killing the peers does not
    /// lose any acknowledged writes.
    pub(super) fn end(&self) {
        locked(&self.peers).iter_mut().for_each(|peer| peer.signal(Signal::KILL, ProcessState::Killed));
        if let Some(mut child) = locked(&self.second_cell).take() {
            // Neither call can fail until the child has been reaped.
            let _ = child.kill().and_then(|()| child.wait());
        }
        self.dir.release();
    }
}
