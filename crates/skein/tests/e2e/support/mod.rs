//! Test helpers: the binary under test, servers that stop when the test ends, and a small HTTP
//! client.

pub mod clock;
pub mod locked;
pub mod nets;
pub mod peers;
pub mod shared;
pub mod small_disk;
pub mod start;
pub mod wire;

use rand::{Rng as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};
use start::{Process, try_start};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A generous timeout that should expire only if something hangs.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns a command for the binary under test, ignoring settings in the environment. Set
/// `SKEIN_BINARY` to an absolute path to use another build, such as an optimised build for long
/// runs.
pub fn skein() -> Command {
    let binary = std::env::var_os("SKEIN_BINARY").unwrap_or(env!("CARGO_BIN_EXE_skein").into());
    without_settings(Command::new(binary))
}

/// The test build of the binary, acting as the next release.
pub fn next_release() -> Command {
    let mut command = without_settings(Command::new(env!("CARGO_BIN_EXE_skein")));
    command.env(skein_model::version::next::VARIABLE, "1");
    command
}

/// The `skein-tools` binary, which `cargo test --workspace` builds alongside `skein`.
pub fn tools() -> Command {
    let path = std::path::Path::new(env!("CARGO_BIN_EXE_skein")).with_file_name("skein-tools");
    assert!(path.exists(), "this test needs skein-tools; run it with cargo test --workspace");
    without_settings(Command::new(path))
}

