//! Single-peer membership tests with scripted inputs, covering normal operation and peer failures.

mod bad_input;
mod one;

use crate::peers::peer;
use one::{ACTIVE, One, known};
use skein_gossip::membership::{self, ADDRS_MAX, MembershipMessage, WalkGoal};
use skein_gossip::{Addr, Effect, GossipNode, Input, Outbox, Peer, Time, Unreachable};
use skein_model::HostId;
use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn the_first_who_join_become_neighbours_and_are_introduced_to_each_other() {
    let (mut one, _) = One::knowing([]);
    let (_, sent) = one.hears(2, &MembershipMessage::Join);
    assert_matches!(&sent[..], [(to, MembershipMessage::Link { .. })] if *to == peer(2).addr);
    let (_, sent) = one.hears(3, &MembershipMessage::Join);
    assert!(sent.iter().any(|(to, it)| *to == peer(3).addr && matches!(it, MembershipMessage::Link { .. })));
    let searches = sent.iter().filter(|(to, it)| {
        *to == peer(2).addr && matches!(it, MembershipMessage::Spread { joiner, .. } if *joiner == peer(3))
    });
    assert_eq!(searches.count(), 1, "the search for more links starts at the other neighbour: {sent:?}");
}

#[test]
fn a_walk_for_two_links_ends_in_the_middle_of_a_link() {
    let mut one = One::settled();
    let walk = MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner: peer(99) };
    let (result, sent) = one.hears(2, &walk);
    assert_eq!(result, Ok(()));
    assert!(one.neighbours().contains(&99));
    assert_eq!(one.neighbours().len(), ACTIVE, "as many as before");
    let gone = (2..7).find(|number| !one.neighbours().contains(number)).unwrap();
    assert!(
        sent.contains(&(peer(gone).addr, MembershipMessage::Unlink { instead: Some(peer(99)) })),
        "{sent:?}"
    );
}

#[test]
fn whoever_is_dropped_for_somebody_links_up_with_them() {
    let mut one = One::settled();
    let (result, sent) = one.hears(4, &MembershipMessage::Unlink { instead: Some(peer(99)) });
    assert_eq!(result, Ok(()));
    assert!(one.neighbours().contains(&99) && !one.neighbours().contains(&4));
    assert!(sent.iter().any(|(to, it)| *to == peer(99).addr && matches!(it, MembershipMessage::Link { .. })));
    assert!(one.node.membership().passive().any(|addr| addr == peer(4).addr), "it lives, and is remembered");
}

#[test]
fn two_links_too_many_are_undone_by_an_introduction() {
    let mut one = One::settled();
    one.wait(Duration::from_secs(3), |_| true);
    one.hears(50, &MembershipMessage::Link { known: Vec::new() }).0.unwrap();
    assert_eq!(one.neighbours().len(), ACTIVE + 1, "one too many is borne");
    // A peer requests a link from a node that has one too many, and takes over one end of the
    // surplus link.
    let (_, sent) = one.hears(51, &MembershipMessage::Neighbour { want: WalkGoal::One });
    assert_eq!(one.neighbours().len(), ACTIVE);
    assert!(sent.iter().any(|(_, it)| *it == MembershipMessage::Unlink { instead: Some(peer(51)) }));
    one.hears(52, &MembershipMessage::Link { known: Vec::new() }).0.unwrap();
    let before: BTreeSet<u32> = one.neighbours().into_iter().collect();
    // The peer accepts a request for a seventh link, then introduces two older neighbours to each
    // other.
    one.hears(53, &MembershipMessage::Neighbour { want: WalkGoal::Two }).0.unwrap();
    let after: BTreeSet<u32> = one.neighbours().into_iter().collect();
    assert!(after.contains(&53) && after.len() <= ACTIVE + 1, "{before:?} became {after:?}");
}

#[test]
fn a_silent_neighbour_is_asked_and_then_given_up() {
    let mut one = One::settled();
    let begin = one.now;
    let sent = one.wait(Duration::from_secs(4), |number| number != 4);
    assert!(!one.neighbours().contains(&4));
    let asked: Vec<Time> = sent
        .iter()
        .filter(|(_, to, it)| *to == peer(4).addr && *it == MembershipMessage::Probe)
        .map(|(at, ..)| *at)
        .collect();
    assert_eq!(asked, [begin + membership::MembershipConfig::default().probe], "asked once");
    assert_eq!(one.node.membership().counters().silent, 1);
    assert!(
        one.neighbours().iter().filter(|number| **number < 7).count() == ACTIVE - 1,
        "the other neighbours remain"
    );
}

#[test]
fn a_neighbour_that_became_half_a_second_slower_is_not_given_up() {
    let mut one = One::settled();
    // Peer 4 sends a heartbeat every second. After the second heartbeat, each one arrives half a
    // second late.
    for at in [0_u64, 1000, 2500, 3500, 4500, 5500] {
        let until = Time(1_000_000) + Duration::from_millis(at);
        let wait = until.since(one.now);
        one.wait(wait, |number| number != 4);
        assert!(one.neighbours().contains(&4), "at {at} ms");
        one.hears(4, &MembershipMessage::Beat).0.unwrap();
    }
}

