//! Functions for fuzz targets that decode messages between peers, and the file with gossip state.
//! Not part of the interface.

use crate::peer::gossip;
use crate::peer::recovery::{PeerSurvey, RecoveryStep};
use crate::rules::wire::{self, Envelope, HostReport, RowCall, RowResponse};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_api::status::ReplicaStatus;
use skein_catalog::Summary;
use skein_cohort::RequestError;
use std::fmt::Debug;

/// Decodes any bytes as each kind of message between peers. A valid message is unchanged after
/// encoding and decoding.
pub fn peer_messages(bytes: &[u8]) {
    again::<RowCall>(bytes);
    again::<Result<RowResponse, RequestError>>(bytes);
    again::<HostReport>(bytes);
    again::<RecoveryStep>(bytes);
    again::<PeerSurvey>(bytes);
    again::<Vec<ReplicaStatus>>(bytes);
    again::<Vec<skein_model::RaftGroupId>>(bytes);
    again::<Vec<Option<skein_cohort::Closed>>>(bytes);
    if let Ok((envelope, body)) = Envelope::open(Bytes::copy_from_slice(bytes)) {
        assert_eq!(&envelope.seal(&body)[..], bytes);
    }
}

fn again<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    match wire::decode::<T>("message", bytes) {
        Ok(message) => {
            let back = wire::encode(&message).map(|bytes| wire::decode::<T>("message", &bytes));
            assert!(
                back.as_ref().is_ok_and(|back| back.as_ref() == Ok(&message)),
                "{message:?} became {back:?}"
            );
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Decodes any bytes as messages between catalogs, and as the summary that gossip spreads.
pub fn catalog_messages(bytes: &[u8]) {
    skein_catalog::fuzz_messages(bytes);
    if let Some(summary) = Summary::decode(bytes) {
        assert_eq!(Summary::decode(&summary.encode()), Some(summary));
    }
}

/// Reads any bytes as the file with gossip state, and as the body of a file with a valid first
/// line. None of them prevents a start.
pub fn memory(bytes: &[u8]) {
    gossip::fuzz_memory(bytes);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_bytes_are_a_message_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            super::peer_messages(&bytes);
            super::catalog_messages(&bytes);
            super::memory(&bytes);
        }
    }
}
