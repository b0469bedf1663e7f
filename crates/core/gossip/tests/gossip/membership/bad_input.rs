//! Forged, excessive, repeated and unexpected messages.

use crate::membership::one::{ACTIVE, One, known};
use crate::peers::peer;
use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt, SeedableRng};
use skein_gossip::broadcast::{self, Channel, Gossip, MessageId};
use skein_gossip::facts;
use skein_gossip::membership::{self, MembershipMessage, WalkGoal};
use skein_gossip::wire::MESSAGE_BYTES_MAX;
use skein_gossip::{Addr, Input, Peer, Refused};
use skein_model::HostId;
use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

#[test]
fn bytes_that_are_no_message_change_nothing() {
    let mut one = One::settled();
    let before = one.views();
    let oversized = Bytes::from(vec![0x16; MESSAGE_BYTES_MAX + 1]);
    for bytes in [&[][..], &[0x12], &[0x0F], &[0x10, 0], &[0x16, 200, 0], &[0xFF, 1, 2], &oversized] {
        for from in [2, 99] {
            let bytes = Bytes::copy_from_slice(bytes);
            let refused = one.handle(Input::Received { from: peer(from), bytes: bytes.into() });
            assert!(refused.0.is_err() && refused.1.len() <= 1, "{refused:?}");
        }
    }
    assert_eq!(one.views(), before);
    let counters = one.node.membership().counters();
    assert_eq!(counters.malformed + counters.strangers, 14);
}

#[test]
fn strangers_cannot_send_walks_and_are_told_that_they_are_none() {
    let mut one = One::settled();
    let before = one.views();
    for message in [
        MembershipMessage::Walk { want: WalkGoal::Two, hops: 3, joiner: peer(50) },
        MembershipMessage::Spread { hops: 3, joiner: peer(50) },
        MembershipMessage::Shuffle { hops: 3, count: 60, origin: peer(50).addr },
        MembershipMessage::Beat,
        MembershipMessage::Probe,
    ] {
        let (result, sent) = one.hears(99, &message);
        assert_eq!(result, Err(Refused::UnknownSender(peer(99))), "{message:?}");
        assert_eq!(sent, [(peer(99).addr, MembershipMessage::Unlink { instead: None })]);
    }
    assert_eq!(one.views(), before);
    assert_eq!(one.node.membership().counters().strangers, 5);
}

#[test]
fn strangers_can_neither_broadcast_nor_compare_facts() {
    let mut one = One::settled();
    let before = one.views();
    let id = MessageId { origin: HostId(99), incarnation: 1, seq: 1, ..MessageId::default() };
    for message in [
        broadcast::BroadcastMessage::Gossip(Gossip::new(id, Channel::App, b"hi")).encode(),
        broadcast::BroadcastMessage::Adopt(id.tag()).encode(),
        facts::FactsMessage::Digest { records: 1, settings: 1 }.encode().into(),
    ] {
        let (result, sent) = one.handle(Input::Received { from: peer(99), bytes: message });
        assert_eq!(result, Err(Refused::UnknownSender(peer(99))));
        assert_eq!(sent, [(peer(99).addr, MembershipMessage::Unlink { instead: None })]);
    }
    assert_eq!((one.views(), one.node.broadcast().trees(), one.node.facts().hosts_len()), (before, 0, 0));
    assert_eq!(one.node.membership().counters().strangers, 3);
}

#[test]
fn a_peer_that_gives_our_own_name_is_refused() {
    let mut one = One::settled();
    let before = one.views();
    for from in [Peer { id: HostId(1), ..peer(8) }, Peer { addr: peer(1).addr, ..peer(8) }] {
        let refused = one.handle(Input::Received { from, bytes: MembershipMessage::Join.encode() });
        assert!(matches!(refused.0, Err(Refused::Implausible(_))) && refused.1.is_empty());
    }
    // The attacker cannot make the peer its own neighbour either.
    one.hears(2, &MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner: peer(1) }).0.unwrap();
    assert_eq!(one.views(), before);
    assert_eq!(one.node.membership().counters().implausible, 2);
}

