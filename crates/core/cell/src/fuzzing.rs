//! Fuzzing entry points for peer messages and the gossip state file. Not part of the public API.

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

/// Decodes arbitrary bytes as each kind of peer message, and checks that valid messages round-trip.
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

/// Decodes arbitrary bytes as catalog messages and as a gossiped catalog summary.
pub fn catalog_messages(bytes: &[u8]) {
    skein_catalog::fuzz_messages(bytes);
    if let Some(summary) = Summary::decode(bytes) {
        assert_eq!(Summary::decode(&summary.encode()), Some(summary));
    }
}

/// Loads arbitrary bytes as the gossip state file, and as the body of a file with a valid header
/// line. Neither may prevent startup.
pub fn memory(bytes: &[u8]) {
    gossip::fuzz_memory(bytes);
}

#[cfg(test)]
skein_testkit::golden_layout!(
    golden_peer_messages,
    skein_model::CellVersion::FIRST,
    RowCall,
    Result<RowResponse, RequestError>,
    HostReport,
    RecoveryStep,
    PeerSurvey,
    skein_cohort::Closed,
    wire::AskReclaim,
    skein_api::status::PeerReclaim
);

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
