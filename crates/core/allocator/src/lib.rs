//! The global allocator, and a way to make it return free memory to the system.
//!
//! The allocator is mimalloc, with which a request uses about an eighth less CPU time than with the
//! system allocator. jemalloc saves a little more, but building it requires `make`.
//!
//! This is a separate crate because the release profile does not optimise the `skein` crate, and
//! every allocation passes through the crate that declares the allocator.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns freed memory to the system immediately, which takes a few milliseconds. Without this
/// call, the allocator keeps the memory until a later allocation.
///
/// No crate provides a safe API for this. The saving justifies the unsafe code: after importing 5
/// million rows with `--memory 256MiB`, the process held 298 MB, of which about 80 MB was free.
#[allow(unsafe_code)]
pub fn give_back() {
    // SAFETY: the function takes no pointers, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// The ID of `mi_option_purge_delay`, for which the bindings have no constant.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
/// How long freed pages are kept. With mimalloc's default of a second, a large upload needs about
/// twice as much memory. See "Memory" in `docs/DECISIONS-PERFORMANCE.md`.
const PURGE_DELAY_MILLIS: std::ffi::c_long = 30;

/// Sets whether the allocator keeps freed pages briefly, which avoids page faults but raises the
/// peak memory usage. Until the first call, mimalloc's default applies.
#[allow(unsafe_code)]
pub fn retain_freed_pages(retains: bool) {
    // SAFETY: the call stores one aligned word. Other threads may see the old value for a while.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, if retains { PURGE_DELAY_MILLIS } else { 0 }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code)]
    fn the_number_of_the_option_matches_this_version_of_mimalloc() {
        let default_millis = 1000;
        // SAFETY: the function takes no pointers.
        assert_eq!(unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }, default_millis);
    }
}
