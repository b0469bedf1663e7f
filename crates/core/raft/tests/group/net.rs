//! A simulated network with fault injection.

use crate::cluster::Rng;
use crate::machine::ListMachine;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use skein_model::{HostId, RaftGroupId};
use skein_raft::Group;
use skein_raft::{MessageOrder, PeerError, Peers, ReplicaAddr};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Default)]
struct State {
    up: BTreeMap<ReplicaAddr, Group<ListMachine>>,
    /// Directed links that silently drop all messages.
    cut: BTreeSet<(HostId, HostId)>,
    /// Lost messages per thousand.
    loss: u64,
    delay_max: Duration,
    /// For each upcoming stream, the number of chunks after which it breaks.
    stream_pieces: Vec<usize>,
    pieces_sent: u64,
    rng: Rng,
}

/// The network. Clones share the same state.
#[derive(Clone, Default)]
pub struct Net(Arc<Mutex<State>>);

impl Net {
    pub fn new(seed: u64) -> Net {
        let net = Net::default();
        net.with(|state| {
            state.rng = Rng::new(seed);
            state.delay_max = Duration::from_millis(3);
        });
        net
    }

    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.0.lock().unwrap())
    }

    pub fn plug_in(&self, replica: ReplicaAddr, group: Group<ListMachine>) {
        self.with(|state| state.up.insert(replica, group));
    }

    pub fn unplug(&self, replica: ReplicaAddr) {
        self.with(|state| state.up.remove(&replica));
    }

    /// Drops everything from `from` to `to`.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.with(|state| state.cut.insert((from, to)));
    }

    /// Partitions the network between two sets of hosts.
    pub fn part(&self, one: &[HostId], other: &[HostId]) {
        for a in one {
            for b in other {
                self.cut(*a, *b);
                self.cut(*b, *a);
            }
        }
    }

    pub fn heal(&self) {
        self.with(|state| {
            state.cut.clear();
            state.loss = 0;
        });
    }

    pub fn lose(&self, of_a_thousand: u64) {
        self.with(|state| state.loss = of_a_thousand);
    }

    /// Breaks the next streams, each after this many chunks.
    pub fn break_streams_after(&self, pieces: &[usize]) {
        self.with(|state| state.stream_pieces = pieces.iter().rev().copied().collect());
    }

    pub fn pieces_sent(&self) -> u64 {
        self.with(|state| state.pieces_sent)
    }

    pub fn end_of(&self, me: ReplicaAddr) -> Arc<dyn Peers> {
        Arc::new(End { me, net: self.clone() })
    }

    /// The latency of a message; `None` if it is lost.
    fn passage(&self, from: HostId, to: HostId) -> Option<Duration> {
        self.with(|state| {
            let delay = state.delay_max.mul_f64(state.rng.below(1000) as f64 / 1000.0);
            let lost = state.rng.below(1000) < state.loss;
            (!lost && !state.cut.contains(&(from, to))).then_some(delay)
        })
    }

    fn group(&self, of: ReplicaAddr) -> Result<Group<ListMachine>, PeerError> {
        self.with(|state| match state.up.get(&of) {
            Some(group) => Ok(group.clone()),
            None if state.up.keys().any(|other| other.host == of.host) => {
                Err(PeerError::Refused("another store lives there now".into()))
            }
            None => Err(PeerError::Unreachable("the peer is not listening".into())),
        })
    }
}

struct End {
    me: ReplicaAddr,
    net: Net,
}

impl Peers for End {
    fn send(&self, to: ReplicaAddr, _group: RaftGroupId, body: Bytes, _order: MessageOrder) {
        let (me, net) = (self.me, self.net.clone());
        let Some(delay) = net.passage(me.host, to.host) else { return };
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Ok(group) = net.group(to) {
                group.handle_message(me, body);
            }
        });
    }

    fn call(
        &self,
        to: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (me, net) = (self.me, self.net.clone());
        Box::pin(async move {
            let lost = || async {
                tokio::time::sleep_until(deadline).await;
                Err(PeerError::NoResponse("lost".into()))
            };
            let Some(delay) = net.passage(me.host, to.host) else { return lost().await };
            tokio::time::sleep(delay).await;
            let group = net.group(to)?;
            // The request is carried out even if its sender is gone.
            let response = tokio::spawn(async move { group.handle_request(me, body).await });
            let response = response.await.map_err(|e| PeerError::NoResponse(e.to_string()))?;
            let Some(delay) = net.passage(to.host, me.host) else { return lost().await };
            tokio::time::sleep(delay).await;
            net.group(to).map_err(|_| PeerError::NoResponse("it went away".into()))?;
            response.map_err(|e| PeerError::Refused(e.to_string()))
        })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let (me, net) = (self.me, self.net.clone());
        let group = match net.group(from) {
            Ok(group) => group,
            Err(error) => return Box::pin(stream::iter([Err(error)])),
        };
        let pieces = net.with(|state| state.stream_pieces.pop()).unwrap_or(usize::MAX);
        let stream = group.handle_fetch(me, body).take(pieces).then(move |piece| {
            let net = net.clone();
            async move {
                net.with(|state| state.pieces_sent += 1);
                match net.passage(from.host, me.host) {
                    Some(delay) if net.group(from).is_ok() => tokio::time::sleep(delay).await,
                    _ => return Err(PeerError::NoResponse("the connection broke".into())),
                }
                piece
            }
        });
        Box::pin(stream)
    }
}
