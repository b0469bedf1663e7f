//! Starts server processes, which then become ready, exit with an error or are killed during
//! startup.

use super::{Server, skein, within};
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// The number of startup attempts, in case another process takes the chosen port.
const PORT_TRIES: u32 = 5;

/// Returns a loopback address that no other test uses. Its ports stay free while a server is down.
///
/// On Linux, all of 127.0.0.0/8 is loopback. Elsewhere there is only one address, which all tests
/// share.
pub fn own_loopback() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    if !cfg!(target_os = "linux") {
        return "127.0.0.1".to_owned();
    }
    let [_, _, b, a] = std::process::id().to_be_bytes();
    // Avoid 127.0.x.y, which other programs use.
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("127.{}.{}.{}", 100 + b % 100, a.wrapping_add((next / 250) as u8), 2 + next % 250)
}

/// A free address, for programs that cannot report an OS-assigned port.
pub fn free_addr() -> SocketAddr {
    TcpListener::bind((own_loopback(), 0)).unwrap().local_addr().unwrap()
}

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A `skein serve` process that is starting.
pub struct Starting {
    process: Process,
    lines: Receiver<String>,
    complaints: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
    scratch: tempfile::TempDir,
}

/// A server that exited before it was ready.
#[derive(Debug)]
pub struct Refused {
    /// The exit status.
    pub status: ExitStatus,
    /// The output on standard error.
    pub said: String,
}

impl Starting {
    /// Starts `skein serve` with these flags and this directory. The harness uses environment
    /// variables for its own settings, so that flags can override them.
    pub fn spawn(flags: &[&str], dir: &Path) -> Starting {
        Starting::spawn_as(skein(), flags, dir)
    }

    /// Like [`Starting::spawn`], but runs the binary through a custom command, for example to
    /// change its environment.
    pub fn spawn_as(mut binary: Command, flags: &[&str], dir: &Path) -> Starting {
        let scratch = tempfile::tempdir().unwrap();
        if !flags.contains(&"--solo") {
            // Use a unique loopback address: peers keep trying to reconnect to a killed peer, and
            // must not reach another test's peer instead.
            binary.env("SKEIN_PEER_ADDR", format!("{}:0", own_loopback()));
        }
        let mut child = binary
            .arg("serve")
            .env("SKEIN_HTTP_ADDR", "127.0.0.1:0")
            .env("SKEIN_ADMIN_ADDR", "127.0.0.1:0")
            .env("SKEIN_MEMORY", "128MiB")
            .env("SKEIN_DISK_RESERVE", "1MiB")
            .env("SKEIN_REQUEST_TIMEOUT", "10s")
            .env(skein_model::timers::VARIABLE, "1")
            .arg("--ready-file")
            .arg(scratch.path().join("ready"))
            .args(flags)
            .arg(dir)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (out, err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || hand_on(BufReader::new(out), &sender));
        let complaints = Arc::new(Mutex::new(String::new()));
        let heard = complaints.clone();
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(err).lines().map_while(Result::ok) {
                eprintln!("{line}");
                heard.lock().unwrap().push_str(&(line + "\n"));
            }
        });
        Starting { process: Process(child), lines, complaints, reader, scratch }
    }

    /// Kills the process to simulate a crash.
    pub fn kill(mut self) {
        self.process.0.kill().unwrap();
        self.process.0.wait().unwrap();
    }

    /// Waits until the server is ready or has exited.
    pub fn ready(mut self) -> Result<Server, Refused> {
        let ready = self.scratch.path().join("ready");
        let text = within(|| match self.process.0.try_wait().unwrap() {
            Some(status) => Some(Err(status)),
            None => std::fs::read_to_string(&ready).ok().map(Ok),
        });
        match text {
            Ok(text) => {
                let addresses: serde_json::Value = serde_json::from_str(&text).unwrap();
                let address = |name: &str| addresses[name].as_str().unwrap().to_owned();
                Ok(Server {
                    http: address("http"),
                    admin: address("admin"),
                    // Null if the server accepts no peers.
                    peer: addresses["peer"].as_str().unwrap_or_default().to_owned(),
                    process: self.process,
                    _scratch: self.scratch,
                    lines: Mutex::new(self.lines),
                    complaints: self.complaints,
                })
            }
            Err(status) => {
                // The process has closed its pipe, so the reader thread will exit.
                self.reader.join().unwrap();
                let said = std::mem::take(&mut *self.complaints.lock().unwrap());
                Err(Refused { status, said })
            }
        }
    }
}

/// Starts a server and waits until it is ready or has exited. Retries if a port is taken.
pub fn try_start(flags: &[&str], dir: &Path) -> Result<Server, Refused> {
    let mut tries = 0;
    loop {
        tries += 1;
        match Starting::spawn(flags, dir).ready() {
            Err(refused) if refused.said.contains("Address already in use") && tries < PORT_TRIES => {}
            outcome => return outcome,
        }
    }
}

/// Drains standard output even after the receiver is dropped, so that the server does not block.
fn hand_on(out: impl BufRead, sender: &Sender<String>) {
    for line in out.lines().map_while(Result::ok) {
        let _ = sender.send(line);
    }
}
