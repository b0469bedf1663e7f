//! Query messages and their wire format.

use super::aggregate::Aggregate;
use super::filter::Filter;
use super::peers::PeerSet;
use super::tally::Tally;
use crate::addr::Peer;
use crate::broadcast::Mark;
use crate::wire::{DecodeError, Reader, Writer};
use bytes::Bytes;
use skein_model::HostId;
use std::time::Duration;

/// Tag of [`QueryMessage::Partial`].
pub const TAG_PARTIAL: u8 = 0x40;

/// Tag of [`QueryMessage::Stray`].
pub const TAG_STRAY: u8 = 0x41;

/// Tag of [`QueryMessage::Elsewhere`].
pub const TAG_ELSEWHERE: u8 = 0x42;

/// The format version, stored in the first byte of a query payload.
const FORM: u8 = 1;

/// Identifies a query by the ID of the broadcast that carried it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId {
    /// The initiator.
    pub origin: HostId,
    /// The initiator's incarnation.
    pub incarnation: u64,
    /// The broadcast's sequence number within the incarnation.
    pub seq: u32,
    /// The hash of the broadcast content.
    pub mark: Mark,
}

/// What to compute over all peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// Selects the peers.
    pub filter: Filter,
    /// The aggregate to compute over the selected peers.
    pub aggregate: Aggregate,
    /// The time limit. The result is reported within this time, even if peers are missing. In whole
    /// milliseconds, within the bounds of [`QueryConfig`](super::QueryConfig).
    pub within: Duration,
}

/// A query as it is broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The initiator. Peers that have lost their parent send their results to this address.
    pub asker: Peer,
    /// The number of hops across which the timeout is divided; see [`Asked::share`].
    pub depth: u8,
    /// The query.
    pub question: Question,
}

impl Asked {
    /// The time budget for a peer at a distance of `hops` from the initiator. The budget shrinks
    /// with each hop, so that a parent has time to merge the result from its slowest child. Each
    /// step is `within / depth`, which allows for one hop down, one hop up and a broadcast repair.
    /// Peers beyond `depth` hops get a budget of one step.
    pub fn share(&self, hops: u8) -> Duration {
        let steps = self.depth.saturating_sub(hops).max(1);
        self.question.within * u32::from(steps) / u32::from(self.depth.max(1))
    }

    /// The broadcast's payload:
    /// `| form: u8 = 1 | asker: peer | depth: u8 | within, ms: varint | filter | aggregate |`
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORM, 64);
        writer.peer(self.asker);
        writer.u8(self.depth);
        writer.varint(self.question.within.as_millis() as u64);
        self.question.filter.encode(&mut writer);
        self.question.aggregate.encode(&mut writer);
        writer.finish()
    }

    /// Decodes a payload.
    pub fn decode(payload: &Bytes) -> Result<Self, DecodeError> {
        let (form, mut reader) = Reader::new(payload)?;
        if form != FORM {
            return Err(DecodeError::Tag(form));
        }
        let asker = reader.peer("asker")?;
        let depth = reader.u8("depth")?;
        let within = Duration::from_millis(reader.varint("within")?);
        let filter = Filter::decode(&mut reader)?;
        let aggregate = Aggregate::decode(&mut reader)?;
        reader.end()?;
        Ok(Self { asker, depth, question: Question { filter, aggregate, within } })
    }
}

/// The merged result for a subset of the peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partial {
    /// Exactly the peers whose node attributes are in the tally.
    pub peers: PeerSet,
    /// Peers that were queried and did not respond. They may still be counted in another partial
    /// result.
    pub lost: PeerSet,
    /// The aggregate over `peers`.
    pub tally: Tally,
}

impl Partial {
    /// An empty result, which covers no peers.
    pub fn empty(aggregate: &Aggregate) -> Self {
        Self { peers: PeerSet::default(), lost: PeerSet::default(), tally: Tally::empty(aggregate) }
    }

    /// Merges another partial result into this one. The peer sets must be disjoint.
    pub fn merge(&mut self, other: Partial, aggregate: &Aggregate) {
        self.peers.merge(&other.peers);
        self.lost.merge(&other.lost);
        self.tally.merge(other.tally, aggregate);
    }

    /// `| peers | lost | tally |`
    pub fn encode(&self) -> Bytes {
        // The first byte holds the format version instead of a message tag.
        let mut writer = Writer::new(FORM, 16 + 8 * self.peers.len());
        self.peers.encode(&mut writer);
        self.lost.encode(&mut writer);
        self.tally.encode(&mut writer);
        writer.finish()
    }

    /// Decodes a partial result of a query with this aggregate.
    pub fn decode(body: &Bytes, aggregate: &Aggregate) -> Result<Self, DecodeError> {
        let (form, mut reader) = Reader::new(body)?;
        if form != FORM {
            return Err(DecodeError::Tag(form));
        }
        let peers = PeerSet::decode(&mut reader)?;
        let lost = PeerSet::decode(&mut reader)?;
        let tally = Tally::decode(&mut reader, aggregate)?;
        reader.end()?;
        Ok(Self { peers, lost, tally })
    }
}

