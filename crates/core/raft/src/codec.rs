//! The encoding of Raft's own records. All integers are little-endian. The log keeps the index of
//! each entry. See `docs/format/index.md` for diagrams.
//!
//! ```text
//! log id:      | term u64 | node u64 | index u64 |
//! lineage:     | log id of the last entry | { term u64 | node u64 | first index u64 } … |
//! vote:        | term u64 | node u64, 0 for none | 0 u8 (readers also accept 1) |
//! entry:       | term u64 | node u64 | kind u8 (0 blank, 1 command, 4 membership) | body |
//! membership:  | configs u16 | { voters u16 | node u64 … } …
//!              | nodes u16 | { node u64 | host u64 | store u64 } … |
//! place:       | 3 u8 | origin u8 (0 applied, 1 received) | flag u8 | log id
//!              | flag u8 | log id of the membership | membership |
//! ```
//!
//! Nodes are identified by replica ID.

use super::membership::{Membership, StoredMembership};
use super::types::{LeaderId, LogId, Payload, Vote};
use crate::lineage::{LEADERS_MAX, Lineage};
use crate::machine::{MachineError, RestsOn};
use crate::peers::ReplicaAddr;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use skein_model::{HostId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

pub(super) fn malformed(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a Raft record has an invalid field: {what}"))
}

pub(super) fn need(bytes: &Bytes, n: usize, what: &'static str) -> io::Result<()> {
    if bytes.len() < n { Err(malformed(what)) } else { Ok(()) }
}

fn get_leader(bytes: &mut Bytes) -> io::Result<LeaderId> {
    need(bytes, 16, "leader")?;
    Ok(LeaderId { term: bytes.get_u64_le(), node: bytes.get_u64_le() })
}

fn put_leader(out: &mut BytesMut, leader: &LeaderId) {
    out.put_u64_le(leader.term);
    out.put_u64_le(leader.node);
}

fn put_log_id(out: &mut BytesMut, id: &LogId) {
    put_leader(out, &id.leader);
    out.put_u64_le(id.index);
}

fn get_log_id(bytes: &mut Bytes) -> io::Result<LogId> {
    let leader = get_leader(bytes)?;
    need(bytes, 8, "index")?;
    Ok(LogId { leader, index: bytes.get_u64_le() })
}

pub(crate) fn encode_log_id(id: &LogId) -> Bytes {
    let mut out = BytesMut::with_capacity(24);
    put_log_id(&mut out, id);
    out.freeze()
}

pub(crate) fn decode_log_id(mut bytes: Bytes) -> io::Result<LogId> {
    let id = get_log_id(&mut bytes)?;
    if bytes.is_empty() { Ok(id) } else { Err(malformed("end")) }
}

/// Encodes a lineage. An empty lineage encodes to zero bytes.
pub(crate) fn encode_lineage(lineage: &Lineage) -> Bytes {
    let mut out = BytesMut::new();
    let firsts = lineage.spans().iter().map(|(index, leader)| LogId { leader: *leader, index: *index });
    lineage.last().into_iter().chain(firsts).for_each(|id| put_log_id(&mut out, &id));
    out.freeze()
}

pub(crate) fn decode_lineage(mut bytes: Bytes) -> io::Result<Lineage> {
    if bytes.is_empty() {
        return Ok(Lineage::default());
    }
    let last = get_log_id(&mut bytes)?;
    let end = last.index.checked_add(1).ok_or_else(|| malformed("lineage"))?;
    let mut spans = Vec::new();
    while !bytes.is_empty() && spans.len() < LEADERS_MAX {
        spans.push(get_log_id(&mut bytes).map(|first| (first.index, first.leader))?);
    }
    let is_sorted = spans.is_sorted_by(|(first, _), (next, _)| first < next);
    let lineage = Lineage::new(spans, end);
    if bytes.is_empty() && is_sorted && lineage.last() == Some(last) {
        Ok(lineage)
    } else {
        Err(malformed("lineage"))
    }
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    put_leader(&mut out, &LeaderId { term: vote.term, node: vote.node });
    out.put_u8(0);
    out.freeze()
}

pub(crate) fn decode_vote(mut bytes: Bytes) -> io::Result<Vote> {
    let LeaderId { term, node } = get_leader(&mut bytes)?;
    match bytes[..] {
        [0 | 1] => Ok(Vote { term, node }),
        _ => Err(malformed("vote")),
    }
}

/// The counts fit into 16 bits: [`Group`](crate::group::Group) limits the number of members.
fn put_membership(out: &mut BytesMut, membership: &Membership) {
    let configs = membership.configs();
    out.put_u16_le(configs.len() as u16);
    for config in configs {
        out.put_u16_le(config.len() as u16);
        config.iter().for_each(|node| out.put_u64_le(*node));
    }
    out.put_u16_le(membership.nodes().len() as u16);
    for (node, replica) in membership.nodes() {
        out.put_u64_le(*node);
        out.put_u64_le(replica.host.0);
        out.put_u64_le(replica.store.0);
    }
}

fn get_nodes(bytes: &mut Bytes) -> io::Result<BTreeSet<u64>> {
    need(bytes, 2, "node count")?;
    let count = bytes.get_u16_le() as usize;
    need(bytes, count * 8, "nodes")?;
    Ok((0..count).map(|_| bytes.get_u64_le()).collect())
}

fn get_membership(bytes: &mut Bytes) -> io::Result<Membership> {
    need(bytes, 2, "config count")?;
    let configs = (0..bytes.get_u16_le()).map(|_| get_nodes(bytes)).collect::<io::Result<Vec<_>>>()?;
    need(bytes, 2, "node count")?;
    let count = bytes.get_u16_le() as usize;
    need(bytes, count * 24, "nodes")?;
    let node = |_| {
        let node = bytes.get_u64_le();
        let host = HostId(bytes.get_u64_le());
        (node, ReplicaAddr { host, store: StoreId(bytes.get_u64_le()) })
    };
    let nodes: BTreeMap<u64, ReplicaAddr> = (0..count).map(node).collect();
    if configs.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).ok_or_else(|| malformed("membership"))
}

