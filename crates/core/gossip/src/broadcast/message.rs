//! Broadcast protocol messages and their wire format.

use super::{Channel, Mark, MessageId, PAYLOAD_BYTES_MAX};
use crate::wire::{DecodeError, Frame, Reader, Writer};
use bytes::Bytes;
use skein_model::HostId;
use std::sync::Arc;

/// The short ID of a broadcast in announcements: about eleven bytes instead of the 26 of a
/// [`MessageId`].
///
/// The tag is a hash of the origin and incarnation. If two origins' tags collide (one chance in 2³²
/// per pair), some of their announcements are lost, but pushed payloads are unaffected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Short {
    /// Hash of origin and incarnation; see [`MessageId::tag`].
    pub tag: u32,
    /// The sequence number within the origin's incarnation, starting at 1.
    pub seq: u32,
    /// The hash of the content.
    pub mark: Mark,
}

impl Short {
    /// The tag of the first origin that a broadcast message names, if it can be found cheaply.
    #[inline]
    pub(crate) fn peek(message: &Frame) -> Option<u32> {
        let head = message.head();
        match head.first()? {
            0x20 | 0x21 => {
                let (origin, rest) = message.body().split_first_chunk()?;
                let incarnation = rest.first().filter(|byte| **byte < 0x80)?;
                Some(MessageId::tag_of(HostId(u64::from_le_bytes(*origin)), u64::from(*incarnation)))
            }
            _ => head.get(1..5)?.first_chunk().map(|tag| u32::from_le_bytes(*tag)),
        }
    }
}

/// An announcement: the sender has this broadcast and delivers it on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Have {
    /// The broadcast's short ID.
    pub short: Short,
    /// How long the announcement waited to be batched, in milliseconds, saturating at 255. The
    /// receiver uses this to compute when the payload would have arrived had it been pushed.
    pub held: u8,
}

impl Have {
    /// [`BroadcastMessage::kind`] of a [`BroadcastMessage::Have`].
    pub(super) const KIND: usize = 2;

    /// Encodes a [`BroadcastMessage::Have`] directly from an iterator; `None` if it is empty.
    pub(super) fn encode(all: impl Iterator<Item = Self>) -> Option<Frame> {
        let mut writer = Writer::new(FIRST_TAG + Self::KIND as u8, 12);
        all.for_each(|have| {
            write_short(&mut writer, have.short);
            writer.u8(have.held);
        });
        (writer.len() > 1).then(|| writer.frame())
    }
}

/// A run of consecutive broadcasts from one origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first broadcast of the span.
    pub first: Short,
    /// The hashes of the subsequent broadcasts.
    pub more: Vec<Mark>,
}

impl Span {
    /// The short ID of each broadcast in the span.
    pub(super) fn each(self) -> impl Iterator<Item = Short> {
        let Self { first, more } = self;
        let marks = std::iter::once(first.mark).chain(more);
        (first.seq..).zip(marks).map(move |(seq, mark)| Short { seq, mark, ..first })
    }
}

/// The encoded fields of a broadcast that do not change between hops. All peers in a process share
/// one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Body {
    /// `| origin: u64 | incarnation | seq | mark: 6 bytes | payload |`
    pub bytes: Arc<Bytes>,
    /// The byte offset of the payload.
    pub payload_at: u8,
}

impl Body {
    fn new(id: MessageId, payload: &[u8]) -> Self {
        let mut writer = Writer::bare(30 + payload.len());
        writer.host(id.origin);
        writer.varint(id.incarnation);
        writer.varint(u64::from(id.seq));
        id.mark.write(&mut writer);
        let payload_at = writer.len() as u8; // at most 29
        writer.raw(payload);
        Self { bytes: Arc::new(writer.finish()), payload_at }
    }

    /// Reads the rest of `reader` as a body, and returns it with its ID.
    fn read(mut reader: Reader) -> Result<(Self, MessageId), DecodeError> {
        let (bytes, before) = (reader.tail(), reader.remaining());
        let id = read_id(&mut reader)?;
        Ok((Self { bytes, payload_at: (before - reader.remaining()) as u8 }, id))
    }

    /// The broadcast's ID.
    pub fn id(&self) -> MessageId {
        // This cannot fail, because every body has already been encoded or decoded successfully.
        read_id(&mut Reader::over(Bytes::clone(&self.bytes))).unwrap_or_default()
    }

    fn after_id(&self) -> usize {
        usize::from(self.payload_at)
    }
}

/// A broadcast in transit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gossip {
    /// The broadcast ID.
    pub id: MessageId,
    /// The destination component.
    pub channel: Channel,
    /// The hop count, including the last link. Saturates at 255.
    pub hops: u8,
    pub(super) body: Body,
}

