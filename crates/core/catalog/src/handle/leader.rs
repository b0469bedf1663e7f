//! Finds the catalog's leader, retries requests to it, and handles those requests on the leader.

use crate::command::{Command, Outcome, Refusal, Request, Requester};
use crate::errors::CatalogError;
use crate::handle::{Inner, Summary};
use crate::link::{self, CatalogCall, CatalogReply, LinkError};
use crate::state::CatalogState;
use crate::supervisor::Report;
use bytes::Bytes;
use skein_model::{Backoff, HostId, locked};
use skein_raft::{GroupError, ProposalResult};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The per-host request timeout.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The initial backoff after a failed round. It doubles up to the maximum.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// The number of non-member hosts queried in each round. They may know of members that are unknown
/// to this peer.
const NON_MEMBERS: usize = 3;
/// The maximum time to wait for a change to propagate to the connected peers.
const SPREAD_WITHIN: Duration = Duration::from_millis(500);

impl Inner {
    /// The hosts that may be the leader or know the leader, most likely first.
    fn round(&self) -> VecDeque<HostId> {
        let role = *self.group().role().borrow();
        let leading = role.leading.then_some(self.me.host);
        let heard = role.leader.map(|leader| leader.host);
        let members = self.known.state().catalog_hosts();
        let mut strangers = self.link.reachable();
        strangers.retain(|host| !members.contains(host) && *host != self.me.host);
        let turn = (self.random)() as usize % strangers.len().max(1);
        strangers.rotate_left(turn);
        strangers.truncate(NON_MEMBERS);
        let mut round = VecDeque::new();
        for host in leading.into_iter().chain(self.last_leader()).chain(heard).chain(members).chain(strangers)
        {
            if !round.contains(&host) {
                round.push_back(host);
            }
        }
        round
    }

    /// Retries the request until the leader responds or the deadline passes. Retries are
    /// idempotent, because each change has an ID.
    pub(crate) async fn ask_leader(
        &self,
        mut ask: CatalogCall,
        deadline: Instant,
    ) -> Result<CatalogReply, CatalogError> {
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        // Whether an attempt without a reply may have taken effect.
        let mut uncertain = false;
        let mut why = "no host is known to have a catalog replica".to_owned();
        loop {
            let mut round = self.round();
            let mut asked = BTreeSet::new();
            while let Some(host) = round.pop_front() {
                if deadline <= Instant::now() {
                    break;
                }
                if !asked.insert(host) {
                    continue;
                }
                if let CatalogCall::Change(request) = &mut ask {
                    request.again = uncertain;
                }
                let until = deadline.min(Instant::now() + TIMEOUT);
                match self.ask(host, ask.clone(), until).await {
                    Ok(CatalogReply::Elsewhere { leader }) => {
                        why = format!("host {host} is not the catalog leader");
                        leader.into_iter().for_each(|leader| round.push_front(leader));
                    }
                    Ok(CatalogReply::Failed(text)) => why = format!("host {host}: {text}"),
                    Ok(CatalogReply::Unknown(text)) => {
                        why = format!("host {host}: {text}");
                        uncertain = true;
                    }
                    Ok(CatalogReply::Changed(Err(Refusal::TooOld { since, .. }))) => match &mut ask {
                        CatalogCall::Change(request) if !uncertain => {
                            // The change has definitely not taken effect, so it can be resent as a
                            // new request.
                            (request.id, request.after) = (self.draw_id(), since);
                            asked.remove(&host);
                            round.push_front(host);
                        }
                        _ => return Err(CatalogError::Unknown { why }),
                    },
                    Ok(reply) => {
                        self.set_leader(host);
                        return Ok(reply);
                    }
                    Err(LinkError::NotSent(text)) => why = format!("host {host} cannot be reached: {text}"),
                    Err(LinkError::NoResponse(text)) => {
                        why = format!("host {host} did not respond: {text}");
                        uncertain = true;
                    }
                }
            }
            let wait = backoff.pause().mul_f64(0.5 + ((self.random)() >> 11) as f64 / (1u64 << 54) as f64);
            if deadline <= Instant::now() + wait {
                return Err(match ask {
                    CatalogCall::Change(_) if uncertain => CatalogError::Unknown { why },
                    _ => CatalogError::NotLed { why },
                });
            }
            tokio::time::sleep(wait).await;
        }
    }

