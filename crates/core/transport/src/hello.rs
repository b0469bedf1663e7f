//! The wire format of the handshake messages, which both ends exchange before any frame. Their
//! layout is the same in all wire versions: new fields replace padding, and older releases skip
//! them. Zero must therefore be a suitable default for a new field.
//!
//! ```text
//! | magic: 8 bytes | kind: u8 | len of body: u16 le | crc32c of kind, len and body: u32 le | body |
//!
//! hello:
//! | versions min, max: u16 le | cell, host, store, incarnation: u64 le | expected host: u64 le, 0 for any |
//! | number: u64 le, of the connection within the connector's process; 0 from the listener |
//! | catalog: u64 le, version of the sender's newest catalog |
//! | advertised: 16 bytes IPv6 (or IPv4 mapped), port u16 le | len of build: u8 | build |
//! | newest mark of the sender |
//! | last mark of the receiver that the sender knows; none from the connector |
//! | route: u8, 0 direct, 1 tunnel to, 2 via; 0 from the listener | host: u64 le, 0 if direct |
//! | padding: zeros, up to a body of 9,216 bytes |
//!
//! ready:   | last mark of the listener that the connector knows |
//! mark:    | store, number, id: u64 le; all 0 for none |
//! refusal: | reason: u8 | len of text: u16 le | text |
//! challenge: | nonce: 16 bytes |
//! proof:   | HMAC-SHA256: 32 bytes |
//! list revocations: empty
//! revoked host: | host: u64 le |
//! revoked key:  | key: 16 bytes |
//! ```

use crate::api::{Identity, Mark, Revocation};
use crate::refusal::Reason;
use crate::secret::{Nonce, Proof};
use bytes::{Buf as _, TryGetError};
use skein_model::{CellId, HostId, PeerKey, StoreId};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The maximum length of the build string, in bytes.
pub const BUILD_BYTES_MAX: usize = 64;
/// The maximum length of a rejection message, in bytes. Longer messages are truncated.
pub const TEXT_BYTES_MAX: usize = 512;
/// The maximum body length in bytes. It exceeds the size of a jumbo frame.
pub const BODY_BYTES_MAX: usize = 9 << 10;
/// The header length in bytes.
pub const HEAD_BYTES: usize = 15;
/// The magic bytes that start every greeting. They cannot be mistaken for the start of a TLS or
/// HTTP message.
pub const MAGIC: [u8; 8] = *b"SKEINpr\n";

const HELLO: u8 = 1;
const READY: u8 = 2;
const REFUSAL: u8 = 3;
const CHALLENGE: u8 = 4;
const PROOF: u8 = 5;
const LIST_REVOCATIONS: u8 = 6;
const REVOKED_HOST: u8 = 7;
const REVOKED_KEY: u8 = 8;

/// The path of a connection, as stated by the connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// An ordinary connection to the listener.
    Direct,
    /// After the handshake, the listener is to relay all bytes to and from this host.
    TunnelTo(HostId),
    /// The connection runs inside a tunnel through this host.
    Via(HostId),
}

impl Route {
    /// The host that relays the connection, if any.
    pub(crate) fn via(self) -> Option<HostId> {
        if let Route::Via(relay) = self { Some(relay) } else { None }
    }
}

/// The message with which one end identifies itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Oldest wire version that the sender supports.
    pub version_min: u16,
    /// Newest wire version that the sender supports.
    pub version_max: u16,
    /// The sender's identity.
    pub identity: Identity,
    /// Identifies the incarnation of the sender's process.
    pub incarnation: u64,
    /// The host that the sender wants to reach; `None` for any.
    pub expected: Option<HostId>,
    /// The connection's sequence number in the process that opened it.
    pub number: u64,
    /// See [`PeerInfo::catalog`](crate::PeerInfo::catalog).
    pub catalog: u64,
    /// The address on which the sender accepts connections.
    pub advertised: SocketAddr,
    /// The sender's build.
    pub build: String,
    /// See [`PeerInfo::mark`](crate::PeerInfo::mark).
    pub mark: Option<Mark>,
    /// The last mark that the sender has recorded for the recipient.
    pub known: Option<Mark>,
    /// The path of the connection.
    pub route: Route,
}