impl Gossip {
    /// Creates a broadcast with a hop count of zero. The mark in `id` is ignored and recomputed.
    pub fn new(id: MessageId, channel: Channel, payload: &[u8]) -> Self {
        let id = MessageId { mark: Mark::of(id, channel, payload), ..id };
        Self { id, channel, hops: 0, body: Body::new(id, payload) }
    }

    /// Whether the content matches the hash in the ID.
    pub(super) fn is_true_to_its_name(&self) -> bool {
        Mark::of(self.id, self.channel, &self.payload()) == self.id.mark
    }

    /// The origin's payload.
    pub fn payload(&self) -> Bytes {
        self.body.bytes.slice(self.body.after_id()..)
    }

    /// Encodes the broadcast as a [`BroadcastMessage::Gossip`] or a [`BroadcastMessage::Supply`].
    pub fn encode(&self, supply: bool) -> Frame {
        let mut writer = Writer::new(FIRST_TAG + u8::from(supply), 3);
        writer.u8(self.channel as u8);
        writer.u8(self.hops);
        writer.frame_with(&self.body.bytes)
    }
}

/// A broadcast message; tags 0x20 to 0x2F. GOSSIP, IHAVE, GRAFT and PRUNE are from Leitão, Pereira,
/// Rodrigues, "Epidemic Broadcast Trees" (SRDS 2007); the others are additions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BroadcastMessage {
    /// `0x20 | channel: u8 | hops: u8 | origin: u64 | incarnation | seq | mark: 6 bytes | body |`:
    /// a payload, pushed along the tree or sent in response to a graft.
    Gossip(Gossip),
    /// `0x21`, same fields: a payload sent in response to a pull, outside any tree.
    Supply(Gossip),
    /// `0x22 (| tag: u32 | seq | mark | held: u8 |)+`: the sender has these broadcasts.
    Have(Vec<Have>),
    /// `0x23 (| tag: u32 | seq | mark |)+`: the sender has these broadcasts or will soon have them.
    /// A receiver that does not know the origin grafts itself to the first sender and relays the
    /// scout at once. See [`eager_hops`](super::BroadcastConfig::eager_hops).
    Scout(Vec<Short>),
    /// `0x24 (| tag: u32 | seq | mark |)+`: requests these broadcasts, and subsequent broadcasts
    /// from their origins.
    Graft(Vec<Short>),
    /// `0x25 (| tag: u32 | seq | mark |)+`: requests these broadcasts only.
    Pull(Vec<Short>),
    /// `0x26 | tag: u32 | seq | mark |`: the sender already had this broadcast and wants no more
    /// broadcasts from the same origin over this link.
    Prune(Short),
    /// `0x27 | tag: u32 |`: requests future broadcasts from this origin over this link, which is
    /// faster than the previous parent link.
    Adopt(u32),
    /// `0x28 | tag: u32 |`: stops broadcasts from this origin on this link, because the sender has
    /// found a faster link.
    Release(u32),
    /// `0x29 (| tag: u32 | first | mark | more | mark × more |)+`: the broadcasts that the sender
    /// still retains; sent once to a new neighbour.
    Recent(Vec<Span>),
}

/// The number of message kinds; see [`BroadcastMessage::kind`].
pub const KINDS: usize = 10;

const FIRST_TAG: u8 = 0x20;

impl BroadcastMessage {
    /// The variant's index in declaration order; always less than [`KINDS`].
    pub fn kind(&self) -> usize {
        match self {
            Self::Gossip(_) => 0,
            Self::Supply(_) => 1,
            Self::Have(_) => Have::KIND,
            Self::Scout(_) => 3,
            Self::Graft(_) => 4,
            Self::Pull(_) => 5,
            Self::Prune(_) => 6,
            Self::Adopt(_) => 7,
            Self::Release(_) => 8,
            Self::Recent(_) => 9,
        }
    }

    /// Encodes the message, tag first.
    pub fn encode(&self) -> Frame {
        let tag = FIRST_TAG + self.kind() as u8;
        let mut writer = Writer::new(tag, 12);
        match self {
            Self::Gossip(gossip) => return gossip.encode(false),
            Self::Supply(gossip) => return gossip.encode(true),
            Self::Have(list) => return Have::encode(list.iter().copied()).unwrap_or_else(|| writer.frame()),
            Self::Scout(list) | Self::Graft(list) | Self::Pull(list) => {
                list.iter().for_each(|short| write_short(&mut writer, *short));
            }
            Self::Prune(short) => write_short(&mut writer, *short),
            Self::Adopt(tag) | Self::Release(tag) => writer.u32(*tag),
            Self::Recent(spans) => spans.iter().for_each(|span| {
                write_short(&mut writer, span.first);
                writer.varint(span.more.len() as u64);
                span.more.iter().for_each(|mark| mark.write(&mut writer));
            }),
        }
        writer.frame()
    }

