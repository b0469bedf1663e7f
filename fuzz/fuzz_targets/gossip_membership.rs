//! See `skein_fuzz::gossip_membership`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::gossip_membership(data));
