//! See `skein_fuzz::apps`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::apps(data));
