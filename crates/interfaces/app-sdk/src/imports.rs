//! The host functions that the WebAssembly module imports from the worker, as described in
//! `docs/WORKERS.md`.

#![allow(unsafe_code, reason = "there is no safe way to call an imported function")]

use serde_json::Value;

use crate::values::{message_text, parse_message};

#[cfg(target_family = "wasm")]
mod worker {
    #[link(wasm_import_module = "skein")]
    unsafe extern "C" {
        pub fn read(address: *mut u8);
        pub fn ask(address: *const u8, length: usize) -> usize;
        pub fn finish(address: *const u8, length: usize);
    }
}

/// These stubs let an app compile natively, for lints and unit tests.
#[cfg(not(target_family = "wasm"))]
mod worker {
    const NO_WORKER: &str = "a handler runs only in a worker: compile it for wasm32-unknown-unknown";

    pub unsafe fn read(_: *mut u8) {
        panic!("{NO_WORKER}")
    }

    pub unsafe fn ask(_: *const u8, _: usize) -> usize {
        panic!("{NO_WORKER}")
    }

    pub unsafe fn finish(_: *const u8, _: usize) {
        panic!("{NO_WORKER}")
    }
}

/// Reads the message whose length the worker has just reported.
pub fn read(length: usize) -> Value {
    let mut message = vec![0; length];
    // SAFETY: the worker writes exactly the number of bytes that it reported.
    unsafe { worker::read(message.as_mut_ptr()) };
    parse_message(&String::from_utf8_lossy(&message)).expect("the message from the host is a JSON object")
}

/// Sends the worker a report containing a request, and returns the worker's response.
pub fn ask(report: &Value) -> Value {
    let report = message_text(report);
    // SAFETY: the worker only reads these bytes, and only during the call.
    read(unsafe { worker::ask(report.as_ptr(), report.len()) })
}

/// Passes the call's final report to the worker.
pub fn finish(report: &Value) {
    let report = message_text(report);
    // SAFETY: the worker only reads these bytes, and only during the call.
    unsafe { worker::finish(report.as_ptr(), report.len()) }
}
