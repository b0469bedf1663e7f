//! Test support shared by all crates: repository paths, and reporting that the standard harness
//! lacks. `.ci/run` parses the output for skipped tests and missed latency limits.
#![forbid(unsafe_code)]

pub mod golden;

use std::fmt::Display;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The root of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).expect("crates/testing/testkit").to_owned()
}

/// The directories of all crates in the workspace, sorted.
pub fn crate_dirs() -> Vec<PathBuf> {
    let (mut found, mut pending) = (Vec::new(), vec![repository().join("crates")]);
    while let Some(dir) = pending.pop() {
        if dir.join("Cargo.toml").exists() {
            found.push(dir);
        } else if dir.is_dir() {
            let entries = dir.read_dir().expect("a readable directory");
            pending.extend(entries.map(|entry| entry.expect("a readable entry").path()));
        }
    }
    found.sort();
    found
}

/// Copies a directory with its permissions and modification times, as `cp -a` does.
#[track_caller]
pub fn copy_dir(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    let (from, to) = (from.as_ref(), to.as_ref());
    let status = Command::new("cp").arg("-a").args([from, to]).status().expect("cp is installed");
    assert!(status.success(), "cannot copy {} to {}", from.display(), to.display());
}

/// Reports that all or part of the current test was skipped. `prerequisite` is a one-word name for
/// what is missing. CI fails unless that name is listed in `.ci/allowed-skips`.
pub fn skip(prerequisite: &str, why: impl Display) {
    let (thread, why) = (std::thread::current(), why.to_string().replace('\n', " "));
    let line = format!("SKIPPED {prerequisite}: {}: {}\n", thread.name().unwrap_or("a test"), why.trim());
    // Write to stderr directly, because the test harness captures `eprintln!` output and hides it
    // if the test passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Returns the value, or reports a skip with the error as its reason.
pub fn or_skip<T>(prerequisite: &str, result: Result<T, impl Display>) -> Option<T> {
    result.map_err(|why| skip(prerequisite, why)).ok()
}

/// Whether all these programs can be started. Reports a skip for the first one that cannot.
pub fn has_programs(programs: &[&str]) -> bool {
    programs.iter().all(|program| {
        let started = Command::new(program).arg("--version").stdin(Stdio::null()).output();
        or_skip(program, started.map_err(|error| format!("cannot start it: {error}"))).is_some()
    })
}

/// Checks a wall-clock latency limit, which even correct code can exceed on a busy machine.
///
/// A missed limit is reported as a skip, and the test continues, so that its other checks still
/// determine the result. CI reruns the test once, and fails if it misses the limit again. Never use
/// this to check a result or a condition that must eventually hold.
#[track_caller]
pub fn assert_latency(took: Duration, limit: Duration) {
    if limit <= took {
        let place = std::panic::Location::caller();
        skip("idle-machine", format_args!("{place} took {took:.2?}, and the limit is {limit:?}"));
    }
}
