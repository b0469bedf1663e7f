//! Human-readable output of the commands. Unlike `println!`, these functions ignore write
//! errors: a closed pipe or a full disk behind a redirection must not stop the command.

pub use skein_api::format::count;
use std::fmt::Display;
use std::io::Write as _;

/// Writes one or more lines to standard output.
pub fn out(text: impl Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Writes one or more lines to standard error.
pub fn err(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
