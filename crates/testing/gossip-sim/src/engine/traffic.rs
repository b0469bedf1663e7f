//! Messages in flight, and the life cycle of connections.

use super::connections::{Connection, Connections};
use super::{Counters, Death, Node, Protocol, Tally};
use crate::network::{Delays, Network, micros};
use crate::wheel::Wheel;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use skein_gossip::Time;
use skein_model::splitmix::mix;

/// What a sender needs to know about a peer; stored apart from the peers' states, so that the
/// look-up is cheap.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Condition {
    /// Extra latency for every message to or from this peer, in microseconds.
    pub slow: u32,
    /// Messages between different groups are lost.
    pub group: u8,
    pub death: Option<Death>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The first message on a connection.
    Opens,
    Follows,
    Closed,
    Lost,
    Refused,
    TimedOut,
    Wake,
}

#[derive(Debug)]
pub(super) struct Pending<M> {
    pub to: Node,
    pub from: Node,
    pub connection: u32,
    pub kind: Kind,
    pub message: Option<M>,
}

/// The traffic between all peers.
pub(super) struct Traffic<P: Protocol> {
    /// Indexed by node, like `connections`.
    pub conditions: Vec<Condition>,
    /// True if no peer has ever been slow, isolated or dead, in which case look-ups in `conditions`
    /// can be skipped.
    pub all_well: bool,
    pub connections: Vec<Connections>,
    /// The event queue.
    pub wheel: Wheel<Pending<P::Message>>,
    pub network: Network,
    pub delays: Delays,
    pub now: Time,
    pub counters: Counters,
    /// The network's random number generator. It is separate from the peers' generator, so that
    /// packet loss does not change their choices.
    rng: Xoshiro256PlusPlus,
    next_connection: u32,
}

impl<P: Protocol> Traffic<P> {
    pub(super) fn new(network: Network, seed: u64) -> Self {
        Self {
            conditions: Vec::new(),
            all_well: true,
            connections: Vec::new(),
            wheel: Wheel::default(),
            delays: Delays::new(network.latency.clone(), seed),
            network,
            now: Time(0),
            counters: Counters {
                events: 0,
                sent: [Tally::default(); 256],
                dials: 0,
                failed_dials: 0,
                lost: 0,
            },
            rng: Xoshiro256PlusPlus::seed_from_u64(mix(seed ^ 0x6E65_7477_6F72_6B00)),
            next_connection: 0,
        }
    }

    /// See [`Sim::delay`](super::Sim::delay).
    #[inline]
    pub(super) fn delay(&self, from: Node, to: Node) -> u64 {
        let between = self.delays.between(from, to);
        if self.all_well {
            return between;
        }
        let (from_slow, to_slow) = (self.conditions[from.index()].slow, self.conditions[to.index()].slow);
        between + u64::from(from_slow) + u64::from(to_slow)
    }

    #[inline]
    pub(super) fn push(
        &mut self,
        at: u64,
        to: Node,
        from: Node,
        connection: u32,
        kind: Kind,
        message: Option<P::Message>,
    ) {
        self.wheel.push(at, Pending { to, from, connection, kind, message });
    }

    /// Receives a message from its connection. Returns `false` if the message is lost, in which
    /// case the sender detects the loss later.
    pub(super) fn take(&mut self, from: Node, to: Node, connection: u32, opens: bool) -> bool {
        if let Some(wait) = self.silence_after(from, to) {
            self.counters.lost += 1;
            self.doom(from, to, connection, wait);
            return false;
        }
        let connections = &mut self.connections[to.index()];
        match connections.find(from) {
            Some(mine) => {
                if opens && mine.is_doomed() {
                    // The new connection replaces a broken one.
                    *mine = Connection::new(connection, self.now.0, false);
                } else if opens {
                    // Both ends dialled simultaneously. Break the tie so that both keep the same
                    // connection.
                    mine.id = mine.id.max(connection);
                }
                mine.note_used(self.now.0);
            }
            None if opens => {
                connections.add(from, Connection::new(connection, self.now.0, false));
            }
            None => {
                self.counters.lost += 1;
                self.doom(from, to, connection, self.delay(to, from));
                return false;
            }
        }
        true
    }

    /// The time in microseconds until `from` detects that its messages are not reaching `to`.
    /// Returns `None` if the messages can be delivered.
    #[inline]
    fn silence_after(&self, from: Node, to: Node) -> Option<u64> {
        if self.all_well {
            return None;
        }
        match self.conditions[to.index()].death {
            Some(Death::Silent) => Some(micros(self.network.silence_timeout)),
            Some(Death::Reset | Death::Refusing) => Some(self.delay(to, from)),
            None if !self.heard(from, to) => Some(micros(self.network.silence_timeout)),
            None => None,
        }
    }

