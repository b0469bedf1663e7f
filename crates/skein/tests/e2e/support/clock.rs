//! An adjustable wall clock for tests. libfaketime does not affect the monotonic clock.

use super::start::{Refused, Starting};
use super::{Server, run, said, skein};
use skein_testkit::skip;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Locates libfaketime. Prints a notice and returns `None` if it is missing.
fn faketime() -> Option<PathBuf> {
    let named = std::env::var_os("FAKETIME_LIB").map(PathBuf::from);
    let usual = ["x86_64-linux-gnu", "aarch64-linux-gnu"]
        .map(|machine| PathBuf::from(format!("/usr/lib/{machine}/faketime/libfaketimeMT.so.1")));
    let found = named.into_iter().chain(usual).find(|path| path.exists());
    if found.is_none() {
        skip("libfaketime", "it is not installed (apt-get install faketime)");
    }
    found
}

/// A wall clock whose offset the test sets through a file.
pub struct Clock {
    library: PathBuf,
    file: tempfile::NamedTempFile,
}

impl Clock {
    pub fn new(off: &str) -> Option<Clock> {
        let clock = Clock { library: faketime()?, file: tempfile::NamedTempFile::new().unwrap() };
        clock.set(off);
        Some(clock)
    }

    pub fn set(&self, off: &str) {
        // Replace the file atomically, because the process may read it at any moment.
        let new = self.file.path().with_extension("new");
        std::fs::write(&new, off).unwrap();
        std::fs::rename(new, self.file.path()).unwrap();
    }

    /// Sets the offset, and makes a single server's cell time follow.
    pub fn step(&self, off: &str, server: &Server) {
        self.set(off);
        let accepted = run(&["clock", "accept", "--yes", "--url", &server.admin_url()]);
        assert!(said(&accepted).contains("the cell time is now"), "{}", said(&accepted));
    }

    /// The binary, running with this clock.
    pub fn skein(&self) -> Command {
        let mut binary = skein();
        binary
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME_TIMESTAMP_FILE", self.file.path())
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        binary
    }

    pub fn start(&self, flags: &[&str], dir: &Path) -> Server {
        for _ in 0..5 {
            match Starting::spawn_as(self.skein(), flags, dir).ready() {
                Ok(server) => return server,
                Err(Refused { said, .. }) if said.contains("Address already in use") => {}
                Err(refused) => panic!("the server did not become ready: {refused:?}"),
            }
        }
        panic!("no free port");
    }
}
