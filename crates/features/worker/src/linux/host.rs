//! The worker's end of the protocol, which both engines use.

use std::io::{self, ErrorKind};
use std::process::exit;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use rustix::io::{Errno, write};
use rustix::time::{ClockId, clock_gettime};
use serde::Deserialize;
use serde_json::json;

use crate::frames;

/// The maximum size of a log line or an error. Longer text is truncated.
const LINE_BYTES_MAX: usize = 8 << 10;
/// The maximum size of the log lines buffered for a report. Additional lines are dropped.
const LOG_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a report, excluding its log lines.
const REPORT_BYTES_MAX: usize = frames::BYTES_MAX - 2 * LOG_BYTES_MAX;
/// The CPU time allowed for compilation, unless the per-call limit is higher.
const COMPILE_TIME: Duration = Duration::from_secs(2);

/// The names of the list fields in a report.
const LISTS: [&str; 4] = ["write", "emit", "replies", "log"];
const LOG: usize = 3;

/// The error for a report that does not fit into a frame.
pub const TOO_LARGE: &str = "the call's writes, events and replies exceed 46 MiB";

/// The worker settings, sent in the first frame.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// The name of the app.
    pub name: String,
    /// The maximum size of the app's heap.
    pub memory_bytes: usize,
    /// The CPU time limit for a transaction, or for a workflow between two steps.
    pub cpu_millis: u64,
}

impl Settings {
    /// The error for an app that exceeded its CPU time limit.
    pub fn too_slow(&self) -> String {
        format!("the app exceeded its limit of {} ms of CPU time", self.cpu_millis)
    }

    /// The error for an app that exceeded its memory limit.
    pub fn too_big(&self) -> String {
        format!("out of memory: the app is limited to {} MiB", self.memory_bytes >> 20)
    }
}

/// Output buffered for the next report.
#[derive(Default)]
struct Outbox {
    /// The items for each of [`LISTS`], as comma-separated JSON.
    lists: [String; 4],
    /// Whether the host has responded with `stop` during this call.
    stopped: bool,
}

impl Outbox {
    fn has_room(&self, bytes: usize) -> bool {
        self.lists[..LOG].iter().map(String::len).sum::<usize>() + bytes <= REPORT_BYTES_MAX
    }

    fn push(&mut self, list: usize, item: &str) {
        let list = &mut self.lists[list];
        if !list.is_empty() {
            list.push(',');
        }
        list.push_str(item);
    }

    /// Sends the buffered lists along with `members`, which is a JSON object without its braces.
    fn send(&mut self, members: &str) {
        let mut report = String::with_capacity(256);
        report.push('{');
        for (name, list) in LISTS.iter().zip(std::mem::take(&mut self.lists)) {
            if !list.is_empty() {
                report.extend(["\"", name, "\":[", &list, "],"]);
            }
        }
        if members.is_empty() && report.ends_with(',') {
            report.pop();
        }
        report.extend([members, "}"]);
        send(report.as_bytes());
    }
}

/// An engine's interface to the host. If the host has disconnected, any method may terminate the
/// process.
#[derive(Default)]
pub struct Host {
    settings: OnceLock<Settings>,
    /// Only the lock holder may write frames. A request holds the lock until its response arrives,
    /// so the watchdog never writes out of turn.
    outbox: Mutex<Outbox>,
    /// The CPU time, in microseconds, at which the app must stop. Zero between calls.
    deadline: AtomicU64,
}

impl Host {
    /// Stores the settings.
    pub fn configure(&self, settings: Settings) -> &Settings {
        self.settings.get_or_init(|| settings)
    }

    /// Returns the settings if the app's code is currently compiling or running.
    pub fn busy(&self) -> Option<&Settings> {
        self.settings.get().filter(|_| self.deadline.load(Relaxed) != 0)
    }

    /// Resets the app's CPU time budget.
    pub fn start_clock(&self) {
        self.allow(Duration::ZERO);
    }

    /// Starts the CPU time budget for compilation.
    pub fn start_compiling(&self) {
        self.allow(COMPILE_TIME);
    }

    fn allow(&self, at_least: Duration) {
        let limit = self.settings.get().map_or(0, |it| it.cpu_millis.saturating_mul(1000));
        let limit = limit.max(at_least.as_micros() as u64).max(1);
        self.deadline.store(processor_micros().saturating_add(limit), Relaxed);
    }

    /// Whether the app has exceeded its CPU time limit by more than `grace`.
    pub fn is_overdue(&self, grace: Duration) -> bool {
        // Read the clock first, so that a race can only make the deadline more lenient.
        let now = processor_micros();
        let deadline = self.deadline.load(Relaxed);
        deadline != 0 && deadline.saturating_add(grace.as_micros() as u64) < now
    }

    fn outbox(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a call, and starts its CPU timer.
    pub fn next_call(&self) -> Vec<u8> {
        let call = receive();
        self.start_clock();
        call
    }

    /// Appends a JSON item to one of the next report's lists: `write` (0), `emit` (1) or `replies`
    /// (2).
    pub fn add(&self, list: usize, item: &str) -> Result<(), &'static str> {
        let mut outbox = self.outbox();
        if LOG <= list || !outbox.has_room(item.len()) {
            return Err(TOO_LARGE);
        }
        outbox.push(list, item);
        Ok(())
    }