/// A message between peers about a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryMessage {
    /// The merged result for a subtree, sent from a child to its parent.
    Partial {
        /// The query.
        id: QueryId,
        /// The result of [`Partial::encode`]; its layout depends on the query.
        body: Bytes,
    },
    /// A partial result sent directly to the initiator, because the sender's parent has
    /// disconnected or has already responded.
    Stray {
        /// The query.
        id: QueryId,
        /// The result of [`Partial::encode`].
        body: Bytes,
    },
    /// Notifies a neighbour that it should not wait for a result, because the sender has a
    /// different parent.
    Elsewhere {
        /// The query.
        id: QueryId,
    },
}

impl QueryMessage {
    /// `| tag: u8 | origin: u64 le | incarnation: varint | seq: varint | mark: 6 bytes | body |`;
    /// [`QueryMessage::Elsewhere`] has no body.
    pub fn encode(&self) -> Bytes {
        let (tag, id, body) = match self {
            Self::Partial { id, body } => (TAG_PARTIAL, id, &body[..]),
            Self::Stray { id, body } => (TAG_STRAY, id, &body[..]),
            Self::Elsewhere { id } => (TAG_ELSEWHERE, id, &[][..]),
        };
        let mut writer = Writer::new(tag, 26 + body.len());
        writer.host(id.origin);
        writer.varint(id.incarnation);
        writer.varint(id.seq.into());
        id.mark.write(&mut writer);
        writer.raw(body);
        writer.finish()
    }

    /// Decodes the message after its tag.
    pub fn decode(tag: u8, mut reader: Reader) -> Result<Self, DecodeError> {
        if !matches!(tag, TAG_PARTIAL | TAG_STRAY | TAG_ELSEWHERE) {
            return Err(DecodeError::Tag(tag));
        }
        let (origin, incarnation) = (reader.host("origin")?, reader.varint("incarnation")?);
        let seq = u32::try_from(reader.varint("seq")?).map_err(|_| DecodeError::Range("seq"))?;
        let id = QueryId { origin, incarnation, seq, mark: Mark::read(&mut reader)? };
        if tag == TAG_ELSEWHERE {
            reader.end()?;
            return Ok(Self::Elsewhere { id });
        }
        let body = reader.rest();
        Ok(if tag == TAG_PARTIAL { Self::Partial { id, body } } else { Self::Stray { id, body } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::aggregate::tests::aggregates;
    use crate::query::filter::tests::filters;
    use crate::query::tests::peer;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_question_reads_back_as_written(filter in filters(), aggregate in aggregates(), ms: u32, depth: u8) {
            let question = Question { filter, aggregate, within: Duration::from_millis(ms.into()) };
            let asked = Asked { asker: peer(3), depth, question };
            prop_assert_eq!(Asked::decode(&asked.encode()), Ok(asked));
        }

        #[test]
        fn a_message_reads_back_as_written(seq: u32, incarnation: u64, mark: [u8; 6], body: Vec<u8>, stray: bool) {
            let id = QueryId { origin: HostId(5), incarnation, seq, mark: Mark(mark) };
            let body = Bytes::from(body);
            let message = if stray { QueryMessage::Stray { id, body } } else { QueryMessage::Partial { id, body } };
            for message in [message, QueryMessage::Elsewhere { id }] {
                let (tag, reader) = Reader::new(message.encode()).unwrap();
                prop_assert_eq!(QueryMessage::decode(tag, reader), Ok(message));
            }
        }

        #[test]
        fn any_bytes_are_a_message_or_an_error(aggregate in aggregates(), bytes in prop::collection::vec(any::<u8>(), 1..80)) {
            let bytes = Bytes::from(bytes);
            let _ = Asked::decode(&bytes);
            let _ = Partial::decode(&bytes, &aggregate);
            let (tag, reader) = Reader::new(&bytes).unwrap();
            let _ = QueryMessage::decode(tag, reader);
        }

        #[test]
        fn a_parent_has_more_time_than_its_children(ms in 100_u64..60_000, depth in 1_u8..40, hops in 0_u8..39) {
            let question =
                Question { filter: Filter::All, aggregate: Aggregate::Count, within: Duration::from_millis(ms) };
            let asked = Asked { asker: peer(3), depth, question };
            prop_assert_eq!(asked.share(0), asked.question.within);
            prop_assert!(asked.share(hops + 1) <= asked.share(hops));
            if hops + 1 < depth {
                let step = asked.question.within / u32::from(depth);
                prop_assert!(asked.share(hops) - asked.share(hops + 1) + Duration::from_nanos(2) >= step);
            }
        }
    }
}
