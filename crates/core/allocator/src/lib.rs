//! The global allocator, and a way to make it return free memory to the system.
//!
//! The allocator is mimalloc, with which a request uses about an eighth less CPU time than with the
//! system allocator. jemalloc saves a little more, but building it requires `make`.
//!
//! This is a separate crate so that the server and the benchmarks use the same allocator.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns freed memory to the system immediately, which takes a few milliseconds. Without this
/// call, the allocator keeps the memory until a later allocation: after importing 5 million rows
/// with `--memory 256MiB`, the process held 298 MB, of which about 80 MB was free.
pub fn give_back() {
    mimalloc::collect(true);
}

/// How long freed pages are kept. With mimalloc's default of a second, a large upload needs about
/// twice as much memory. See "Performance" in `docs/DECISIONS.md`.
const PURGE_DELAY_MILLIS: std::ffi::c_long = 30;

/// Sets whether the allocator keeps freed pages briefly, which avoids page faults but raises the
/// peak memory usage. Until the first call, mimalloc's default applies.
pub fn retain_freed_pages(retains: bool) {
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, if retains { PURGE_DELAY_MILLIS } else { 0 });
}
