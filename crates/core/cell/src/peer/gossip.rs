//! The I/O driver for the gossip protocol (HyParView and Plumtree, in the `skein_gossip` crate). A
//! single task feeds messages, the current time and this peer's node attributes to the protocol,
//! and carries out the resulting effects.
//!
//! The results are published as a [`View`], and peer addresses are passed to the transport. State
//! that must survive a restart is kept in a small file. Each run persists its incarnation number
//! before sending its first message; otherwise, other peers might mistake old node attributes for
//! newer ones.

use crate::peer::gossip::hail::Hails;
use crate::peer::gossip::memory::{BOOK_MAX, Memory};
use crate::peer::stopping::stopped;
use bytes::Bytes;
use futures_util::FutureExt;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::health::Reach;
use skein_gossip::io::GossipEvent;
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::{Effect, GossipNode, Input, Outbox, Peer, Time, Unreachable, wire};
use skein_model::HostId;
use skein_model::locked;
use skein_storage::blocking;
use skein_storage::disk::Disk;
use skein_storage::small_file::FileError;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

mod hail;
pub(super) mod memory;
mod publishing;
mod queries;
mod view;
pub(crate) use crate::rules::facts::fact;
pub(crate) use hail::ADDRS_MAX as HAIL_ADDRS_MAX;
pub(crate) use memory::fuzz as fuzz_memory;
pub(crate) use memory::saved_addrs;
pub(crate) use view::{CATALOG_SETTING, DuplicateHost, PeerFacts, View};

// Gossip messages carry no version, and peers forward them without decoding them.
const _: () = assert!(wire::VERSION == 2, "a new gossip format must wait for a cell version");
/// The capacity of the inbox. Further messages are dropped, as they might be in the network.
const INBOX_MAX: usize = 4096;
/// Changes are collected for this long before a new view is published.
const VIEW_WAIT: Duration = Duration::from_millis(20);
/// The interval between writes to the state file.
const REMEMBER_PERIOD: Duration = Duration::from_secs(10);
/// The delay before the next write if the previous write is still in progress.
const AFTER_LAST: Duration = Duration::from_secs(1);

/// The transport for gossip messages. Implemented by [`skein_transport::Transport`].
pub(crate) trait Carrier: Send + Sync + 'static {
    /// Sends a message to an address, at most once.
    fn send_ordered(&self, to: SocketAddr, bytes: Bytes);
    /// Closes the connection to an address that is not currently needed.
    fn hang_up(&self, addr: SocketAddr);
    /// Records the address of a host.
    fn learn(&self, host: HostId, addr: SocketAddr);
    /// Sets the address at which other peers reach this one.
    fn share(&self, addr: SocketAddr);
}

impl Carrier for skein_transport::Transport {
    fn send_ordered(&self, to: SocketAddr, bytes: Bytes) {
        skein_transport::Transport::send_ordered(self, to, bytes);
    }

    fn hang_up(&self, addr: SocketAddr) {
        skein_transport::Transport::hang_up(self, addr);
    }

    fn learn(&self, host: HostId, addr: SocketAddr) {
        skein_transport::Transport::learn(self, host, addr);
    }

    fn share(&self, addr: SocketAddr) {
        self.set_advertised_addr(addr);
    }
}

/// An event for the task.
enum Event {
    Received { from: Peer, bytes: Bytes },
    Unreachable { addr: SocketAddr, why: Unreachable },
    Report { host: HostId, reach: Reach },
    Moved { addr: SocketAddr },
    Resolved { host: HostId, addrs: Result<Vec<SocketAddr>, String> },
    Keep { near: BTreeSet<HostId>, done: oneshot::Sender<()> },
    Ask(Box<(skein_gossip::query::Question, queries::OpenQuery)>),
}

/// Pending updates from this peer, which the gossip task passes to the protocol.
#[derive(Default)]
struct GossipRequests {
    facts: BTreeMap<String, Option<Bytes>>,
    /// Whether the gossip task has picked up the pending node attributes at least once.
    is_taken: bool,
    catalog: Option<(u64, Bytes)>,
    draining: Option<bool>,
    /// Whether this peer is about to stop.
    leaving: bool,
    /// Hosts that did not respond to the last request.
    failed: BTreeSet<HostId>,
}

/// A handle to the gossip task. Clones refer to the same task.
#[derive(Clone)]
pub(crate) struct Gossip {
    shared: Arc<GossipState>,
}

