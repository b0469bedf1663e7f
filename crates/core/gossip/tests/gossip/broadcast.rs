//! Broadcasts over a small simulated overlay with changing links; see `overlay`.

use crate::overlay::{Latency, World, peer};
use bytes::Bytes;
use proptest::prelude::*;
use skein_gossip::Refused;
use skein_gossip::broadcast::{
    BroadcastConfig, BroadcastEvent, BroadcastMessage, Channel, Gossip, Have, Mark, MessageId,
    PAYLOAD_BYTES_MAX, Short, Span,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

fn world(count: usize, seed: u64) -> World {
    world_of(BroadcastConfig::default(), count, seed)
}

fn world_of(config: BroadcastConfig, count: usize, seed: u64) -> World {
    let mut world = World::new(config, count, Latency::Constant(MS * 50), seed).regular(5);
    world.who = Some(Default::default());
    world
}

fn delivered(world: &World, id: MessageId) -> &BTreeSet<usize> {
    &world.who.as_ref().expect("a world that notes who got what")[&id]
}

/// Sends a broadcast from each of `origins`, a second apart. Returns the number of payload
/// messages, and the slowest delivery time relative to the time that flooding would take.
fn round(world: &mut World, origins: &[usize]) -> (u64, f64) {
    let before = world.payloads;
    let mut worst = 0.0_f64;
    for at in origins {
        let id = world.publish(*at, vec![7; 20]);
        world.run_for(S * 3);
        let seen = &world.seen[&id];
        assert_eq!(seen.delivered, world.component(*at).len());
        worst = worst.max(seen.last.since(seen.began).as_secs_f64() / world.bound(*at).as_secs_f64());
    }
    (world.payloads - before, worst)
}

#[test]
fn a_known_origin_reaches_everyone_once_and_as_quickly_as_a_flood() {
    let mut world = world(300, 1);
    let origins = [3, 77, 150, 299];
    round(&mut world, &origins);
    let (payloads, worst) = round(&mut world, &origins);
    assert_eq!((payloads, worst), (4 * 299, 1.0));
}

#[test]
fn an_origin_never_heard_of_costs_no_second_payload_and_two_links_of_time() {
    let mut world = world_of(BroadcastConfig { eager_hops: 0, ..BroadcastConfig::default() }, 300, 2);
    let (payloads, _) = round(&mut world, &[42]);
    assert_eq!(payloads, 299);
    let seen = world.seen.values().next().unwrap();
    assert_eq!(seen.last.since(seen.began), world.bound(42) + MS * 100);
}

#[test]
fn any_number_of_eager_hops_delivers_to_everyone_once() {
    for eager_hops in 0..=4 {
        let config = BroadcastConfig { eager_hops, ..BroadcastConfig::default() };
        let mut world = world_of(config, 60, 3);
        round(&mut world, &[1, 2, 30, 1, 2, 59, 58, 57]);
    }
}

#[test]
fn the_edges_that_are_told_of_make_the_tree() {
    let mut world = world(60, 4);
    world.keep_events = true;
    for nth in 0..3 {
        world.nodes.iter_mut().for_each(|node| node.events.clear());
        let id = world.publish(9, vec![nth]);
        world.run_for(S * 3);
        let mut edges = BTreeSet::new();
        let mut parents = BTreeSet::new();
        for at in 0..60 {
            let to = |link| {
                world.neighbours(at).into_iter().find(|it| world.link_to(at, *it) == Some(link)).unwrap()
            };
            for event in &world.nodes[at].events {
                match event {
                    BroadcastEvent::Delivered { from, forwarded, payload, channel, .. } => {
                        assert_eq!((payload, *channel), (&Bytes::from(vec![nth]), Channel::App));
                        edges.extend(forwarded.iter().map(|link| (at, to(link))));
                        parents.extend(from.map(|link| (to(link), at)));
                    }
                    BroadcastEvent::Grafted { id: of, link } => {
                        assert_eq!(*of, id);
                        edges.insert((at, to(*link)));
                    }
                    BroadcastEvent::Again { .. } => {}
                    BroadcastEvent::Declined { id: of, link } => {
                        assert_eq!(*of, id);
                        assert!(edges.remove(&(at, to(*link))));
                    }
                }
            }
        }
        assert_eq!(edges, parents);
        assert_eq!(edges.len(), 59);
    }
}

#[test]
fn a_new_neighbour_learns_what_it_missed() {
    let mut world = World::new(BroadcastConfig::default(), 4, Latency::Constant(MS * 10), 5);
    world.link(0, 1);
    world.link(2, 3);
    let ids: Vec<_> = (0..40).map(|nth| world.publish(0, vec![nth])).collect();
    let id = world.publish(3, vec![99]);
    world.run_for(S);
    world.link(1, 2);
    world.run_for(S);
    for id in ids.iter().chain([&id]) {
        assert_eq!(world.seen[id].delivered, 4);
    }
}

#[test]
fn an_origin_with_only_new_neighbours_pushes_to_them() {
    let mut world = world(60, 6);
    round(&mut world, &[9, 9]);
    for (old, new) in world
        .neighbours(9)
        .into_iter()
        .zip((0..60).filter(|at| !world.linked(9, *at) && *at != 9).collect::<Vec<_>>())
    {
        world.cut(9, old);
        world.link(9, new);
    }
    world.run_for(S);
    world.keep_events = true;
    world.publish(9, vec![1]);
    let pushed = world.nodes[9].events.iter().find_map(|event| match event {
        BroadcastEvent::Delivered { forwarded, .. } => Some(*forwarded),
        _ => None,
    });
    assert_eq!(pushed, Some(world.link_set(9, &world.neighbours(9))));
}

#[test]
fn a_restarted_origin_is_heard_and_hears_itself_no_second_time() {
    let mut world = world(30, 6);
    let first = world.publish(5, vec![1]);
    world.run_for(S);
    world.kill(5);
    world.run_for(S);
    world.restart(5);
    for other in [6, 20] {
        world.link(5, other);
    }
    // The peer lost its state, so it treats its own earlier broadcast as new.
    world.who.as_mut().unwrap().get_mut(&first).unwrap().remove(&5);
    world.run_for(S);
    let second = world.publish(5, vec![2]);
    assert_eq!((second.seq, second.incarnation), (1, 2));
    world.run_for(S * 2);
    assert_eq!(delivered(&world, second).len(), 30);
}

#[test]
fn a_slow_peer_is_routed_around() {
    for (extra, messages) in [(500, 1), (60, 2)] {
        let mut world = world(400, 7);
        for _ in 0..2 {
            round(&mut world, &[0]);
        }
        (0..400).filter(|at| at % 20 == 7).for_each(|at| world.nodes[at].slow = MS * extra);
        for _ in 0..messages {
            round(&mut world, &[0]);
        }
        let (payloads, worst) = round(&mut world, &[0]);
        assert_eq!(worst, 1.0, "+{extra} ms");
        // Duplicates of the first message caused the slow links to be pruned, so there are no more
        // duplicates.
        assert_eq!(payloads, 399, "+{extra} ms");
    }
}

#[test]
fn idle_peers_hold_no_more_than_their_trees() {
    let mut world = world(100, 8);
    let origins: Vec<usize> = (0..20).collect();
    for _ in 0..3 {
        round(&mut world, &origins);
    }
    world.run_for(S * 120);
    let most = |world: &World| world.nodes.iter().map(|node| node.broadcast.state_bytes()).max().unwrap();
    let busy = most(&world);
    assert!(busy <= 1600, "{busy} bytes");
    let messages = world.messages;
    world.run_for(S * 3600);
    assert_eq!((most(&world), world.messages), (busy, messages));
    assert_eq!(world.nodes.iter().map(|node| node.broadcast.kept_bytes()).max(), Some(0));
}

#[test]
fn a_payload_too_large_is_refused_to_its_author() {
    let mut world = world(4, 9);
    let mut done = Ok(());
    world.step(0, |broadcast, cx| {
        done = broadcast.publish(Channel::App, vec![0; PAYLOAD_BYTES_MAX + 1].into(), cx).map(drop);
    });
    let (bytes, max) = (PAYLOAD_BYTES_MAX + 1, PAYLOAD_BYTES_MAX);
    assert_eq!(done, Err(Refused::TooLarge { what: "a broadcast", bytes, max }));
    assert_eq!(world.messages, 0);
}

fn gossip(origin: usize, seq: u32) -> Gossip {
    let id = MessageId { origin: peer(origin).id, incarnation: 1, seq, ..MessageId::default() };
    let mut gossip = Gossip::new(id, Channel::App, b"lies");
    gossip.hops = 1;
    gossip
}

#[test]
fn lies_about_our_own_broadcasts_and_about_numbers_are_refused() {
    let mut world = world(6, 10);
    let neighbour = world.neighbours(0)[0];
    let mut bring = |gossip: Gossip| world.inject(neighbour, 0, BroadcastMessage::Gossip(gossip).encode());
    assert_eq!(
        bring(gossip(0, 1)),
        Err(Refused::Implausible("the broadcast names this peer as its origin, but this peer never sent it"))
    );
    assert_eq!(bring(gossip(3, 500)), Ok(()));
    assert_eq!(
        bring(gossip(3, u32::MAX)),
        Err(Refused::Implausible("the broadcast's sequence number is too far ahead of its origin"))
    );
    assert_eq!(bring(gossip(3, 300)), Err(Refused::Stale));
    assert_eq!(bring(gossip(3, 499)), Ok(()));
    let counters = *world.nodes[0].broadcast.counters();
    assert_eq!((counters.implausible, counters.stale), (2, 1));
}

#[test]
fn a_payload_that_is_not_what_its_name_says_is_refused_and_asked_for_elsewhere() {
    let mut world = world(6, 18);
    let around = world.neighbours(0);
    let true_one = gossip(3, 1);
    let short = true_one.id.short();
    for from in &around[..2] {
        let have = BroadcastMessage::Have(vec![Have { short, held: 0 }]).encode();
        assert_eq!(world.inject(*from, 0, have), Ok(()));
    }
    let mut bytes = BroadcastMessage::Gossip(true_one.clone()).encode().to_bytes().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let refused = Refused::Implausible("the payload does not match its ID");
    assert_eq!(world.inject(around[0], 0, Bytes::from(bytes)), Err(refused));
    assert_eq!(world.inject(around[1], 0, BroadcastMessage::Gossip(true_one.clone()).encode()), Ok(()));
    assert!(delivered(&world, true_one.id).contains(&0));
}

/// A distant peer forges the next broadcast of peer 9 while peer 9 sends it.
#[test]
fn forged_broadcasts_do_not_suppress_the_true_ones_of_an_origin() {
    for seed in 0..24 {
        let mut world = world(80, 100 + seed);
        round(&mut world, &[9, 9]);
        let liar = (0..80).rfind(|at| *at != 9 && !world.linked(9, *at)).unwrap();
        for from in world.neighbours(liar) {
            let forged = BroadcastMessage::Gossip(gossip(9, 3)).encode();
            assert_eq!(world.inject(liar, from, forged), Ok(()));
        }
        // Vary the delay by seed, so that the genuine broadcast starts before, while or after the
        // forged broadcast spreads to all peers.
        world.run_for(MS * 25 * seed as u32);
        let ids = [1, 2].map(|nth| {
            let id = world.publish(9, vec![nth]);
            world.run_for(S);
            id
        });
        world.run_for(S * 5);
        for id in ids {
            assert_eq!(delivered(&world, id).len(), 80, "seed {seed}");
        }
    }
}

#[test]
fn an_origin_whose_numbers_were_forged_far_ahead_is_heard_all_the_same() {
    let mut world = world(80, 19);
    round(&mut world, &[9]);
    let neighbour = world.neighbours(0)[0];
    for ahead in [200, 100_000, 1 << 20] {
        assert_eq!(world.inject(neighbour, 0, BroadcastMessage::Gossip(gossip(9, ahead)).encode()), Ok(()));
        world.run_for(S * 2);
        round(&mut world, &[9, 9]);
    }
}

#[test]
fn a_neighbour_that_floods_takes_nothing_from_what_others_brought() {
    let config = BroadcastConfig { keep_count_max: 64, trees_max: 16, ..BroadcastConfig::default() };
    let mut world = world_of(config, 6, 20);
    let around = world.neighbours(0);
    let (honest, liar) = (around[0], around[1]);
    let kept = gossip(3, 1);
    assert_eq!(world.inject(honest, 0, BroadcastMessage::Gossip(kept.clone()).encode()), Ok(()));
    for origin in 100..1000 {
        world.inject(liar, 0, BroadcastMessage::Gossip(gossip(origin, 1)).encode()).unwrap();
    }
    // A neighbour that missed the payload can still receive both that payload and later broadcasts
    // from the same origin.
    assert!(!world.nodes[0].broadcast.eager(peer(3).id).is_empty());
    world.keep_events = true;
    let graft = BroadcastMessage::Graft(vec![kept.id.short()]).encode();
    assert_eq!(world.inject(around[2], 0, graft), Ok(()));
    let given =
        |event: &BroadcastEvent| matches!(event, BroadcastEvent::Grafted { id, .. } if *id == kept.id);
    assert!(world.nodes[0].events.iter().any(given));
}

#[test]
fn bytes_that_are_no_message_are_refused_and_counted() {
    let mut world = world(6, 11);
    let neighbour = world.neighbours(0)[0];
    for bytes in [&b"\x20"[..], b"\x22", b"\x2F", b"\x26\x01\x02\x03\x04\x01\x01", b"\x20\x0F\x01"] {
        let done = world.inject(neighbour, 0, Bytes::copy_from_slice(bytes));
        assert_matches!(done, Err(Refused::Malformed(_)), "{bytes:?}");
    }
    assert_eq!(world.nodes[0].broadcast.counters().malformed, 5);
}

#[test]
fn replayed_and_unasked_for_control_messages_change_nothing() {
    let mut world = world(6, 12);
    let neighbour = world.neighbours(0)[0];
    let short = Short { tag: 77, seq: 3, mark: Mark::default() };
    for message in [
        BroadcastMessage::Graft(vec![short]),
        BroadcastMessage::Pull(vec![short]),
        BroadcastMessage::Prune(short),
        BroadcastMessage::Adopt(77),
        BroadcastMessage::Release(77),
    ] {
        assert_eq!(world.inject(neighbour, 0, message.encode()), Err(Refused::Stale), "{message:?}");
    }
    assert_eq!(world.nodes[0].broadcast.trees(), 0);
    assert_eq!(world.nodes[0].broadcast.counters().stale, 5);
}

#[test]
fn a_payload_is_supplied_to_one_neighbour_twice_at_most() {
    let mut world = world(6, 13);
    let id = world.publish(0, vec![1]);
    world.run_for(S);
    let neighbour = world.neighbours(0)[0];
    let pull = BroadcastMessage::Pull(vec![id.short()]).encode();
    let asked: Vec<_> = (0..4).map(|_| world.inject(neighbour, 0, pull.clone())).collect();
    let refusals = asked.iter().filter(|done| **done == Err(Refused::Flood)).count();
    assert!(refusals >= 2, "{asked:?}");
}

#[test]
fn announcements_of_what_does_not_exist_fill_a_bounded_list_and_are_given_up() {
    let config = BroadcastConfig { wanted_max: 100, wanted_share: 60, ..BroadcastConfig::default() };
    let mut world = world_of(config, 6, 14);
    let around = world.neighbours(0);
    let mut floods = 0;
    for (nth, from) in around.iter().enumerate() {
        for tag in 0..200 {
            let short = Short { tag: 1000 * nth as u32 + tag, seq: 1, mark: Mark::default() };
            let message = if nth % 2 == 0 {
                BroadcastMessage::Have(vec![Have { short, held: 0 }])
            } else {
                BroadcastMessage::Recent(vec![Span { first: short, more: Vec::new() }])
            };
            floods += usize::from(world.inject(*from, 0, message.encode()) == Err(Refused::Flood));
        }
    }
    assert_eq!(floods, 200 * around.len() - 100);
    world.run_for(S * 60);
    assert_eq!(world.nodes[0].broadcast.counters().given_up, 100);
    assert_eq!(world.nodes[0].broadcast.next_deadline(), None);
}

#[test]
fn invented_origins_do_not_grow_the_state_beyond_its_bounds() {
    let config = BroadcastConfig {
        trees_max: 16,
        origins_max: 32,
        keep_bytes_max: 64 << 10,
        ..BroadcastConfig::default()
    };
    let mut world = world_of(config, 6, 15);
    world.who = None; // with evicted origins, duplicates are normal
    let neighbour = world.neighbours(0)[0];
    for origin in 100..3000 {
        world.inject(neighbour, 0, BroadcastMessage::Gossip(gossip(origin, 1)).encode()).unwrap();
        world.run_for(MS);
    }
    world.run_for(S * 120);
    let broadcast = &world.nodes[0].broadcast;
    assert_eq!(broadcast.trees(), 16);
    assert!(broadcast.state_bytes() < 4096, "{}", broadcast.state_bytes());
    assert_eq!(broadcast.kept_bytes(), 0);
}

#[test]
fn the_same_seed_gives_the_same_bytes() {
    let figures = |seed| {
        let mut world = world(50, seed);
        round(&mut world, &[1, 2, 3, 2]);
        format!("{:?}", (world.bytes, world.messages, world.seen))
    };
    assert_eq!(figures(16), figures(16));
    assert_ne!(figures(16), figures(17));
}

/// A random event.
#[derive(Clone, Debug)]
enum Act {
    Publish(usize),
    Cut(usize, usize),
    Link(usize, usize),
    Kill(usize),
    Restart(usize),
    Wait(u64),
}

fn act(count: usize) -> impl Strategy<Value = Act> {
    let at = 0..count;
    prop_oneof![
        6 => at.clone().prop_map(Act::Publish),
        3 => (at.clone(), 0_usize..5).prop_map(|(at, nth)| Act::Cut(at, nth)),
        3 => (at.clone(), at.clone()).prop_map(|(a, b)| Act::Link(a, b)),
        1 => at.clone().prop_map(Act::Kill),
        1 => at.prop_map(Act::Restart),
        6 => (0_u64..400).prop_map(Act::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    /// Regardless of failures and message order, every broadcast whose origin survives is delivered
    /// exactly once to each peer that ends up connected to the origin. The simulation asserts that
    /// there are no duplicates.
    #[test]
    fn every_broadcast_reaches_all_that_stay_connected(
        seed: u64,
        count in 2_usize..24,
        eager_hops in 0_u8..=4,
        acts in prop::collection::vec(act(24), 1..60),
    ) {
        let config = BroadcastConfig { eager_hops, ..BroadcastConfig::default() };
        let latency = Latency::Lognormal { median: MS * 40, sigma: 0.8 };
        let mut world = World::new(config, count, latency, seed).regular(4);
        world.who = Some(Default::default());
        let mut ids: Vec<(usize, MessageId)> = Vec::new();
        for act in acts {
            match act {
                Act::Publish(at) if world.nodes[at % count].alive => {
                    let at = at % count;
                    ids.push((at, world.publish(at, vec![0; 10])));
                }
                Act::Cut(at, nth) => {
                    let at = at % count;
                    let around = world.neighbours(at);
                    if !around.is_empty() {
                        world.cut(at, around[nth % around.len()]);
                    }
                }
                Act::Link(a, b) if world.neighbours(a % count).len().max(world.neighbours(b % count).len()) < 12 => {
                    world.link(a % count, b % count);
                }
                Act::Kill(at) if world.nodes[at % count].alive => {
                    let at = at % count;
                    world.kill(at);
                    ids.retain(|(origin, _)| *origin != at);
                    // The peer lost its state, so old broadcasts are new to it.
                    world.who.as_mut().unwrap().values_mut().for_each(|who| {
                        who.remove(&at);
                    });
                }
                Act::Restart(at) if !world.nodes[at % count].alive => world.restart(at % count),
                Act::Wait(ms) => world.run_for(MS * ms as u32),
                _ => {}
            }
        }
        world.run_for(S * 20);
        for (origin, id) in ids {
            let (got, all) = (delivered(&world, id), world.component(origin));
            prop_assert!(got.is_superset(&all), "{id:?} of {origin} missed {:?}", all.difference(got).collect::<Vec<_>>());
        }
    }
}
