//! Reads single keystrokes from standard input, without waiting for Enter.

use std::io::{self, IsTerminal as _, Read as _};
use std::process::{Command, Stdio};
use tokio::sync::mpsc;

/// A stream of keystrokes. Terminal line buffering is disabled until this value is dropped.
pub(super) struct Keys {
    pressed: mpsc::Receiver<u8>,
    /// The original terminal settings.
    saved: Option<String>,
}

impl Keys {
    pub(super) fn listen() -> Keys {
        let (sender, pressed) = mpsc::channel(16);
        let is_terminal = io::stdin().is_terminal();
        // Do not read keys when running in the background, because a background job is suspended if
        // it accesses its terminal.
        if is_terminal && is_in_background() {
            return Keys { pressed, saved: None };
        }
        // Without stty, the user must press Enter after each key.
        let saved = is_terminal.then(|| stty(&["-g"])).flatten();
        if saved.is_some() {
            stty(&["-icanon", "-echo", "min", "1"]);
        }
        std::thread::spawn(move || {
            io::stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| sender.blocking_send(key))
        });
        Keys { pressed, saved }
    }

    /// Waits for the next keystroke. Never returns after EOF.
    pub(super) async fn next(&mut self) -> char {
        match self.pressed.recv().await {
            Some(key) => char::from(key),
            None => std::future::pending().await,
        }
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(saved) = self.saved.as_ref().filter(|_| !is_in_background()) {
            stty(&[saved]);
        }
    }
}

/// Runs `stty` on standard input, and returns its output.
fn stty(args: &[&str]) -> Option<String> {
    let output = Command::new("stty").args(args).stdin(Stdio::inherit()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Whether another process group is in the terminal's foreground (`man proc_pid_stat`).
fn is_in_background() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    matches!(fields[..], [_, _, own, _, _, foreground, ..] if foreground != "-1" && foreground != own)
}
