//! The built-in worker: a process that runs the JavaScript or WebAssembly of one app.
//!
//! A peer, the *host*, starts it and exchanges frames with it over stdin and stdout.
//! `docs/WORKERS.md` describes the messages, `docs/internals/workers.md` the frames, the sandbox
//! and the interface for WebAssembly.
//!
//! | module | task |
//! | --- | --- |
//! | `frames` | reads and builds frames |
//! | `linux/sandbox` | gives up files, the network and other processes |
//! | `linux/host` | sends reports, and keeps the limit of processor time |
//! | `linux/watchdog` | ends the process when an engine does not keep a limit |
//! | `linux/script`, `linux/prelude.js` | run JavaScript |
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
/// The process stays in the sandbox, so the caller can only exit afterwards. The caller must not
/// have started threads, or have opened files that an app may not see.
pub fn run() -> ExitCode {
    let error = cfg_select! {
        all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")) => linux::work(),
        _ => String::from("built-in workers need Linux on x86_64 or aarch64; use an external worker"),
    };
    frames::turn_away(&error);
    ExitCode::FAILURE
}
