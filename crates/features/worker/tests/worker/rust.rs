//! Tests the `skein-app-sdk` example, compiled to WebAssembly.

use skein_testkit::skip;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::{SEED, Worker, assert_error};

const TARGET: &str = "wasm32-unknown-unknown";

/// Builds the example if the WebAssembly target is installed. Set `SKEIN_WASM_RUSTC` to use a
/// different compiler.
fn build() -> Option<Vec<u8>> {
    let rustc = std::env::var_os("SKEIN_WASM_RUSTC").unwrap_or_else(|| "rustc".into());
    let libraries =
        Command::new(&rustc).args(["--print", "target-libdir", "--target", TARGET]).output().ok()?;
    if !Path::new(String::from_utf8_lossy(&libraries.stdout).trim()).is_dir() {
        return None;
    }
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("wasm");
    let output = Command::new(env!("CARGO"))
        .args(["build", "--locked", "-p", "skein-app-sdk", "--example", "shop", "--target", TARGET])
        // The compiler that CI can install for this target is older than the workspace requires.
        .arg("--ignore-rust-version")
        .env("CARGO_TARGET_DIR", &folder)
        .env("RUSTC", rustc)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(std::fs::read(folder.join(TARGET).join("debug/examples/shop.wasm")).unwrap())
}

#[test]
fn handlers_in_rust_run_in_a_worker() {
    let Some(code) = build() else {
        return skip("wasm-target", format_args!("rustc has no target {TARGET}"));
    };
    // Use a generous time limit, because both the module and the worker's compiler are unoptimised
    // builds.
    let (mut worker, manifest) = Worker::load_within(code, 30_000);
    let on = json!({"order": [], "picture": [], "count": ["every 1h"], "discount": []});
    assert_eq!(manifest, json!({"table": "stock", "on": on, "workflows": []}));

    let want = json!({"sku": "apples", "n": 2});
    assert_eq!(worker.call("order", want.clone()), json!({"get": {"table": "stock", "key": "apples"}}));
    let put = json!({"op": "put", "table": "stock", "key": "apples", "value": 3});
    assert_eq!(worker.round_trip(json!({"value": 5})), json!({"write": [put], "id": "orders"}));
    let create = json!({"op": "create", "table": "orders", "key": "x", "value": want});
    assert_eq!(worker.round_trip(json!({"key": "x"})), json!({"write": [create], "reply": {"left": 3}}));

    for (response, report) in [
        (json!({}), json!({"refuse": 409, "detail": "too few left"})),
        (json!({"stop": true}), json!({})),
        (json!({"error": "no table"}), json!({"error": "no table"})),
    ] {
        worker.call("order", want.clone());
        assert_eq!(worker.round_trip(response), report);
    }
    assert_eq!(worker.call("order", json!("apples"))["refuse"], 400);

    let mut call =
        json!({"handler": "picture", "time": 7, "seed": SEED, "base64": "AAE=", "contentType": "a/b"});
    assert_error(&worker.round_trip(call.clone()), "shop.rs:");
    call["keyBase64"] = json!("/w==");
    let put = json!({
        "op": "put", "table": "pictures", "keyBase64": "/w==",
        "base64": "AAE=", "contentType": "a/b", "expiresIn": "1d",
    });
    let event = json!({"name": "pictured", "keyBase64": "/w==", "value": null});
    assert_eq!(worker.round_trip(call), json!({"write": [put], "emit": [event]}));

    assert_eq!(worker.call("count", json!({})), json!({"scan": {"table": "stock", "phantoms": "allowed"}}));
    let report = worker.round_trip(json!({"rows": [{"key": "a", "value": 1}, {"key": "b", "value": 2}]}));
    let put = json!({"op": "put", "table": "counts", "key": "7", "value": 3});
    assert_eq!(report, json!({"write": [put], "log": ["2 articles"]}));

    assert_eq!(worker.call("discount", json!(null))["refuse"], 401);
    let call = json!({"handler": "discount", "time": 7, "seed": SEED, "caller": "ann"});
    let query = json!({"table": "customers", "index": "user", "is": "ann"});
    assert_eq!(worker.round_trip(call), json!({"query": query}));
    let rows = json!({"rows": [{"key": "a", "value": {"user": "ann"}}]});
    assert_eq!(worker.round_trip(rows), json!({"secret": "DISCOUNT_CODE"}));
    assert_eq!(worker.round_trip(json!({"value": "half-price"})), json!({"reply": "half-price"}));
}
