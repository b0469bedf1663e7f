//! Cell bootstrap: one host installs the first atlas, after consulting all hosts that it can reach.
//!
//! The founder is the first host of cohort 0. It asks every host to promise not to bootstrap
//! another cell for a while, and learns the hosts' directories from the replies. It persists its
//! intent, initialises the catalog's Raft group with itself as the only voter, and writes the
//! bootstrap as the first entry. After a crash, it resumes from the persisted intent.
//!
//! If two hosts start at the same time, each sees the promises made to the other. Both back off,
//! and retry after different delays. Hosts that cannot reach each other may still bootstrap two
//! cells. Their peers detect this when they connect, because the bootstrap IDs differ; they reject
//! each other and report the conflict.

use crate::command::{Bootstrap, Command, Outcome, Refusal, Request, Requester};
use crate::errors::CatalogError;
use crate::file;
use crate::handle::Inner;
use crate::link::{CatalogCall, CatalogReply, LinkError};
use crate::state::BootstrapId;
use futures_util::FutureExt;
use skein_model::probe::{self, Probe};
use skein_model::{CellVersion, Cohort, HostId, StoreId, locked};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a host is bound by its promise not to support another bootstrap.
const PROMISE: Duration = Duration::from_secs(10);
/// The timeout for collecting replies from all hosts.
const ASK_FOR: Duration = Duration::from_secs(2);
/// How long to look for the hosts of an atlas before treating them as unknown.
const FIND_FOR: Duration = Duration::from_secs(3);
/// The timeout for the first election. A single voter elects itself immediately, so this only
/// allows for disk latency.
const ELECT_FOR: Duration = Duration::from_secs(10);

/// This peer's bootstrap state.
pub(crate) struct BootstrapState {
    /// The host whose bootstrap this peer has promised to support, and when that promise expires.
    promised: Mutex<Option<(HostId, Instant)>>,
    /// The bootstrap that this peer has begun.
    pub(crate) intent: Mutex<Option<Bootstrap>>,
    /// Held during a bootstrap to prevent concurrent bootstraps.
    pub(crate) busy: tokio::sync::Mutex<()>,
}

impl BootstrapState {
    pub(crate) fn new(intent: Option<Bootstrap>) -> BootstrapState {
        BootstrapState {
            promised: Mutex::new(None),
            intent: Mutex::new(intent),
            busy: tokio::sync::Mutex::new(()),
        }
    }

    fn promised(&self) -> MutexGuard<'_, Option<(HostId, Instant)>> {
        locked(&self.promised)
    }

    pub(crate) fn intent(&self) -> Option<Bootstrap> {
        locked(&self.intent).clone()
    }

    /// Sets or clears the pending bootstrap, and returns the previous value.
    fn set_intent(&self, intent: Option<Bootstrap>) -> Option<Bootstrap> {
        std::mem::replace(&mut *locked(&self.intent), intent)
    }

    /// Grants the promise to `founder` unless another founder holds it. Returns the current holder.
    fn promise(&self, founder: HostId) -> HostId {
        let now = Instant::now();
        let mut promised = self.promised();
        match *promised {
            Some((other, until)) if other != founder && now < until => other,
            _ => {
                *promised = Some((founder, now + PROMISE));
                founder
            }
        }
    }

    pub(crate) fn release(&self, founder: HostId) {
        let mut promised = self.promised();
        if promised.is_some_and(|(host, _)| host == founder) {
            *promised = None;
        }
    }
}

/// The result of asking all hosts for their promises.
enum Asked {
    /// No bootstrap is known, and these hosts can be members. All of them support the version.
    Free(BTreeMap<HostId, StoreId>, CellVersion),
    /// Another host reported that the cell is already bootstrapped, and this peer has fetched the
    /// catalog.
    Bootstrapped,
    /// A host has given its promise to this other founder.
    Busy(HostId),
}

impl Inner {
    pub(crate) fn promise(&self, founder: HostId) -> CatalogReply {
        let bootstrap_id = self.known.state().bootstrap_id;
        // This peer's own unfinished bootstrap takes precedence.
        let unfinished = self.bootstrap.intent().is_some();
        let to = if unfinished { self.me.host } else { self.bootstrap.promise(founder) };
        CatalogReply::Promised { store: self.me.store, bootstrap_id, supported: self.known.supported(), to }
    }

