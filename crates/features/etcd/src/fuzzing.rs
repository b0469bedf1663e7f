//! The entry point for fuzzing the request decoders.

use crate::api::wire::Encoding;
use crate::api::{METHODS, Method};
use crate::rules::messages::WatchRequest;
use bytes::{Bytes, BytesMut};

/// Decodes the input as every kind of request, in both encodings. Whatever is accepted must survive
/// a round trip through either encoding.
pub fn requests(input: &[u8]) {
    let framed = [&[0], &(input.len() as u32).to_be_bytes()[..], input].concat();
    let encodings = [Encoding::Grpc, Encoding::Json];
    for (encoding, body) in encodings.into_iter().zip([Bytes::from(framed), Bytes::copy_from_slice(input)]) {
        for (.., method) in METHODS {
            let Method::Unary(empty) = method else { continue };
            let mut request = empty();
            if encoding.decode_request(body.clone(), &mut request).is_err() || request.validate(128).is_err()
            {
                continue;
            }
            for other in encodings {
                if other == Encoding::Json && request.message().write_json(&mut Vec::new()).is_err() {
                    continue;
                }
                let mut again = empty();
                match other.decode_request(other.encode(request.message()), &mut again) {
                    Ok(_) => assert_eq!(again, request),
                    // The encodings have different limits on nesting.
                    Err(error) => assert!(error.message.contains("recursion limit"), "{error}"),
                }
            }
        }
        for mut stream in [BytesMut::from(input), BytesMut::from(&body[..])] {
            while let Ok(Some(message)) = encoding.split(&mut stream) {
                let _ = encoding.decode(message, &mut WatchRequest::default());
            }
        }
    }
}
