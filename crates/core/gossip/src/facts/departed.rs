//! Detection of departed peers by round-robin probing, as in SWIM.
//!
//! If liveness were tracked by broadcasting heartbeats, every peer would receive every other peer's
//! heartbeats. For ten thousand peers, even one heartbeat per hour would exceed all other idle
//! traffic. Instead, each peer probes the others round-robin from a random starting point, one per
//! `probe_every`, so the cost is independent of cell size. A peer that loses a link also probes the
//! former neighbour. (Random probing is from Das, Gupta and Motivala, "SWIM", DSN 2002; round-robin
//! probing is from section 4.3.)
//!
//! A peer that misses two probes is reported as gone, together with its last known version. It can
//! refute the report by publishing a newer version within the `grace` period. Otherwise all peers
//! drop its facts and keep a tombstone at that version for the `horizon` period, so that a
//! previously isolated peer cannot reintroduce the facts.

use super::config::FactsConfig;
use super::item::Item;
use super::version::Version;
use crate::addr::Addr;
use crate::time::Time;
use rand::{Rng, RngExt};
use skein_model::HostId;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of concurrent probes.
const PROBES_MAX: usize = 32;

/// How many times a peer is probed before it is reported as gone.
const TRIES: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct Doubt {
    host: HostId,
    version: Version,
    until: Time,
}

#[derive(Clone, Copy, Debug)]
struct Tombstone {
    host: HostId,
    version: Version,
    since: Time,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    host: HostId,
    addr: Addr,
    version: Version,
    due: Time,
    tries: u8,
    /// Whether the probe has been sent. If so, `due` is the response deadline; otherwise it is the
    /// time to send the probe.
    asked: bool,
}

/// The action for a probe that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Send a probe to this peer.
    Ask(HostId, Addr),
    /// The peer did not respond: report it as gone.
    Gone(HostId, Version),
}

/// The failure detector's state; see the module documentation.
#[derive(Debug, Default)]
pub struct Departed {
    doubts: BTreeMap<u64, Doubt>,
    /// No grace period ends before this time.
    first_end: Option<Time>,
    tombstones: BTreeMap<u64, Tombstone>,
    /// The tombstones in chronological order. A renewed tombstone also keeps its older entry.
    buried: VecDeque<(Time, u64)>,
    probes: Vec<Probe>,
    /// When to probe the next peer.
    turn: Option<Time>,
}

impl Departed {
    /// Marks the peer as suspected of having left at this version. Returns `false` if too many
    /// peers are already suspected.
    pub fn doubt(
        &mut self,
        place: u64,
        host: HostId,
        version: Version,
        now: Time,
        config: &FactsConfig,
    ) -> bool {
        if let Some(doubt) = self.doubts.get_mut(&place) {
            doubt.version = doubt.version.max(version);
            return true;
        }
        if self.doubts.len() >= config.doubts_max {
            return false;
        }
        let until = now + config.grace;
        self.first_end = Some(self.first_end.map_or(until, |first| first.min(until)));
        self.doubts.insert(place, Doubt { host, version, until });
        true
    }

    /// Whether the peer is suspected of having left.
    pub fn doubted(&self, place: u64) -> bool {
        self.doubts.contains_key(&place)
    }

    /// Records a version that the peer published. This clears suspicions and tombstones with an
    /// older version.
    pub fn heard(&mut self, place: u64, version: Version) {
        if self.doubts.get(&place).is_some_and(|doubt| doubt.version < version) {
            self.doubts.remove(&place);
        }
        if self.tombstones.get(&place).is_some_and(|tombstone| tombstone.version < version) {
            self.tombstones.remove(&place);
        }
    }

    /// Removes and returns a suspicion whose grace period has ended.
    pub fn take_ended(&mut self, now: Time) -> Option<(u64, HostId, Version)> {
        if self.first_end.is_none_or(|first| now < first) {
            return None;
        }
        let ended =
            self.doubts.iter().find(|(_, doubt)| doubt.until <= now).map(|(place, doubt)| (*place, *doubt));
        let Some((place, doubt)) = ended else {
            self.first_end = self.doubts.values().map(|doubt| doubt.until).min();
            return None;
        };
        self.doubts.remove(&place);
        Some((place, doubt.host, doubt.version))
    }