#[test]
fn links_nobody_asked_for_do_not_drive_out_the_neighbours() {
    let mut one = One::settled();
    one.wait(Duration::from_secs(10), |_| true);
    for number in 100..1100 {
        let _ = one.hears(number, &MembershipMessage::Link { known: Vec::new() });
    }
    let honest = one.neighbours().into_iter().filter(|number| *number < 7).count();
    assert_eq!((honest, one.neighbours().len()), (ACTIVE, ACTIVE + 1));
    assert_eq!(one.node.membership().counters().strangers, 999);
}

#[test]
fn contacts_nobody_asked_for_are_not_taken_in() {
    let mut one = One::settled();
    let before = one.views();
    for message in [
        MembershipMessage::Offer { known: known(5000, 64) },
        MembershipMessage::Return { known: known(6000, 64) },
    ] {
        for from in [2, 99] {
            assert_eq!(one.hears(from, &message).0, Err(Refused::Stale));
        }
    }
    assert_eq!(one.views(), before);
    assert_eq!(one.node.membership().counters().stale, 4);
}

#[test]
fn a_liar_about_views_fills_no_more_than_an_exchange() {
    let mut one = One::settled();
    for number in 0..80 {
        one.hears(2, &MembershipMessage::Link { known: known(10_000 + number * 10, 10) }).0.unwrap();
    }
    let honest = one.contacts();
    assert_eq!(honest.len(), 600);
    let bytes = one.node.membership().state_bytes();
    // The attacker repeatedly waits for the peer's shuffle and responds with false contacts.
    one.wait(Duration::from_secs(120), |_| true);
    let lies: BTreeSet<Addr> = known(1_000_000, 640).into_iter().collect();
    let offer = |from, count| MembershipMessage::Offer { known: known(from, count) };
    assert_matches!(
        one.hears(99, &offer(1_000_000, 64)).0,
        Err(Refused::Implausible(_)),
        "more addresses than were requested"
    );
    let asked = usize::from(membership::MembershipConfig::default().shuffle_count);
    let taken = (0..10).filter(|at| one.hears(99, &offer(1_000_000 + at * 64, asked)).0.is_ok());
    assert_eq!(taken.count(), 1, "one response per shuffle");
    let believed = one.contacts().intersection(&lies).count();
    assert!(believed <= asked && one.contacts().len() == 600, "{believed} lies");
    // Allow some growth, because addresses in a different network need a few more bits each.
    assert!(one.node.membership().state_bytes() <= bytes + 600);
}

#[test]
fn a_repeated_goodbye_is_stale() {
    let mut one = One::settled();
    let goodbye = MembershipMessage::Unlink { instead: Some(peer(80)) };
    one.hears(2, &goodbye).0.unwrap();
    let before = one.views();
    assert_eq!(one.hears(2, &goodbye).0, Err(Refused::Stale));
    assert_eq!(one.hears(99, &MembershipMessage::Leave { instead: None }).0, Err(Refused::Stale));
    assert_eq!(one.views(), before);
}

#[test]
fn what_was_on_its_way_when_the_link_was_dropped_is_no_strangers_word() {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Unlink { instead: Some(peer(80)) }).0.unwrap();
    let walk = MembershipMessage::Walk { want: WalkGoal::Two, hops: 3, joiner: peer(50) };
    let (result, sent) = one.hears(2, &walk);
    assert_eq!(result, Ok(()));
    assert_matches!(&sent[..], [(_, MembershipMessage::Walk { hops: 2, .. })], "it goes on: {sent:?}");
    one.wait(Duration::from_secs(5), |_| true);
    assert!(one.hears(2, &walk).0.is_err(), "but not for long");
}

