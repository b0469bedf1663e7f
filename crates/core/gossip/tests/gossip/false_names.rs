//! A malicious neighbour advertises peers with false IDs or addresses.

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::membership::{MembershipMessage, WalkGoal};
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::{Addr, GossipNode, Input, Outbox, Peer, Time};
use skein_model::HostId;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

fn peer(id: u64, port: u16) -> Peer {
    let addr: Addr = SocketAddr::from((Ipv4Addr::new(10, 0, 0, id as u8), port)).into();
    Peer { id: HostId(id), addr }
}

#[test]
fn nobody_takes_itself_or_a_neighbour_for_a_newcomer_by_another_name_or_address() {
    let me = peer(1, 7_400);
    let mut node = GossipNode::new(Arc::new(GossipConfig::default()), me, Remembered::default());
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let mut handle = |node: &mut GossipNode, input| {
        // It does not matter whether the message is rejected or ignored.
        let _ = node.handle(input, Time(1_000_000), &mut rng, &mut Outbox::default());
    };
    handle(&mut node, Input::Start);
    let neighbour = peer(2, 7_400);
    handle(&mut node, Input::Received { from: neighbour, bytes: MembershipMessage::Join.encode() });
    assert_eq!(node.links().len(), 1, "who joins an empty overlay is let in");
    let misnamed = Peer { id: HostId(77), ..neighbour };
    for joiner in [peer(1, 7_272), peer(2, 7_272), misnamed] {
        for want in [WalkGoal::One, WalkGoal::Two] {
            let walk = MembershipMessage::Walk { want, hops: 0, joiner };
            handle(&mut node, Input::Received { from: neighbour, bytes: walk.encode() });
        }
    }
    let known: Vec<Peer> = node.links().iter().map(|(_, neighbour)| neighbour.peer).collect();
    assert_eq!(known, [neighbour]);
}
