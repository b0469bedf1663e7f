//! The result of a query lists neighbours as known, even before they have published any node
//! attribute.

use crate::peers::peer;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::broadcast::{self, Channel, Gossip, MessageId};
use skein_gossip::io::GossipEvent;
use skein_gossip::membership;
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::query::{self, Aggregate, Answer, Asked, Filter, Question};
use skein_gossip::{Effect, GossipNode, Input, Outbox, Time};
use std::sync::Arc;
use std::time::Duration;

#[test]
fn a_neighbour_that_had_the_question_from_elsewhere_is_waited_for_and_known() {
    let mut node = GossipNode::new(Arc::new(GossipConfig::default()), peer(1), Remembered::default());
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let mut handle = |node: &mut GossipNode, now: Time, input: Input| -> Option<Answer> {
        let mut out = Outbox::default();
        node.handle(input, now, &mut rng, &mut out).unwrap();
        out.effects.drain(..).find_map(|effect| match effect {
            Effect::Event(GossipEvent::Answered(response)) => Some(*response),
            _ => None,
        })
    };
    let now = Time(1_000_000);
    handle(&mut node, now, Input::Start);
    let join = membership::MembershipMessage::Join.encode();
    handle(&mut node, now, Input::Received { from: peer(2), bytes: join });
    let question =
        Question { filter: Filter::All, aggregate: Aggregate::Count, within: Duration::from_secs(10) };
    let asked =
        Asked { asker: peer(1), depth: query::QueryConfig::default().depth, question: question.clone() };
    assert_eq!(handle(&mut node, now, Input::Ask { ticket: 1, question }), None);
    let (origin, incarnation) = (peer(1).id, Remembered::default().incarnation);
    let id = MessageId { origin, incarnation, seq: 1, ..MessageId::default() };
    let id = Gossip::new(id, Channel::Query, &asked.encode()).id;
    let had_it = broadcast::BroadcastMessage::Prune(id.short()).encode();
    assert_eq!(handle(&mut node, now, Input::Received { from: peer(2), bytes: had_it }), None);
    let mut response = None;
    while response.is_none() {
        let due = node.next_deadline().unwrap();
        response = handle(&mut node, due, Input::Deadline);
    }
    let coverage = response.unwrap().coverage;
    assert_eq!((coverage.counted, coverage.known, coverage.missing), (1, 2, 1));
}
