//! Fuzzes the gossip message decoders. Each must handle arbitrary bytes. An accepted message must
//! round-trip, and its encoding must be no longer than the input.

use bytes::Bytes;
use skein_gossip::wire::{DecodeError, Reader};
use skein_gossip::{broadcast, facts, health, membership, query};
use std::fmt::Debug;
use std::str::from_utf8;

/// Checks one decoder against one message.
fn message<M: Debug + PartialEq>(
    data: &[u8],
    decode: impl Fn(u8, Reader) -> Result<M, DecodeError>,
    encode: impl Fn(&M) -> Bytes,
) {
    let read = |bytes: &Bytes| Reader::new(bytes).and_then(|(tag, reader)| decode(tag, reader));
    stable(data, read, encode);
}

fn stable<M: Debug + PartialEq>(
    data: &[u8],
    read: impl Fn(&Bytes) -> Result<M, DecodeError>,
    write: impl Fn(&M) -> Bytes,
) -> Option<M> {
    stable_but(data, read, write, M::eq)
}

fn stable_but<M: Debug>(
    data: &[u8],
    read: impl Fn(&Bytes) -> Result<M, DecodeError>,
    write: impl Fn(&M) -> Bytes,
    same: impl Fn(&M, &M) -> bool,
) -> Option<M> {
    match read(&Bytes::copy_from_slice(data)) {
        Ok(value) => {
            let written = write(&value);
            assert!(written.len() <= data.len(), "{value:?} was made up: {written:?}");
            let again = read(&written);
            assert!(again.as_ref().is_ok_and(|again| same(again, &value)), "{value:?} became {again:?}");
            Some(value)
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            None
        }
    }
}

/// Membership messages: heartbeats, joins, random walks and shuffles.
pub fn gossip_membership(data: &[u8]) {
    use membership::MembershipMessage::{self, Link, Offer, Return};
    // Encoding may reorder contacts, because those that share the first contact's port are written
    // first.
    let sorted = |message: &MembershipMessage| {
        let mut message = message.clone();
        if let Link { known } | Offer { known } | Return { known } = &mut message {
            known.sort_unstable();
        }
        message
    };
    let read =
        |bytes: &Bytes| Reader::new(bytes).and_then(|(tag, reader)| MembershipMessage::decode(tag, reader));
    let same = |left: &MembershipMessage, right: &MembershipMessage| sorted(left) == sorted(right);
    stable_but(data, read, |message| message.encode().to_bytes(), same);
}

/// Broadcast payloads and the control messages of the broadcast tree.
pub fn gossip_broadcast(data: &[u8]) {
    message(data, broadcast::BroadcastMessage::decode, |message| message.encode().to_bytes());
}

/// The messages that compare node attributes and settings, and the broadcast encodings of both.
pub fn gossip_facts(data: &[u8]) {
    message(data, facts::FactsMessage::decode, facts::FactsMessage::encode);
    stable(data, facts::decode_items, |items| facts::encode_items(items));
}

/// Failure suspicions and their refutations.
pub fn gossip_health(data: &[u8]) {
    stable(data, health::decode_items, |items| health::encode_items(items));
}

/// Query responses travelling up the tree. A first byte of 0 selects a query, 1 selects query text,
/// and 2 selects a length-prefixed query followed by a partial result.
pub fn gossip_query(data: &[u8]) {
    message(data, query::QueryMessage::decode, query::QueryMessage::encode);
    let Some((kind, rest)) = data.split_first() else { return };
    match kind {
        0 => drop(stable(rest, query::Asked::decode, query::Asked::encode)),
        1 => {
            let Ok(text) = from_utf8(rest) else { return };
            match query::Aggregate::parse_question(text) {
                Ok((aggregate, filter)) => assert!(!format!("{aggregate:?} {filter:?}").is_empty()),
                Err(error) => assert!(!error.to_string().is_empty()),
            }
        }
        2 => {
            let Some((length, rest)) = rest.split_first() else { return };
            let (question, body) = rest.split_at(usize::from(*length).min(rest.len()));
            let Ok(asked) = query::Asked::decode(&Bytes::copy_from_slice(question)) else { return };
            let aggregate = &asked.question.aggregate;
            let read = |body: &Bytes| query::Partial::decode(body, aggregate);
            if let Some(partial) = stable(body, read, query::Partial::encode) {
                let mut merged = query::Partial::empty(aggregate);
                merged.merge(partial.clone(), aggregate);
                assert_eq!(merged.peers, partial.peers, "nothing is added to nobody's answer");
                assert_eq!(merged.lost, partial.lost);
            }
        }
        _ => {}
    }
}
