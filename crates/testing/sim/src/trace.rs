//! The determinism check, a hash of all events in a run. If two runs with the same seed have
//! different hashes, the simulator is not deterministic.

use crate::say;
use skein_model::locked;
use std::sync::{Arc, Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The trace of a run; clones share it. Only one thread uses it, but it must be `Send` because the
/// `Network` trait requires that.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    hash: u64,
    events: u64,
    now_millis: u64,
    print: bool,
    print_bytes: bool,
    on_tick: Option<Box<dyn Fn() + Send>>,
}

impl Trace {
    /// A trace that prints events as text, or the bytes on the network.
    pub fn printing(words: bool, bytes: bool) -> Trace {
        let trace = Trace::default();
        trace.lock().print = words;
        trace.lock().print_bytes = bytes;
        trace
    }

    /// Sets the simulated time for subsequent events.
    pub fn set_now(&self, millis: u64) {
        let mut state = self.lock();
        state.now_millis = millis;
        if let Some(on_tick) = &state.on_tick {
            on_tick();
        }
    }

    /// Registers a function to call whenever simulated time advances.
    pub fn on_tick(&self, call: impl Fn() + Send + 'static) {
        self.lock().on_tick = Some(Box::new(call));
    }

    /// Adds a textual event.
    pub fn say(&self, what: impl FnOnce() -> String) {
        let what = what();
        let mut state = self.lock();
        state.add(what.as_bytes());
        if state.print {
            say!("{:>9.3} {what}", state.now_millis as f64 / 1000.0);
        }
    }

    /// Adds bytes that a peer has received.
    pub fn bytes(&self, peer: u64, bytes: &[u8]) {
        let mut state = self.lock();
        state.hash = state.hash.wrapping_add(peer + 1);
        state.add(bytes);
        if state.print_bytes {
            say!(
                "{:>9.3} peer-{peer} is given {} bytes, {:016x}: {}",
                state.now_millis as f64 / 1000.0,
                bytes.len(),
                state.hash,
                bytes.escape_ascii()
            );
        }
    }

    /// The hash and the number of events so far.
    pub fn hash(&self) -> (u64, u64) {
        let state = self.lock();
        (state.hash, state.events)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        locked(&self.0)
    }
}

impl State {
    fn add(&mut self, bytes: &[u8]) {
        self.events += 1;
        self.hash = xxh3_64_with_seed(bytes, self.hash.rotate_left(17) ^ self.now_millis);
    }
}
