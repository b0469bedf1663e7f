//! Signal handling for SIGINT and SIGTERM.

use crate::error::Exit;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives any SIGINT or SIGTERM delivered after this value is created.
#[derive(Debug)]
pub struct Stops {
    /// `None` if the signal handlers could not be installed. The default action then applies.
    signals: Option<(Signal, Signal)>,
}

impl Stops {
    /// Installs the handlers. Requires a Tokio runtime.
    pub fn listen() -> Stops {
        let signals = signal(SignalKind::interrupt())
            .and_then(|interrupt| signal(SignalKind::terminate()).map(|terminate| (interrupt, terminate)));
        Stops { signals: signals.ok() }
    }

    /// Waits for the next signal. Returns the exit code to use if the process exits immediately.
    pub async fn next(&mut self) -> Exit {
        let Some((interrupt, terminate)) = &mut self.signals else {
            return std::future::pending().await;
        };
        tokio::select! {
            _ = interrupt.recv() => Exit::Interrupted,
            _ = terminate.recv() => Exit::Terminated,
        }
    }
}