/// A handshake message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Greeting {
    /// The sender's identity and capabilities.
    Hello(Hello),
    /// The connector accepts the listener's hello; frames follow.
    Ready {
        /// The last mark that the connector has recorded for the listener.
        known: Option<Mark>,
    },
    /// The sender rejects the connection and closes it.
    Refusal {
        /// The kind of rejection.
        reason: Reason,
        /// A human-readable message.
        text: String,
    },
    /// Asks the recipient to prove that it knows the shared secret. Sent before all other
    /// greetings.
    Challenge(Nonce),
    /// Proves that the sender knows the secret. Followed by the sender's hello.
    Proof(Proof),
    /// Sent over TLS instead of a hello. The listener responds with one [`Greeting::Revoked`] per
    /// entry and then its hello, and closes the connection.
    ListRevocations,
    /// An entry in the sender's revocation list.
    Revoked(Revocation),
}

/// An error that occurred while decoding a greeting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GreetingError {
    /// The other end is not a Skein peer.
    #[error("the other end does not use the Skein peer protocol")]
    Magic,
    /// The body exceeds the maximum greeting length.
    #[error("a handshake message is {bytes} bytes; the limit is {BODY_BYTES_MAX}")]
    TooLong {
        /// The announced length in bytes.
        bytes: usize,
    },
    /// The bytes were corrupted in transit.
    #[error("checksum mismatch in a handshake message")]
    Checksum,
    /// The fields are invalid.
    #[error("a handshake message is invalid: {0}")]
    Malformed(&'static str),
}

/// The first [`HEAD_BYTES`] of a greeting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    kind: u8,
    checksum: u32,
    /// The length of the body in bytes; at most [`BODY_BYTES_MAX`].
    pub body_bytes: usize,
}

impl Head {
    /// Decodes the header.
    pub fn decode(bytes: &[u8; HEAD_BYTES]) -> Result<Head, GreetingError> {
        if bytes[..8] != MAGIC {
            return Err(GreetingError::Magic);
        }
        let body_bytes = usize::from(u16::from_le_bytes([bytes[9], bytes[10]]));
        if BODY_BYTES_MAX < body_bytes {
            return Err(GreetingError::TooLong { bytes: body_bytes });
        }
        let checksum = u32::from_le_bytes([bytes[11], bytes[12], bytes[13], bytes[14]]);
        Ok(Head { kind: bytes[8], checksum, body_bytes })
    }
}

fn checksum(kind: u8, body: &[u8]) -> u32 {
    let len = (body.len() as u16).to_le_bytes();
    crc32c::crc32c_append(crc32c::crc32c(&[kind, len[0], len[1]]), body)
}

