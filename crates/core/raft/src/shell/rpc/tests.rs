use super::*;
use crate::membership::{Membership, StoredMembership};
use crate::peers::ReplicaAddr;
use crate::types::{LeaderId, LogId, Payload};
use proptest::prelude::*;
use skein_model::{HostId, StoreId};
use skein_testkit::golden;
use std::fmt::Debug;

const ENDPOINTS: Endpoints = Endpoints { from: 11, to: 12 };

fn log_ids() -> impl Strategy<Value = LogId> {
    (any::<u64>(), any::<u64>(), 0..1000u64)
        .prop_map(|(term, node, index)| LogId { leader: LeaderId { term, node }, index })
}

fn replica(number: u64) -> ReplicaAddr {
    ReplicaAddr { host: HostId(number), store: StoreId(number / 2) }
}

fn payloads() -> impl Strategy<Value = Payload> {
    let nodes = proptest::collection::btree_map(any::<u64>(), any::<u64>().prop_map(replica), 1..4);
    prop_oneof![
        Just(Payload::Blank),
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(|bytes| Payload::Command(bytes.into())),
        nodes.prop_map(|nodes| Payload::Membership(Membership::of(nodes))),
    ]
}

/// Checks that a message round-trips, and that it is rejected if it has trailing bytes or is
/// truncated at a position where `is_cut` returns true.
fn same<T: Debug + PartialEq>(
    message: &T,
    encode: impl Fn(&T, Endpoints) -> Bytes,
    decode: impl Fn(Bytes) -> io::Result<(Endpoints, T)>,
    is_cut: impl Fn(usize) -> bool,
) {
    let bytes = encode(message, ENDPOINTS);
    let (endpoints, back) = decode(bytes.clone()).unwrap();
    assert_eq!((endpoints, &back), (ENDPOINTS, message));
    for end in (0..bytes.len()).filter(|end| is_cut(*end)) {
        assert!(decode(bytes.slice(..end)).is_err(), "{message:?} cut at {end}");
    }
    let longer = Bytes::from([&bytes[..], &[0]].concat());
    assert!(decode(longer).is_err(), "{message:?}");
}

fn same_message(message: Message) {
    same(&message, Message::encode, Message::decode, |_| true);
}

proptest! {
    #[test]
    fn entries_travel(
        previous in proptest::option::of(log_ids()),
        (term, stamp, committed) in any::<(u64, u64, u64)>(),
        payloads in proptest::collection::vec(payloads(), 0..4),
    ) {
        let first = previous.map_or(0, |id| id.index + 1);
        let leader = LeaderId { term: 3, node: 4 };
        let entries: Vec<LogEntry> =
            (first..).zip(payloads).map(|(index, payload)| LogEntry::new(LogId { leader, index }, payload)).collect();
        // Truncating at an entry boundary yields a valid message with fewer entries.
        let mut whole = vec![18 + 24 + if previous.is_some() { 25 } else { 1 }];
        for entry in &entries {
            whole.push(whole[whole.len() - 1] + 4 + entry.bytes().len());
        }
        let message = Message::Append { term, stamp, committed, previous, entries };
        same(&message, Message::encode, Message::decode, |end| !whole.contains(&end));
    }

    #[test]
    fn what_is_told_travels(
        (term, stamp, end, received) in any::<(u64, u64, u64, u64)>(),
        last in proptest::option::of(log_ids()),
        (pre, yes) in any::<(bool, bool)>(),
    ) {
        same_message(Message::Heartbeat { term, stamp, committed: end });
        same_message(Message::AppendAccepted { term, stamp, end, received });
        same_message(Message::AppendRejected { term, at: end, end: received });
        same_message(Message::RequestVote { pre, term, last, transfer: yes });
        same_message(Message::VoteResponse { pre, term, asked: end, granted: yes });
        same_message(Message::TimeoutNow { term, last });
    }

    #[test]
    fn what_is_asked_travels(
        last in log_ids(),
        (term, snapshot, bytes) in any::<(u64, u64, u64)>(),
        position in proptest::collection::vec(any::<u8>(), 0..20),
    ) {
        let membership = Membership::of([(bytes, replica(1))].into());
        let membership = StoredMembership { at: Some(last), membership };
        let place = Place { origin: Origin::Received, last: Some(last), membership };
        let install = Install { term, place, lineage: Lineage::of_terms(&[(1, 5), (3, 2)]), snapshot, bytes };
        for request in [Request::Install(install), Request::Who, Request::MayEnd, Request::MayRebuild] {
            same(&request, Request::encode, Request::decode, |_| true);
        }
        // The position extends to the end of the message.
        let fetch = Request::Fetch(Fetch { snapshot, position: position.into() });
        prop_assert_eq!(Request::decode(fetch.encode(ENDPOINTS)).unwrap(), (ENDPOINTS, fetch));
    }

    #[test]
    fn responses_round_trip(yes: bool, bytes: u64) {
        let lineage = Lineage::of_terms(&[(1, 5), (3, 2)]);
        for response in [RebuildResponse::NotNow, RebuildResponse::Yes(lineage), RebuildResponse::Stopped] {
            prop_assert_eq!(RebuildResponse::decode(response.encode()).unwrap(), response);
        }
        let presence = Presence { replica_id: bytes, stays: yes };
        prop_assert_eq!(Presence::decode(presence.encode()).unwrap(), presence);
        let committed = yes.then(|| Lineage::of_terms(&[(1, 10), (4, 2)]));
        prop_assert_eq!(decode_may_end(encode_may_end(&committed)).unwrap(), committed);
        for state in [
            Installing::Working { bytes, rows: bytes / 3 },
            Installing::Done,
            Installing::Failed { why: "no room".into() },
        ] {
            prop_assert_eq!(Installing::decode(state.encode()).unwrap(), state);
        }
    }

    #[test]
    fn any_bytes_are_a_message_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..120), kind in 0u8..40) {
        for bytes in [bytes.clone(), [&[VERSION, kind], &bytes[..]].concat()] {
            let bytes = Bytes::from(bytes);
            let _ = (Request::decode(bytes.clone()), Message::decode(bytes.clone()));
            let _ = (Presence::decode(bytes.clone()), decode_may_end(bytes.clone()));
            let _ = (Installing::decode(bytes.clone()), Piece::decode(bytes, 7, b"at"));
        }
    }

    #[test]
    fn a_piece_that_was_damaged_or_is_another_one_is_refused(
        bytes in proptest::collection::vec(any::<u8>(), 0..60),
        next in proptest::collection::vec(any::<u8>(), 0..9),
        flip: prop::sample::Index,
        bit in 0u8..8,
    ) {
        let piece = Piece::Chunk { bytes: bytes.into(), next: next.into() };
        let sent = piece.encode(7, b"here");
        prop_assert_eq!(Piece::decode(sent.clone(), 7, b"here").unwrap(), piece);
        prop_assert!(Piece::decode(sent.clone(), 7, b"there").is_err());
        prop_assert!(Piece::decode(sent.clone(), 8, b"here").is_err());
        let mut damaged = sent.to_vec();
        // Leave the two bytes before the checksum intact, because they determine how the rest is
        // decoded.
        let at = 2 + flip.index(damaged.len() - 2);
        damaged[at] ^= 1 << bit;
        prop_assert!(Piece::decode(damaged.into(), 7, b"here").is_err());
    }
}