/// Removes all `SKEIN_*` variables from the environment of the command.
pub fn without_settings(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("SKEIN_") {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// Runs the binary to completion.
pub fn run(args: &[&str]) -> Output {
    skein().args(args).output().unwrap()
}

/// Runs the binary to completion, feeding `input` to its standard input.
pub fn run_with_input(args: &[&str], input: &[u8]) -> Output {
    let mut child = skein()
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// Returns the standard output and standard error of a process.
pub fn said(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// A `skein serve` process on free loopback ports. Killed when dropped.
pub struct Server {
    process: Process,
    /// The directory that contains the ready file. It must be kept, because the server syncs the
    /// directory after creating the file.
    _scratch: tempfile::TempDir,
    lines: Mutex<Receiver<String>>,
    complaints: Arc<Mutex<String>>,
    /// Address of the data port.
    pub http: String,
    /// Address of the admin port.
    pub admin: String,
    /// The address for peer connections, or an empty string if there is none.
    pub peer: String,
}

impl Server {
    /// Starts `skein serve` with these flags and this directory, and waits until it is ready.
    pub fn start(flags: &[&str], dir: &Path) -> Server {
        try_start(flags, dir).unwrap_or_else(|refused| panic!("the server did not become ready: {refused:?}"))
    }

    /// Starts a solo server in a new directory.
    pub fn solo(dir: &Path) -> Server {
        Server::start(&["--solo", "--init"], dir)
    }

    /// URL of the data port.
    pub fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    /// URL of the admin port.
    pub fn admin_url(&self) -> String {
        format!("http://{}", self.admin)
    }

    /// The status of the cell, as this server sees it.
    pub fn status(&self) -> serde_json::Value {
        wire::ask(&self.admin, "GET", "/admin/status", &[], b"").json()
    }

    /// Returns a metric value. `name` includes any labels. A counter does not exist until it is
    /// first incremented.
    pub fn metric(&self, name: &str) -> f64 {
        let metrics = get(&self.admin, "/metrics").body;
        match metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')) {
            Some(value) => value.parse().unwrap(),
            None if name.ends_with("_total") => 0.0,
            None => panic!("no metric {name} in {metrics}"),
        }
    }

    /// Waits until the cell accepts a request to finalise its upgrade.
    #[track_caller]
    pub fn finalize_upgrade(&self) {
        within(|| {
            (http(&self.admin, "POST", "/admin/upgrade/finalize", &[], "").status == 200).then_some(())
        });
    }

    /// Whether `skein status` reports that the cell uses the formats of this version.
    pub fn has_cell_version(&self, version: skein_model::version::CellVersion) -> bool {
        let status = said(&run(&["status", "--url", &self.admin_url()]));
        status.contains(&format!("\ncell version {version}"))
    }

    /// Waits until this peer raises the given alert.
    #[track_caller]
    pub fn raises(&self, alert: &str) {
        within(|| self.has_alert(alert).then_some(()));
    }

    /// Waits until the given alert clears on this peer.
    #[track_caller]
    pub fn clears(&self, alert: &str) {
        within(|| (!self.has_alert(alert)).then_some(()));
    }

    pub fn has_alert(&self, alert: &str) -> bool {
        0.0 < self.metric(&format!("skein_alerts{{name=\"{alert}\"}}"))
    }

    /// Returns everything written to standard error so far.
    pub fn complaints(&self) -> String {
        self.complaints.lock().unwrap().clone()
    }

    /// Process ID.
    pub fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// The resident memory, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// The peak resident memory, in bytes.
    pub fn peak_bytes(&self) -> u64 {
        self.memory("VmHWM:")
    }

    /// The resident size of the program's mapped files, in bytes.
    pub fn program_bytes(&self) -> u64 {
        self.memory("RssFile:")
    }

    fn memory(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().strip_suffix(" kB").unwrap().trim().parse::<u64>().unwrap() << 10
    }

    /// Waits until the server prints a line beginning with `start` to standard output.
    pub fn wait_for_line(&self, start: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.lock().unwrap().recv_timeout(left) {
                Ok(line) if line.starts_with(start) => return line,
                Ok(_) => {}
                Err(e) => panic!("no line that begins with {start:?}: {e}"),
            }
        }
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
    }

    /// Waits until the process has exited and all of its standard error has been read.
    pub fn wait(&mut self) -> ExitStatus {
        let status = within(|| self.process.0.try_wait().unwrap());
        within(|| (Arc::strong_count(&self.complaints) == 1).then_some(()));
        status
    }

    /// Kills the process to simulate a crash.
    pub fn kill(mut self) {
        self.process.0.kill().unwrap();
        self.process.0.wait().unwrap();
    }

    /// Shuts the server down and checks that it exits with 0.
    pub fn stop(mut self) {
        self.terminate();
        assert_eq!(self.wait().code(), Some(0));
    }
}

/// Calls `ask` repeatedly until it returns a value. Panics after [`PATIENCE`].
#[track_caller]
pub fn within<T>(mut ask: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(response) = ask() {
            return response;
        }
        assert!(Instant::now() < deadline, "nothing happened within {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Sets a stop flag when dropped, so that a panic in a thread scope ends the other threads.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Waits until retention has discarded the current state of a row and all earlier states.
pub fn until_history_is_gone(addr: &str, row: &str) {
    let present = get(addr, row).header("read-txclock").unwrap();
    within(|| (http(addr, "GET", row, &[("Read-TxClock", &present)], "").status == 410).then_some(()));
}

/// Incompressible bytes, determined by the seed.
pub fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    rand::rngs::Xoshiro256PlusPlus::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// A response to [`http`].
#[derive(Debug)]
pub struct HttpResponse {
    /// The HTTP status.
    pub status: u16,
    headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

impl HttpResponse {
    /// Returns the value of a header. `name` must be lower-case.
    pub fn header(&self, name: &str) -> Option<String> {
        self.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.clone())
    }
}

/// Sends one request on a new connection. The response must be text.
pub fn http(addr: &str, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
    let reply = wire::ask(addr, method, path, headers, body.as_bytes());
    assert!(reply.whole, "{reply:?}");
    let body = reply.text().to_owned();
    HttpResponse { status: reply.status, headers: reply.headers, body }
}

/// Reads a row.
pub fn get(addr: &str, path: &str) -> HttpResponse {
    http(addr, "GET", path, &[], "")
}

/// Writes a row and returns its timestamp.
#[track_caller]
pub fn put(addr: &str, path: &str, value: &str) -> u64 {
    let response = http(addr, "PUT", path, &[], value);
    assert_eq!(response.status, 200, "{response:?}");
    response.header("value-txclock").unwrap().parse().unwrap()
}

/// Removes a file or a directory, if it exists, while a running server may be changing it.
pub fn remove_in_use(path: &Path) {
    use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
    within(|| match if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) } {
        Err(error) if error.kind() == DirectoryNotEmpty => None,
        Err(error) if error.kind() != NotFound => panic!("cannot remove {}: {error}", path.display()),
        _ => Some(()),
    });
}
