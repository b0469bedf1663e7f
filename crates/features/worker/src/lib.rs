//! The built-in worker: a process that runs one app's JavaScript or WebAssembly code.
//!
//! A peer (the *host*) starts the worker and exchanges frames with it over stdin and stdout. See
//! `docs/WORKERS.md` for the messages, and the crate's `README.md` for the framing, the sandbox
//! and the WebAssembly interface.
//!
//! | module | task |
//! | --- | --- |
//! | `frames` | reads and builds frames |
//! | `linux/sandbox` | gives up files, the network and other processes |
//! | `linux/host` | sends reports, and enforces the CPU time limit |
//! | `linux/watchdog` | ends the process when an engine does not keep a limit |
//! | `linux/script`, `linux/prelude.js` | run JavaScript |
//! | `linux/globals` | provides `crypto`, `URL` and other web APIs to JavaScript |
//! | `linux/stack` | formats stack traces, and applies source maps |
//! | `linux/wasm` | runs WebAssembly |

#![forbid(unsafe_code)]

use std::process::ExitCode;

mod frames;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod linux;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub use linux::enter_sandbox;

/// Turns this process into a worker, and serves the host until stdin closes.
///
/// The process remains sandboxed, so the caller must exit afterwards. The caller must not have
/// started any threads or opened any files that an app should not access.
pub fn run() -> ExitCode {
    let error = cfg_select! {
        all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")) => linux::work(),
        _ => String::from("built-in workers need Linux on x86_64 or aarch64; use an external worker"),
    };
    frames::turn_away(&error);
    ExitCode::FAILURE
}
