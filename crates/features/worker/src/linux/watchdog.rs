//! A watchdog thread that terminates the process when the app uses too much CPU time or memory.
//!
//! An engine cannot check its limits during compilation or inside a long-running built-in function.
//! The watchdog also avoids the overhead of fuel metering for WebAssembly.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{io, thread};

use super::host::Host;

const PAUSE: Duration = Duration::from_millis(25);
/// A grace period for QuickJS to stop on its own, so that it can report where the script was
/// interrupted.
const GRACE: Duration = Duration::from_millis(100);
/// The memory allowed on top of the app's heap, for the executable, compiled code, and copies of
/// large frames.
const OVERHEAD_BYTES: usize = 256 << 20;

/// Starts the watchdog thread. Returns a file descriptor that the thread must be able to read.
pub fn start(host: Arc<Host>) -> io::Result<Option<i32>> {
    let statm = File::open("/proc/self/statm").ok();
    let descriptor = statm.as_ref().map(File::as_raw_fd);
    let page_bytes = rustix::param::page_size();
    // Wait until the thread is running, because starting it requires system calls that the sandbox
    // will block.
    let started = Arc::new(Barrier::new(2));
    let barrier = started.clone();
    thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
        barrier.wait();
        loop {
            thread::sleep(PAUSE);
            let Some(settings) = host.busy() else { continue };
            // Allow twice the heap limit, because growing the heap may require copying it.
            let allowed = settings.memory_bytes.saturating_mul(2).saturating_add(OVERHEAD_BYTES);
            if statm.as_ref().and_then(resident_pages).is_some_and(|pages| allowed / page_bytes < pages) {
                host.give_up_if(|settings| Some(settings.too_big()));
            }
            if host.is_overdue(GRACE) {
                host.give_up_if(|settings| host.is_overdue(GRACE).then(|| settings.too_slow()));
            }
        }
    })?;
    started.wait();
    Ok(descriptor)
}

fn resident_pages(statm: &File) -> Option<usize> {
    let mut text = [0; 128];
    let length = statm.read_at(&mut text, 0).ok()?;
    str::from_utf8(&text[..length]).ok()?.split(' ').nth(1)?.parse().ok()
}