    /// Adds a log line to the next report.
    pub fn log(&self, line: &str) {
        let mut outbox = self.outbox();
        if outbox.lists[LOG].len() < LOG_BYTES_MAX {
            outbox.push(LOG, &json!(shortened(line)).to_string());
        }
    }

    /// Sends a report with these JSON fields, and returns the response. `None` means `stop`.
    pub fn ask(&self, members: &str) -> Result<Option<Vec<u8>>, &'static str> {
        let mut outbox = self.outbox();
        if outbox.stopped {
            return Ok(None);
        }
        if !outbox.has_room(members.len()) {
            return Err(TOO_LARGE);
        }
        outbox.send(members);
        let response = receive();
        outbox.stopped = is_stop(&response);
        Ok((!outbox.stopped).then_some(response))
    }

    /// Sends the manifest. Anything that the app's top-level code has logged is discarded, because
    /// a manifest cannot carry log lines.
    pub fn announce(&self, manifest: &str) -> Result<(), &'static str> {
        let mut outbox = self.outbox();
        *outbox = Outbox::default();
        if !outbox.has_room(manifest.len()) {
            return Err("the manifest is too large");
        }
        self.deadline.store(0, Relaxed);
        send(manifest.as_bytes());
        Ok(())
    }

    /// Ends the call with a report containing the given JSON fields.
    pub fn finish(&self, members: &str) {
        let mut outbox = self.outbox();
        if outbox.has_room(members.len()) {
            self.end(&mut outbox, members);
        } else {
            self.end_badly(&mut outbox, &format!(r#""error":"{TOO_LARGE}""#));
        }
    }

    /// Rejects the call.
    pub fn refuse(&self, status: u16, detail: &str, index: Option<String>) {
        let index = index.map(|it| format!(r#","index":{}"#, json!(shortened(&it)))).unwrap_or_default();
        let members = format!(r#""refuse":{status},"detail":{}{index}"#, json!(shortened(detail)));
        self.end_badly(&mut self.outbox(), &members);
    }

    /// Ends the call with an error.
    pub fn fail(&self, error: &str) {
        self.end_badly(&mut self.outbox(), &format!(r#""error":{}"#, json!(shortened(error))));
    }

    /// Ends the call with a programming error, which a retry will not cure.
    pub fn fail_with_bug(&self, error: &str) {
        self.end_badly(&mut self.outbox(), &format!(r#""error":{},"bug":true"#, json!(shortened(error))));
    }

    /// Reports that the current call failed or that the code could not be loaded, then terminates
    /// the process.
    pub fn give_up(&self, error: &str) -> ! {
        self.leave(self.outbox(), error)
    }

    /// Calls `give_up` if `verdict` returns an error. The call cannot complete while `verdict` is
    /// running.
    pub fn give_up_if(&self, verdict: impl FnOnce(&Settings) -> Option<String>) {
        let outbox = self.outbox();
        if let Some(error) = self.busy().and_then(verdict) {
            self.leave(outbox, &error);
        }
    }

    fn leave(&self, mut outbox: MutexGuard<'_, Outbox>, error: &str) -> ! {
        self.end_badly(&mut outbox, &format!(r#""error":{},"exit":true"#, json!(shortened(error))));
        exit(1)
    }

    fn end_badly(&self, outbox: &mut Outbox, members: &str) {
        outbox.lists[..LOG].fill(String::new());
        self.end(outbox, members);
    }

    fn end(&self, outbox: &mut Outbox, members: &str) {
        self.deadline.store(0, Relaxed);
        if outbox.stopped {
            *outbox = Outbox::default();
            outbox.send("");
        } else {
            outbox.send(members);
        }
    }
}

fn is_stop(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Stop {
        stop: bool,
    }
    // Check the length first, so that large responses containing rows are not parsed twice.
    response.len() < 64
        && response.windows(6).any(|it| it == b"\"stop\"")
        && serde_json::from_slice(response).is_ok_and(|it: Stop| it.stop)
}

/// Truncates a long text. The ellipsis lets the peer mask a secret that was cut in two.
fn shortened(text: &str) -> String {
    let kept = &text[..text.floor_char_boundary(LINE_BYTES_MAX)];
    format!("{kept}{}", if kept.len() < text.len() { "…" } else { "" })
}

fn processor_micros() -> u64 {
    // Use the process-wide CPU clock, so that the watchdog thread can read it too.
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Reads a frame. Terminates the process on failure.
pub fn receive() -> Vec<u8> {
    frames::read().unwrap_or_else(|error| match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => exit(0),
        _ => {
            eprintln!("The worker is exiting, because it cannot read from the server: {error}");
            exit(1)
        }
    })
}

/// Writes a frame in one piece, bypassing the standard library's line buffering.
fn send(message: &[u8]) {
    let frame = frames::framed(message);
    let mut rest = frame.as_slice();
    while !rest.is_empty() {
        match write(io::stdout(), rest) {
            Ok(written @ 1..) => rest = &rest[written..],
            Err(Errno::INTR) => {}
            _ => exit(0),
        }
    }
}
