//! The lifecycle of a worker process: enters the sandbox, receives its settings and code, and
//! serves calls.

mod globals;
mod host;
mod sandbox;
mod script;
mod stack;
mod wasm;
mod watchdog;

use std::error::Error;
use std::sync::Arc;

use host::{Host, receive};
pub use sandbox::enter_sandbox;

/// Serves the host, then exits the process. Returns only if the sandbox cannot be set up, in which
/// case the return value is the reason.
pub fn work() -> String {
    let host = Arc::new(Host::default());
    if let Err(error) = shut_in(&host) {
        return format!("the worker cannot enter its sandbox, and will not run code without it: {error}");
    }
    let (settings, code) = (receive(), receive());
    let settings = match serde_json::from_slice(&settings) {
        Ok(settings) => host.configure(settings),
        Err(error) => host.give_up(&format!("the worker cannot read its settings: {error}")),
    };
    let Err(error) = if code.starts_with(b"\0asm") {
        wasm::serve(&host, settings, code)
    } else {
        script::serve(&host, settings, code)
    };
    host.give_up(&error)
}

fn shut_in(host: &Arc<Host>) -> Result<(), Box<dyn Error>> {
    sandbox::step_back()?;
    sandbox::filter(watchdog::start(host.clone())?)
}
