//! Human-readable command output. Unlike `println!`, these functions do not abort the command on a
//! write error. [`check_written`] reports the error after the command has finished.

pub use skein_api::format::count;

use crate::error::{CliError, Exit};
use crate::progress;
use clap::builder::styling::AnsiColor;
use std::fmt::{Display, Write as _};
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;

/// The first error encountered while writing to standard output, other than a closed pipe.
static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Checks that no output was lost.
///
/// # Errors
///
/// Fails if a write to standard output has failed for any reason other than a closed pipe.
pub fn check_written() -> Result<(), CliError> {
    let Some(error) = WRITE_ERROR.get() else { return Ok(()) };
    Err(CliError::new(Exit::Failed, "cannot write to standard output")
        .because_of(error)
        .next("any changes that the command made remain in effect; check them before you run it again"))
}

/// Writes one or more lines to standard output.
pub fn out(text: impl Display) {
    write_out(&text);
}

/// Writes one or more lines to standard error. On a terminal, the first line is coloured if it
/// begins with `skein:` (an error) or `warning:`.
pub fn err(text: impl Display) {
    write_err(&text);
}

fn write_out(text: &dyn Display) {
    progress::suspend(&|| {
        if let Err(error) = writeln!(io::stdout(), "{text}")
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            WRITE_ERROR.get_or_init(|| error);
        }
    });
}

fn write_err(text: &dyn Display) {
    let mut text = text.to_string();
    if text.starts_with("skein: ") {
        text = highlight(&text, AnsiColor::Red, io::stderr().is_terminal());
    } else if text.starts_with("warning: ") {
        text = highlight(&text, AnsiColor::Yellow, io::stderr().is_terminal());
    }
    progress::suspend(&|| drop(writeln!(io::stderr(), "{text}")));
}

/// Writes a health report to standard output. On a terminal, the first line is green or red.
pub fn verdict(is_healthy: bool, text: &str) {
    let colour = if is_healthy { AnsiColor::Green } else { AnsiColor::Red };
    write_out(&highlight(text, colour, io::stdout().is_terminal()));
}

/// Colours the first line for a terminal, unless `NO_COLOR` (<https://no-color.org>) is set.
fn highlight(text: &str, colour: AnsiColor, is_terminal: bool) -> String {
    let variable = |name: &str| std::env::var_os(name).unwrap_or_default();
    if !is_terminal || !variable("NO_COLOR").is_empty() || variable("TERM") == "dumb" {
        return text.to_owned();
    }
    let (first, rest) = text.split_at(text.find('\n').unwrap_or(text.len()));
    let style = colour.on_default().bold();
    format!("{style}{first}{style:#}{rest}")
}

/// Formats rows of text as aligned columns.
pub fn columns(rows: &[impl AsRef<[String]>]) -> String {
    let rows = || rows.iter().map(AsRef::<[String]>::as_ref);
    let width =
        |column: usize| rows().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();
    let mut text = String::new();
    for row in rows() {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:<width$}  ");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Prompts for confirmation on the terminal.
pub fn confirmed() -> Result<bool, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::new(Exit::Usage, "cannot ask for confirmation")
            .because("standard input is not a terminal")
            .next("add --yes to continue without confirmation"));
    }
    err("continue? [y/N]");
    let mut response = String::new();
    io::stdin()
        .read_line(&mut response)
        .map_err(|e| CliError::new(Exit::Failed, "cannot read the confirmation").because_of(&e))?;
    Ok(matches!(response.trim(), "y" | "Y" | "yes"))
}
