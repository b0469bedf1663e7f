//! Exposes the decoders for on-disk Raft records and replica messages to fuzz targets. Not part of
//! the public API.

use crate::codec::{
    decode_lineage, decode_log_id, decode_place, decode_vote, encode_lineage, encode_log_id, encode_place,
    encode_vote,
};
use crate::core::Message;
use crate::shell::rpc::{
    Installing, Piece, Presence, RebuildResponse, Request, decode_may_end, encode_may_end,
};
use crate::types::LogEntry;
use bytes::Bytes;
use std::fmt::Debug;
use std::io;

/// Decodes `bytes` as each record type. The decoder must not panic, and any accepted record must
/// round-trip.
pub fn raft_records(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    if let Ok(entry) = LogEntry::decode(7, bytes.clone()) {
        let again = LogEntry::new(entry.id, entry.payload.clone());
        assert_eq!(LogEntry::decode(7, again.bytes().clone()).ok(), Some(again));
    }
    if let Ok(vote) = decode_vote(bytes.clone()) {
        assert_eq!(decode_vote(encode_vote(&vote)).ok(), Some(vote));
    }
    if let Ok(id) = decode_log_id(bytes.clone()) {
        assert_eq!(encode_log_id(&id), bytes);
    }
    again(&bytes, decode_lineage, encode_lineage);
    if let Ok(place) = decode_place(bytes) {
        assert_eq!(decode_place(encode_place(&place)).ok(), Some(place));
    }
}

/// Decodes `bytes` as each message type and as a snapshot chunk. The decoder must not panic, and
/// any accepted message must round-trip.
pub fn group_messages(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    again(&bytes, Request::decode, |(endpoints, request)| request.encode(*endpoints));
    again(&bytes, Message::decode, |(endpoints, message)| message.encode(*endpoints));
    again(&bytes, Installing::decode, Installing::encode);
    again(&bytes, Presence::decode, |presence| presence.encode());
    again(&bytes, RebuildResponse::decode, |response| response.encode());
    again(&bytes, decode_may_end, encode_may_end);
    let (snapshot, position) = (7, &b"here"[..]);
    // The checksum covers the whole chunk, so the test also tries the bytes with a correct
    // checksum.
    let mut right = bytes.to_vec();
    Piece::put_checksum(&mut right, snapshot, position);
    for bytes in [bytes, right.into()] {
        if let Ok(piece) = Piece::decode(bytes, snapshot, position) {
            let read = Piece::decode(piece.encode(snapshot, position), snapshot, position);
            assert_eq!(read.ok(), Some(piece));
        }
    }
}

/// Checks that an accepted value decodes to the same value after it is encoded again.
fn again<T: Debug>(bytes: &Bytes, read: impl Fn(Bytes) -> io::Result<T>, write: impl Fn(&T) -> Bytes) {
    match read(bytes.clone()) {
        Ok(message) => {
            let back = read(write(&message));
            assert!(
                back.as_ref().is_ok_and(|back| format!("{back:?}") == format!("{message:?}")),
                "{message:?} became {back:?}"
            );
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_bytes_are_a_record_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            super::raft_records(&bytes);
        }

        #[test]
        fn any_bytes_are_a_message_of_a_group_or_refused(
            bytes in proptest::collection::vec(any::<u8>(), 0..100), kind in 0u8..40,
        ) {
            super::group_messages(&bytes);
            super::group_messages(&[&[4, kind], &bytes[..]].concat());
        }
    }
}