    pub(crate) fn last_leader(&self) -> Option<HostId> {
        *locked(&self.leader)
    }

    pub(crate) fn set_leader(&self, host: HostId) {
        *locked(&self.leader) = Some(host);
    }

    /// Sends a request to one host, which may be this one.
    pub(crate) async fn ask(
        &self,
        host: HostId,
        ask: CatalogCall,
        deadline: Instant,
    ) -> Result<CatalogReply, LinkError> {
        if host == self.me.host {
            // Boxed, because handling a bootstrap queries other hosts in turn, which makes the
            // future recursive.
            return Ok(Box::pin(self.answer_ask(host, ask, deadline)).await);
        }
        let answer = self.link.ask(host, link::encode(&ask), deadline);
        let bytes = match timeout_at(deadline, answer).await {
            Ok(answer) => answer?,
            Err(_) => return Err(LinkError::NoResponse("the request timed out".into())),
        };
        link::decode(&bytes).map_err(|error| LinkError::NoResponse(error.to_string()))
    }

    pub(crate) async fn answer(&self, from: HostId, body: Bytes, deadline: Instant) -> Bytes {
        let reply = match link::decode::<CatalogCall>(&body) {
            Ok(ask) => self.answer_ask(from, ask, deadline).await,
            Err(error) => CatalogReply::Failed(error.to_string()),
        };
        link::encode(&reply)
    }

    async fn answer_ask(&self, from: HostId, ask: CatalogCall, deadline: Instant) -> CatalogReply {
        match ask {
            CatalogCall::Version => CatalogReply::Version(self.own_version()),
            CatalogCall::Promise { founder } if founder == from => self.promise(founder),
            CatalogCall::Release { founder } if founder == from => {
                self.bootstrap.release(founder);
                CatalogReply::Done
            }
            CatalogCall::Promise { .. } | CatalogCall::Release { .. } => {
                CatalogReply::Failed("a host can request a promise only for itself".into())
            }
            CatalogCall::Bootstrap { targets, if_version, by } => {
                match self.bootstrap(by, targets, if_version, deadline).await {
                    Ok(outcome) => CatalogReply::Changed(Ok(outcome)),
                    Err(CatalogError::Refused(refusal)) => CatalogReply::Changed(Err(refusal)),
                    Err(CatalogError::Unknown { why }) => CatalogReply::Unknown(why),
                    Err(error) => CatalogReply::Failed(error.to_string()),
                }
            }
            CatalogCall::Change(request) => self.propose(request, deadline).await,
            CatalogCall::State { have } => {
                CatalogReply::State(Some(self.known.state()).filter(|state| have < state.version))
            }
            CatalogCall::Learn { version } => {
                let have = self.known.state().version;
                if version <= have {
                    return CatalogReply::Done;
                }
                match self.ask(from, CatalogCall::State { have }, deadline).await {
                    Ok(CatalogReply::State(Some(state))) => match self.known.learn(state).await {
                        Ok(_) => CatalogReply::Done,
                        Err(conflict) => CatalogReply::Failed(conflict.to_string()),
                    },
                    _ => CatalogReply::Failed(format!("host {from} did not send its state")),
                }
            }
            CatalogCall::FreshState { have } => match self.barrier(deadline).await {
                Ok(()) => {
                    let state = self.machine.state().borrow().clone();
                    CatalogReply::State(Some(state).filter(|state| have < state.version))
                }
                Err(reply) => reply,
            },
            CatalogCall::History(since) => match self.barrier(deadline).await {
                Ok(()) => {
                    CatalogReply::History(self.machine.look(|content| content.keys.history.since(since)))
                }
                Err(reply) => reply,
            },
            CatalogCall::Audit => match self.barrier(deadline).await {
                Ok(()) => CatalogReply::Audit(
                    self.machine.look(|content| content.audit.records().cloned().collect()),
                ),
                Err(reply) => reply,
            },
            CatalogCall::Get { .. } | CatalogCall::List { .. } | CatalogCall::Watch { .. } => {
                self.answer_keys(ask, deadline).await
            }
            CatalogCall::Report(report) => {
                if !self.group().role().borrow().leading {
                    return self.elsewhere();
                }
                self.observed().report(report);
                self.news.notify_one();
                CatalogReply::Done
            }
        }
    }