#[test]
fn a_flood_is_cut_off_and_costs_no_memory() {
    let mut one = One::settled();
    let flood = membership::MembershipConfig::default().flood;
    let walk = MembershipMessage::Walk { want: WalkGoal::Two, hops: 9, joiner: peer(50) }.encode();
    let mut sent = 0;
    let mut refused = 0;
    for _ in 0..flood * 2 {
        let (result, out) = one.handle(Input::Received { from: peer(2), bytes: walk.clone() });
        sent += out.len();
        refused += u32::from(result == Err(Refused::Flood));
    }
    assert!(sent as u32 <= flood && refused >= flood, "{sent} sent, {refused} refused");
    assert!(one.node.membership().state_bytes() < 4096);
    one.now = one.now + Duration::from_secs(1);
    assert_eq!(
        one.handle(Input::Received { from: peer(2), bytes: walk }).0,
        Ok(()),
        "a new second, a new share"
    );
}

#[test]
fn joins_from_ten_thousand_names_leave_the_state_as_large_as_it_was() {
    let mut one = One::settled();
    let mut most = 0;
    for number in 100..10_100 {
        one.hears(number, &MembershipMessage::Join).0.unwrap();
        most = most.max(one.node.membership().state_bytes());
    }
    assert_eq!(one.neighbours(), [2, 3, 4, 5, 6], "a full peer sends newcomers on");
    assert!(most <= 2_570, "{most} bytes");
}

/// A random message of any kind, about known and unknown peers.
fn any_message(rng: &mut impl Rng) -> MembershipMessage {
    let joiner = peer(rng.random_range(1..60));
    let want = if rng.random() { WalkGoal::Two } else { WalkGoal::One };
    let (hops, addrs) = (rng.random_range(0..9), known(rng.random_range(1..900), rng.random_range(0..9)));
    match rng.random_range(0..12) {
        0 => MembershipMessage::Beat,
        1 => MembershipMessage::Probe,
        2 => MembershipMessage::Join,
        3 => MembershipMessage::Spread { hops, joiner },
        4 => MembershipMessage::Walk { want, hops, joiner },
        5 => MembershipMessage::Neighbour { want },
        6 => MembershipMessage::Link { known: addrs },
        7 => MembershipMessage::Unlink { instead: rng.random::<bool>().then_some(joiner) },
        8 => MembershipMessage::Leave { instead: rng.random::<bool>().then_some(joiner) },
        9 => MembershipMessage::Shuffle { hops, count: 8, origin: joiner.addr },
        10 => MembershipMessage::Offer { known: addrs },
        _ => MembershipMessage::Return { known: addrs },
    }
}

#[test]
fn whatever_is_said_again_or_in_another_order_is_taken_or_refused_whole_and_counted() {
    let mut refusals = 0;
    for seed in 0..20 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut one = One::settled();
        let mut said: Vec<(u32, MembershipMessage)> = Vec::new();
        for _ in 0..500 {
            // Half of the messages are replays of older messages from the same peer.
            let (from, message) = match said.len() {
                0 => (2, MembershipMessage::Beat),
                len if rng.random() => said[rng.random_range(0..len)].clone(),
                _ => (rng.random_range(2..12), any_message(&mut rng)),
            };
            let (before, counted) = (one.views(), refused(&one));
            let (result, _) = one.hears(from, &message);
            if let Err(why) = result {
                assert_eq!(one.views(), before, "seed {seed}: {message:?} of {from}: {why}");
                assert_eq!(refused(&one), counted + 1, "seed {seed}: {message:?} of {from}: {why}");
                refusals += 1;
            }
            assert!(one.neighbours().len() <= ACTIVE + 1 && !one.neighbours().contains(&1));
            one.now = one.now + Duration::from_millis(rng.random_range(0..40));
            said.push((from, message));
        }
        assert!(one.node.membership().state_bytes() < 4_096);
    }
    assert!(refusals > 1_000, "{refusals}");
}

/// The number of messages rejected so far, for any reason.
fn refused(one: &One) -> u32 {
    let counters = one.node.membership().counters();
    counters.malformed + counters.strangers + counters.implausible + counters.stale + counters.floods
}
