//! The entry point for fuzzing the decoder of replication messages.

use crate::rules::messages::{
    PREVIOUS_VERSION, VERSION, pack_reply, pack_request, unpack_reply, unpack_request,
};

/// The limit on the size of a decompressed message.
const BYTES_MAX: usize = 1 << 20;

/// Decodes the input, which follows the version byte, as a request and as a reply of each protocol
/// version. Whatever is accepted must survive a round trip.
pub fn messages(input: &[u8]) {
    for version in [PREVIOUS_VERSION, VERSION] {
        let message = [&[version], input].concat();
        if let Ok(request) = unpack_request(&message, BYTES_MAX) {
            assert_eq!(unpack_request(&pack_request(version, request.clone()), 2 * BYTES_MAX), Ok(request));
        }
        if let Ok(reply) = unpack_reply(&message, BYTES_MAX) {
            assert_eq!(unpack_reply(&pack_reply(version, reply.clone()), 2 * BYTES_MAX), Ok(reply));
        }
    }
}