    pub(crate) async fn put_atlas(
        &self,
        by: Option<Requester>,
        targets: Vec<Cohort>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> Result<Outcome, CatalogError> {
        if self.known.state().is_bootstrapped() || self.look_around(deadline).await? {
            return self.put_cohorts(by, targets, if_version, deadline).await;
        }
        let Some(founder) = targets.first().and_then(|cohort| cohort.origin().first().copied()) else {
            let detail = "an atlas must have at least one cohort with hosts".to_owned();
            return Err(Refusal::BadAtlas { detail }.into());
        };
        if founder == self.me.host {
            return self.bootstrap(by, targets, if_version, deadline).await;
        }
        match self.ask(founder, CatalogCall::Bootstrap { targets, if_version, by }, deadline).await {
            Ok(CatalogReply::Changed(Ok(outcome))) => {
                self.set_leader(founder);
                self.follow(outcome.index, deadline).await;
                Ok(outcome)
            }
            Ok(CatalogReply::Changed(Err(refusal))) => Err(refusal.into()),
            Ok(CatalogReply::Failed(text)) => {
                Err(CatalogError::NoFounder { host: founder, why: format!("returned an error: {text}") })
            }
            Ok(CatalogReply::Unknown(why)) => Err(CatalogError::Unknown { why }),
            Err(LinkError::NoResponse(why)) => Err(CatalogError::Unknown { why }),
            Err(LinkError::NotSent(text)) => {
                Err(CatalogError::NoFounder { host: founder, why: format!("cannot be reached: {text}") })
            }
            Ok(_) => Err(CatalogError::Unknown {
                why: "the host that creates the cell sent an unexpected response type".into(),
            }),
        }
    }

    /// Changes the atlas of a bootstrapped cell. Waits briefly for unknown hosts, because a peer
    /// that has just started joins within moments.
    async fn put_cohorts(
        &self,
        by: Option<Requester>,
        targets: Vec<Cohort>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> Result<Outcome, CatalogError> {
        let put = || Command::PutCohorts { targets: targets.clone(), if_version };
        let refused = self.change(by.clone(), put(), deadline).await;
        let Err(CatalogError::Refused(Refusal::UnknownHosts { hosts })) = &refused else {
            return refused;
        };
        let mut states = self.known.watch();
        let join = states.wait_for(|state| hosts.iter().all(|host| state.members.contains_key(host)));
        let joined =
            timeout_at(deadline.min(Instant::now() + FIND_FOR), join).await.is_ok_and(|it| it.is_ok());
        if joined { self.change(by, put(), deadline).await } else { refused }
    }

    /// Bootstraps the cell with the given cohorts. Runs on the first host of cohort 0. If the cell
    /// turns out to be bootstrapped already, changes its atlas instead.
    pub(crate) async fn bootstrap(
        &self,
        by: Option<Requester>,
        cohorts: Vec<Cohort>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> Result<Outcome, CatalogError> {
        let waited = |_| CatalogError::BeingFounded { host: self.me.host };
        let busy = timeout_at(deadline, self.bootstrap.busy.lock()).await.map_err(waited)?;
        if let Some(bootstrap) = self.bootstrap.intent() {
            // Finish the bootstrap that this peer has already begun, possibly before a restart.
            self.resume(bootstrap, deadline).await?;
        }
        if self.known.state().is_bootstrapped() {
            drop(busy);
            return self.put_cohorts(by, cohorts, if_version, deadline).await;
        }
        if let Some(expected) = if_version.filter(|version| *version != 0) {
            return Err(Refusal::Stale { subject: crate::Subject::Atlas, current: 0, expected }.into());
        }
        let settled = deadline.min(Instant::now() + FIND_FOR);
        // If an existing cell rejects this peer, wait briefly before failing. An operator may have
        // just made the cell forget this host's previous directory, in which case the cell will
        // stop rejecting this peer.
        while let Some(why) = self.link.turned_away() {
            if settled <= Instant::now() {
                return Err(CatalogError::NotAdmitted { why });
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let wanted: BTreeSet<HostId> = cohorts.iter().flat_map(Cohort::hosts).collect();
        type Members = BTreeMap<HostId, StoreId>;
        let lacks_some = |found: &Members| wanted.iter().any(|host| !found.contains_key(host));
        let (members, cell_version) = loop {
            // Read this flag before the set of seed hosts. A host is added to the set before its
            // name is marked as having responded, so this order cannot miss a host.
            let hails_unknown = self.link.hails_unknown_hosts();
            let hailed = self.link.hailed();
            let asked: BTreeSet<HostId> = wanted.union(&hailed).copied().collect();
            let is_lone = |found: &Members| {
                (hails_unknown || !hailed.is_empty()) && hailed.iter().all(|host| !found.contains_key(host))
            };
            match self.ask_all_hosts(&asked, deadline).await? {
                // Retry briefly, because peers that have just started need a moment to discover
                // each other. This slightly delays the error for an incorrect host ID.
                Asked::Free(found, _)
                    if Instant::now() < settled && (is_lone(&found) || lacks_some(&found)) =>
                {
                    self.release_all_hosts();
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Asked::Free(found, _) if is_lone(&found) => {
                    self.release_all_hosts();
                    let why = "no peer specified with --hail or --find is responding; start one of those \
                         peers, or start this peer without these flags to create a new cell";
                    return Err(CatalogError::NotAdmitted { why: why.to_owned() });
                }
                Asked::Free(found, version) => break (found, version),
                Asked::Bootstrapped => {
                    drop(busy);
                    return self.put_cohorts(by, cohorts, if_version, deadline).await;
                }
                Asked::Busy(host) => {
                    probe::reached(Probe::BootstrapsMet);
                    let wait = Duration::from_millis(100 + (self.random)() % 400);
                    if deadline <= Instant::now() + wait {
                        return Err(CatalogError::BeingFounded { host });
                    }
                    tokio::time::sleep(wait).await;
                }
            }
        };
        let bootstrap = Bootstrap {
            cell_version,
            bootstrap_id: BootstrapId((self.random)()),
            cohorts,
            atlas_version: 1,
            schema_version: 0,
            schema: String::new(),
            members,
            opened: false,
        };
        // Check that the catalog would accept the bootstrap before persisting anything.
        if let Err(refusal) =
            crate::Content::default().apply(1, &self.request(Command::Bootstrap(bootstrap.clone())))
        {
            self.release_all_hosts();
            return Err(refusal.into());
        }
        self.execute(by, bootstrap, deadline).await
    }

    /// Executes a bootstrap. From this point it always runs to completion, resuming after a restart
    /// if necessary.
    pub(crate) async fn execute(
        &self,
        by: Option<Requester>,
        bootstrap: Bootstrap,
        deadline: Instant,
    ) -> Result<Outcome, CatalogError> {
        let (disk, intent) = (self.files.clone(), bootstrap.clone());
        // Set the intent in memory first, which stops this peer from granting its promise to
        // another founder. Its promise to itself is not enough, because that may expire during a
        // slow disk write.
        let before = self.bootstrap.set_intent(Some(bootstrap.clone()));
        let write = async {
            self.known.require(bootstrap.cell_version).await?;
            let written = skein_storage::blocking(move || file::write_intent(&*disk, &intent)).await;
            Ok(written.map_err(|error| CatalogError::Disk { detail: error.to_string() })??)
        };
        if let Err(error) = write.await {
            self.bootstrap.set_intent(before);
            return Err(error);
        }
        let unknown = |why: String| CatalogError::Unknown { why };
        let begun = self.group().initialise(&BTreeSet::from([self.me])).await;
        begun.map_err(|error| unknown(format!("initialise the catalog's Raft group: {error}")))?;
        let mut role = self.group().role();
        let elected = deadline.min(Instant::now() + ELECT_FOR);
        match timeout_at(elected, role.wait_for(|role| role.leading)).await {
            Ok(Ok(_)) => {}
            _ => {
                return Err(unknown("the catalog's Raft group is initialised, but has no leader yet".into()));
            }
        }
        let bootstrap_id = bootstrap.bootstrap_id;
        let outcome =
            match self.propose(Request { by, ..self.request(Command::Bootstrap(bootstrap)) }, deadline).await
            {
                CatalogReply::Changed(Ok(outcome)) => outcome,
                CatalogReply::Changed(Err(Refusal::AlreadyBootstrapped { bootstrap_id: known }))
                    if known == bootstrap_id =>
                {
                    let version = self.machine.state().borrow().version;
                    Outcome { version, changed: true, index: version }
                }
                CatalogReply::Changed(Err(refusal)) => return Err(refusal.into()),
                other => return Err(unknown(format!("the cell is being created: {other:?}"))),
            };
        let reached = self.machine.state().borrow().clone();
        self.known.learn(reached).await?;
        if let Err(error) = self.forget_intent().await {
            // A leftover intent record is harmless: after a restart, the peer resumes the bootstrap
            // and finds it already complete.
            tracing::warn!(%error, "cannot delete the record of the completed bootstrap; it will be \
                 deleted at the next startup");
        }
        // Create the file now, because a directory that has rows but no catalog is considered
        // damaged.
        if let Err(error) = self.group().checkpoint().await {
            tracing::warn!(%error, "write the catalog's file");
        }
        Ok(Outcome { version: self.machine.state().borrow().atlas.version, ..outcome })
    }

    /// Resumes a bootstrap that was interrupted by a crash. The bootstrap is abandoned if it had
    /// not taken effect and other hosts have since bootstrapped the cell.
    pub(crate) async fn resume(&self, bootstrap: Bootstrap, deadline: Instant) -> Result<(), CatalogError> {
        // A non-zero term means that the Raft group has started, so the bootstrap may have taken
        // effect.
        let begun = self.group().role().borrow().term != 0;
        if !begun && !bootstrap.opened {
            let others: BTreeSet<HostId> =
                bootstrap.members.keys().copied().filter(|host| *host != self.me.host).collect();
            if !others.is_empty() && self.link.reachable().iter().all(|host| !others.contains(host)) {
                let why = "cannot resume an interrupted bootstrap, because no other peer is reachable to \
                     check whether the cell already exists; start another peer in the cell";
                return Err(CatalogError::NotAdmitted { why: why.to_owned() });
            }
            self.look_around(deadline).await?;
            let known = self.known.state().bootstrap_id;
            if known.is_some_and(|known| known != bootstrap.bootstrap_id) {
                tracing::warn!(
                    "discarding an interrupted bootstrap, because another peer has created the cell"
                );
                return self.forget_intent().await;
            }
        }
        probe::reached(Probe::BootstrapResumed);
        self.execute(None, bootstrap, deadline).await.map(|_| ())
    }

    async fn forget_intent(&self) -> Result<(), CatalogError> {
        let disk = self.files.clone();
        let removed = skein_storage::blocking(move || file::remove_intent(&*disk)).await;
        removed.map_err(|error| CatalogError::Disk { detail: error.to_string() })??;
        self.bootstrap.set_intent(None);
        Ok(())
    }

    /// Requests a promise from all connected hosts and from the hosts in `besides`, which may be
    /// known through gossip but not yet connected.
    async fn ask_all_hosts(
        &self,
        besides: &BTreeSet<HostId>,
        deadline: Instant,
    ) -> Result<Asked, CatalogError> {
        let promised_to = self.bootstrap.promise(self.me.host);
        if promised_to != self.me.host {
            return Ok(Asked::Busy(promised_to));
        }
        let began = Instant::now();
        let until = deadline.min(began + ASK_FOR);
        let mut hosts: BTreeSet<HostId> = self.link.reachable().into_iter().collect();
        hosts.extend(besides);
        let others: Vec<HostId> = hosts.into_iter().filter(|host| *host != self.me.host).collect();
        let ask = CatalogCall::Promise { founder: self.me.host };
        let asks = others.iter().map(|host| self.ask(*host, ask.clone(), until));
        let replies = futures_util::future::join_all(asks).await;
        let mut members = BTreeMap::from([(self.me.host, self.me.store)]);
        let mut version = self.known.supported();
        let mut busy = None;
        let mut bootstrapped = None;
        for (host, reply) in others.iter().zip(replies) {
            if let Ok(CatalogReply::Promised { store, bootstrap_id, supported, to }) = reply {
                version = version.min(supported);
                members.insert(*host, store);
                bootstrapped = bootstrapped.or(bootstrap_id.map(|_| *host));
                busy = busy.or(Some(to).filter(|to| *to != self.me.host));
            }
        }
        if let Some(host) = bootstrapped {
            self.release_all_hosts();
            let wait = deadline.min(Instant::now() + ASK_FOR);
            return match self.ask(host, CatalogCall::State { have: 0 }, wait).await {
                Ok(CatalogReply::State(Some(state))) => {
                    self.known.learn(state).await?;
                    Ok(Asked::Bootstrapped)
                }
                _ => Ok(Asked::Busy(host)),
            };
        }
        if let Some(host) = busy {
            self.release_all_hosts();
            return Ok(Asked::Busy(host));
        }
        if PROMISE / 2 < began.elapsed() {
            // The first promises may have expired before the last reply came.
            return Ok(Asked::Busy(self.me.host));
        }
        Ok(Asked::Free(members, version))
    }

    /// Releases the promises of all hosts, without waiting for their replies. Promises also expire
    /// automatically.
    fn release_all_hosts(&self) {
        self.bootstrap.release(self.me.host);
        let until = Instant::now() + ASK_FOR;
        let body = crate::link::encode(&CatalogCall::Release { founder: self.me.host });
        let others = self.link.reachable().into_iter().filter(|host| *host != self.me.host);
        let releases: Vec<_> = others.map(|host| self.link.ask(host, body.clone(), until)).collect();
        tokio::spawn(
            async move {
                let _ = futures_util::future::join_all(releases).await;
            }
            .boxed(),
        );
    }
}
