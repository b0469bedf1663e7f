//! The encoding of messages between the replicas of a group. Integers are little-endian. See
//! `docs/format/index.md` for diagrams of the embedded records.
//!
//! ```text
//! all:       | version u8 = 4 | kind u8 | from: replica ID u64
//!            | to: replica ID u64, 0 for any | body |
//!
//! one-way messages, see `Message`:
//!   1 Append:         | term u64 | stamp u64 | committed u64 | flag u8 | previous log id
//!                     | { length u32 | entry } … |
//!   2 Heartbeat:      | term u64 | stamp u64 | committed u64 |
//!   3 AppendAccepted: | term u64 | stamp u64 | end u64 | received u64 |
//!   4 AppendRejected: | term u64 | at u64 | end u64 |
//!   5 RequestVote, 6 the same as a pre-vote:   | term u64 | flag u8 | last log id | transfer u8 |
//!   7 VoteResponse, 8 the same for a pre-vote: | term u64 | asked u64 | granted u8 |
//!   9 TimeoutNow:     | term u64 | flag u8 | last log id |
//!
//! requests, see `Request`:
//!   32 Install:  | term u64 | snapshot u64 | bytes u64 | length u32 | lineage | place |
//!   33 Fetch:    | snapshot u64 | position |
//!   34 Who, 35 MayEnd, 36 MayRebuild: no body
//! response:  | version u8 = 4 | kind u8 | body |
//! chunk:     | version u8 = 4 | last u8 | xxh3 of position, next and bytes: u64
//!            | length of next u32 | next | bytes |
//! ```
//!
//! Arbitrary input decodes to either a message or an error. The decoder never sizes an allocation
//! from an unchecked count.

use crate::codec::{
    Origin, Place, decode_lineage, decode_place, encode_lineage, encode_place, get_optional_log_id,
    malformed, need, put_optional_log_id,
};
use crate::core::Message;
use crate::lineage::Lineage;
use crate::types::LogEntry;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::io;
use xxhash_rust::xxh3::Xxh3;

const VERSION: u8 = 4;

/// The replica IDs of the sender and the receiver. A `to` of 0 addresses whichever replica is in
/// the destination store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoints {
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// A request to another replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    Install(Install),
    Fetch(Fetch),
    /// Asks for the ID of the replica in the destination store, and whether that replica is staying
    /// in the group. The leader sends this request before adding a member.
    Who,
    /// Asks the leader whether the sender may be deleted.
    MayEnd,
    /// Asks whether the sender, which has lost acknowledged entries, may be deleted even though it
    /// is still a member.
    MayRebuild,
}

/// The response to [`Request::MayRebuild`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RebuildResponse {
    /// The sender's data may still be needed for committed entries.
    NotNow,
    /// A majority that includes the leader and excludes the sender has all committed entries.
    /// Contains their lineage.
    Yes(Lineage),
    /// The responding replica has stopped as well.
    Stopped,
}

/// The response to [`Request::Who`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Presence {
    pub(crate) replica_id: u64,
    /// Whether the replica is staying in the group, as far as its host knows.
    pub(crate) stays: bool,
}

/// Asks a follower to fetch and install this snapshot. The leader repeats the request until the
/// follower is done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Install {
    /// The sending leader's term.
    pub(crate) term: u64,
    /// The applied state of the snapshot.
    pub(crate) place: Place,
    /// The lineage of the entries that the snapshot includes.
    pub(crate) lineage: Lineage,
    /// The snapshot's ID, valid for as long as the sender keeps the snapshot.
    pub(crate) snapshot: u64,
    /// The approximate size in bytes.
    pub(crate) bytes: u64,
}

/// Requests snapshot chunks starting at the given position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fetch {
    pub(crate) snapshot: u64,
    pub(crate) position: Bytes,
}

/// A follower's progress with a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Installing {
    /// The bytes and rows that have arrived.
    Working { bytes: u64, rows: u64 },
    /// The snapshot is installed, or was not needed.
    Done,
    /// The transfer or the installation failed.
    Failed { why: String },
}

/// A chunk of a snapshot stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Piece {
    Chunk { bytes: Bytes, next: Bytes },
    End,
}

fn begin(kind: u8, capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(2 + capacity);
    out.put_u8(VERSION);
    out.put_u8(kind);
    out
}

fn begin_between(kind: u8, endpoints: Endpoints, capacity: usize) -> BytesMut {
    let mut out = begin(kind, 16 + capacity);
    out.put_u64_le(endpoints.from);
    out.put_u64_le(endpoints.to);
    out
}