struct GossipState {
    events: mpsc::Sender<Event>,
    requests: Mutex<GossipRequests>,
    requested: Notify,
    view: watch::Sender<Arc<View>>,
}

/// The receiving end of a [`Gossip`] that has not started.
pub(crate) struct Inbox(mpsc::Receiver<Event>);

/// The gossip task's startup parameters.
pub(crate) struct Setup {
    /// This host and its address.
    pub(crate) me: Peer,
    /// The message transport.
    pub(crate) carrier: Arc<dyn Carrier>,
    /// The disk that holds the state file.
    pub(crate) disk: Arc<dyn Disk>,
    /// The seed hosts, each with a `host:port` address.
    pub(crate) hail: Vec<(HostId, String)>,
    /// The random number generator seed.
    pub(crate) seed: u64,
    /// The start of this run in microseconds since the Unix epoch.
    pub(crate) wall: u64,
    /// Becomes true when this peer stops. The task then announces its departure and exits.
    pub(crate) stopping: watch::Receiver<bool>,
}

impl Gossip {
    /// Creates a handle, and the inbox for [`Gossip::start`]. Messages that arrive before the task
    /// starts are queued.
    pub(crate) fn new() -> (Gossip, Inbox) {
        let (events, inbox) = mpsc::channel(INBOX_MAX);
        let view = watch::channel(Arc::new(View::default())).0;
        let shared = GossipState { events, requests: Mutex::default(), requested: Notify::new(), view };
        (Gossip { shared: Arc::new(shared) }, Inbox(inbox))
    }

    /// Starts the task: loads the state of the last run, saves this run's incarnation, and looks
    /// for other peers. Returns the task, and whether this peer was draining when it last stopped.
    pub(crate) async fn start(
        &self,
        inbox: Inbox,
        setup: Setup,
    ) -> Result<(JoinHandle<()>, bool), FileError> {
        let disk = setup.disk.clone();
        let wall = setup.wall;
        let begin = move || {
            let mut memory = Memory::load(&*disk)?;
            // The incarnation number must exceed that of every earlier run. Using the wall clock
            // ensures this even if the host has a new data directory.
            memory.incarnation = (memory.incarnation + 1).max(wall / 1000);
            match memory.store(&*disk) {
                // Start anyway, because a full disk must not prevent reads. The next incarnation
                // number is derived from the wall clock, so it will still be higher unless the
                // clock is set back.
                Err(error) if error.is_full() => {
                    tracing::warn!(%error, "cannot record the start of this process; retrying when disk \
                         space is available");
                }
                stored => stored?,
            }
            Ok(memory)
        };
        let memory = match blocking(begin).await {
            Ok(memory) => memory?,
            Err(unfinished) => {
                let (file, source) = (setup.disk.describe("flock"), unfinished.into());
                return Err(FileError::Io { verb: "read", file, source });
            }
        };
        let addrs = memory.addrs.iter().map(|addr| (*addr).into()).collect();
        let remembered = Remembered { addrs, incarnation: memory.incarnation };
        let mut view = View { names: memory.names.clone(), ..View::default() };
        for (host, addr, http) in &memory.book {
            setup.carrier.learn(*host, *addr);
            let mut facts = PeerFacts::at(*addr);
            facts.http.clone_from(http);
            view.peers.insert(*host, facts);
        }
        self.shared.view.send_replace(Arc::new(view.clone()));
        self.publish(fact::BEGAN, Some(wall.to_string()));
        let draining = memory.draining;
        self.requests().draining.get_or_insert(draining);
        if draining {
            self.publish(fact::DRAIN, Some("1".into()));
        }
        let driver = Driver {
            node: GossipNode::new(Arc::new(GossipConfig::default()), setup.me, remembered),
            shared: self.shared.clone(),
            carrier: setup.carrier,
            hails: Hails::new(setup.hail, setup.me.id),
            rng: Xoshiro256PlusPlus::seed_from_u64(setup.seed),
            began: Instant::now(),
            wall,
            heard_of: memory.book.iter().map(|(host, ..)| *host).collect(),
            view,
            view_due: None,
            near: BTreeSet::new(),
            memory,
            disk: setup.disk,
            remember_due: None,
            remembering: None,
            keeping: Vec::new(),
            asked_to_keep: Vec::new(),
            queries: queries::OpenQueries::default(),
            out: Outbox::default(),
        };
        Ok((tokio::spawn(driver.run(inbox.0, setup.stopping).boxed()), draining))
    }

