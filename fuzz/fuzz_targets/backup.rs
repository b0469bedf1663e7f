//! See `skein_fuzz::backup`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::backup(data));