/// Reads the kind of a message and its endpoints.
fn between(bytes: &mut Bytes) -> io::Result<(u8, Endpoints)> {
    version(bytes)?;
    let kind = get_u8(bytes, "kind")?;
    Ok((kind, Endpoints { from: get_u64(bytes, "sender")?, to: get_u64(bytes, "receiver")? }))
}

/// Reads and checks the version.
fn version(bytes: &mut Bytes) -> io::Result<()> {
    need(bytes, 1, "version")?;
    match bytes.get_u8() {
        VERSION => Ok(()),
        other => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!(
                "a message between replicas has version {other}; this release supports version {VERSION}"
            ),
        )),
    }
}

fn get_u8(bytes: &mut Bytes, what: &'static str) -> io::Result<u8> {
    need(bytes, 1, what)?;
    Ok(bytes.get_u8())
}

fn get_flag(bytes: &mut Bytes, what: &'static str) -> io::Result<bool> {
    match get_u8(bytes, what)? {
        flag @ 0..=1 => Ok(flag == 1),
        _ => Err(malformed(what)),
    }
}

fn get_u32(bytes: &mut Bytes, what: &'static str) -> io::Result<u32> {
    need(bytes, 4, what)?;
    Ok(bytes.get_u32_le())
}

fn get_u64(bytes: &mut Bytes, what: &'static str) -> io::Result<u64> {
    need(bytes, 8, what)?;
    Ok(bytes.get_u64_le())
}

fn at_end(bytes: &Bytes) -> io::Result<()> {
    if bytes.is_empty() { Ok(()) } else { Err(malformed("end")) }
}

/// The length fits in 32 bits, because entries and positions are far smaller than 4 GiB.
fn put_len(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
}

impl Request {
    pub(crate) fn encode(&self, endpoints: Endpoints) -> Bytes {
        match self {
            Request::Install(install) => {
                let mut out = begin_between(32, endpoints, 256);
                out.put_u64_le(install.term);
                out.put_u64_le(install.snapshot);
                out.put_u64_le(install.bytes);
                let lineage = encode_lineage(&install.lineage);
                put_len(&mut out, &lineage);
                out.put_slice(&lineage);
                out.put_slice(&encode_place(&install.place));
                out
            }
            Request::Fetch(fetch) => {
                let mut out = begin_between(33, endpoints, 8 + fetch.position.len());
                out.put_u64_le(fetch.snapshot);
                out.put_slice(&fetch.position);
                out
            }
            Request::Who => begin_between(34, endpoints, 0),
            Request::MayEnd => begin_between(35, endpoints, 0),
            Request::MayRebuild => begin_between(36, endpoints, 0),
        }
        .freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<(Endpoints, Request)> {
        let (kind, endpoints) = between(&mut bytes)?;
        let request = match kind {
            32 => {
                let term = get_u64(&mut bytes, "term")?;
                let snapshot = get_u64(&mut bytes, "snapshot")?;
                let estimate = get_u64(&mut bytes, "size")?;
                let length = get_u32(&mut bytes, "lineage length")? as usize;
                need(&bytes, length, "lineage")?;
                let lineage = decode_lineage(bytes.split_to(length))?;
                let place = decode_place(bytes)?;
                if place.origin != Origin::Received || place.last.is_none() {
                    return Err(malformed("place"));
                }
                Request::Install(Install { term, place, lineage, snapshot, bytes: estimate })
            }
            33 => {
                let snapshot = get_u64(&mut bytes, "snapshot")?;
                Request::Fetch(Fetch { snapshot, position: bytes })
            }
            34 => at_end(&bytes).map(|()| Request::Who)?,
            35 => at_end(&bytes).map(|()| Request::MayEnd)?,
            36 => at_end(&bytes).map(|()| Request::MayRebuild)?,
            _ => return Err(malformed("kind")),
        };
        Ok((endpoints, request))
    }
}

impl Message {
    /// Encodes an append of one large entry in two parts, without copying the entry.
    pub(crate) fn encode_large(&self, endpoints: Endpoints) -> Option<(Bytes, Bytes)> {
        const LARGE_FROM: usize = 256 << 10;
        let &Message::Append { term, stamp, committed, previous, ref entries } = self else { return None };
        let entry = entries.first().filter(|it| entries.len() == 1 && LARGE_FROM <= it.bytes().len())?;
        let empty = Message::Append { term, stamp, committed, previous, entries: Vec::new() };
        let mut head = BytesMut::from(empty.encode(endpoints));
        put_len(&mut head, entry.bytes());
        Some((head.freeze(), entry.bytes().clone()))
    }

