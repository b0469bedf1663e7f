//! `skein man`: generates one man page per command from the `--help` text.

use crate::args::Cli;
use clap::{Command, CommandFactory as _};
use clap_mangen::Man;
use skein_cli::args::ManArgs;
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use std::io::{self, Write as _};
use std::path::Path;

/// Runs `skein man`.
pub fn run(args: &ManArgs) -> Result<Exit, CliError> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let dir = args.dir.display();
    let pages = std::fs::create_dir_all(&args.dir).and_then(|()| write(&command, &args.dir));
    let pages = pages.map_err(|e| {
        CliError::new(Exit::Failed, format!("cannot write man pages to {dir}")).because_of(&e)
    })?;
    output::out(format_args!("wrote {} to {dir}", output::count(pages, "page")));
    Ok(Exit::Done)
}

/// Writes the man pages for a command and its subcommands, and returns the page count.
fn write(command: &Command, dir: &Path) -> io::Result<usize> {
    let man = Man::new(command.clone().after_help(None::<&str>))
        .source(concat!("Skein ", env!("CARGO_PKG_VERSION")))
        .manual("Skein Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;
    // Render the notes here as preformatted text, because the library would reflow their examples
    // and tables into one paragraph.
    if let Some(notes) = command.get_after_help() {
        writeln!(page, ".SH NOTES\n.nf")?;
        for line in notes.to_string().lines() {
            let line = line.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq");
            writeln!(page, "\\&{line}")?;
        }
        writeln!(page, ".fi")?;
    }
    std::fs::write(dir.join(man.get_filename()), page)?;
    let below = command.get_subcommands().filter(|it| !it.is_hide_set()).map(|it| write(it, dir));
    Ok(1 + below.sum::<io::Result<usize>>()?)
}