#[test]
fn entries_beyond_the_last_index_are_refused() {
    let message = |index| {
        let previous = Some(LogId { leader: LeaderId { term: 1, node: 1 }, index });
        let entry = LogEntry::new(LogId { leader: LeaderId { term: 1, node: 1 }, index: 0 }, Payload::Blank);
        Message::Append { term: 1, stamp: 1, committed: 0, previous, entries: vec![entry] }.encode(ENDPOINTS)
    };
    assert!(Message::decode(message(u64::MAX - 2)).is_ok());
    assert!(Message::decode(message(u64::MAX - 1)).is_err());
    assert!(Message::decode(message(u64::MAX)).is_err());
}

#[test]
fn golden_messages() {
    let id = |index| LogId { leader: LeaderId { term: 3, node: 4 }, index };
    let (term, stamp, end, last) = (5, 6, 7, Some(id(8)));
    let membership = Membership::of([(20, replica(42))].into());
    let payloads =
        [Payload::Blank, Payload::Command("command".into()), Payload::Membership(membership.clone())];
    let entries = (9..).zip(payloads).map(|(index, it)| LogEntry::new(id(index), it)).collect();
    let messages = [
        Message::Append { term, stamp, committed: end, previous: last, entries },
        Message::Heartbeat { term, stamp, committed: end },
        Message::AppendAccepted { term, stamp, end, received: 9 },
        Message::AppendRejected { term, at: 9, end },
        Message::RequestVote { pre: true, term, last, transfer: false },
        Message::VoteResponse { pre: false, term, asked: 9, granted: true },
        Message::TimeoutNow { term, last: None },
    ];
    golden::check_values("raft_messages", VERSION, &messages, |it| it.encode(ENDPOINTS));

    let lineage = || Lineage::of_terms(&[(1, 5), (3, 2)]);
    let place = Place {
        origin: Origin::Received,
        last,
        membership: StoredMembership { at: Some(id(2)), membership },
    };
    let install = Request::Install(Install { term, place, lineage: lineage(), snapshot: 13, bytes: 14 });
    let fetch = Request::Fetch(Fetch { snapshot: 13, position: "here".into() });
    let requests = [install, fetch, Request::Who, Request::MayEnd, Request::MayRebuild];
    golden::check_values("raft_requests", VERSION, &requests, |it| it.encode(ENDPOINTS));

    let responses = [
        RebuildResponse::NotNow.encode(),
        RebuildResponse::Yes(lineage()).encode(),
        RebuildResponse::Stopped.encode(),
        Presence { replica_id: 1, stays: true }.encode(),
        encode_may_end(&Some(lineage())),
        Installing::Working { bytes: 1, rows: 2 }.encode(),
        Installing::Done.encode(),
        Installing::Failed { why: "no room".into() }.encode(),
        Piece::Chunk { bytes: "rows".into(), next: "next".into() }.encode(13, b"here"),
    ];
    golden::check_values("raft_responses", VERSION, &responses, Bytes::clone);
}