pub(crate) fn encode_entry(leader: &LeaderId, payload: &Payload) -> Bytes {
    let body = if let Payload::Command(command) = payload { command.len() } else { 64 };
    let mut out = BytesMut::with_capacity(17 + body);
    put_leader(&mut out, leader);
    match payload {
        Payload::Blank => out.put_u8(0),
        Payload::Command(command) => {
            out.put_u8(1);
            out.put_slice(command);
        }
        Payload::Membership(membership) => {
            out.put_u8(4);
            put_membership(&mut out, membership);
        }
    }
    out.freeze()
}

/// Decodes only the leader that appended an entry.
pub(crate) fn decode_leader(mut bytes: Bytes) -> io::Result<LeaderId> {
    get_leader(&mut bytes)
}

pub(crate) fn decode_entry(mut bytes: Bytes) -> io::Result<(LeaderId, Payload)> {
    let leader = get_leader(&mut bytes)?;
    need(&bytes, 1, "entry kind")?;
    let payload = match bytes.get_u8() {
        0 if bytes.is_empty() => Payload::Blank,
        1 => Payload::Command(bytes),
        4 => {
            let membership = get_membership(&mut bytes)?;
            if !bytes.is_empty() {
                return Err(malformed("membership"));
            }
            Payload::Membership(membership)
        }
        _ => return Err(malformed("entry kind")),
    };
    Ok((leader, payload))
}

pub(super) fn put_optional_log_id(out: &mut BytesMut, id: Option<&LogId>) {
    out.put_u8(u8::from(id.is_some()));
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

pub(super) fn get_optional_log_id(bytes: &mut Bytes) -> io::Result<Option<LogId>> {
    need(bytes, 1, "flag")?;
    match bytes.get_u8() {
        0 => Ok(None),
        1 => get_log_id(bytes).map(Some),
        _ => Err(malformed("flag")),
    }
}

/// How a state machine got its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The state machine applied every entry, so the log extends at least to the applied position.
    Applied,
    /// The state machine received a snapshot and has applied nothing since. The log may end before
    /// the snapshot.
    Received,
}

/// A state machine's applied state: its position in the log, as stored with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) origin: Origin,
    pub(crate) last: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

impl Default for Place {
    fn default() -> Place {
        Place { origin: Origin::Applied, last: None, membership: StoredMembership::default() }
    }
}