    /// The known node attributes of other peers. The receiver can wait for changes.
    pub(crate) fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.subscribe()
    }

    /// A snapshot of the other peers' known node attributes.
    pub(crate) fn look(&self) -> Arc<View> {
        self.shared.view.borrow().clone()
    }

    /// Passes a received message to the task.
    pub(crate) fn received(&self, from: Peer, bytes: Bytes) {
        self.queue(Event::Received { from, bytes });
    }

    /// Joins the gossip network through a host found at this address.
    pub(crate) async fn hail(&self, host: HostId, addr: SocketAddr) {
        // Fails only after the task has ended.
        let _ = self.shared.events.send(Event::Resolved { host, addrs: Ok(vec![addr]) }).await;
    }

    /// Changes the address at which other peers reach this one.
    pub(crate) async fn moved(&self, addr: SocketAddr) {
        // Fails only after the task has ended.
        let _ = self.shared.events.send(Event::Moved { addr }).await;
    }

    /// Persists the known addresses of these hosts before returning, and any new addresses as soon
    /// as they are learned, because this peer needs them after a restart. Other hosts' addresses
    /// are saved lazily.
    pub(crate) async fn keep_addrs(&self, near: BTreeSet<HostId>) {
        let (done, kept) = oneshot::channel();
        if self.shared.events.send(Event::Keep { near, done }).await.is_ok() {
            // This fails only if the task has exited, in which case it has already saved all
            // addresses.
            let _ = kept.await;
        }
    }

    /// Reports that an address cannot be reached.
    pub(crate) fn unreachable(&self, addr: SocketAddr, why: skein_transport::Unreachable) {
        let why = match why {
            skein_transport::Unreachable::Refused => Unreachable::Refused,
            skein_transport::Unreachable::TimedOut => Unreachable::TimedOut,
            skein_transport::Unreachable::Lost => Unreachable::Lost,
        };
        self.queue(Event::Unreachable { addr, why });
    }

    /// Reports whether a host responded to a request. Only changes are passed on.
    pub(crate) fn reached(&self, host: HostId, answered: bool) {
        let news = {
            let mut requests = self.requests();
            if answered { requests.failed.remove(&host) } else { requests.failed.insert(host) }
        };
        if news || !answered {
            let reach = if answered { Reach::Reached } else { Reach::Failed };
            self.queue(Event::Report { host, reach });
        }
    }

    fn requests(&self) -> MutexGuard<'_, GossipRequests> {
        locked(&self.shared.requests)
    }

    fn queue(&self, event: Event) {
        if self.shared.events.try_send(event).is_err() {
            metrics::counter!("skein_flock_dropped_total").increment(1);
        }
    }
}

/// The gossip task's state.
struct Driver {
    node: GossipNode,
    shared: Arc<GossipState>,
    carrier: Arc<dyn Carrier>,
    hails: Hails,
    rng: Xoshiro256PlusPlus,
    /// Time zero on the protocol's clock.
    began: Instant,
    /// The wall clock time at `began`, in microseconds since the Unix epoch.
    wall: u64,
    /// Hosts whose entries in the view were loaded from the previous run's saved state.
    heard_of: BTreeSet<HostId>,
    view: View,
    view_due: Option<Instant>,
    /// Hosts whose addresses are saved at once.
    near: BTreeSet<HostId>,
    memory: Memory,
    disk: Arc<dyn Disk>,
    remember_due: Option<Instant>,
    /// The task that is writing the state file, if any. Its result indicates whether the write
    /// succeeded.
    remembering: Option<JoinHandle<bool>>,
    /// Notified when the write in progress, or the next one, has ended.
    keeping: Vec<oneshot::Sender<()>>,
    asked_to_keep: Vec<oneshot::Sender<()>>,
    queries: queries::OpenQueries,
    out: Outbox,
}