    /// Records a tombstone for the peer at this version.
    pub fn bury(&mut self, place: u64, host: HostId, version: Version, now: Time, config: &FactsConfig) {
        self.doubts.remove(&place);
        self.tombstones.insert(place, Tombstone { host, version, since: now });
        self.buried.push_back((now, place));
        self.forget(now, config);
    }

    /// Removes tombstones older than the horizon, and evicts the oldest if the limit is exceeded.
    pub fn forget(&mut self, now: Time, config: &FactsConfig) {
        while let Some(&(since, place)) = self.buried.front() {
            if now.since(since) <= config.horizon && self.buried.len() <= config.tombstones_max {
                break;
            }
            self.buried.pop_front();
            if self.tombstones.get(&place).is_some_and(|tombstone| tombstone.since == since) {
                self.tombstones.remove(&place);
            }
        }
    }

    /// The version in the peer's tombstone, if any.
    pub fn gone_at(&self, place: u64) -> Option<Version> {
        self.tombstones.get(&place).map(|tombstone| tombstone.version)
    }

    /// Returns the item that tells other peers that this one is gone.
    pub fn gone(&self, place: u64) -> Option<Item> {
        self.tombstones.get(&place).map(|it| Item::Gone { host: it.host, version: it.version })
    }

    /// Schedules a probe at the given time, unless one is pending.
    pub fn probe(&mut self, host: HostId, addr: Addr, version: Version, due: Time) {
        if self.probes.len() < PROBES_MAX && self.probes.iter().all(|probe| probe.host != host) {
            self.probes.push(Probe { host, addr, version, due, tries: 0, asked: false });
        }
    }

    /// Records the response to a probe; `false` if no probe was pending.
    pub fn answered(&mut self, host: HostId) -> bool {
        let before = self.probes.len();
        self.probes.retain(|probe| !(probe.host == host && probe.asked));
        self.probes.len() < before
    }

    /// Stops waiting for a response from an unreachable address.
    pub fn unreachable(&mut self, addr: Addr, now: Time) {
        self.probes
            .iter_mut()
            .filter(|probe| probe.addr == addr && probe.asked)
            .for_each(|probe| probe.due = now);
    }

    /// Returns the action for the next probe that is due. `version_now` returns a peer's current
    /// record version, or `None` if the peer need not be probed because it is a neighbour or has no
    /// facts stored locally.
    pub fn take_probe(
        &mut self,
        now: Time,
        config: &FactsConfig,
        rng: &mut dyn Rng,
        version_now: impl Fn(HostId) -> Option<Version>,
    ) -> Option<Due> {
        let at = self.probes.iter().position(|probe| probe.due <= now)?;
        let probe = &mut self.probes[at];
        if version_now(probe.host) != Some(probe.version) {
            self.probes.swap_remove(at);
            return self.take_probe(now, config, rng, version_now);
        }
        if !probe.asked {
            probe.asked = true;
            probe.due = now + config.probe_timeout;
            return Some(Due::Ask(probe.host, probe.addr));
        }
        probe.tries += 1;
        if probe.tries < TRIES {
            probe.asked = false;
            probe.due = now + rng.random_range(config.probe_timeout..=config.probe_timeout * 3);
            return self.take_probe(now, config, rng, version_now);
        }
        let Probe { host, version, .. } = self.probes.swap_remove(at);
        Some(Due::Gone(host, version))
    }

    /// Returns whether the next round-robin probe is due. If so, also schedules the following
    /// probe.
    pub fn take_turn(&mut self, now: Time, config: &FactsConfig, rng: &mut dyn Rng) -> bool {
        let due = self.turn.is_some_and(|turn| turn <= now);
        if due || self.turn.is_none() {
            let every = config.probe_every;
            self.turn = Some(now + rng.random_range(every / 2..=every * 3 / 2));
        }
        due
    }

    /// Stops periodic probes until [`Self::take_turn`] is called.
    pub fn rest(&mut self) {
        self.turn = None;
    }

    /// The earliest deadline.
    pub fn next(&self) -> Option<Time> {
        self.probes.iter().map(|probe| probe.due).chain(self.first_end).chain(self.turn).min()
    }

    /// Approximate heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        let doubts = self.doubts.len() * (size_of::<Doubt>() + 16);
        let tombstones = self.tombstones.len() * (size_of::<Tombstone>() + 16);
        doubts + tombstones + self.buried.capacity() * 16 + self.probes.capacity() * size_of::<Probe>()
    }
}
