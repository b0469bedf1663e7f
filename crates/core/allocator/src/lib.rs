//! The global allocator, and a way to make it return free memory to the system.
//!
//! The allocator is mimalloc: a request costs about an eighth less CPU time than with the system's
//! allocator (`docs/BENCHMARKS.md`). jemalloc saves a little more, but needs make to build.
//!
//! This is a separate crate because the release profile does not optimise the `skein` crate, and
//! every allocation passes through the crate that declares the allocator.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns freed memory to the system at once. Otherwise, the allocator keeps it for a second or
/// until the next allocation. Takes some milliseconds.
///
/// No safe crate offers this. The exception is worth it: after an import of 5 million rows under
/// `--memory 256MiB` the process held 298 MB, of which about 80 MB were free.
#[allow(unsafe_code)]
pub fn give_back() {
    // SAFETY: the function takes no pointers, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