#[test]
fn every_silent_link_carries_a_heartbeat_a_second() {
    let mut one = One::settled();
    let sent = one.wait(Duration::from_secs(10), |_| true);
    for number in 2..7 {
        let beats = sent
            .iter()
            .filter(|(_, to, it)| *to == peer(number).addr && *it == MembershipMessage::Beat)
            .count();
        assert!((9..=12).contains(&beats), "{beats} heartbeats to {number} in ten seconds");
    }
}

#[test]
fn refused_dials_never_end_the_search() {
    let (mut one, mut sent) = One::knowing(100..160);
    let mut tried = BTreeSet::new();
    // All dials are refused at once.
    for _ in 0..2_000 {
        for (to, message) in std::mem::take(&mut sent) {
            if matches!(message, MembershipMessage::Join | MembershipMessage::Neighbour { .. }) {
                tried.insert(to);
                let (_, more) = one.handle(Input::Unreachable { addr: to, why: Unreachable::Refused });
                sent.extend(more);
            }
        }
        if sent.is_empty() {
            one.now = one.node.next_deadline().expect("a peer alone always has something to do");
            sent = one.handle(Input::Deadline).1;
        }
    }
    assert_eq!(tried.len(), 60, "every address was tried");
    // Minutes later a peer comes back.
    let begin = one.now;
    let mut found = false;
    while !found {
        assert!(one.now.since(begin) < Duration::from_secs(60), "tried again within a minute");
        one.now = one.node.next_deadline().expect("still trying");
        let mut sent = one.handle(Input::Deadline).1;
        while let Some((addr, message)) = sent.pop() {
            found |= addr == peer(133).addr && message == MembershipMessage::Join;
            sent.extend(one.handle(Input::Unreachable { addr, why: Unreachable::Refused }).1);
        }
    }
}

#[test]
fn waits_grow_while_nobody_answers() {
    let (mut one, _) = One::knowing(100..103);
    let mut joins = Vec::new();
    let begin = one.now;
    while one.now.since(begin) < Duration::from_secs(600) {
        one.now = one.node.next_deadline().expect("still trying").max(one.now);
        let (_, sent) = one.handle(Input::Deadline);
        joins.extend(sent.iter().filter(|(_, it)| *it == MembershipMessage::Join).map(|_| one.now));
    }
    let within = |from: u64, to: u64| {
        let range = begin + Duration::from_secs(from)..begin + Duration::from_secs(to);
        joins.iter().filter(|at| range.contains(at)).count()
    };
    assert!(within(0, 60) > within(540, 600), "fewer as time goes by");
    assert!((2..=12).contains(&within(540, 600)), "but never none: {}", within(540, 600));
}

#[test]
fn all_neighbours_dead_at_once_makes_many_dials_at_once() {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Link { known: known(1000, ADDRS_MAX) }).0.unwrap();
    let mut sent = Vec::new();
    for number in 2..7 {
        let addr = peer(number).addr;
        sent.extend(one.handle(Input::Unreachable { addr, why: Unreachable::Lost }).1);
    }
    let dials: BTreeSet<Addr> = sent
        .iter()
        .filter(|(_, it)| matches!(it, MembershipMessage::Neighbour { .. }))
        .map(|(to, _)| *to)
        .collect();
    assert!((12..=32).contains(&dials.len()), "{} dials", dials.len());
    // A single peer failure does not trigger any dials.
    let mut one = One::settled();
    let (_, sent) = one.handle(Input::Unreachable { addr: peer(2).addr, why: Unreachable::Lost });
    assert!(sent.is_empty(), "{sent:?}");
}

/// Makes the neighbours numbered up to `last` fail, replaces them, and returns the contacts dialled
/// in the next ten seconds.
fn called_after_deaths(last: u32) -> BTreeSet<Addr> {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Link { known: known(1000, ADDRS_MAX) }).0.unwrap();
    for number in 2..=last {
        one.handle(Input::Unreachable { addr: peer(number).addr, why: Unreachable::Lost }).0.unwrap();
    }
    for number in 2..=last {
        one.hears(2000 + number, &MembershipMessage::Beat).0.unwrap();
    }
    assert_eq!(one.neighbours().len(), ACTIVE);
    let neighbours: BTreeSet<Addr> = one.neighbours().into_iter().map(|number| peer(number).addr).collect();
    let sent = one.wait(Duration::from_secs(10), |_| true).into_iter();
    let beats = sent.filter(|(.., it)| matches!(it, MembershipMessage::Beat)).map(|(_, to, _)| to);
    beats.filter(|to| !neighbours.contains(to)).collect()
}

#[test]
fn after_three_deaths_at_once_everybody_known_is_called() {
    let called = called_after_deaths(4);
    // All contacts are dialled, except those that have not responded to an earlier dial.
    assert!(called.len() >= ADDRS_MAX / 2, "{}", called.len());
    assert_eq!(called_after_deaths(3).len(), 0, "two deaths may be chance");
}

