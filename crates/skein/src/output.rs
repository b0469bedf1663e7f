//! Output for people. Unlike `println!`, these functions ignore write errors: a closed pipe or a
//! full disk behind a redirection must not stop the command.

use std::fmt::Display;
use std::io::Write as _;

/// Writes one or more lines to standard output.
pub fn out(text: impl Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// A number with its noun: `1 cohort`, `2 cohorts`.
pub fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Writes one or more lines to standard error.
pub fn err(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
