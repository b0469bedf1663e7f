//! Membership messages and their wire format.

use crate::addr::{Addr, Peer};
use crate::wire::{DecodeError, Frame, Reader, Writer};

/// The maximum number of addresses in one message.
pub const ADDRS_MAX: usize = 64;

/// The maximum number of remaining hops in a walk.
pub const HOPS_MAX: u8 = 32;

/// What a walk or a dialling peer is looking for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkGoal {
    /// Two links, obtained by splitting an existing link.
    Two,
    /// One link, either to a peer that has too few links or taken over from a peer that has too
    /// many.
    One,
}

/// A membership message. Tags `0x00` to `0x1F`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipMessage {
    /// `0x00 |`: a heartbeat.
    Beat,
    /// `0x01 |`: a probe; the sender has received nothing for a while and expects a heartbeat.
    Probe,
    /// `0x10 |`: the sender has no links and asks to join the overlay.
    Join,
    /// `0x11 | hops: u8 | peer |`: a join request on its way to the peer where it splits into
    /// walks.
    Spread {
        /// The number of hops remaining before the request splits.
        hops: u8,
        /// The joining peer.
        joiner: Peer,
    },
    /// `0x12 for two, 0x13 for one | hops: u8 | peer |`: a random walk that looks for links.
    Walk {
        /// The number of links requested.
        want: WalkGoal,
        /// The number of hops remaining.
        hops: u8,
        /// The peer that needs the links.
        joiner: Peer,
    },
    /// `0x14 for two, 0x15 for one |`: the sender asks the receiver for links.
    Neighbour {
        /// The number of links requested.
        want: WalkGoal,
    },
    /// `0x16 | addresses |`: the sender has made the receiver its neighbour.
    Link {
        /// Contacts that may be new to the receiver.
        known: Vec<Addr>,
    },
    /// `0x17 |` or `0x18 | peer |`: the sender has dropped the link, and may name a substitute.
    Unlink {
        /// The peer that expects a link from the receiver.
        instead: Option<Peer>,
    },
    /// `0x19 |` or `0x1A | peer |`: like `Unlink`, but the sender is also shutting down.
    Leave {
        /// The peer that expects a link from the receiver.
        instead: Option<Peer>,
    },
    /// `0x1B | hops: u8 | count: u8 | address |`: a random walk that finds a partner for an
    /// exchange of contacts.
    Shuffle {
        /// The number of hops remaining.
        hops: u8,
        /// The number of contacts requested.
        count: u8,
        /// The peer that started the shuffle.
        origin: Addr,
    },
    /// `0x1C | addresses |`: contacts sent to a shuffle's origin by the peer where the shuffle
    /// ended. The origin is expected to reply with contacts of its own.
    Offer {
        /// The contacts offered.
        known: Vec<Addr>,
    },
    /// `0x1D | addresses |`: contacts in response to an offer.
    Return {
        /// The contacts sent in return.
        known: Vec<Addr>,
    },
}

impl MembershipMessage {
    /// A [`MembershipMessage::Beat`] as bytes.
    pub(crate) const BEAT: Frame = Frame::bare(0x00);
    /// A [`MembershipMessage::Probe`] as bytes.
    pub(crate) const PROBE: Frame = Frame::bare(0x01);

    /// Returns the message's tag byte.
    pub fn tag(&self) -> u8 {
        match self {
            Self::Beat => 0x00,
            Self::Probe => 0x01,
            Self::Join => 0x10,
            Self::Spread { .. } => 0x11,
            Self::Walk { want: WalkGoal::Two, .. } => 0x12,
            Self::Walk { want: WalkGoal::One, .. } => 0x13,
            Self::Neighbour { want: WalkGoal::Two } => 0x14,
            Self::Neighbour { want: WalkGoal::One } => 0x15,
            Self::Link { .. } => 0x16,
            Self::Unlink { instead: None } => 0x17,
            Self::Unlink { instead: Some(_) } => 0x18,
            Self::Leave { instead: None } => 0x19,
            Self::Leave { instead: Some(_) } => 0x1A,
            Self::Shuffle { .. } => 0x1B,
            Self::Offer { .. } => 0x1C,
            Self::Return { .. } => 0x1D,
        }
    }

    /// Whether the bytes are a [`MembershipMessage::Beat`].
    #[inline]
    pub(crate) fn is_beat(bytes: &Frame) -> bool {
        bytes.head() == [0x00] && bytes.body().is_empty()
    }

    /// Whether messages with this tag cause a look-up in the address book.
    #[inline]
    pub(crate) fn names_others(tag: u8) -> bool {
        matches!(tag, 0x11..=0x13 | 0x16 | 0x1B..=0x1D)
    }

