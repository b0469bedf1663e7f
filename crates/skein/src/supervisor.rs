//! Readiness notification for the process supervisor: a ready file, and systemd's `sd_notify`
//! protocol.

use rustix::process::{Pid, getppid};
use skein_cell::{Cell, Readiness};
use skein_cli::error::{CliError, Exit};
use std::io;
use std::net::SocketAddr;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::path::PathBuf;
use std::time::Duration;

/// The environment variable holding systemd's notification socket, for units with `Type=notify`.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The polling interval while waiting for the server to start serving rows.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Sends a state such as `READY=1` to systemd, if notifications are enabled (`man sd_notify`).
pub fn notify(state: &str) {
    let Some(name) = std::env::var_os(NOTIFY_SOCKET).filter(|name| !name.is_empty()) else { return };
    let send = || -> io::Result<usize> {
        let addr = match name.as_encoded_bytes().strip_prefix(b"@") {
            #[cfg(target_os = "linux")]
            Some(name) => net::SocketAddr::from_abstract_name(name)?,
            _ => net::SocketAddr::from_pathname(&name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(Duration::from_secs(1)))?;
        socket.send_to_addr(state.as_bytes(), &addr)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "cannot send {state} to {NOTIFY_SOCKET} ({})", name.display());
    }
}

/// Tells systemd that the server has started. A solo server first waits until it serves rows.
///
/// A peer in a multi-peer cell does not wait. It needs the other peers and an atlas, which the
/// operator might not set up until `systemctl start` has returned.
pub async fn notify_ready(cell: Cell, is_solo: bool) {
    if std::env::var_os(NOTIFY_SOCKET).is_none() {
        return;
    }
    while is_solo && cell.monitor().readiness() != Readiness::Ready {
        tokio::time::sleep(CHECK_EVERY).await;
    }
    notify("READY=1");
}

/// Asks the kernel to kill this process when its parent exits, even if this process is suspended at
/// the time. On other systems than Linux, a thread polls for the exit instead.
pub fn die_with(parent: i32) -> Result<(), CliError> {
    let cannot = || CliError::new(Exit::Failed, format!("cannot run as a child of process {parent}"));
    let has_parent = move || getppid() == Pid::from_raw(parent.max(0));
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|e| cannot().because(e))?;
    if !cfg!(target_os = "linux") && has_parent() {
        std::thread::spawn(move || {
            while has_parent() {
                std::thread::sleep(Duration::from_millis(200));
            }
            std::process::exit(1)
        });
    }
    match has_parent() {
        true => Ok(()),
        false => Err(cannot().because("that process has exited, or is not the parent of this process")),
    }
}

/// The file that tells supervisors that the server is ready. Removed when dropped.
pub struct ReadyFile(Option<PathBuf>);

impl ReadyFile {
    /// Writes the process ID and the addresses to the ready file, if a path was given.
    pub fn write(
        path: Option<PathBuf>,
        http: SocketAddr,
        admin: SocketAddr,
        peer: Option<&str>,
    ) -> Result<ReadyFile, CliError> {
        let Some(path) = path else { return Ok(ReadyFile(None)) };
        let failed =
            || CliError::new(Exit::Failed, format!("cannot write the ready file {}", path.display()));
        if std::fs::metadata(&path).is_ok_and(|old| !old.is_file()) {
            return Err(failed()
                .because("the path exists and is not a regular file")
                .next("choose a file that Skein may overwrite and then delete on shutdown"));
        }
        let text = serde_json::json!({
            "pid": std::process::id(),
            "http": http.to_string(),
            "admin": admin.to_string(),
            "peer": peer,
        });
        skein_files::put(&path, format!("{text}\n").as_bytes()).map_err(|e| failed().because_of(&e))?;
        Ok(ReadyFile(Some(path)))
    }
}

impl Drop for ReadyFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // The supervisor may have removed the file.
            let _ = std::fs::remove_file(path);
        }
    }
}
