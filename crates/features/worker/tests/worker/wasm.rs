//! Tests with modules written in the WebAssembly text format.

use serde_json::json;

use crate::{Worker, assert_error};

/// A module whose `skein_call` has this body. `$done` ends the call with `{}`.
fn module(body: &str, more: &str) -> Vec<u8> {
    wat::parse_str(format!(
        r#"(module
          (import "skein" "read" (func $read (param i32)))
          (import "skein" "ask" (func $ask (param i32 i32) (result i32)))
          (import "skein" "finish" (func $finish (param i32 i32)))
          (memory (export "memory") 1)
          (data (i32.const 0) "{{\"on\":{{\"f\":[]}}}}")
          (data (i32.const 20) "{{\"id\":\"t\"}}")
          (data (i32.const 40) "{{}}")
          (func $done (call $finish (i32.const 40) (i32.const 2)))
          (func (export "skein_manifest") (call $finish (i32.const 0) (i32.const 15)))
          (func $call (export "skein_call") (param $length i32) {body})
          {more})"#
    ))
    .unwrap()
}

#[test]
fn a_module_exchanges_the_same_messages() {
    let ask = "(local.set $length (call $ask (i32.const 20) (i32.const 10)))";
    let echo = "(call $read (i32.const 100)) (call $finish (i32.const 100) (local.get $length))";
    let (mut worker, manifest) = Worker::load(module(&format!("{ask} {ask} {echo}"), ""));
    assert_eq!(manifest, json!({"on": {"f": []}}));
    assert_eq!(worker.call("f", json!(0)), json!({"id": "t"}));
    assert_eq!(worker.round_trip(json!({"stop": true})), json!({}));
    assert_eq!(worker.call("f", json!(0)), json!({"id": "t"}));
    assert_eq!(worker.round_trip(json!({})), json!({"id": "t"}));
    assert_eq!(worker.round_trip(json!({"reply": 5})), json!({"reply": 5}));
}

#[test]
fn a_trap_leads_to_a_fresh_instance() {
    let body = "(if (global.get $used) (then unreachable)) (global.set $used (i32.const 1)) (call $done)";
    let mut worker = Worker::start(module(body, "(global $used (mut i32) (i32.const 0))"));
    for _ in 0..2 {
        assert_eq!(worker.call("f", json!(0)), json!({}));
        assert_error(&worker.call("f", json!(0)), "unreachable");
    }
}

#[test]
fn hostile_calls_fail() {
    for (body, error, exit) in [
        ("(loop (br 0))", "CPU time", true),
        ("(loop (drop (memory.grow (i32.const 300))) (br 0))", "out of memory", true),
        ("(drop (table.grow (ref.null func) (i32.const 1000000)))", "out of memory", true),
        ("(call $call (i32.const 0))", "stack", false),
        ("(call $read (i32.const -1))", "out of bounds", false),
        ("(call $finish (i32.const 65535) (i32.const 2))", "out of bounds", false),
        ("(call $finish (i32.const 0) (i32.const 3))", "not a JSON object", false),
        ("(call $finish (i32.const 20) (i32.const 10))", "must not contain a request", false),
        ("(drop (call $ask (i32.const 40) (i32.const 2)))", "requires a request", false),
        ("(call $done) unreachable", "unreachable", false),
        ("", "without calling `finish`", false),
    ] {
        let report = Worker::start(module(body, "(table 1 funcref)")).call("f", json!(0));
        assert_error(&report, error);
        assert_eq!(report["exit"] == true, exit, "{body}");
    }
}

#[test]
fn a_finish_that_is_false_does_not_renew_the_cpu_time() {
    let spin = "(local.set $length (i32.const 100000))
        (loop (br_if 0 (local.tee $length (i32.sub (local.get $length) (i32.const 1)))))";
    let body = format!("(loop {spin} (drop (call $ask (i32.const 60) (i32.const 25))) (br 0))");
    let question = r#"(data (i32.const 60) "{\"id\":\"t\",\"finish\":false}")"#;
    let mut worker = Worker::start(module(&body, question));
    assert_eq!(worker.call("f", json!(0))["id"], "t");
    let last = (0..10_000).map(|_| worker.round_trip(json!({}))).find(|report| report["id"] != "t");
    assert_error(&last.unwrap(), "CPU time");
}

#[test]
fn hostile_modules_are_refused() {
    for (code, error) in [
        (module("", "(func $spin (loop (br 0))) (start $spin)"), "CPU time"),
        (wat::parse_str("(module (memory 10000))").unwrap(), "memory"),
        (wat::parse_str(r#"(module (import "wasi" "open" (func)))"#).unwrap(), "wasi"),
        (wat::parse_str("(module)").unwrap(), "skein_call"),
        (b"\0asm and more".to_vec(), "shop.wasm"),
    ] {
        assert_error(&Worker::load(code).1, error);
    }
}

#[test]
fn sixteen_mebibytes_of_nested_blocks_are_refused() {
    let number = |n: usize| [0, 7, 14, 21, 28].map(|at| (n >> at) as u8 & 127 | u8::from(at < 28) << 7);
    for functions in [1, 4] {
        let depth = (16 << 20) / 3 / functions;
        let body = [vec![0], [2, 0x40].repeat(depth), vec![0x0b; depth + 1]].concat();
        let code =
            [vec![functions as u8], [&number(body.len())[..], &body].concat().repeat(functions)].concat();
        let module = [
            b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03",
            &[functions as u8 + 1, functions as u8][..],
            &vec![0; functions],
            &[10],
            &number(code.len()),
            &code,
        ];
        let (_, report) = Worker::load(module.concat());
        // Which limit is hit first depends on the machine.
        assert_error(&report, "the app ");
    }
}
