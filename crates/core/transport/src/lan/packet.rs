//! Multicast discovery packets, and the policy for responding to requests (HMAC authentication,
//! replay protection and rate limiting). This module does no I/O. `docs/format/index.md`
//! describes the layout.

use crate::secret::{Nonce, Proof, Purpose, Secret};
use skein_model::{CellId, HostId};
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// The length of request and response packets, in bytes. A response is no longer than its request,
/// so it cannot be used in an amplification attack.
pub const PACKET_BYTES: usize = BODY_BYTES + size_of::<Proof>();
const BODY_BYTES: usize = 60;
const MAGIC: [u8; 8] = *b"SKEINfd\n";
const VERSION: u8 = 1;

const RESPONSES_PER_SECOND: usize = 10;
/// The number of requests retained for replay detection.
const REMEMBERED: usize = 4096;

/// Asks the peers of a cell for their addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// The cell.
    pub cell: CellId,
    /// Ties the responses to this request.
    pub nonce: Nonce,
}

/// A response with the address on which a peer accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LanResponse {
    /// The peer.
    pub host: HostId,
    /// The peer's address.
    pub addr: SocketAddr,
    /// The peer's own nonce.
    pub nonce: Nonce,
}

fn head(purpose: Purpose, cell: CellId) -> Vec<u8> {
    [&MAGIC[..], &[VERSION, purpose as u8], &cell.0.to_le_bytes()].concat()
}

/// Pads the fields and appends the proof. The proof also covers `asked`, which is not transmitted.
fn seal(secret: &Secret, purpose: Purpose, cell: CellId, fields: &[&[u8]], asked: &[u8]) -> Vec<u8> {
    let mut packet = [head(purpose, cell), fields.concat()].concat();
    packet.resize(BODY_BYTES, 0);
    let proof = secret.prove(purpose, &[&packet, asked]);
    packet.extend_from_slice(&proof);
    packet
}

/// Verifies a packet that [`seal`] created with the same arguments, and returns its fields.
fn open<'a>(
    secret: &Secret,
    purpose: Purpose,
    cell: CellId,
    packet: &'a [u8],
    asked: &[u8],
) -> Option<&'a [u8]> {
    let (body, proof) = packet.split_at_checked(BODY_BYTES)?;
    let fields = body.strip_prefix(&head(purpose, cell)[..])?;
    secret.confirms(purpose, &[body, asked], proof.try_into().ok()?).then_some(fields)
}

impl Request {
    /// Encodes the request as a packet.
    pub fn encode(&self, secret: &Secret) -> Vec<u8> {
        seal(secret, Purpose::Request, self.cell, &[&self.nonce], &[])
    }

    /// Decodes a request. Returns `None` unless it is for this cell and authenticated with this
    /// secret.
    pub fn decode(packet: &[u8], cell: CellId, secret: &Secret) -> Option<Request> {
        let fields = open(secret, Purpose::Request, cell, packet, &[])?;
        Some(Request { cell, nonce: *fields.first_chunk()? })
    }
}

impl LanResponse {
    /// Encodes the response to a request as a packet.
    pub fn encode(&self, to: &Request, secret: &Secret) -> Vec<u8> {
        let ip = match self.addr.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let fields: [&[u8]; 4] =
            [&self.nonce, &self.host.0.to_le_bytes(), &ip.octets(), &self.addr.port().to_le_bytes()];
        seal(secret, Purpose::Answer, to.cell, &fields, &to.nonce)
    }

    /// Decodes a response. Returns `None` unless it matches this exact request and is authenticated
    /// with this secret.
    pub fn decode(packet: &[u8], to: &Request, secret: &Secret) -> Option<LanResponse> {
        let fields = open(secret, Purpose::Answer, to.cell, packet, &to.nonce)?;
        let (nonce, fields) = fields.split_first_chunk()?;
        let (host, fields) = fields.split_first_chunk()?;
        let (ip, port) = fields.split_first_chunk::<16>()?;
        let port = u16::from_le_bytes(*port.first_chunk()?);
        let addr = SocketAddr::new(IpAddr::from(*ip).to_canonical(), port);
        Some(LanResponse { host: HostId(u64::from_le_bytes(*host)), addr, nonce: *nonce })
    }
}

/// Decides which authenticated requests receive a response.
#[derive(Default)]
pub(super) struct AnswerLimit {
    seen: VecDeque<Nonce>,
    answered: VecDeque<Instant>,
}

impl AnswerLimit {
    /// Records a request's nonce, and returns whether it is new.
    pub(super) fn note(&mut self, nonce: Nonce) -> bool {
        if self.seen.contains(&nonce) {
            return false;
        }
        if self.seen.len() == REMEMBERED {
            self.seen.pop_front();
        }
        self.seen.push_back(nonce);
        true
    }

