//! `skein init`: prepares a data directory for a server.

use crate::data_dir::{self, DataDirError, Identity, Initialised, Lock};
use crate::serve_args::InitArgs;
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_files::FileError;
use std::path::Path;

/// Runs `skein init`.
pub fn run(args: &InitArgs) -> Result<Exit, CliError> {
    let what = || format!("cannot initialise {}", args.dir.display());
    let initialised = data_dir::check_formats(&args.dir)
        .and_then(|()| data_dir::create_directory(&args.dir))
        .and_then(|()| Lock::take(&args.dir))
        .and_then(|mut lock| data_dir::initialise(&args.dir, &mut lock, args.ids.host, args.ids.cell))
        .map_err(|e| trouble(what(), &args.dir, &e))?;
    if args.json {
        let created = matches!(initialised, Initialised::New(_));
        let Identity { host, cell, .. } = initialised.identity();
        output::out(format_args!(r#"{{"host":"{host}","cell":"{cell}","created":{created}}}"#));
    } else {
        output::out(describe(initialised, &args.dir));
    }
    Ok(Exit::Done)
}

/// Describes the result, with the IDs.
pub fn describe(initialised: Initialised, dir: &Path) -> String {
    let Identity { host, cell, .. } = initialised.identity();
    let dir = dir.display();
    match initialised {
        Initialised::New(_) => format!("initialised {dir} for host {host} of cell {cell}"),
        Initialised::Already(_) => {
            format!("{dir} was already initialised for host {host} of cell {cell}; nothing changed")
        }
    }
}

/// Converts a data directory error into a message with a suggested next step.
pub fn trouble(what: String, dir: &Path, error: &DataDirError) -> CliError {
    let dir = dir.display();
    let (exit, next) = match error {
        DataDirError::NotADirectory { .. } | DataDirError::NotInitialised { .. } => (
            Exit::WrongDirectory,
            format!("run `skein init {dir}`, or `skein serve --init {dir}` to initialise and serve it"),
        ),
        DataDirError::Restoring { .. } => (
            Exit::WrongDirectory,
            "run the interrupted `skein restore` or `skein drive recover` command again".to_owned(),
        ),
        DataDirError::Foreign { .. } => {
            (Exit::WrongDirectory, "choose a directory that is empty or does not exist".to_owned())
        }
        DataDirError::Nested { owner, .. } => {
            (Exit::WrongDirectory, format!("choose a directory outside {}", owner.display()))
        }
        DataDirError::OtherIds { .. } => (
            Exit::WrongDirectory,
            "omit --host, --cell and --join to use the directory as it is, or choose another one".to_owned(),
        ),
        DataDirError::InUse { holder, .. } => (Exit::InUse, holder.advice()),
        DataDirError::File(FileError::NeedsRelease { required, .. }) => {
            (Exit::WrongDirectory, format!("use Skein {required} or later; nothing was changed"))
        }
        DataDirError::File(FileError::UnsupportedFormat { found, known, .. }) if found < known => (
            Exit::WrongDirectory,
            "use the development build that wrote it (before 0.9.0), and move the rows with `skein export` \
             and `skein import`; nothing was changed"
                .to_owned(),
        ),
        DataDirError::File(FileError::UnsupportedFormat { .. }) => (
            Exit::WrongDirectory,
            "use the release that wrote it, or a later one; nothing was changed".to_owned(),
        ),
        DataDirError::File(FileError::Damaged { .. }) => (
            Exit::Damaged,
            "restore the file from a backup; it contains only the directory's IDs and creation date"
                .to_owned(),
        ),
        DataDirError::File(FileError::Io { .. }) | DataDirError::Io { .. } => {
            (Exit::Failed, "check the permissions and free space of the directory".to_owned())
        }
    };
    CliError::new(exit, what).because_of(error).next(next)
}