impl Driver {
    async fn run(mut self, mut inbox: mpsc::Receiver<Event>, mut stopping: watch::Receiver<bool>) {
        self.input(Input::Start);
        self.take_requests();
        loop {
            let dues = [self.gossip_due(), self.view_due, self.remember_due, Some(self.hails.due())];
            let due = dues.into_iter().flatten().min().unwrap_or_else(Instant::now);
            let shared = self.shared.clone();
            tokio::select! {
                biased;
                () = stopped(&mut stopping) => break,
                () = shared.requested.notified() => self.take_requests(),
                event = inbox.recv() => match event {
                    Some(Event::Moved { addr }) => self.move_to(addr).await,
                    Some(Event::Keep { near, done }) => {
                        self.near = near;
                        self.asked_to_keep.push(done);
                        if self.remembering.is_some()
                            || self.near.iter().any(|host| self.is_unkept(*host))
                        {
                            self.begin_to_remember();
                        } else {
                            notify_kept(&mut self.asked_to_keep);
                        }
                    }
                    Some(event) => self.take(event),
                    None => break,
                },
                stored = ended(&mut self.remembering) => {
                    self.remembered(stored);
                    if stored && !self.asked_to_keep.is_empty() {
                        self.begin_to_remember();
                    }
                }
                () = tokio::time::sleep_until(due) => {}
            }
            self.look_at_clock();
        }
        // Attributes published just before shutdown must still be processed.
        self.take_requests();
        self.input(Input::Leave);
        self.remember().await;
    }

    fn gossip_due(&self) -> Option<Instant> {
        let due = self.node.next_deadline()?;
        // A deadline that does not fit into an `Instant` is never reached.
        self.began.checked_add(Duration::from_micros(due.0))
    }

    fn look_at_clock(&mut self) {
        let now = Instant::now();
        if self.gossip_due().is_some_and(|due| due <= now) {
            self.input(Input::Deadline);
        }
        if self.view_due.is_some_and(|due| due <= now) {
            self.view_due = None;
            self.shared.view.send_replace(Arc::new(self.view.clone()));
        }
        if self.remember_due.is_some_and(|due| due <= now) {
            self.begin_to_remember();
        }
        if self.hails.due() <= now {
            self.hail(now);
        }
    }

    /// Tries to contact the seed hosts that have not been discovered yet.
    fn hail(&mut self, now: Instant) {
        let known = |host: HostId| self.view.peers.contains_key(&host) && !self.heard_of.contains(&host);
        let hail::Missing { addrs, names } = self.hails.next(now, known);
        for (host, addr) in addrs {
            self.resolved(host, vec![addr]);
        }
        for (host, name) in names {
            let shared = self.shared.clone();
            tokio::spawn(
                async move {
                    let found = tokio::net::lookup_host(&name).await;
                    let addrs =
                        found.map(|addrs| addrs.take(hail::ADDRS_MAX).collect()).map_err(|e| e.to_string());
                    // It is safe to drop the result if the inbox is full, because the name will
                    // soon be resolved again.
                    let _ = shared.events.try_send(Event::Resolved { host, addrs });
                }
                .boxed(),
            );
        }
    }

