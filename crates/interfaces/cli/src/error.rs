//! Command-line error messages and exit codes.

use std::error::Error;
use std::fmt::{self, Write as _};
use std::process::ExitCode;

/// The outcome of a command, which determines its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Success.
    Done,
    /// A runtime failure, such as a network error, a disk error or an error response.
    Failed,
    /// The command line is incomplete: for example, `--yes` is required but missing.
    Usage,
    /// The configuration is invalid.
    Config,
    /// The directory is in use by another process.
    InUse,
    /// Stored data is corrupt.
    Damaged,
    /// Done, but some lines of the input were not imported.
    BadLines,
    /// The command cannot use the directory: it is uninitialised, has other IDs or formats, or is
    /// not a Skein directory.
    WrongDirectory,
    /// The table exists, but the requested row does not.
    RowNotFound,
    /// Interrupted by SIGINT or a closed pipe.
    Interrupted,
    /// Terminated by a second SIGTERM, without waiting for in-flight requests.
    Terminated,
}

/// The table of exit codes that `--help` prints.
pub const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    failure: the network, the disk, or an error from the server
  2    invalid usage: an unknown or malformed flag, or a missing --yes
  3    invalid configuration: an error in skein.toml, or conflicting settings
  4    the directory is in use by another process
  5    stored data is damaged
  6    import finished, but some lines were invalid or had duplicate keys
  7    the directory is uninitialised, has other IDs or formats, or is not a Skein directory
  8    the row does not exist
  130  interrupted by SIGINT, or the output was closed
  143  terminated by a second SIGTERM, without waiting for requests in progress";

impl Exit {
    /// The process exit code, as documented in [`EXIT_CODES`]. On a usage error, clap exits with
    /// code 2.
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::Config => 3,
            Exit::InUse => 4,
            Exit::Damaged => 5,
            Exit::BadLines => 6,
            Exit::WrongDirectory => 7,
            Exit::RowNotFound => 8,
            Exit::Interrupted => 130,
            Exit::Terminated => 143,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// An error message for the user: what failed, why, and what to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CliError {
    exit: Exit,
    what: String,
    because: Vec<String>,
    next: Option<String>,
}

impl CliError {
    /// Creates an error that ends the process with `exit`. `what` is one clause, such as `cannot
    /// open DIR`.
    pub fn new(exit: Exit, what: impl Into<String>) -> CliError {
        CliError { exit, what: what.into(), because: Vec::new(), next: None }
    }

    /// Appends a cause to the chain. Each cause explains the previous one.
    pub fn because(mut self, reason: impl fmt::Display) -> CliError {
        self.because.push(reason.to_string());
        self
    }

    /// Adds an error and its chain of sources. Skips a source if the previous message already ends
    /// with its text.
    pub fn because_of(mut self, error: &(dyn Error + 'static)) -> CliError {
        let mut next = Some(error);
        while let Some(error) = next {
            let text = error.to_string();
            if !self.because.last().is_some_and(|above| above.ends_with(&text)) {
                self.because.push(text);
            }
            next = error.source();
        }
        self
    }

    /// Adds advice on what to do next.
    pub fn next(mut self, advice: impl Into<String>) -> CliError {
        self.next = Some(advice.into());
        self
    }

    /// The exit code.
    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// Formats the message for a terminal, as several lines that each end with a line break.
    pub fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = writeln!(text, "skein: {}", self.what);
        for (depth, reason) in self.because.iter().enumerate() {
            let label = if depth == 0 { "because:" } else { "        " };
            let _ = writeln!(text, "  {label} {}", indented(reason));
        }
        if let Some(next) = &self.next {
            let _ = writeln!(text, "  next:    {}", indented(next));
        }
        text
    }
}

fn indented(text: &str) -> String {
    text.trim_end().replace('\n', "\n           ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[derive(Debug, thiserror::Error)]
    #[error("open the log")]
    struct Outer(#[from] io::Error);

    #[test]
    fn trouble_tells_what_happened_because_of_what_and_what_to_do() {
        let cause = Outer(io::Error::other("no such disk"));
        let trouble = CliError::new(Exit::Failed, "cannot serve /data").because_of(&cause).next("plug it in");
        assert_eq!(
            trouble.render(),
            "skein: cannot serve /data\n  because: open the log\n           no such disk\n  next:    plug it in\n"
        );
    }

    #[test]
    fn a_cause_that_its_parent_already_quotes_is_not_said_twice() {
        let inner = io::Error::other("no such disk");
        let outer = io::Error::other(format!("read /data: {inner}"));
        let trouble = CliError::new(Exit::Failed, "stopped").because_of(&outer).because_of(&inner);
        assert_eq!(trouble.render(), "skein: stopped\n  because: read /data: no such disk\n");
    }

    #[test]
    fn every_exit_code_is_in_the_printed_table() {
        let all = [
            Exit::Done,
            Exit::Failed,
            Exit::Usage,
            Exit::Config,
            Exit::InUse,
            Exit::Damaged,
            Exit::BadLines,
            Exit::WrongDirectory,
            Exit::RowNotFound,
            Exit::Interrupted,
            Exit::Terminated,
        ];
        for exit in all {
            let line = format!("\n  {:<4} ", exit.code());
            assert!(EXIT_CODES.contains(&line), "{exit:?}");
        }
    }
}
