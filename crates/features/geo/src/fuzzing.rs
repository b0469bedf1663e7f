//! The entry point for fuzzing the decoder of replication messages.

use crate::rules::messages::{LinkReply, LinkRequest, VERSION, pack, unpack};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// The limit on the size of a decompressed message.
const BYTES_MAX: usize = 1 << 20;

/// Decodes the input, which follows the version byte, as a request and as a reply. Whatever is
/// accepted must survive a round trip.
pub fn messages(input: &[u8]) {
    let message = [&[VERSION], input].concat();
    assert_round_trip::<LinkRequest>(&message);
    assert_round_trip::<Result<LinkReply, String>>(&message);
}

fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(message: &[u8]) {
    if let Ok(decoded) = unpack::<T>(message, BYTES_MAX) {
        assert_eq!(unpack(&pack(&decoded), 2 * BYTES_MAX), Ok(decoded));
    }
}