impl Place {
    /// The number of entries reflected in the state machine.
    pub(crate) fn end(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// See [`place_rests_on`].
    pub(crate) fn rests_on(&self) -> Option<LogId> {
        match self.origin {
            Origin::Applied => self.last,
            Origin::Received => None,
        }
    }
}

const PLACE_VERSION: u8 = 3;

pub(crate) fn encode_place(place: &Place) -> Bytes {
    let mut out = BytesMut::with_capacity(160);
    out.put_u8(PLACE_VERSION);
    out.put_u8(u8::from(place.origin == Origin::Received));
    put_optional_log_id(&mut out, place.last.as_ref());
    put_optional_log_id(&mut out, place.membership.at.as_ref());
    put_membership(&mut out, &place.membership.membership);
    out.freeze()
}

pub(crate) fn decode_place(mut bytes: Bytes) -> io::Result<Place> {
    need(&bytes, 2, "version")?;
    if bytes.get_u8() != PLACE_VERSION {
        return Err(malformed("version"));
    }
    let origin = match bytes.get_u8() {
        0 => Origin::Applied,
        1 => Origin::Received,
        _ => return Err(malformed("origin")),
    };
    let last = get_optional_log_id(&mut bytes)?;
    let at = get_optional_log_id(&mut bytes)?;
    let membership = get_membership(&mut bytes)?;
    if !bytes.is_empty() {
        return Err(malformed("end"));
    }
    Ok(Place { origin, last, membership: StoredMembership { at, membership } })
}

/// The [position](crate::CommittedEntry::position) of a state machine with this applied state.
///
/// # Errors
///
/// Returns [`MachineError::Damaged`] if `place` is not a valid applied state.
pub fn position_at(place: Bytes) -> Result<u64, MachineError> {
    let place = decode_place(place).map_err(|e| MachineError::Damaged(e.to_string()))?;
    Ok(place.end())
}

/// Converts an applied state for use by a copy of the state machine that will start with an empty
/// log.
///
/// # Errors
///
/// Returns [`MachineError::Damaged`] if `place` is not a valid applied state.
pub fn as_received(place: Bytes) -> Result<Bytes, MachineError> {
    let place = decode_place(place).map_err(|e| MachineError::Damaged(e.to_string()))?;
    Ok(encode_place(&Place { origin: Origin::Received, ..place }))
}

/// Returns an applied state that marks all entries up to `index` as applied, where `index` is
/// beyond the end of the log. When the replica is opened, its log continues after that index.
///
/// # Errors
///
/// Returns [`MachineError::Damaged`] if `place` is not a valid applied state.
pub fn place_skipping_to(place: Bytes, index: u64) -> Result<Bytes, MachineError> {
    let place = decode_place(place).map_err(|e| MachineError::Damaged(e.to_string()))?;
    let last = Some(LogId { index, ..place.last.unwrap_or_default() });
    Ok(encode_place(&Place { origin: Origin::Received, last, ..place }))
}

/// The applied state after this entry, for testing state machines.
pub fn place_after(index: u64, term: u64, node: u64) -> Bytes {
    let last = Some(LogId { leader: LeaderId { term, node }, index });
    encode_place(&Place { origin: Origin::Applied, last, ..Place::default() })
}

/// The last applied entry, which the group's log must therefore have reached. Returns `None` if the
/// state came from a received snapshot, because the log may end before the snapshot until Raft has
/// opened the log or appended to it.
///
/// # Errors
///
/// Returns [`MachineError::Damaged`] if `place` is not a valid applied state.
pub fn place_rests_on(place: Bytes) -> Result<Option<RestsOn>, MachineError> {
    let place = decode_place(place).map_err(|e| MachineError::Damaged(e.to_string()))?;
    Ok(place.rests_on().map(|last| {
        let mut leader = [0; 16];
        leader.copy_from_slice(&encode_log_id(&last)[..16]);
        RestsOn { index: last.index, leader }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogEntry;
    use proptest::prelude::*;

    fn log_id(term: u64, node: u64, index: u64) -> LogId {
        LogId { leader: LeaderId { term, node }, index }
    }

    proptest! {
        #[test]
        fn log_ids_and_votes_come_back(term: u64, node: u64, index: u64) {
            let id = log_id(term, node, index);
            prop_assert_eq!(decode_log_id(encode_log_id(&id)).unwrap(), id);
            let vote = Vote { term, node };
            prop_assert_eq!(decode_vote(encode_vote(&vote)).unwrap(), vote);
        }

        #[test]
        fn lineages_round_trip_and_fit_into_a_purge_record(lengths in proptest::collection::vec(1u64..1000, 0..40)) {
            let lineage = Lineage::of_terms(&(1..).zip(lengths).collect::<Vec<_>>());
            let bytes = encode_lineage(&lineage);
            prop_assert!(bytes.len() <= 512);
            prop_assert_eq!(decode_lineage(bytes).unwrap(), lineage);
        }

        #[test]
        fn commands_come_back(term: u64, node: u64, index: u64, body in proptest::collection::vec(any::<u8>(), 0..50)) {
            let entry = LogEntry::new(log_id(term, node, index), Payload::Command(Bytes::from(body)));
            prop_assert_eq!(decode_leader(entry.bytes().clone()).unwrap(), entry.id.leader);
            prop_assert_eq!(LogEntry::decode(index, entry.bytes().clone()).unwrap(), entry);
        }

        #[test]
        fn memberships_come_back_with_the_hosts_of_their_nodes(
            nodes in proptest::collection::btree_map(any::<u64>(), any::<(u64, u64)>(), 1..5),
            index: u64,
            received: bool,
        ) {
            let replica = |(host, store)| ReplicaAddr { host: HostId(host), store: StoreId(store) };
            let nodes: BTreeMap<u64, ReplicaAddr> = nodes.into_iter().map(|(n, it)| (n, replica(it))).collect();
            let membership = Membership::of(nodes);
            let entry = LogEntry::new(log_id(1, 2, index), Payload::Membership(membership.clone()));
            prop_assert_eq!(LogEntry::decode(index, entry.bytes().clone()).unwrap(), entry);
            let place = Place {
                origin: if received { Origin::Received } else { Origin::Applied },
                last: received.then(|| log_id(3, 4, index)),
                membership: StoredMembership { at: Some(log_id(1, 2, index)), membership },
            };
            prop_assert_eq!(decode_place(encode_place(&place)).unwrap(), place);
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let bytes = Bytes::from(bytes);
            let _ = (decode_entry(bytes.clone()), decode_vote(bytes.clone()), decode_log_id(bytes.clone()), decode_place(bytes));
        }
    }
}
