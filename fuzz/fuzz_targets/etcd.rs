//! See `skein_fuzz::etcd`.
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skein_fuzz::etcd(data));