impl Greeting {
    /// Encodes the header and body.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_padded(0)
    }

    /// Like [`Greeting::encode`], but pads a body shorter than `body_bytes_min` with zeros.
    pub(crate) fn encode_padded(&self, body_bytes_min: usize) -> Vec<u8> {
        let (kind, mut body) = match self {
            Greeting::Hello(hello) => (HELLO, hello.encode()),
            Greeting::Ready { known } => {
                let mut body = Vec::new();
                encode_mark(&mut body, *known);
                (READY, body)
            }
            Greeting::Refusal { reason, text } => (REFUSAL, encode_refusal(*reason, text)),
            Greeting::Challenge(nonce) => (CHALLENGE, nonce.to_vec()),
            Greeting::Proof(proof) => (PROOF, proof.to_vec()),
            Greeting::ListRevocations => (LIST_REVOCATIONS, Vec::new()),
            Greeting::Revoked(Revocation::Host(host)) => (REVOKED_HOST, host.0.to_le_bytes().to_vec()),
            Greeting::Revoked(Revocation::Key(key)) => (REVOKED_KEY, key.0.to_vec()),
        };
        body.resize(body.len().max(body_bytes_min), 0);
        let mut bytes = Vec::with_capacity(HEAD_BYTES + body.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.push(kind);
        bytes.extend_from_slice(&(body.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&checksum(kind, &body).to_le_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    /// Decodes a greeting from its header and body.
    pub fn decode(head: Head, mut body: &[u8]) -> Result<Greeting, GreetingError> {
        if body.len() != head.body_bytes || checksum(head.kind, body) != head.checksum {
            return Err(GreetingError::Checksum);
        }
        match head.kind {
            HELLO => Ok(Greeting::Hello(Hello::decode(body)?)),
            READY => Ok(Greeting::Ready { known: take_mark(&mut body)? }),
            REFUSAL => {
                let reason = Reason::from_code(body.try_get_u8()?);
                let len = usize::from(body.try_get_u16_le()?);
                let text = take_text(&mut body, len, TEXT_BYTES_MAX)?;
                Ok(Greeting::Refusal { reason, text })
            }
            CHALLENGE => Ok(Greeting::Challenge(*body.first_chunk().ok_or(TRUNCATED)?)),
            PROOF => Ok(Greeting::Proof(*body.first_chunk().ok_or(TRUNCATED)?)),
            LIST_REVOCATIONS => Ok(Greeting::ListRevocations),
            REVOKED_HOST => {
                let host = HostId(body.try_get_u64_le()?);
                Ok(Greeting::Revoked(Revocation::Host(host)))
            }
            REVOKED_KEY => {
                Ok(Greeting::Revoked(Revocation::Key(PeerKey(*body.first_chunk().ok_or(TRUNCATED)?))))
            }
            _ => Err(GreetingError::Malformed("its type is unknown")),
        }
    }
}

/// The body of a rejection. A rejection can also arrive later, as a frame.
pub(crate) fn encode_refusal(reason: Reason, text: &str) -> Vec<u8> {
    let text = cut(text, TEXT_BYTES_MAX);
    let mut body = vec![reason.code()];
    body.extend_from_slice(&(text.len() as u16).to_le_bytes());
    body.extend_from_slice(text.as_bytes());
    body
}

fn encode_mark(body: &mut Vec<u8>, mark: Option<Mark>) {
    let Mark { store, number, id } = mark.unwrap_or_default();
    for number in [store.0, number, id] {
        body.extend_from_slice(&number.to_le_bytes());
    }
}

/// Replaces control characters in text from another process, so that it cannot garble a log.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{FFFD}' } else { c }).collect()
}

/// Truncates `text` to at most `bytes_max` bytes, on a character boundary.
pub(crate) fn cut(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(128);
        body.extend_from_slice(&self.version_min.to_le_bytes());
        body.extend_from_slice(&self.version_max.to_le_bytes());
        let Identity { cell, host, store } = self.identity;
        let expected = self.expected.map_or(0, |host| host.0);
        for number in [cell.0, host.0, store.0, self.incarnation, expected, self.number, self.catalog] {
            body.extend_from_slice(&number.to_le_bytes());
        }
        let ip = match self.advertised.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        body.extend_from_slice(&ip.octets());
        body.extend_from_slice(&self.advertised.port().to_le_bytes());
        let build = cut(&self.build, BUILD_BYTES_MAX);
        body.push(build.len() as u8);
        body.extend_from_slice(build.as_bytes());
        encode_mark(&mut body, self.mark);
        encode_mark(&mut body, self.known);
        let (route, host) = match self.route {
            Route::Direct => (0, HostId(0)),
            Route::TunnelTo(host) => (1, host),
            Route::Via(host) => (2, host),
        };
        body.push(route);
        body.extend_from_slice(&host.0.to_le_bytes());
        body
    }

    fn decode(mut body: &[u8]) -> Result<Hello, GreetingError> {
        let version_min = body.try_get_u16_le()?;
        let version_max = body.try_get_u16_le()?;
        if version_max < version_min {
            return Err(GreetingError::Malformed("its maximum version is lower than its minimum version"));
        }
        let identity = Identity {
            cell: CellId(body.try_get_u64_le()?),
            host: HostId(body.try_get_u64_le()?),
            store: StoreId(body.try_get_u64_le()?),
        };
        let incarnation = body.try_get_u64_le()?;
        let expected = Some(HostId(body.try_get_u64_le()?)).filter(|host| host.0 != 0);
        let (number, catalog) = (body.try_get_u64_le()?, body.try_get_u64_le()?);
        let ip = Ipv6Addr::from_bits(body.try_get_u128()?).to_canonical();
        let advertised = SocketAddr::new(ip, body.try_get_u16_le()?);
        let len = usize::from(body.try_get_u8()?);
        if BUILD_BYTES_MAX < len {
            return Err(GreetingError::Malformed("its build string is too long"));
        }
        let build = take_text(&mut body, len, BUILD_BYTES_MAX)?;
        let (mark, known) = (take_mark(&mut body)?, take_mark(&mut body)?);
        let route = match (body.try_get_u8()?, HostId(body.try_get_u64_le()?)) {
            (0, _) => Route::Direct,
            (1, host) => Route::TunnelTo(host),
            (2, host) => Route::Via(host),
            _ => return Err(GreetingError::Malformed("its route is unknown")),
        };
        Ok(Hello {
            version_min,
            version_max,
            identity,
            incarnation,
            expected,
            number,
            catalog,
            advertised,
            build,
            mark,
            known,
            route,
        })
    }
}

const TRUNCATED: GreetingError = GreetingError::Malformed("it is truncated");

impl From<TryGetError> for GreetingError {
    fn from(_: TryGetError) -> GreetingError {
        TRUNCATED
    }
}

/// Reads a disk mark. Returns `None` if the field is empty.
fn take_mark(body: &mut &[u8]) -> Result<Option<Mark>, GreetingError> {
    let store = StoreId(body.try_get_u64_le()?);
    let mark = Mark { store, number: body.try_get_u64_le()?, id: body.try_get_u64_le()? };
    Ok(Some(mark).filter(|mark| *mark != Mark::default()))
}

/// Reads text from another process for logs. Control characters are replaced, and the result is
/// truncated to `max` bytes.
fn take_text(body: &mut &[u8], len: usize, max: usize) -> Result<String, GreetingError> {
    let text = String::from_utf8_lossy(body.split_off(..len).ok_or(TRUNCATED)?);
    Ok(cut(&printable(&text), max).to_owned())
}

/// The fuzz target: every greeting that decodes must survive a round trip.
pub fn fuzz(data: &[u8]) {
    let mut stream = data;
    while let Some((head, rest)) = stream.split_first_chunk::<HEAD_BYTES>() {
        let Ok(head) = Head::decode(head) else { return };
        let Some((body, rest)) = rest.split_at_checked(head.body_bytes) else { return };
        stream = rest;
        // The fuzzer cannot guess checksums, so also decode the body with the correct checksum.
        let right = Head { checksum: checksum(head.kind, body), ..head };
        for head in [head, right] {
            if let Ok(greeting) = Greeting::decode(head, body) {
                let bytes = greeting.encode();
                let (head, body) = bytes.split_first_chunk().map_or_else(
                    || panic!("a handshake message always includes a header"),
                    |(head, body)| (Head::decode(head), body),
                );
                assert_eq!(head.and_then(|head| Greeting::decode(head, body)), Ok(greeting));
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_testkit::golden;

    fn read(bytes: &[u8]) -> Result<Greeting, GreetingError> {
        let (head, body) = bytes.split_first_chunk().expect("a head");
        Greeting::decode(Head::decode(head)?, body)
    }

    pub(crate) fn hello() -> Hello {
        Hello {
            version_min: 1,
            version_max: 3,
            identity: Identity { cell: CellId(7), host: HostId(8), store: StoreId(9) },
            incarnation: 10,
            expected: Some(HostId(11)),
            number: 12,
            catalog: 13,
            advertised: "10.1.2.3:6278".parse().expect("an address"),
            build: "0.1.0 (abc)".into(),
            mark: Some(Mark { store: StoreId(9), number: 14, id: 15 }),
            known: Some(Mark { store: StoreId(16), number: 17, id: 18 }),
            route: Route::Direct,
        }
    }

    #[test]
    fn greetings_read_as_written() {
        let refusal = Greeting::Refusal { reason: Reason::Cell, text: "another cell".into() };
        let ready = Greeting::Ready { known: hello().known };
        let six =
            Hello { expected: None, mark: None, advertised: "[2001:db8::1]:1".parse().unwrap(), ..hello() };
        for greeting in
            [Greeting::Hello(hello()), Greeting::Hello(six), Greeting::Ready { known: None }, ready, refusal]
        {
            assert_eq!(read(&greeting.encode()), Ok(greeting));
        }
    }

    #[test]
    fn a_later_release_may_say_more_than_we_understand() {
        let mut body = hello().encode();
        body.extend_from_slice(b"and another thing");
        let head = Head { kind: HELLO, checksum: checksum(HELLO, &body), body_bytes: body.len() };
        assert_eq!(Greeting::decode(head, &body), Ok(Greeting::Hello(hello())));
    }

    #[test]
    fn routes_round_trip_and_an_unknown_route_is_rejected() {
        for route in [Route::TunnelTo(HostId(19)), Route::Via(HostId(20))] {
            let hello = Hello { route, ..hello() };
            assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
        }
        let mut body = hello().encode();
        let at = body.len() - 9;
        body[at] = 3;
        assert_eq!(Hello::decode(&body), Err(GreetingError::Malformed("its route is unknown")));
    }

    #[test]
    fn every_cut_and_every_flipped_bit_is_noticed() {
        let bytes = Greeting::Hello(hello()).encode();
        for end in HEAD_BYTES..bytes.len() {
            assert!(read(&bytes[..end]).is_err(), "cut at {end}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_refusal_with_a_long_text_is_cut_at_a_character() {
        let text = "ü".repeat(TEXT_BYTES_MAX);
        let Ok(Greeting::Refusal { text: read, .. }) =
            read(&Greeting::Refusal { reason: Reason::Admission, text }.encode())
        else {
            panic!("a refusal")
        };
        assert_eq!(read, "ü".repeat(TEXT_BYTES_MAX / 2));
    }

    #[test]
    fn a_text_that_is_not_text_is_replaced_and_still_fits() {
        let mut body = Hello { build: "x".repeat(BUILD_BYTES_MAX), ..hello() }.encode();
        body.iter_mut().filter(|byte| **byte == b'x').for_each(|byte| *byte = 0xFF);
        let read = Hello::decode(&body).unwrap();
        assert_eq!(read.build, "\u{FFFD}".repeat(BUILD_BYTES_MAX / 3));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(data in proptest::collection::vec(any::<u8>(), 0..200), kind in 0u8..7) {
            let mut bytes = MAGIC.to_vec();
            bytes.push(kind);
            bytes.extend_from_slice(&(data.len() as u16).to_le_bytes());
            bytes.extend_from_slice(&[0; 4]);
            bytes.extend_from_slice(&data);
            fuzz(&bytes);
            fuzz(&data);
        }
    }

    #[test]
    fn golden_greetings() {
        let greetings = [
            Greeting::Hello(hello()),
            Greeting::Hello(Hello { route: Route::TunnelTo(HostId(19)), ..hello() }),
            Greeting::Hello(Hello { route: Route::Via(HostId(20)), ..hello() }),
            Greeting::Ready { known: hello().known },
            Greeting::Refusal { reason: Reason::Version, text: "no".into() },
            Greeting::Challenge([1; 16]),
            Greeting::Proof([2; 32]),
            Greeting::ListRevocations,
            Greeting::Revoked(Revocation::Host(HostId(3))),
            Greeting::Revoked(Revocation::Key(PeerKey([4; 16]))),
        ];
        golden::check_values("greetings", skein_model::CellVersion::FIRST, &greetings, |it| {
            it.encode().into()
        });
    }
}
