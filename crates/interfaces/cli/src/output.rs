//! Human-readable command output. Unlike `println!`, these functions ignore write errors, so that a
//! closed pipe or output redirected to a full disk does not abort the command.

pub use skein_api::format::count;

use crate::error::{CliError, Exit};
use std::fmt::{Display, Write as _};
use std::io::{self, IsTerminal as _, Write as _};

/// Writes one or more lines to standard output.
pub fn out(text: impl Display) {
    let _ = writeln!(io::stdout(), "{text}");
}

/// Writes one or more lines to standard error.
pub fn err(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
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
        return Err(CliError::new(Exit::Config, "cannot ask for confirmation")
            .because("standard input is not a terminal")
            .next("add --yes to continue without confirmation"));
    }
    out("continue? [y/N]");
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|e| CliError::new(Exit::Failed, "cannot read the answer").because_of(&e))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
