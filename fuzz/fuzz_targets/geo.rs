//! See `skein_fuzz::geo`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::geo(data));
