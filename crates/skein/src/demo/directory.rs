//! The demo's directory, which is removed even if the demo is killed.
//!
//! A small helper process, the sweeper, creates the directory and then blocks reading a pipe. The
//! demo and every peer hold the write end. When they have all exited, the sweeper sees EOF and
//! removes the directory.

use super::{cannot_start, this_binary};
use skein_cli::error::{CliError, Exit};
use skein_cli::signals::Stops;
use skein_model::locked;
use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, PipeWriter, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Mutex;

/// The directory containing the peers' data directories and logs.
pub(super) struct DemoDir {
    pub(super) path: PathBuf,
    /// The sweeper and its pipe, unless the directory is persistent.
    sweeper: Mutex<Option<(Child, PipeWriter)>>,
}

impl DemoDir {
    /// A persistent directory. It must be new, empty, or left by an earlier demo.
    pub(super) fn kept(path: &Path) -> Result<DemoDir, CliError> {
        let failed = |e: io::Error| cannot_start(format!("cannot use {}", path.display())).because_of(&e);
        std::fs::create_dir_all(path).map_err(failed)?;
        let mut names = std::fs::read_dir(path).map_err(failed)?.flatten().map(|file| file.file_name());
        if !path.join("peer1.log").exists()
            && let Some(name) = names.next()
        {
            return Err(cannot_start(format!(
                "{} contains other files, such as {}",
                path.display(),
                name.display()
            ))
            .next("set --keep to a new directory, or to the directory of an earlier demo"));
        }
        Ok(DemoDir { path: path.to_owned(), sweeper: Mutex::new(None) })
    }

    /// A temporary directory that is removed when the demo ends.
    pub(super) fn temporary() -> io::Result<DemoDir> {
        let (reader, writer) = io::pipe()?;
        let mut sweeper = this_binary()?.arg("demo-sweeper").stdin(reader).stdout(Stdio::piped()).spawn()?;
        let mut path = Vec::new();
        if let Some(out) = sweeper.stdout.take() {
            BufReader::new(out).read_until(0, &mut path)?;
        }
        if path.pop() != Some(0) {
            return Err(io::Error::other(format!("the clean-up process exited with {}", sweeper.wait()?)));
        }
        Ok(DemoDir { path: OsString::from_vec(path).into(), sweeper: Mutex::new(Some((sweeper, writer))) })
    }

    /// Returns a standard input handle that keeps the directory in place until the child exits.
    pub(super) fn hold(&self) -> io::Result<Stdio> {
        match &*locked(&self.sweeper) {
            Some((_, pipe)) => Ok(pipe.try_clone()?.into()),
            None => Ok(Stdio::null()),
        }
    }

    /// Waits until the directory has been removed, unless it is persistent. All peers must have
    /// exited.
    pub(super) fn release(&self) {
        if let Some((mut sweeper, pipe)) = locked(&self.sweeper).take() {
            drop(pipe);
            // The sweeper reports its own errors.
            let _ = sweeper.wait();
        }
    }
}

/// Runs the sweeper, which only ever removes the directory that it created.
pub async fn sweep() -> Result<Exit, CliError> {
    // The sweeper must outlive the peers, even if every process in the service is signalled.
    let _ignored = Stops::listen();
    let dir = tempfile::Builder::new().prefix("skein-demo-").tempdir();
    let dir = dir.map_err(|e| CliError::new(Exit::Failed, "cannot create a directory").because_of(&e))?;
    let mut out = io::stdout();
    // These calls can fail only if the demo has exited.
    let _ = out
        .write_all(&[dir.path().as_os_str().as_encoded_bytes(), b"\0"].concat())
        .and_then(|()| out.flush());
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    let what = format!("cannot remove {}", dir.path().display());
    dir.close().map_err(|e| CliError::new(Exit::Failed, what).because_of(&e))?;
    Ok(Exit::Done)
}
