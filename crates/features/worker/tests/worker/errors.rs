//! Error reports: the `bug` flag, stack traces and source maps.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;

use crate::{Worker, assert_error, workflow};

#[test]
fn programming_errors_are_bugs() {
    for (body, error, bug) in [
        ("null.a", "TypeError", true),
        ("JSON.parse('')", "SyntaxError", true),
        ("new Array(-1)", "RangeError", true),
        ("flow.get('t', 'k')", "flow.transaction(db => db.get(", true),
        ("flow.query('t', 'i')", "flow.transaction(db => db.query(", true),
        ("await fetch('https://a/')", "flow.fetch(url)", true),
        ("await new Promise(it => setTimeout(it, 1))", "flow.sleep", true),
        ("throw new Error(typeof fetch + typeof setTimeout)", "undefinedundefined", false),
        ("throw { code: 1 }", r#"{"code":1}"#, false),
    ] {
        let report = workflow(body).call("f", json!(0));
        assert_error(&report, error);
        assert_eq!(report["bug"] == true, bug, "{report}");
    }
}

#[test]
fn a_misspelt_setting_is_rejected() {
    let (_, manifest) = Worker::load("export function f() {}\nexport const limit = { cpuMillis: 5 }");
    assert_error(&manifest, "the export limit is neither a function nor a setting");
}

#[test]
fn invalid_requests_are_bugs() {
    let mut worker = Worker::start("export const f = ([name, ...rest], db) => db[name](...rest)");
    for name in ["get", "scan", "query", "id", "secret"] {
        assert!(worker.call("f", json!([name, "t", "k"])).get(name).is_some());
        assert_eq!(worker.round_trip(json!({"error": "no"}))["bug"], true, "{name}");
    }
    assert_error(&worker.call("f", json!(["fetch"])), "flow.fetch in an async handler");
}

#[test]
fn an_error_after_a_failed_fetch_in_the_same_step_is_not_a_bug() {
    let mut worker = workflow(
        "await flow.step('a', () => flow.fetch('https://a/'))
        await flow.step('b', async () => (await flow.fetch('https://a/').catch(data && String)).a.b)",
    );
    for (response, caught, bug) in [
        (json!({"status": 200}), false, true),
        (json!({"status": 302}), false, false),
        (json!({"error": "timeout"}), false, false),
        (json!({"error": "timeout"}), true, false),
        (json!({"error": "not allowed", "invalid": true}), false, true),
    ] {
        worker.call("f", json!(caught));
        for earlier in [json!({}), json!({"status": 503}), json!({}), json!({})] {
            worker.round_trip(earlier);
        }
        let report = worker.round_trip(response);
        assert_error(&report, "shop.js:3:");
        assert_eq!(report["bug"] == true, bug, "{report}");
    }
}

/// Returns the error that the handler `f` reports for the input `null`.
fn error_of(code: &str) -> String {
    let report = Worker::start(code).call("f", json!(null));
    assert!(report.get("exit").is_none(), "{report}");
    report["error"].as_str().unwrap().to_owned()
}

#[test]
fn a_stack_has_only_the_frames_of_the_app() {
    let error = error_of("const read = db => db.get('t')\nexport const f = (_, db) => [db].map(read)");
    let frames: Vec<_> = error.lines().skip(1).map(|it| it.rsplit_once(':').unwrap().0).collect();
    assert_eq!(frames, ["    at read (shop.js:1", "    at f (shop.js:2"]);
    assert_eq!(error_of("export function f() { f() }").lines().count(), 11);
}

const COMMENT: &str = "//# sourceMappingURL=data:application/json;base64,";

fn with_map(code: &str, mappings: &str) -> String {
    let sources = ["src/lib.ts", "src/main.ts", "a\nb"];
    let map = json!({"version": 3, "sources": sources, "names": ["a"], "mappings": mappings});
    format!("{code}\n{COMMENT}{}\n", BASE64_STANDARD.encode(map.to_string()))
}

#[test]
fn a_source_map_translates_every_frame() {
    // The output of esbuild, with and without whitespace.
    for (code, mappings) in [
        (
            "// src/lib.ts\nfunction total(row) {\n  return row.n;\n}\n\n// src/main.ts\n\
             function f(row) {\n  const label = \"€€€€€€€€€€€€€€€€\";\n  \
             return label + total(row);\n}\nexport {\n  f\n};",
            ";AAEO,SAAS,MAAM,KAAkB;AACtC,SAAO,IAAI;AACb;;;ACFO,SAAS,EAAE,KAAU;AAC1B,\
             QAAM,QAAQ;AACd,SAAO,QAAQ,MAAM,GAAG;AAC1B;",
        ),
        (
            "function total(row){return row.n}\
             function f(row){const label=\"€€€€€€€€€€€€€€€€\";return label+total(row)}export{f};",
            "AAEO,SAAS,MAAM,IAAkB,CACtC,OAAO,IAAI,CACb,CCFO,SAAS,EAAE,IAAU,\
             CAC1B,MAAM,MAAQ,mBACd,OAAO,MAAQ,MAAM,GAAG,CAC1B",
        ),
    ] {
        let expected = "src/lib.ts:4:10: TypeError: cannot read property 'n' of null
    at total (src/lib.ts:4:10)
    at f (src/main.ts:5:24)";
        assert_eq!(error_of(&with_map(code, mappings)), expected);
    }
    assert_error(&Worker::load(with_map("let a = = 1", "AAgBAA")).1, "src/lib.ts:17:1: SyntaxError");
}

#[test]
fn a_malformed_source_map_is_ignored() {
    let code = "export const f = row => row.n";
    let unmapped = error_of(code);
    for mappings in ["", "A", ";AAAA", "AA", "AAAAAA", "AAA!", "AADA", "AEAA", "AGAA", "AA///////A", "AAAg"] {
        assert_eq!(error_of(&with_map(code, mappings)), unmapped, "{mappings}");
    }
    for base64 in ["!", "e30=", &"W1tb".repeat(10_000)] {
        assert_eq!(error_of(&format!("{code}\n{COMMENT}{base64}")), unmapped);
    }
}

#[test]
fn an_oversized_source_map_is_ignored() {
    // The padding decodes to spaces, which are valid before JSON.
    for (bytes, location) in [(4, "src/lib.ts:1:1"), (8 << 20, "shop.js:1:")] {
        let code = with_map("export const f = row => row.n", "AAAA");
        let padded = code.replace(COMMENT, &[COMMENT, &"ICAg".repeat(bytes / 4)].concat());
        assert!(error_of(&padded).starts_with(location));
    }
}
