//! See `skein_fuzz::patch`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::patch(data));