    fn resolved(&mut self, host: HostId, addrs: Vec<SocketAddr>) {
        if let Some(first) = addrs.first()
            && host != self.node.me().id
            && !self.view.peers.contains_key(&host)
        {
            self.carrier.learn(host, *first);
        }
        self.input(Input::Hail { addrs: addrs.into_iter().map(Into::into).collect() });
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Received { from, bytes } => self.input(Input::Received { from, bytes: bytes.into() }),
            Event::Unreachable { addr, why } => self.input(Input::Unreachable { addr: addr.into(), why }),
            Event::Report { host, reach } => self.input(Input::Report { host, reach }),
            Event::Ask(query) => self.ask(*query),
            // These events take time to process, so the task's main loop handles them.
            Event::Moved { .. } | Event::Keep { .. } => {}
            Event::Resolved { host, addrs: Ok(addrs) } => {
                if self.view.unresolved.remove(&host).is_some() {
                    self.view_changed();
                }
                self.resolved(host, addrs);
            }
            Event::Resolved { host, addrs: Err(why) } => {
                self.view.unresolved.insert(host, why);
                self.view_changed();
            }
        }
    }

    /// Leaves the gossip network and rejoins it at a new address, as if the peer had restarted.
    async fn move_to(&mut self, addr: SocketAddr) {
        let me = Peer { id: self.node.me().id, addr: addr.into() };
        let addrs = self.node.remember().addrs;
        let own = self.node.facts().own();
        let own: Vec<_> = own.map(|(key, value)| (key.to_owned(), Bytes::copy_from_slice(value))).collect();
        self.input(Input::Leave);
        self.carrier.share(addr);
        // Persist the incarnation before sending the first message, as at startup.
        self.memory.incarnation += 1;
        self.remember().await;
        let remembered = Remembered { addrs, incarnation: self.memory.incarnation };
        self.node = GossipNode::new(Arc::new(GossipConfig::default()), me, remembered);
        self.input(Input::Start);
        for (key, value) in own {
            self.input(Input::Publish { key, value });
        }
        self.take_requests();
    }

    /// Passes this peer's pending updates to the gossip protocol.
    fn take_requests(&mut self) {
        let (facts, catalog, draining) = {
            let mut requests = locked(&self.shared.requests);
            requests.is_taken = true;
            (std::mem::take(&mut requests.facts), requests.catalog.clone(), requests.draining)
        };
        // Apply retractions first, because they free space for new attributes.
        let (published, retracted): (Vec<_>, Vec<_>) = facts.into_iter().partition(|it| it.1.is_some());
        for (key, value) in retracted.into_iter().chain(published) {
            self.input(match value {
                Some(value) => Input::Publish { key, value },
                None => Input::Retract { key },
            });
        }
        if let Some((version, summary)) = catalog
            && self.node.facts().settings().get(CATALOG_SETTING).is_none_or(|(known, _)| known < version)
        {
            self.input(Input::Set { key: CATALOG_SETTING.into(), version, value: Some(summary) });
            self.view.look_at_catalog(&self.node);
            self.view_changed();
        }
        if let Some(draining) = draining
            && self.memory.draining != draining
        {
            self.memory.draining = draining;
            self.begin_to_remember();
        }
    }

    /// Passes an input to the protocol, and carries out its effects.
    fn input(&mut self, input: Input) {
        self.try_input(input);
    }

    /// Like [`Driver::input`], but returns whether the protocol accepted the input.
    fn try_input(&mut self, input: Input) -> bool {
        let micros = Instant::now().saturating_duration_since(self.began).as_micros();
        let now = Time(u64::try_from(micros).unwrap_or(u64::MAX));
        let mut out = std::mem::take(&mut self.out);
        let taken = self.node.handle(input, now, &mut self.rng, &mut out);
        if let Err(refused) = &taken {
            tracing::trace!(%refused, "gossip dropped an input");
        }
        for effect in out.effects.drain(..) {
            match effect {
                Effect::Send { to, bytes } => self.carrier.send_ordered(to.into(), bytes.to_bytes()),
                Effect::Close { to } => self.carrier.hang_up(to.into()),
                Effect::Remember => self.remember_soon(),
                Effect::Event(event) => self.handle_event(event),
                // Nothing to do: the protocol handles its own broadcasts internally, and the cell
                // does not send any.
                Effect::Deliver { .. } => {}
            }
        }
        self.out = out;
        taken.is_ok()
    }

    fn handle_event(&mut self, event: GossipEvent) {
        match event {
            GossipEvent::LinkUp(peer) => {
                self.carrier.learn(peer.id, peer.addr.into());
                self.view.peers.entry(peer.id).or_insert_with(|| PeerFacts::at(peer.addr.into()));
                self.remember_near(peer.id);
                self.view_changed();
            }
            GossipEvent::Facts(skein_gossip::facts::FactsEvent::Changed { host, .. }) => {
                self.heard_of.remove(&host);
                let before = self.view.peers.get(&host).map(|it| it.addr);
                self.view.look_at(&self.node, host);
                if self.view.names.get(&host) != self.memory.names.get(&host) {
                    self.remember_soon();
                }
                let after = self.view.peers.get(&host).map(|it| it.addr);
                if let Some(addr) = after.filter(|_| before != after) {
                    self.carrier.learn(host, addr);
                    self.remember_soon();
                }
                self.remember_near(host);
                self.view_changed();
            }
            GossipEvent::Facts(skein_gossip::facts::FactsEvent::Gone { host }) => {
                self.view.peers.remove(&host);
                self.view_changed();
            }
            GossipEvent::Facts(skein_gossip::facts::FactsEvent::SettingChanged { .. }) => {
                self.view.look_at_catalog(&self.node);
                self.view_changed();
            }
            GossipEvent::Facts(skein_gossip::facts::FactsEvent::Quoted { facts }) => self.quoted(&facts),
            GossipEvent::Answered(response) => self.answered(*response),
            GossipEvent::Health(_) => {
                self.view.look_at_health(&self.node);
                self.view_changed();
            }
            // Node attributes determine which peers exist, so link changes are irrelevant.
            _ => {}
        }
    }

    /// Handles node attributes that another process appears to have published under this host's ID.
    fn quoted(&mut self, facts: &BTreeMap<String, Bytes>) {
        let began =
            facts.get(fact::BEGAN).and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok());
        // Assume that this process published the attributes, unless they contain a different start
        // time.
        let Some(began) = began.filter(|began| *began != self.wall) else { return };
        let now = Instant::now();
        let was_certain = self.view.duplicate.as_ref().is_some_and(|duplicate| duplicate.is_certain(now));
        let duplicate = DuplicateHost::heard(self.view.duplicate.as_ref(), began < self.wall, now);
        if !was_certain && duplicate.is_certain(now) {
            tracing::warn!(
                "another process uses this peer's host ID, probably with a copy of its directory; \
                 the process that started later will shut down"
            );
        }
        self.view.duplicate = Some(duplicate);
        self.view_changed();
    }

    fn view_changed(&mut self) {
        self.view_due.get_or_insert_with(|| Instant::now() + VIEW_WAIT);
    }

    fn remember_soon(&mut self) {
        self.remember_due.get_or_insert_with(|| Instant::now() + REMEMBER_PERIOD);
    }

    /// Whether the file lacks the current address of a host.
    fn is_unkept(&self, host: HostId) -> bool {
        let Some(addr) = self.view.peers.get(&host).map(|it| it.addr) else { return false };
        !self.memory.book.iter().any(|(known, at, _)| (*known, *at) == (host, addr))
    }

    /// Immediately saves a host's address if the host is in `near`.
    fn remember_near(&mut self, host: HostId) {
        if self.near.contains(&host) && self.is_unkept(host) {
            self.remember_due = Some(Instant::now());
        }
    }

    /// Saves the state for the next run, and waits for the write.
    async fn remember(&mut self) {
        if self.remembering.is_some() {
            let stored = ended(&mut self.remembering).await;
            self.remembered(stored);
        }
        self.begin_to_remember();
        let stored = ended(&mut self.remembering).await;
        self.remembered(stored);
    }

    /// Handles the completion of a write.
    fn remembered(&mut self, stored: bool) {
        self.remembering = None;
        if stored {
            notify_kept(&mut self.keeping);
        } else {
            self.asked_to_keep.append(&mut self.keeping);
            self.remember_soon();
        }
    }

    /// Starts saving the state for the next run. The protocol keeps running during the write,
    /// because the disk may hang.
    fn begin_to_remember(&mut self) {
        if self.remembering.is_some() {
            self.remember_due = Some(Instant::now() + AFTER_LAST);
            return;
        }
        self.remember_due = None;
        self.keeping.append(&mut self.asked_to_keep);
        self.memory.addrs = self.node.remember().addrs.into_iter().map(Into::into).collect();
        let (near, others): (Vec<_>, Vec<_>) =
            self.view.peers.iter().partition(|(host, _)| self.near.contains(host));
        let peers = near.into_iter().chain(others).take(BOOK_MAX);
        self.memory.book = peers.map(|(host, it)| (*host, it.addr, it.http.clone())).collect();
        self.memory.names.clone_from(&self.view.names);
        let (memory, disk) = (self.memory.clone(), self.disk.clone());
        self.remembering = Some(tokio::spawn(
            async move {
                let stored = blocking(move || memory.store(&*disk)).await;
                let error = match stored {
                    Ok(Ok(())) => return true,
                    Ok(Err(error)) => error.to_string(),
                    Err(unfinished) => unfinished.to_string(),
                };
                tracing::warn!(error, "cannot save the addresses of the other peers; retrying");
                false
            }
            .boxed(),
        ));
    }
}

fn notify_kept(asked: &mut Vec<oneshot::Sender<()>>) {
    // Fails only if the caller has given up.
    asked.drain(..).for_each(|done| _ = done.send(()));
}

/// Waits for the pending write, and returns whether it succeeded. Never returns if no write is
/// pending.
async fn ended(remembering: &mut Option<JoinHandle<bool>>) -> bool {
    match remembering {
        Some(task) => task.await.unwrap_or(false),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