    /// Decodes the message with this tag; `reader` holds its fields.
    pub fn decode(tag: u8, mut reader: Reader) -> Result<Self, DecodeError> {
        let message = match tag {
            0x20 => return Ok(Self::Gossip(read_gossip(reader)?)),
            0x21 => return Ok(Self::Supply(read_gossip(reader)?)),
            0x22 => Self::Have(list(&mut reader, |reader| {
                Ok(Have { short: read_short(reader)?, held: reader.u8("the wait time")? })
            })?),
            0x23 => Self::Scout(list(&mut reader, read_short)?),
            0x24 => Self::Graft(list(&mut reader, read_short)?),
            0x25 => Self::Pull(list(&mut reader, read_short)?),
            0x26 => Self::Prune(read_short(&mut reader)?),
            0x27 => Self::Adopt(reader.u32("the tag of an origin")?),
            0x28 => Self::Release(reader.u32("the tag of an origin")?),
            0x29 => Self::Recent(list(&mut reader, read_span)?),
            _ => return Err(DecodeError::Tag(tag)),
        };
        reader.end()?;
        Ok(message)
    }
}

fn write_short(writer: &mut Writer, short: Short) {
    writer.u32(short.tag);
    writer.varint(u64::from(short.seq));
    short.mark.write(writer);
}

fn read_short(reader: &mut Reader) -> Result<Short, DecodeError> {
    Ok(Short { tag: reader.u32("the tag of an origin")?, seq: read_seq(reader)?, mark: Mark::read(reader)? })
}

fn read_seq(reader: &mut Reader) -> Result<u32, DecodeError> {
    match u32::try_from(reader.varint("the broadcast sequence number")?) {
        Ok(seq) if seq != 0 => Ok(seq),
        _ => Err(DecodeError::Range("the broadcast sequence number")),
    }
}

