//! Console output that tolerates a closed pipe.

use std::io::Write as _;

/// Like `println!`, but ends the process quietly if the reader has closed the pipe, as in
/// `skein-sim --seeds 100 | head`.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => { $crate::console::line(format_args!($($text)*)) };
}

/// The implementation of [`say!`](crate::say!).
pub fn line(text: std::fmt::Arguments<'_>) {
    if writeln!(std::io::stdout(), "{text}").is_err() {
        // The reader has closed the pipe. `skein` uses the same exit code.
        std::process::exit(130);
    }
}