    pub(crate) fn encode(&self, endpoints: Endpoints) -> Bytes {
        match self {
            Message::Append { term, stamp, committed, previous, entries } => {
                let bytes: usize = entries.iter().map(|entry| 4 + entry.bytes().len()).sum();
                let mut out = begin_between(1, endpoints, 64 + bytes);
                put_numbers(&mut out, &[*term, *stamp, *committed]);
                put_optional_log_id(&mut out, previous.as_ref());
                for entry in entries {
                    put_len(&mut out, entry.bytes());
                    out.put_slice(entry.bytes());
                }
                out
            }
            Message::Heartbeat { term, stamp, committed } => {
                numbers(2, endpoints, &[*term, *stamp, *committed])
            }
            Message::AppendAccepted { term, stamp, end, received } => {
                numbers(3, endpoints, &[*term, *stamp, *end, *received])
            }
            Message::AppendRejected { term, at, end } => numbers(4, endpoints, &[*term, *at, *end]),
            Message::RequestVote { pre, term, last, transfer } => {
                let mut out = numbers(5 + u8::from(*pre), endpoints, &[*term]);
                put_optional_log_id(&mut out, last.as_ref());
                out.put_u8(u8::from(*transfer));
                out
            }
            Message::VoteResponse { pre, term, asked, granted } => {
                let mut out = numbers(7 + u8::from(*pre), endpoints, &[*term, *asked]);
                out.put_u8(u8::from(*granted));
                out
            }
            Message::TimeoutNow { term, last } => {
                let mut out = numbers(9, endpoints, &[*term]);
                put_optional_log_id(&mut out, last.as_ref());
                out
            }
        }
        .freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<(Endpoints, Message)> {
        let (kind, endpoints) = between(&mut bytes)?;
        let term = get_u64(&mut bytes, "term")?;
        let message = match kind {
            1 => {
                let (stamp, committed) = (get_u64(&mut bytes, "stamp")?, get_u64(&mut bytes, "committed")?);
                let previous = get_optional_log_id(&mut bytes)?;
                let mut entries = Vec::new();
                let mut next = previous.map_or(Some(0), |last| last.index.checked_add(1));
                while !bytes.is_empty() {
                    let length = get_u32(&mut bytes, "entry length")? as usize;
                    need(&bytes, length, "entry")?;
                    // `u64::MAX` is not a valid index, because no entry could follow it.
                    let index = next.filter(|index| *index < u64::MAX).ok_or_else(|| malformed("index"))?;
                    entries.push(LogEntry::decode(index, bytes.split_to(length))?);
                    next = Some(index + 1);
                }
                if next.is_none() {
                    return Err(malformed("previous log ID"));
                }
                Message::Append { term, stamp, committed, previous, entries }
            }
            2 => Message::Heartbeat {
                term,
                stamp: get_u64(&mut bytes, "stamp")?,
                committed: get_u64(&mut bytes, "committed")?,
            },
            3 => Message::AppendAccepted {
                term,
                stamp: get_u64(&mut bytes, "stamp")?,
                end: get_u64(&mut bytes, "end")?,
                received: get_u64(&mut bytes, "received")?,
            },
            4 => {
                let (at, end) = (get_u64(&mut bytes, "place")?, get_u64(&mut bytes, "end")?);
                Message::AppendRejected { term, at, end }
            }
            5 | 6 => {
                let last = get_optional_log_id(&mut bytes)?;
                Message::RequestVote {
                    pre: kind == 6,
                    term,
                    last,
                    transfer: get_flag(&mut bytes, "transfer flag")?,
                }
            }
            7 | 8 => {
                let asked = get_u64(&mut bytes, "requested term")?;
                Message::VoteResponse {
                    pre: kind == 8,
                    term,
                    asked,
                    granted: get_flag(&mut bytes, "response")?,
                }
            }
            9 => Message::TimeoutNow { term, last: get_optional_log_id(&mut bytes)? },
            _ => return Err(malformed("kind")),
        };
        at_end(&bytes)?;
        Ok((endpoints, message))
    }
}

fn put_numbers(out: &mut BytesMut, numbers: &[u64]) {
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

/// Starts encoding a message whose first fields are `numbers`.
fn numbers(kind: u8, endpoints: Endpoints, numbers: &[u64]) -> BytesMut {
    let mut out = begin_between(kind, endpoints, 64);
    put_numbers(&mut out, numbers);
    out
}

impl Presence {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = begin(u8::from(self.stays), 8);
        out.put_u64_le(self.replica_id);
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Presence> {
        version(&mut bytes)?;
        let stays = get_flag(&mut bytes, "response")?;
        let replica_id = get_u64(&mut bytes, "life")?;
        at_end(&bytes)?;
        Ok(Presence { replica_id, stays })
    }
}

/// The response to [`Request::MayEnd`]: the lineage of the committed entries if the leader agrees.
pub(crate) fn encode_may_end(committed: &Option<Lineage>) -> Bytes {
    let mut out = begin(u8::from(committed.is_some()), 512);
    if let Some(committed) = committed {
        out.put_slice(&encode_lineage(committed));
    }
    out.freeze()
}

pub(crate) fn decode_may_end(mut bytes: Bytes) -> io::Result<Option<Lineage>> {
    version(&mut bytes)?;
    match get_flag(&mut bytes, "response")? {
        true => decode_lineage(bytes).map(Some),
        false => at_end(&bytes).map(|()| None),
    }
}

impl RebuildResponse {
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            RebuildResponse::NotNow => begin(0, 0),
            RebuildResponse::Yes(lineage) => {
                let mut out = begin(1, 512);
                out.put_slice(&encode_lineage(lineage));
                out
            }
            RebuildResponse::Stopped => begin(2, 0),
        }
        .freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<RebuildResponse> {
        version(&mut bytes)?;
        match get_u8(&mut bytes, "response")? {
            0 => at_end(&bytes).map(|()| RebuildResponse::NotNow),
            1 => decode_lineage(bytes).map(RebuildResponse::Yes),
            2 => at_end(&bytes).map(|()| RebuildResponse::Stopped),
            _ => Err(malformed("response")),
        }
    }
}

impl Installing {
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Installing::Working { bytes, rows } => {
                let mut out = begin(0, 16);
                out.put_u64_le(*bytes);
                out.put_u64_le(*rows);
                out
            }
            Installing::Done => begin(1, 0),
            Installing::Failed { why } => {
                let mut out = begin(2, why.len());
                out.put_slice(why.as_bytes());
                out
            }
        }
        .freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Installing> {
        version(&mut bytes)?;
        match get_u8(&mut bytes, "response")? {
            0 => {
                let arrived = get_u64(&mut bytes, "bytes")?;
                let rows = get_u64(&mut bytes, "rows")?;
                at_end(&bytes)?;
                Ok(Installing::Working { bytes: arrived, rows })
            }
            1 => at_end(&bytes).map(|()| Installing::Done),
            2 => Ok(Installing::Failed { why: String::from_utf8_lossy(&bytes).into_owned() }),
            _ => Err(malformed("response")),
        }
    }
}

fn checksum(snapshot: u64, position: &[u8], next: &[u8], bytes: &[u8]) -> u64 {
    let mut hash = Xxh3::with_seed(snapshot);
    for part in [position, next] {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.update(bytes);
    hash.digest()
}

impl Piece {
    /// Encodes a snapshot chunk that begins at `position`.
    pub(crate) fn encode(&self, snapshot: u64, position: &[u8]) -> Bytes {
        let (last, next, bytes) = match self {
            Piece::Chunk { bytes, next } => (0, &next[..], &bytes[..]),
            Piece::End => (1, &[][..], &[][..]),
        };
        let mut out = begin(last, 12 + next.len() + bytes.len());
        out.put_u64_le(checksum(snapshot, position, next, bytes));
        put_len(&mut out, next);
        out.put_slice(next);
        out.put_slice(bytes);
        out.freeze()
    }

    /// Recomputes the checksum of an encoded chunk, for tests that modify its contents.
    pub(crate) fn put_checksum(piece: &mut [u8], snapshot: u64, position: &[u8]) {
        const AT: usize = 2;
        let Some((head, rest)) = piece.split_at_mut_checked(AT + 12) else { return };
        let length =
            head[AT + 8..].iter().rev().fold(0usize, |length, byte| length << 8 | usize::from(*byte));
        let (next, bytes) = rest.split_at(length.min(rest.len()));
        head[AT..AT + 8].copy_from_slice(&checksum(snapshot, position, next, bytes).to_le_bytes());
    }

    /// Decodes a snapshot chunk. Fails if the chunk is malformed, does not begin at `position`, or
    /// was corrupted in transit.
    pub(crate) fn decode(mut piece: Bytes, snapshot: u64, position: &[u8]) -> io::Result<Piece> {
        version(&mut piece)?;
        let last = get_flag(&mut piece, "last")?;
        let expected = get_u64(&mut piece, "checksum")?;
        let length = get_u32(&mut piece, "position")? as usize;
        need(&piece, length, "position")?;
        let next = piece.split_to(length);
        let found = checksum(snapshot, position, &next, &piece);
        if found != expected {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a snapshot chunk has checksum {found:016x}, expected {expected:016x}"),
            ));
        }
        Ok(if last { Piece::End } else { Piece::Chunk { bytes: piece, next } })
    }
}

#[cfg(test)]
mod tests;