    /// Marks the sender's end of a connection as broken. The sender is notified after `wait`.
    pub(super) fn doom(&mut self, from: Node, to: Node, connection: u32, wait: u64) {
        if let Some(mine) = self.connections[from.index()].find(to)
            && mine.id == connection
            && !mine.is_doomed()
        {
            mine.doom();
            self.push(self.now.0 + wait, from, to, connection, Kind::Lost, None);
        }
    }

    pub(super) fn send(&mut self, from: Node, to: Node, message: P::Message) {
        let tally = &mut self.counters.sent[P::kind(&message) as usize];
        tally.messages += 1;
        tally.bytes += P::size(&message) as u64;
        if to.index() >= self.conditions.len() || to == from {
            self.counters.lost += 1;
            return;
        }
        let now = self.now.0;
        let mut delay = self.delay(from, to);
        if self.network.jitter > 0.0 {
            let most = (delay as f64 * self.network.jitter) as u64;
            delay += self.rng.random_range(0..=most);
        }
        if self.network.loss > 0.0 {
            let mut wait = micros(self.network.resend_after);
            while self.rng.random_bool(self.network.loss.min(0.5)) {
                delay += wait;
                wait *= 2;
            }
        }
        let (id, at, kind) = match self.connections[from.index()].find(to) {
            Some(connection) if connection.is_doomed() => {
                self.counters.lost += 1;
                return;
            }
            Some(connection) => {
                let at = (now + delay).max(connection.free_at);
                connection.free_at = at;
                connection.note_used(now);
                (connection.id, at, Kind::Follows)
            }
            None => match self.dial(from, to) {
                Some(id) => (id, now + 2 * self.delay(from, to) + delay, Kind::Opens),
                None => {
                    self.counters.lost += 1;
                    return;
                }
            },
        };
        if kind == Kind::Opens
            && let Some(connection) = self.connections[from.index()].find(to)
        {
            connection.free_at = at;
        }
        if self.network.breaks > 0.0 && self.rng.random_bool(self.network.breaks.min(0.1)) {
            self.counters.lost += 1;
            self.doom(from, to, id, delay);
            self.push(at, to, from, id, Kind::Lost, None);
            return;
        }
        self.push(at, to, from, id, kind, Some(message));
    }

    /// Opens a connection. Returns `None` if the dial will fail, in which case the dialling peer is
    /// notified later.
    pub(super) fn dial(&mut self, from: Node, to: Node) -> Option<u32> {
        self.counters.dials += 1;
        self.next_connection = self.next_connection.wrapping_add(1);
        let (id, now) = (self.next_connection, self.now.0);
        let fails = match self.conditions[to.index()].death {
            Some(Death::Refusing) if self.heard(from, to) => Some((Kind::Refused, 2 * self.delay(from, to))),
            None if self.heard(from, to) => None,
            _ => Some((Kind::TimedOut, micros(self.network.dial_timeout))),
        };
        self.close_idle(from);
        let doomed = fails.is_some();
        self.connections[from.index()].add(to, Connection::new(id, now, doomed));
        if let Some((kind, wait)) = fails {
            self.push(now + wait, from, to, id, kind, None);
            return None;
        }
        Some(id)
    }

    pub(super) fn close(&mut self, from: Node, to: Node) {
        let connections = &mut self.connections[from.index()];
        let Some(connection) = connections.find(to).copied() else { return };
        connections.remove(to, connection.id);
        if !connection.is_doomed() {
            let at = (self.now.0 + self.delay(from, to)).max(connection.free_at);
            self.push(at, to, from, connection.id, Kind::Closed, None);
        }
    }

    /// Closes idle connections at both ends, like the idle timeout of a transport.
    pub(super) fn close_idle(&mut self, node: Node) {
        let Some(before) = self.now.0.checked_sub(micros(self.network.idle_close)) else { return };
        while let Some((peer, id)) = self.connections[node.index()].idle(before) {
            self.connections[node.index()].remove(peer, id);
            let theirs = &mut self.connections[peer.index()];
            if theirs.find(node).is_some_and(|theirs| theirs.id == id && !theirs.is_doomed()) {
                theirs.remove(node, id);
            }
        }
    }

    pub(super) fn heard(&self, from: Node, to: Node) -> bool {
        self.conditions[from.index()].group == self.conditions[to.index()].group
    }
}