#[test]
fn everybody_on_the_way_of_a_shuffle_learns_of_its_origin() {
    let mut one = One::settled();
    let origin = peer(50).addr;
    let sent = one.hears(2, &MembershipMessage::Shuffle { hops: 3, count: 8, origin }).1;
    assert_matches!(sent[..], [(_, MembershipMessage::Shuffle { hops: 2, .. })], "{sent:?}");
    assert!(one.contacts().contains(&origin));
}

#[test]
fn a_walk_under_way_does_not_delay_dials_when_more_links_are_lost() {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Link { known: known(1000, ADDRS_MAX) }).0.unwrap();
    let lost = |number| Input::Unreachable { addr: peer(number).addr, why: Unreachable::Lost };
    one.handle(lost(2)).0.unwrap();
    let sent = one.wait(Duration::from_millis(400), |_| true);
    assert!(
        sent.iter().any(|(.., it)| matches!(it, MembershipMessage::Walk { .. })),
        "one link short: {sent:?}"
    );
    let sent = one.handle(lost(3)).1;
    assert!(
        sent.iter().any(|(_, it)| matches!(it, MembershipMessage::Neighbour { .. })),
        "two short: {sent:?}"
    );
}

#[test]
fn a_walk_under_way_is_waited_for_while_nobody_has_died() {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Link { known: known(1000, ADDRS_MAX) }).0.unwrap();
    one.hears(2, &MembershipMessage::Leave { instead: None }).0.unwrap();
    let sent = one.wait(Duration::from_millis(400), |_| true);
    assert!(
        sent.iter().any(|(.., it)| matches!(it, MembershipMessage::Walk { .. })),
        "one link short: {sent:?}"
    );
    let sent = one.hears(3, &MembershipMessage::Leave { instead: None }).1;
    assert!(
        !sent.iter().any(|(_, it)| matches!(it, MembershipMessage::Neighbour { .. })),
        "two short: {sent:?}"
    );
}

#[test]
fn who_leaves_introduces_its_neighbours_and_falls_silent() {
    let mut one = One::settled();
    let (_, sent) = one.handle(Input::Leave);
    assert_eq!(sent.len(), ACTIVE);
    let introduced =
        sent.iter().filter(|(_, it)| matches!(it, MembershipMessage::Leave { instead: Some(_) })).count();
    assert_eq!(introduced, ACTIVE / 2);
    assert_eq!((one.node.links().len(), one.node.next_deadline()), (0, None));
    assert!(one.hears(9, &MembershipMessage::Join).1.is_empty(), "the peer no longer responds");
    // On the receiving side, a peer that left is removed from the contacts.
    let mut other = One::settled();
    other.hears(3, &MembershipMessage::Leave { instead: Some(peer(77)) }).0.unwrap();
    assert!(!other.contacts().contains(&peer(3).addr) && other.neighbours().contains(&77));
}

#[test]
fn what_is_remembered_lets_the_next_run_begin_with_neighbours() {
    let mut one = One::settled();
    one.hears(2, &MembershipMessage::Link { known: known(1000, 40) }).0.unwrap();
    let remembered = one.node.remember();
    assert_eq!(remembered.incarnation, 2);
    assert_eq!(remembered.addrs.len(), 45);
    let first: BTreeSet<Addr> = remembered.addrs[..ACTIVE].iter().copied().collect();
    assert_eq!(first, (2..7).map(|number| peer(number).addr).collect());
    let mut again = GossipNode::new(Arc::default(), peer(1), remembered.clone());
    assert_eq!(again.membership().contacts().count(), 45);
    let mut out = Outbox::default();
    again.handle(Input::Start, Time(0), &mut one.rng, &mut out).unwrap();
    assert!(
        out.effects.iter().any(|it| matches!(it, Effect::Send { to, .. } if remembered.addrs.contains(to)))
    );
}

#[test]
fn the_same_seed_gives_the_same_bytes() {
    let run = || {
        let mut one = One::settled();
        one.hears(2, &MembershipMessage::Link { known: known(1000, 40) }).0.unwrap();
        let sent = one.wait(Duration::from_secs(60), |number| number != 3);
        format!("{sent:?}")
    };
    assert_eq!(run(), run());
}

#[test]
fn a_restarted_neighbour_gets_a_new_link() {
    let mut one = One::settled();
    let before = one.node.membership().counters().links_down;
    one.hears(3, &MembershipMessage::Join).0.unwrap();
    assert_eq!(one.node.membership().counters().links_down, before + 1);
    assert!(one.neighbours().contains(&3) && one.neighbours().len() == ACTIVE);
    // A request with the same peer ID from a different address also replaces the existing link.
    let moved = Peer { addr: peer(300).addr, ..peer(3) };
    one.handle(Input::Received {
        from: moved,
        bytes: MembershipMessage::Neighbour { want: WalkGoal::One }.encode(),
    })
    .0
    .unwrap();
    let threes: Vec<Addr> = one
        .node
        .links()
        .iter()
        .filter(|(_, it)| it.peer.id == HostId(3))
        .map(|(_, it)| it.peer.addr)
        .collect();
    assert_eq!(threes, [moved.addr]);
}
