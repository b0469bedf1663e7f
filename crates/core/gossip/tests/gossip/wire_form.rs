//! Golden tests for the wire format of each message type. Peers running different releases
//! communicate during a rolling upgrade, so any change here requires a new `wire::VERSION` and a
//! version gate; see `docs/internals/upgrades.md`.

use crate::peers::peer;
use bytes::Bytes;
use skein_gossip::broadcast::{Channel, Mark, MessageId, Short, Span};
use skein_gossip::facts::{Item, List, Prefix, Range, Set, Version};
use skein_gossip::health::{Notice, RefutationNumber};
use skein_gossip::membership::WalkGoal;
use skein_gossip::query::{Aggregate, Asked, Partial, PeerSet, QueryId, Question, Tally, Value};
use skein_gossip::{broadcast, facts, health, membership, query, wire};
use skein_model::HostId;
use std::fmt::Write as _;
use std::time::Duration;

/// Formats one message per line: the name, followed by the bytes in hexadecimal.
fn written<T>(messages: impl IntoIterator<Item = (&'static str, T)>, encode: impl Fn(&T) -> Bytes) -> String {
    let mut text = String::new();
    for (name, message) in messages {
        write!(text, "{name} ").unwrap();
        encode(&message).iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
        text.push('\n');
    }
    text
}

/// The lines without their indentation.
fn lines(text: impl AsRef<str>) -> Vec<String> {
    text.as_ref().lines().map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect()
}

#[test]
fn the_membership_of_version_2() {
    use membership::MembershipMessage::*;
    assert_eq!(wire::VERSION, 2);
    let known = vec![peer(2).addr, peer(0x0302_0100).addr];
    let messages = [
        ("beat", Beat),
        ("probe", Probe),
        ("join", Join),
        ("spread", Spread { hops: 3, joiner: peer(7) }),
        ("walk", Walk { want: WalkGoal::Two, hops: 7, joiner: peer(7) }),
        ("walk", Walk { want: WalkGoal::One, hops: 7, joiner: peer(7) }),
        ("neighbour", Neighbour { want: WalkGoal::Two }),
        ("link", Link { known: known.clone() }),
        ("unlink", Unlink { instead: None }),
        ("unlink", Unlink { instead: Some(peer(7)) }),
        ("leave", Leave { instead: None }),
        ("leave", Leave { instead: Some(peer(7)) }),
        ("shuffle", Shuffle { hops: 5, count: 8, origin: peer(7).addr }),
        ("offer", Offer { known: known.clone() }),
        ("return", Return { known }),
    ];
    let form = "
        beat 00
        probe 01
        join 10
        spread 11030700000000000000040a0000071ce8
        walk 12070700000000000000040a0000071ce8
        walk 13070700000000000000040a0000071ce8
        neighbour 14
        link 1602001ce80a0000020a020100
        unlink 17
        unlink 180700000000000000040a0000071ce8
        leave 19
        leave 1a0700000000000000040a0000071ce8
        shuffle 1b0508040a0000071ce8
        offer 1c02001ce80a0000020a020100
        return 1d02001ce80a0000020a020100
    ";
    assert_eq!(lines(written(messages, |it| it.encode().to_bytes())), lines(form));
}

#[test]
fn broadcasts_of_version_2() {
    use broadcast::BroadcastMessage::*;
    assert_eq!(wire::VERSION, 2);
    let id =
        MessageId { origin: HostId(0x0102_0304_0506_0708), incarnation: 300, seq: 5, ..MessageId::default() };
    let short = Short { mark: Mark([1, 2, 3, 4, 5, 6]), ..id.short() };
    let gossip = |channel| broadcast::Gossip::new(id, channel, b"hi");
    let messages = [
        ("app", Gossip(gossip(Channel::App))),
        ("facts", Gossip(gossip(Channel::Facts))),
        ("query", Gossip(gossip(Channel::Query))),
        ("health", Gossip(gossip(Channel::Health))),
        ("supply", Supply(gossip(Channel::App))),
        ("have", Have(vec![broadcast::Have { short, held: 20 }])),
        ("scout", Scout(vec![short])),
        ("graft", Graft(vec![short])),
        ("pull", Pull(vec![short])),
        ("prune", Prune(short)),
        ("adopt", Adopt(short.tag)),
        ("release", Release(short.tag)),
        ("recent", Recent(vec![Span { first: short, more: vec![short.mark; 2] }])),
    ];
    let form = "
        app 2000000807060504030201ac0205e48066a0f3e46869
        facts 2001000807060504030201ac02057b9f7ccd0a3a6869
        query 2002000807060504030201ac02054ff3b999e72c6869
        health 2003000807060504030201ac0205c6765abdbb106869
        supply 2100000807060504030201ac0205e48066a0f3e46869
        have 22267796d50501020304050614
        scout 23267796d505010203040506
        graft 24267796d505010203040506
        pull 25267796d505010203040506
        prune 26267796d505010203040506
        adopt 27267796d5
        release 28267796d5
        recent 29267796d50501020304050602010203040506010203040506
    ";
    assert_eq!(lines(written(messages, |it| it.encode().to_bytes())), lines(form));
}

#[test]
fn facts_and_settings_of_version_2() {
    use facts::FactsMessage::*;
    assert_eq!(wire::VERSION, 2);
    let (host, version) = (HostId(7), Version { incarnation: 2, counter: 300 });
    // One node attribute, `a` = `1`, written by change 300.
    let body = Bytes::from_static(b"\x01a\xac\x02\x021");
    let prefix = Prefix { bits: 0xAB << 56, depth: 2 };
    let mut subranges = [None; 16];
    subranges[3] = Some(0x0001_0203);
    let items = vec![
        Item::Whole { host, addr: peer(7).addr, version, floor: 1, body: body.clone() },
        Item::Changes { host, version, base: 299, floor: 1, changes: body },
        Item::Gone { host, version },
        Item::Setting { key: "b".into(), version: 4, value: Some("2".into()) },
        Item::Setting { key: "b".into(), version: 5, value: None },
    ];
    let messages = [
        ("digest", Digest { records: 1, settings: 2 }),
        ("same", Same),
        ("ranges", Ranges { set: Set::Records, salt: 9, ranges: vec![Range { prefix, subranges }] }),
        (
            "listing",
            Listing {
                set: Set::Settings,
                salt: 9,
                lists: vec![List { prefix, elements: vec![(0xABCD << 48, 5)] }],
            },
        ),
        ("have", Have { set: Set::Records, differ: true, elements: vec![(1, version)] }),
        ("items", Items { more: true, items }),
        ("probe", Probe),
        ("answer", Answer),
    ];
    let form = "
        digest 3001000000000000000200000000000000
        same 31
        ranges 3200090002ab0800030201
        listing 3301090002ab01cd000000000000050000
        have 3402000000000000000102ac02
        items 3501000700000000000000040a0000071ce802ac0201060161ac02023101070000000000000002ab020101060161ac02023102070000000000000002ac020301620402320301620500
        probe 36
        answer 37
    ";
    assert_eq!(lines(written(messages, facts::FactsMessage::encode)), lines(form));
}

#[test]
fn health_and_queries_of_version_2() {
    assert_eq!(wire::VERSION, 2);
    let number = RefutationNumber { incarnation: 2, counter: 1 };
    let notice =
        |notice| health::HealthItem { host: HostId(7), notice, number, age: Duration::from_millis(300) };
    let notices = [("notices", [Notice::Accused, Notice::Withdrawn, Notice::Refuted].map(notice))];
    let (aggregate, filter) = Aggregate::parse_question("sum disk.free where zone = north").unwrap();
    let tally = Tally::of(&aggregate, HostId(7), Some(Value::int(5)));
    let partial = Partial { peers: PeerSet::of(HostId(7)), lost: PeerSet::of(HostId(8)), tally }.encode();
    let question = Question { filter, aggregate, within: Duration::from_secs(2) };
    let asked = [("question", Asked { asker: peer(7), depth: 20, question })];
    let id = QueryId { origin: HostId(7), incarnation: 2, seq: 3, mark: Mark([1, 2, 3, 4, 5, 6]) };
    let answers = [
        ("partial", query::QueryMessage::Partial { id, body: partial.clone() }),
        ("stray", query::QueryMessage::Stray { id, body: partial }),
        ("elsewhere", query::QueryMessage::Elsewhere { id }),
    ];
    let text = written(notices, |it| health::encode_items(it))
        + &written(asked, Asked::encode)
        + &written(answers, query::QueryMessage::encode);
    let form = "
        notices 0103000700000000000000020103010700000000000000020103020700000000000000020103
        question 010700000000000000040a0000071ce814d00f03047a6f6e65056e6f72746802096469736b2e66726565
        partial 400700000000000000020301020304050601010701080101000a0000
        stray 410700000000000000020301020304050601010701080101000a0000
        elsewhere 4207000000000000000203010203040506
    ";
    assert_eq!(lines(text), lines(form));
}