    /// Whether to respond. A replayed request does not count towards the rate limit.
    pub(super) fn admit(&mut self, nonce: Nonce, now: Instant) -> bool {
        self.answered.retain(|at| now < *at + Duration::from_secs(1));
        let admitted = self.note(nonce) && self.answered.len() < RESPONSES_PER_SECOND;
        if admitted {
            self.answered.push_back(now);
        }
        admitted
    }
}

/// The fuzz target: no input causes a panic, and every response that decodes survives a round trip.
pub fn fuzz(data: &[u8]) {
    let Ok(secret) = Secret::new(&[7; 32]) else { return };
    let request = Request { cell: CellId(1), nonce: [2; 16] };
    // The fuzzer cannot guess an HMAC, so also test the input with a valid HMAC appended.
    for packet in [data, &seal(&secret, Purpose::Answer, request.cell, &[data], &request.nonce)] {
        let _ = Request::decode(packet, request.cell, &secret);
        if let Some(response) = LanResponse::decode(packet, &request, &secret) {
            assert_eq!(response.encode(&request, &secret), packet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const REQUEST: Request = Request { cell: CellId(7), nonce: [1; 16] };

    fn secret(byte: u8) -> Secret {
        Secret::new(&[byte; 16]).unwrap()
    }

    fn response(addr: &str) -> LanResponse {
        LanResponse { host: HostId(9), addr: addr.parse().unwrap(), nonce: [2; 16] }
    }

    #[test]
    fn golden_multicast_packets() {
        use skein_testkit::golden::check_values;
        check_values("multicast_request", VERSION, &[REQUEST], |it| it.encode(&secret(1)).into());
        let responses = ["10.0.0.1:6278", "[fd00::1]:1"].map(response);
        check_values("multicast_responses", VERSION, &responses, |it| it.encode(&REQUEST, &secret(1)).into());
    }

    #[test]
    fn packets_read_as_written_and_have_one_length() {
        let asked = REQUEST.encode(&secret(1));
        assert_eq!(Request::decode(&asked, REQUEST.cell, &secret(1)), Some(REQUEST));
        for response in [response("10.0.0.1:6278"), response("[fd00::1]:1")] {
            let packet = response.encode(&REQUEST, &secret(1));
            assert_eq!((asked.len(), packet.len()), (PACKET_BYTES, PACKET_BYTES));
            assert_eq!(LanResponse::decode(&packet, &REQUEST, &secret(1)), Some(response));
        }
    }

    #[test]
    fn another_secret_cell_request_or_kind_is_refused() {
        let asked = REQUEST.encode(&secret(1));
        let encoded = response("10.0.0.1:6278").encode(&REQUEST, &secret(1));
        assert_eq!(Request::decode(&asked, REQUEST.cell, &secret(2)), None);
        assert_eq!(Request::decode(&asked, CellId(8), &secret(1)), None);
        assert_eq!(Request::decode(&encoded, REQUEST.cell, &secret(1)), None);
        assert_eq!(LanResponse::decode(&encoded, &REQUEST, &secret(2)), None);
        assert_eq!(LanResponse::decode(&encoded, &Request { cell: CellId(8), ..REQUEST }, &secret(1)), None);
        assert_eq!(LanResponse::decode(&encoded, &Request { nonce: [3; 16], ..REQUEST }, &secret(1)), None);
        assert_eq!(LanResponse::decode(&asked, &REQUEST, &secret(1)), None);
    }

    #[test]
    fn every_cut_every_flipped_bit_and_a_longer_packet_are_refused() {
        let secret = secret(1);
        let reads = |packet: &[u8]| {
            Request::decode(packet, REQUEST.cell, &secret).is_some()
                || LanResponse::decode(packet, &REQUEST, &secret).is_some()
        };
        for packet in [REQUEST.encode(&secret), response("10.0.0.1:6278").encode(&REQUEST, &secret)] {
            assert!(reads(&packet) && !reads(&[&packet[..], &[0]].concat()));
            for bit in 0..packet.len() * 8 {
                let mut damaged = packet.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(!reads(&damaged) && !reads(&packet[..bit / 8]), "bit {bit}");
            }
        }
    }

    #[test]
    fn ten_requests_a_second_are_answered_and_replays_do_not_count() {
        let (mut limit, now) = (AnswerLimit::default(), Instant::now());
        assert_eq!((0..50).filter(|_| limit.admit([0; 16], now)).count(), 1);
        assert_eq!((1..50).filter(|n| limit.admit([*n; 16], now)).count(), 9);
        assert!(!limit.admit([50; 16], now + Duration::from_millis(999)));
        assert!(!limit.admit([0; 16], now + Duration::from_secs(1)));
        assert!(limit.admit([51; 16], now + Duration::from_secs(1)));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            fuzz(&data);
        }
    }
}
