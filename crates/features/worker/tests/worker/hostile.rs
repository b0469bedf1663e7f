//! Tests of the sandbox, and of scripts that exceed their limits.

use std::process::Command;

use serde_json::json;

use crate::{Worker, assert_error, program};

#[test]
fn endless_scripts_are_stopped() {
    for (function, error) in [
        ("function f() { console.log('hi'); while (true) {} }", "shop.js:1:"),
        ("function f() { for (;;) try { for (;;); } catch {} finally { continue } }", "CPU time"),
        ("function f() { /(a+)+$/.test('a'.repeat(60) + 'b') }", "CPU time"),
        ("function f() { for (const a = new Uint8Array(8e6); ; ) a.sort() }", "CPU time"),
        ("function f() { const g = () => { Promise.resolve().then(g) }; g() }", "CPU time"),
        ("function f() { new Promise(() => { for (;;); }); return 1 }", "CPU time"),
        ("function f() { throw { get stack() { for (;;); } } }", "CPU time"),
        ("async function f() { for (;;) await 0 }", "CPU time"),
    ] {
        let mut worker = Worker::start(format!("export {function}"));
        let report = worker.call("f", json!(0));
        assert_error(&report, error);
        assert_eq!(report["exit"], true, "{function}");
        assert_eq!(report["log"][0] == "hi", function.contains("hi'"));
        assert_eq!(worker.0.wait().unwrap().code(), Some(1));
    }
    assert_error(&Worker::load("for (;;);").1, "CPU time");
}

#[test]
fn a_growing_array_runs_out_of_memory() {
    for kind in ["", "async"] {
        let code =
            format!("const a = []; export {kind} function f() {{ for (;;) a.push(new ArrayBuffer(1e5)) }}");
        let report = Worker::start(code).call("f", json!(0));
        assert_error(&report, "out of memory");
        assert_eq!(report["exit"], true);
    }
}

#[test]
fn endless_recursion_is_an_error_and_the_worker_goes_on() {
    let mut worker = Worker::start(
        r#"export function f() { f() }
        export function parse() { JSON.parse("[".repeat(1e5)) }
        export function depth(n) { return n && depth(n - 1) + 1 }"#,
    );
    for handler in ["f", "parse"] {
        let report = worker.call(handler, json!(0));
        assert_error(&report, "stack");
        assert!(report.get("exit").is_none());
    }
    assert_eq!(worker.call("depth", json!(100)), json!({"reply": 100}));
}

#[test]
fn a_script_of_nested_blocks_is_refused() {
    assert_error(&Worker::load("{".repeat(16 << 20)).1, "shop.js");
}

#[test]
fn a_flood_of_log_lines_is_cut_off() {
    let code =
        "export function f() { const a = 'x'.repeat(1e4); for (let i = 0; i < 200; i++) console.log(a) }";
    assert_eq!(Worker::start(code).call("f", json!(0))["log"].as_array().unwrap().len(), 128);
}

#[test]
fn the_kernel_refuses_files_sockets_and_processes() {
    let output = Command::new(program()).arg("escape").output().unwrap();
    let expected = ["open", "read", "socket", "unix", "fork", "thread", "kill", "exec"]
        .map(|attempt| format!("{attempt} Some({})\n", libc::EPERM));
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected.concat(), "{output:?}");
}

#[test]
fn every_thread_of_a_worker_is_in_the_sandbox() {
    let worker = Worker::start("");
    let process = format!("/proc/{}", worker.0.id());
    assert_eq!(std::fs::read_to_string(format!("{process}/oom_score_adj")).unwrap(), "1000\n");
    for thread in std::fs::read_dir(format!("{process}/task")).unwrap() {
        let thread = thread.unwrap().path();
        let status = std::fs::read_to_string(thread.join("status")).unwrap();
        assert!(status.contains("Seccomp:\t2") && status.contains("NoNewPrivs:\t1"), "{status}");
        let stat = std::fs::read_to_string(thread.join("stat")).unwrap();
        assert!(10 <= stat.split(' ').nth(18).unwrap().parse::<i32>().unwrap(), "{stat}");
    }
}