/// Reads one or more elements up to the end of the message. Each takes at least eleven bytes, so
/// the allocation is bounded by the message size.
fn list<T>(
    reader: &mut Reader,
    mut one: impl FnMut(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let mut all = Vec::with_capacity(1 + reader.remaining() / 16);
    all.push(one(reader)?);
    while reader.remaining() != 0 {
        all.push(one(reader)?);
    }
    Ok(all)
}

fn read_span(reader: &mut Reader) -> Result<Span, DecodeError> {
    let first = read_short(reader)?;
    let more = reader.count(Mark::BYTES, "the item count")?;
    if u32::try_from(more).ok().and_then(|more| first.seq.checked_add(more)).is_none() {
        return Err(DecodeError::Range("the item count"));
    }
    Ok(Span { first, more: (0..more).map(|_| Mark::read(reader)).collect::<Result<_, _>>()? })
}

fn read_gossip(mut reader: Reader) -> Result<Gossip, DecodeError> {
    let channel = Channel::from_u8(reader.u8("the channel")?).ok_or(DecodeError::Range("the channel"))?;
    let hops = reader.u8("the hop count")?;
    if hops == 0 {
        return Err(DecodeError::Range("the hop count"));
    }
    let (body, id) = Body::read(reader)?;
    if body.bytes.len() - body.after_id() > PAYLOAD_BYTES_MAX {
        return Err(DecodeError::Range("the payload"));
    }
    Ok(Gossip { id, channel, hops, body })
}

fn read_id(reader: &mut Reader) -> Result<MessageId, DecodeError> {
    let origin = reader.host("the origin")?;
    let incarnation = reader.varint("the incarnation")?;
    Ok(MessageId { origin, incarnation, seq: read_seq(reader)?, mark: Mark::read(reader)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn mark() -> impl Strategy<Value = Mark> {
        any::<[u8; Mark::BYTES]>().prop_map(Mark)
    }

    fn short() -> impl Strategy<Value = Short> {
        (any::<u32>(), 1_u32.., mark()).prop_map(|(tag, seq, mark)| Short { tag, seq, mark })
    }

    fn gossip() -> impl Strategy<Value = Gossip> {
        let id = (any::<u64>(), any::<u64>(), 1_u32..).prop_map(|(origin, incarnation, seq)| MessageId {
            origin: HostId(origin),
            incarnation,
            seq,
            mark: Mark::default(),
        });
        (id, 0_u8..4, 1_u8.., prop::collection::vec(any::<u8>(), 0..48)).prop_map(
            |(id, channel, hops, payload)| Gossip {
                hops,
                ..Gossip::new(id, Channel::from_u8(channel).unwrap(), &payload)
            },
        )
    }

    fn message() -> impl Strategy<Value = BroadcastMessage> {
        let shorts = || prop::collection::vec(short(), 1..9);
        let first = (short(), 1_u32..1 << 30).prop_map(|(short, seq)| Short { seq, ..short });
        let span =
            (first, prop::collection::vec(mark(), 0..40)).prop_map(|(first, more)| Span { first, more });
        let have = (short(), any::<u8>()).prop_map(|(short, held)| Have { short, held });
        prop_oneof![
            gossip().prop_map(BroadcastMessage::Gossip),
            gossip().prop_map(BroadcastMessage::Supply),
            prop::collection::vec(have, 1..9).prop_map(BroadcastMessage::Have),
            shorts().prop_map(BroadcastMessage::Scout),
            shorts().prop_map(BroadcastMessage::Graft),
            shorts().prop_map(BroadcastMessage::Pull),
            short().prop_map(BroadcastMessage::Prune),
            any::<u32>().prop_map(BroadcastMessage::Adopt),
            any::<u32>().prop_map(BroadcastMessage::Release),
            prop::collection::vec(span, 1..9).prop_map(BroadcastMessage::Recent),
        ]
    }

    proptest! {
        #[test]
        fn a_message_reads_back_as_written(message in message()) {
            let (tag, reader) = Reader::new(message.encode()).unwrap();
            prop_assert_eq!(BroadcastMessage::decode(tag, reader), Ok(message));
        }

        #[test]
        fn any_bytes_are_a_message_or_an_error(
            tag in 0x1E_u8..0x2C, rest in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let bytes = Bytes::from([&[tag][..], &rest].concat());
            let (tag, reader) = Reader::new(&bytes).unwrap();
            if let Ok(message) = BroadcastMessage::decode(tag, reader) {
                let again = message.encode();
                let (tag, reader) = Reader::new(&again).unwrap();
                prop_assert_eq!(BroadcastMessage::decode(tag, reader), Ok(message));
            }
        }
    }

    fn refused(bytes: &'static [u8]) -> DecodeError {
        let (tag, reader) = Reader::new(Bytes::from_static(bytes)).unwrap();
        BroadcastMessage::decode(tag, reader).unwrap_err()
    }

    #[test]
    fn a_list_of_nothing_a_zeroth_broadcast_and_a_span_without_end_are_refused() {
        assert_eq!(refused(&[0x22]), DecodeError::Short("the tag of an origin"));
        assert_eq!(refused(&[0x23, 1, 2, 3, 4, 0]), DecodeError::Range("the broadcast sequence number"));
        assert_eq!(
            refused(&[0x29, 1, 2, 3, 4, 1, 0, 0, 0, 0, 0, 0, 0xFF, 0x7F]),
            DecodeError::Short("the item count")
        );
        assert_eq!(refused(&[0x26, 1, 2, 3, 4, 1, 0, 0, 0, 0, 0, 0, 9]), DecodeError::Trailing(1));
    }

    #[test]
    fn a_payload_beyond_the_limit_is_refused() {
        let id = MessageId { origin: HostId(1), incarnation: 1, seq: 1, ..MessageId::default() };
        let gossip = |bytes: usize| {
            let gossip = Gossip { hops: 1, ..Gossip::new(id, Channel::App, &vec![0; bytes]) };
            let (tag, reader) = Reader::new(gossip.encode(false)).unwrap();
            BroadcastMessage::decode(tag, reader)
        };
        assert!(gossip(PAYLOAD_BYTES_MAX).is_ok());
        assert_eq!(gossip(PAYLOAD_BYTES_MAX + 1), Err(DecodeError::Range("the payload")));
    }

    #[test]
    fn a_broadcast_is_true_to_its_name_until_a_bit_of_it_changes() {
        let id = MessageId { origin: HostId(1), incarnation: 1, seq: 1, ..MessageId::default() };
        let gossip = Gossip { hops: 1, ..Gossip::new(id, Channel::App, b"words") };
        assert!(gossip.is_true_to_its_name());
        let bytes = gossip.encode(false).to_bytes();
        // Test every byte except the hop count, which changes in transit.
        for at in (1..bytes.len()).filter(|at| *at != 2) {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            let (tag, reader) = Reader::new(Bytes::from(changed)).unwrap();
            if let Ok(BroadcastMessage::Gossip(changed)) = BroadcastMessage::decode(tag, reader) {
                assert!(!changed.is_true_to_its_name(), "byte {at}");
            }
        }
    }
}