    /// Encodes the message, tag first.
    pub fn encode(&self) -> Frame {
        let known = match self {
            Self::Link { known } | Self::Offer { known } | Self::Return { known } => known.len(),
            _ => 0,
        };
        let mut writer = Writer::new(self.tag(), 5 + 4 * known);
        match self {
            Self::Beat | Self::Probe | Self::Join | Self::Neighbour { .. } => {}
            Self::Spread { hops, joiner } | Self::Walk { hops, joiner, .. } => {
                writer.u8(*hops);
                writer.peer(*joiner);
            }
            Self::Shuffle { hops, count, origin } => {
                writer.u8(*hops);
                writer.u8(*count);
                writer.addr(*origin);
            }
            Self::Unlink { instead } | Self::Leave { instead } => {
                if let Some(peer) = instead {
                    writer.peer(*peer);
                }
            }
            Self::Link { known } | Self::Offer { known } | Self::Return { known } => {
                write_addrs(&mut writer, known)
            }
        }
        writer.frame()
    }

    /// Decodes the fields that follow the tag. Any input yields either a message or an error.
    pub fn decode(tag: u8, mut reader: Reader) -> Result<Self, DecodeError> {
        let message = match tag {
            0x00 => Self::Beat,
            0x01 => Self::Probe,
            0x10 => Self::Join,
            0x11 => Self::Spread { hops: read_hops(&mut reader)?, joiner: reader.peer("joiner")? },
            0x12 | 0x13 => Self::Walk {
                want: if tag == 0x12 { WalkGoal::Two } else { WalkGoal::One },
                hops: read_hops(&mut reader)?,
                joiner: reader.peer("joiner")?,
            },
            0x14 => Self::Neighbour { want: WalkGoal::Two },
            0x15 => Self::Neighbour { want: WalkGoal::One },
            0x16 => Self::Link { known: read_addrs(&mut reader)? },
            0x17 => Self::Unlink { instead: None },
            0x18 => Self::Unlink { instead: Some(reader.peer("substitute")?) },
            0x19 => Self::Leave { instead: None },
            0x1A => Self::Leave { instead: Some(reader.peer("substitute")?) },
            0x1B => Self::Shuffle {
                hops: read_hops(&mut reader)?,
                count: match reader.u8("count")? {
                    count if usize::from(count) <= ADDRS_MAX => count,
                    _ => return Err(DecodeError::Range("count")),
                },
                origin: reader.addr("origin")?,
            },
            0x1C => Self::Offer { known: read_addrs(&mut reader)? },
            0x1D => Self::Return { known: read_addrs(&mut reader)? },
            _ => return Err(DecodeError::Tag(tag)),
        };
        reader.end()?;
        Ok(message)
    }
}

fn read_hops(reader: &mut Reader) -> Result<u8, DecodeError> {
    match reader.u8("hops")? {
        hops @ 0..=HOPS_MAX => Ok(hops),
        _ => Err(DecodeError::Range("hops")),
    }
}

/// `| short: u8 | long: u8 | port: u16 be, if short > 0 | IPv4: 4 bytes × short | address × long |`
///
/// Most peers listen on the same port, so that port is encoded only once.
fn write_addrs(writer: &mut Writer, addrs: &[Addr]) {
    let addrs = &addrs[..addrs.len().min(ADDRS_MAX)];
    let port = addrs.iter().find(|addr| addr.v4().is_some()).map(|addr| addr.port());
    let short = |addr: &Addr| addr.v4().filter(|_| Some(addr.port()) == port);
    let (mut ips, mut shorts) = ([[0; 4]; ADDRS_MAX], 0);
    for ip in addrs.iter().filter_map(short) {
        ips[shorts] = ip.to_be_bytes();
        shorts += 1;
    }
    writer.u8(shorts as u8);
    writer.u8((addrs.len() - shorts) as u8);
    if let Some(port) = port {
        writer.raw(&port.to_be_bytes());
    }
    writer.raw(ips[..shorts].as_flattened());
    if shorts < addrs.len() {
        addrs.iter().filter(|addr| short(addr).is_none()).for_each(|addr| writer.addr(*addr));
    }
}

fn read_addrs(reader: &mut Reader) -> Result<Vec<Addr>, DecodeError> {
    let (short, long) =
        (usize::from(reader.u8("short addresses")?), usize::from(reader.u8("long addresses")?));
    if short + long > ADDRS_MAX {
        return Err(DecodeError::Range("addresses"));
    }
    let mut addrs = Vec::with_capacity(short + long);
    if short > 0 {
        let port = u16::from_be_bytes(reader.array("port")?);
        let ips = reader.bytes(4 * short, "address")?;
        for ip in ips.as_chunks().0 {
            let ip = u32::from_be_bytes(*ip);
            if port == 0 || ip == 0 {
                return Err(DecodeError::Range("address"));
            }
            addrs.push(Addr::of_v4(ip, port));
        }
    }
    for _ in 0..long {
        addrs.push(reader.addr("address")?);
    }
    Ok(addrs)
}

#[cfg(test)]
mod tests;