    pub(crate) async fn look_for_leader(&self, deadline: Instant) {
        let state = self.known.state();
        if self.group().role().borrow().leader.is_some() || !state.is_bootstrapped() {
            return;
        }
        let members = state.catalog_hosts();
        // Query only reachable hosts, because a dead host would use up the remaining time.
        let reachable = self.link.reachable().into_iter().filter(|host| members.contains(host));
        let until = deadline.min(Instant::now() + TIMEOUT);
        let have = state.version;
        let asks = reachable.map(|host| async move {
            match self.ask(host, CatalogCall::FreshState { have }, until).await {
                Ok(CatalogReply::State(_)) => Some(host),
                _ => None,
            }
        });
        let leads = futures_util::future::join_all(asks).await.into_iter().flatten().next();
        *locked(&self.leader) = leads;
    }

    pub(crate) fn elsewhere(&self) -> CatalogReply {
        let role = *self.group().role().borrow();
        let leader = role.leader.map(|leader| leader.host).or(self.last_leader());
        CatalogReply::Elsewhere { leader: leader.filter(|leader| *leader != self.me.host) }
    }

    /// Confirms that this peer is the leader, and has applied all previously acknowledged changes.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), CatalogReply> {
        let role = *self.group().role().borrow();
        if !role.leading {
            return Err(self.elsewhere());
        }
        // While the lease is valid, no other leader can have acknowledged a change. This peer
        // applies changes before acknowledging them, so its state is up to date.
        if self.group().lease_valid(role.term) {
            return Ok(());
        }
        match timeout_at(deadline, self.group().shared_read_barrier()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(GroupError::NotLeader { leader })) => {
                Err(CatalogReply::Elsewhere { leader: leader.map(|leader| leader.host) })
            }
            Ok(Err(error)) => Err(CatalogReply::Failed(error.to_string())),
            Err(_) => Err(CatalogReply::Failed("too few catalog members are responding".into())),
        }
    }

    /// Proposes a request as the leader. If the future is dropped, the outcome is unknown.
    pub(crate) async fn propose(&self, request: Request, deadline: Instant) -> CatalogReply {
        let role = *self.group().role().borrow();
        if !role.leading {
            return self.elsewhere();
        }
        let bytes = match request.encode() {
            Ok(bytes) => Bytes::from(bytes),
            Err(refusal) => return CatalogReply::Changed(Err(refusal)),
        };
        let (sender, receiver) = oneshot::channel();
        let machine = self.machine.clone();
        let done = move |fate| {
            let reply = match fate {
                ProposalResult::Applied { index } => match machine.result(index) {
                    Some(result) => CatalogReply::Changed(result),
                    None => {
                        CatalogReply::Unknown("the change was executed, but its result is unknown".into())
                    }
                },
                ProposalResult::NotWritten { leader } => {
                    CatalogReply::Elsewhere { leader: leader.map(|leader| leader.host) }
                }
                ProposalResult::Unknown { why } => CatalogReply::Unknown(why),
            };
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = sender.send(reply);
        };
        self.group().propose(bytes, role.term, done);
        match timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => CatalogReply::Unknown("this replica of the catalog stopped".into()),
            Err(_) => CatalogReply::Unknown("too few of the catalog's members responded in time".into()),
        }
    }

    pub(crate) async fn change(
        &self,
        by: Option<Requester>,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, CatalogError> {
        // User keys are not part of the state that every peer holds, so changes to them need not be
        // propagated.
        let is_known = !matches!(command, Command::PutKey { .. } | Command::DeleteKey { .. });
        if !self.known.state().is_bootstrapped() && !self.look_around(deadline).await? {
            return Err(Refusal::NotBootstrapped.into());
        }
        match self.ask_leader(CatalogCall::Change(Request { by, ..self.request(command) }), deadline).await? {
            CatalogReply::Changed(Ok(outcome)) => {
                if is_known && outcome.changed {
                    self.follow(outcome.index, deadline).await;
                }
                Ok(outcome)
            }
            CatalogReply::Changed(Err(refusal)) => Err(refusal.into()),
            _ => Err(CatalogError::Unknown { why: "the leader sent an unexpected response type".into() }),
        }
    }

    /// Waits, if possible, until the change is visible on this peer, so that its clients can read
    /// their own writes.
    pub(crate) async fn follow(&self, index: u64, deadline: Instant) {
        let have = self.known.state().version;
        if index <= have {
            return;
        }
        let reached = self.machine.state().borrow().clone();
        if index <= reached.version {
            // This cannot fail with a bootstrap ID conflict, because the state comes from this
            // peer's own replica.
            let _ = self.known.learn(reached).await;
            return;
        }
        let Some(leader) = self.last_leader() else { return };
        let until = deadline.min(Instant::now() + TIMEOUT);
        if let Ok(CatalogReply::State(Some(state))) =
            self.ask(leader, CatalogCall::State { have }, until).await
        {
            // This cannot fail with a bootstrap ID conflict, because the leader accepted this
            // peer's change.
            let _ = self.known.learn(state).await;
        }
    }

    /// Pushes this peer's state to the connected peers. Those that do not respond promptly learn it
    /// by gossip.
    pub(crate) async fn spread(&self, deadline: Instant) {
        let version = self.known.state().version;
        let until = deadline.min(Instant::now() + SPREAD_WITHIN);
        let hosts = self.link.reachable().into_iter().filter(|host| *host != self.me.host);
        let learned = hosts.map(|host| self.ask(host, CatalogCall::Learn { version }, until));
        futures_util::future::join_all(learned).await;
    }

    /// Asks all reachable hosts for their catalog state. Returns whether the cell is bootstrapped.
    pub(crate) async fn look_around(&self, deadline: Instant) -> Result<bool, CatalogError> {
        let until = deadline.min(Instant::now() + TIMEOUT);
        let hosts: Vec<HostId> =
            self.link.reachable().into_iter().filter(|host| *host != self.me.host).collect();
        let asks = hosts.iter().map(|host| self.ask(*host, CatalogCall::State { have: 0 }, until));
        for reply in futures_util::future::join_all(asks).await {
            if let Ok(CatalogReply::State(Some(state))) = reply {
                self.known.learn(state).await?;
            }
        }
        Ok(self.known.state().is_bootstrapped())
    }

    pub(crate) async fn catch_up(
        &self,
        summary: &Summary,
        hosts: &[HostId],
        deadline: Instant,
    ) -> Result<bool, CatalogError> {
        self.known.check(summary.bootstrap_id)?;
        let before = self.known.state().version;
        let mut why = "no known host has the requested catalog version".to_owned();
        for host in hosts.iter().chain(&summary.members).filter(|host| **host != self.me.host) {
            let have = self.known.state().version;
            if summary.version <= have {
                break;
            }
            let until = deadline.min(Instant::now() + TIMEOUT);
            match self.ask(*host, CatalogCall::State { have }, until).await {
                Ok(CatalogReply::State(Some(state))) => {
                    self.known.learn(state).await?;
                }
                Ok(_) => why = format!("host {host} does not have the requested catalog version yet"),
                Err(error) => why = format!("host {host} {error}"),
            }
            if deadline <= Instant::now() {
                break;
            }
        }
        let after = self.known.state().version;
        if before < after || summary.version <= after {
            Ok(before < after)
        } else {
            Err(CatalogError::NotLed { why })
        }
    }

    pub(crate) async fn read_state(&self, deadline: Instant) -> Result<Arc<CatalogState>, CatalogError> {
        if !self.known.state().is_bootstrapped() && !self.look_around(deadline).await? {
            return Err(Refusal::NotBootstrapped.into());
        }
        let have = self.known.state().version;
        match self.ask_leader(CatalogCall::FreshState { have }, deadline).await? {
            CatalogReply::State(Some(state)) => {
                self.known.learn(state.clone()).await?;
                Ok(state)
            }
            CatalogReply::State(None) => Ok(self.known.state()),
            _ => Err(CatalogError::NotLed { why: "the leader sent an unexpected response type".into() }),
        }
    }

    pub(crate) async fn report(&self, report: Report, deadline: Instant) -> Result<(), CatalogError> {
        self.ask_leader(CatalogCall::Report(report), deadline).await.map(|_| ())
    }
}
