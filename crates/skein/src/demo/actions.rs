//! The actions that the demo's keys and buttons trigger.

use super::processes::{DemoPeer, ProcessState, Processes};
use super::{Demo, patiently, this_binary};
use http::Method;
use rustix::process::Signal;
use skein_cli::client::{Call, Connection, Target};
use skein_model::HostId;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

/// The number of cohorts, chosen so that every peer stores some data even when there are nine
/// peers.
const COHORTS: &str = "8";

/// An action triggered by a keystroke or by a button on the demo page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Kill,
    Freeze,
    Restart,
    Add,
    Spread,
    LookBack,
}

impl Action {
    pub(super) const ALL: [Action; 6] =
        [Action::Kill, Action::Freeze, Action::Restart, Action::Add, Action::Spread, Action::LookBack];

    fn words(self) -> (char, &'static str, &'static str) {
        match self {
            Action::Kill => ('k', "kill", "Kill a peer"),
            Action::Freeze => ('f', "freeze", "Freeze a peer"),
            Action::Restart => ('r', "restart", "Restart"),
            Action::Add => ('a', "add", "Add a peer"),
            Action::Spread => ('s', "spread", "Spread the rows"),
            Action::LookBack => ('z', "look-back", "Look back"),
        }
    }

    pub(super) fn key(self) -> char {
        self.words().0
    }

    /// The last segment of the action's URL path.
    pub(super) fn name(self) -> &'static str {
        self.words().1
    }

    /// The button label.
    pub(super) fn label(self) -> &'static str {
        self.words().2
    }
}

impl Demo {
    /// Performs an action, and prints the result or the reason for rejecting it. `host` selects the
    /// peer to kill, freeze or restart.
    pub(super) async fn act(self: Arc<Demo>, action: Action, host: Option<HostId>) -> Result<String, String> {
        let outcome = match action {
            Action::Kill => self.stop(host, Signal::KILL, ProcessState::Killed),
            Action::Freeze => self.stop(host, Signal::STOP, ProcessState::Frozen),
            Action::Restart => self.restart(host).await,
            Action::Add => self.add().await,
            Action::Spread => self.spread().await,
            Action::LookBack => self.visitors.look_back().await,
        };
        let (Ok(text) | Err(text)) = &outcome;
        self.say(text);
        outcome
    }

    fn peer(&self, host: HostId) -> Result<DemoPeer, String> {
        let found = self.processes.list().into_iter().find(|peer| peer.host == host);
        found.ok_or_else(|| format!("the demo has no peer {host}"))
    }

    fn stop(&self, host: Option<HostId>, signal: Signal, state: ProcessState) -> Result<String, String> {
        let peer = match host {
            Some(host) => self.peer(host)?,
            None => self.processes.serving().ok_or(NONE_RUNS)?,
        };
        if [state, ProcessState::Killed].contains(&peer.state()) {
            return Err(format!(
                "peer {} is already {}; press r to bring it back",
                peer.host.0,
                peer.state().name()
            ));
        }
        self.processes.signal(peer.host, signal, state);
        let (running, all) = (running(&self.processes).len(), self.processes.list().len());
        let effect = match all - running {
            1 => "The others take over",
            _ => "Rows that have lost two of their three replicas are unavailable, but nothing is lost",
        };
        Ok(format!(
            "peer {} is {}; {running} of {all} are running. {effect}; press r to bring it back",
            peer.host.0,
            state.name()
        ))
    }

    async fn restart(&self, host: Option<HostId>) -> Result<String, String> {
        let _turn = self.turn.lock().await;
        let peers = match host {
            Some(host) => vec![self.peer(host)?],
            None => self.processes.list(),
        };
        let down = peers.iter().filter(|peer| peer.state() != ProcessState::Running);
        let down: Vec<HostId> = down.map(|peer| peer.host).collect();
        self.processes.start(&down).await?;
        match down[..] {
            [] => Err("there is nothing to restart; press k to kill a peer".to_owned()),
            [host] => Ok(format!("peer {} is back and catching up", host.0)),
            _ => Ok(format!("peers {} are back and catching up", numbers(&down, ", "))),
        }
    }

    async fn add(&self) -> Result<String, String> {
        let _turn = self.turn.lock().await;
        let hosts = self.processes.add(1)?;
        self.processes.start(&hosts).await?;
        Ok(format!("peer {} has started, and holds no rows yet; press s to rebalance", numbers(&hosts, "")))
    }

    async fn spread(&self) -> Result<String, String> {
        let _turn = self.turn.lock().await;
        let hosts = running(&self.processes);
        if hosts.len() < 3 {
            return Err("three peers must be running; press r to restart peers, or a to add one".to_owned());
        }
        let mut outcome = apply_atlas(&self.processes).await;
        // A newly started peer takes a moment to join the cell.
        for _ in 0..10 {
            if outcome.is_err() {
                tokio::time::sleep(10 * super::POLL).await;
                outcome = apply_atlas(&self.processes).await;
            }
        }
        outcome?;
        Ok(format!(
            "spreading the rows over peers {} while the workload continues; `skein atlas watch` shows the \
             progress",
            numbers(&hosts, ", ")
        ))
    }
}

/// The error message when all peers are down.
pub(super) const NONE_RUNS: &str = "no peer is running; press r to restart the peers";

fn running(processes: &Processes) -> Vec<HostId> {
    let peers = processes.list().into_iter();
    peers.filter(|peer| peer.state() == ProcessState::Running).map(|peer| peer.host).collect()
}

fn numbers(hosts: &[HostId], between: &str) -> String {
    hosts.iter().map(|host| host.0.to_string()).collect::<Vec<_>>().join(between)
}

/// A connection to the admin port of a running peer.
pub(super) fn admin(processes: &Processes) -> Result<Connection, String> {
    connection(processes.serving().ok_or(NONE_RUNS)?.addrs.admin)
}

/// A connection to a port of one of the demo's servers.
pub(super) fn connection(addr: SocketAddr) -> Result<Connection, String> {
    let mut target: Target = addr.to_string().parse().map_err(|e| format!("{e}"))?;
    // Do not send the user's configured token, which belongs to a different cell.
    target.token = None;
    Ok(Connection::new(target))
}

/// Creates the cell, unless an earlier demo has done so.
pub(super) async fn first_atlas(processes: &Processes) -> Result<(), String> {
    patiently(|| async {
        let response = admin(processes)?.call(Call::new(Method::GET, "/admin/status")).await;
        let status = serde_json::from_slice::<serde_json::Value>(&response.map_err(|e| e.to_string())?.body);
        match status.map_err(|e| e.to_string())?["atlasVersion"].as_u64() {
            Some(1..) => Ok(()),
            _ => apply_atlas(processes).await,
        }
    })
    .await
}

/// Runs `skein atlas apply --spread` for the running peers, as an operator would.
async fn apply_atlas(processes: &Processes) -> Result<(), String> {
    let admin = processes.serving().ok_or(NONE_RUNS)?.addrs.admin.to_string();
    let hosts = numbers(&running(processes), ",");
    let mut command = this_binary().map_err(|e| e.to_string())?;
    command.args(["atlas", "apply", "--yes", "--detach", "--url", &admin, "--spread", &hosts]);
    command.args(["--cohorts", COHORTS]).stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output()).await.map_err(|e| e.to_string())?;
    match output.map_err(|e| format!("cannot run `skein atlas`: {e}"))? {
        output if output.status.success() => Ok(()),
        output => Err(String::from_utf8_lossy(&output.stderr).trim_end().to_owned()),
    }
}
