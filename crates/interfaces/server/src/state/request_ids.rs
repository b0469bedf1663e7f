//! Generates request IDs for requests that arrive without an `X-Request-Id`.

use http::header::HeaderValue;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Generates request IDs from a random per-process prefix and a counter.
pub(crate) struct RequestIds {
    prefix: [u8; 8],
    next: AtomicUsize,
}

impl RequestIds {
    pub(crate) fn new() -> Self {
        let mut seed = [0u8; 4];
        if getrandom::fill(&mut seed).is_err() {
            // IDs are used only to find requests in the log, so the process ID is an adequate
            // fallback.
            seed = std::process::id().to_be_bytes();
        }
        let mut prefix = [0u8; 8];
        put_hex(&mut prefix, u64::from(u32::from_be_bytes(seed)));
        Self { prefix, next: AtomicUsize::new(1) }
    }

    pub(crate) fn next(&self) -> HeaderValue {
        let mut text = [b'-'; 17];
        text[..8].copy_from_slice(&self.prefix);
        put_hex(&mut text[9..], self.next.fetch_add(1, Ordering::Relaxed) as u64);
        // Hexadecimal digits and a dash always form a valid header value.
        HeaderValue::from_bytes(&text).unwrap_or_else(|_| HeaderValue::from_static("0"))
    }
}

/// Fills `out` with the low-order hexadecimal digits of a number.
fn put_hex(out: &mut [u8], number: u64) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    for (i, digit) in out.iter_mut().rev().enumerate() {
        *digit = HEX[(number >> (4 * i) & 15) as usize];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_differ_and_share_the_prefix_of_the_process() {
        let ids = RequestIds::new();
        let (a, b) = (ids.next(), ids.next());
        assert_ne!(a, b);
        let (a, b) = (a.to_str().unwrap(), b.to_str().unwrap());
        assert_eq!(a[..9], b[..9]);
        assert!(a.ends_with("-00000001") && b.ends_with("-00000002"), "{a} {b}");
    }
}
