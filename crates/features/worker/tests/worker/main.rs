//! Tests of a real worker process against a scripted host.

#![cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod errors;
mod globals;
mod hostile;
mod races;
mod rust;
mod transactions;
mod values;
mod wasm;
mod workflows;

use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

const SEED: &str = "000102030405060708090a0b0c0d0e0f";

/// The path to the `worker` example, which `cargo test` builds unless `--test` is given.
fn program() -> PathBuf {
    // Cargo does not specify how deep a test binary is below the profile's directory.
    let test = std::env::current_exe().unwrap();
    let program = test.ancestors().map(|dir| dir.join("examples/worker")).find(|path| path.is_file());
    program.expect("run `cargo build -p skein-worker --example worker` first")
}

struct Worker(Child);

impl Worker {
    /// Returns the worker, along with either its manifest or the load error.
    fn load(code: impl AsRef<[u8]>) -> (Worker, Value) {
        Worker::load_within(code, 300)
    }

    fn load_within(code: impl AsRef<[u8]>, cpu_millis: u64) -> (Worker, Value) {
        let child = Command::new(program()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut worker = Worker(child);
        let settings = json!({"name": "shop", "memoryBytes": 32 << 20, "cpuMillis": cpu_millis});
        worker.send(settings.to_string().as_bytes());
        worker.send(code.as_ref());
        let manifest = worker.receive();
        (worker, manifest)
    }

    fn start(code: impl AsRef<[u8]>) -> Worker {
        let (worker, manifest) = Worker::load(code);
        assert!(manifest.get("error").is_none(), "{manifest}");
        worker
    }

    fn send(&mut self, frame: &[u8]) {
        let input = self.0.stdin.as_mut().unwrap();
        input.write_all(&[&(frame.len() as u32).to_le_bytes(), frame].concat()).unwrap();
    }

    fn receive(&mut self) -> Value {
        let output = self.0.stdout.as_mut().unwrap();
        let mut length = [0; 4];
        output.read_exact(&mut length).unwrap();
        let mut frame = vec![0; u32::from_le_bytes(length) as usize];
        output.read_exact(&mut frame).unwrap();
        serde_json::from_slice(&frame).unwrap()
    }

    /// Sends a message, and returns the next report.
    fn round_trip(&mut self, message: Value) -> Value {
        self.send(message.to_string().as_bytes());
        self.receive()
    }

    fn call(&mut self, handler: &str, data: Value) -> Value {
        self.round_trip(json!({"handler": handler, "key": "k", "time": 7, "seed": SEED, "value": data}))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn workflow(body: &str) -> Worker {
    Worker::start(format!("export async function f(data, flow) {{\n{body}\n}}"))
}

#[track_caller]
fn assert_error(report: &Value, part: &str) {
    assert!(report["error"].as_str().is_some_and(|it| it.contains(part)), "{report} lacks {part:?}");
}
