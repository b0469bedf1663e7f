//! The web APIs and `skein:crypto`.

use serde_json::json;

use crate::{Worker, assert_error, workflow};

/// An app that evaluates its input as an expression.
const EVALUATOR: &str = "import { digest, hmac, pbkdf2, timingSafeEqual } from 'skein:crypto'
    export const f = async code => eval(code)";

#[test]
fn edge_cases_behave_as_in_node() {
    let (mut worker, manifest) = Worker::load_within(include_str!("conformance.mjs"), 10_000);
    assert_eq!(manifest["workflows"], json!(["check"]), "{manifest}");
    worker.call("check", json!(0));
    assert_eq!(worker.round_trip(json!({})), json!({"done": {"value": []}}));
}

#[test]
fn results_match_the_published_test_vectors() {
    let mut worker = Worker::start(EVALUATOR);
    let hmac = |hash| format!("hmac('{hash}', 'Jefe', 'what do ya want for nothing?')");
    for (code, bytes, prefix) in [
        // RFC 6234
        ("digest('SHA-1', 'abc')", 20, "a9993e364706816aba3e25717850c26c"),
        ("digest('SHA-256', 'abc')", 32, "ba7816bf8f01cfea414140de5dae2223"),
        ("digest('SHA-384', 'abc')", 48, "cb00753f45a35e8bb5a03d699ac65007"),
        ("digest('SHA-512', 'abc')", 64, "ddaf35a193617abacc417349ae204131"),
        // RFC 2202 and RFC 4231
        (&hmac("SHA-1"), 20, "effcdf6ae5eb2fa2d27416d5f184df9c"),
        (&hmac("SHA-256"), 32, "5bdcc146bf60754e6a042426089575c7"),
        (&hmac("SHA-384"), 48, "af45d2e376484031617f78d2b58a6b1b"),
        (&hmac("SHA-512"), 64, "164b7a7bfcf819e2e395fbe73b56e0a3"),
        // RFC 6070 and RFC 7914
        (r"pbkdf2('SHA-1', 'pass\0word', 'sa\0lt', 4096, 16)", 16, "56fa6aa75548099dcc37d7f03425e0c3"),
        ("pbkdf2('SHA-256', 'passwd', 'salt', 1, 64)", 64, "55ac046e56e3089fec1691c22544b605"),
    ] {
        let report = worker.call("f", json!(format!("{code}.toHex()")));
        let hex = report["reply"].as_str().unwrap_or_default();
        assert!(hex.len() == 2 * bytes && hex.starts_with(prefix), "{code}: {report}");
    }
}

#[test]
fn unsupported_input_is_explained() {
    let mut worker = Worker::start(EVALUATOR);
    for (code, error) in [
        ("digest('MD5', '')", "NotSupportedError: the algorithm MD5 is not supported; use SHA-1"),
        ("timingSafeEqual(undefined, undefined)", "a string or a Uint8Array"),
        ("pbkdf2('SHA-256', '', '', 2 ** 31, 32)", "iterations must be"),
        ("pbkdf2('SHA-256', '', '', 0, 32)", "iterations must be"),
        ("pbkdf2('SHA-256', '', '', 1, 2 ** 31)", "from 1 to 65536"),
        ("crypto.subtle.encrypt()", "encrypt is not supported"),
        ("crypto.subtle.importKey('jwk')", "jwk is not supported"),
        ("crypto.subtle.digest('SHA-1', new Uint8Array())", "use new Uint8Array(buffer)"),
        ("new TextDecoder('latin1')", "only UTF-8"),
        ("new TextDecoder().decode(undefined, { stream: true })", "stream option"),
        ("structuredClone(1, { transfer: [new ArrayBuffer()] })", "transfer option"),
    ] {
        let report = worker.call("f", json!(code));
        assert_error(&report, error);
        assert_eq!(report["bug"], true, "{code}");
    }
}

#[test]
fn native_functions_obey_the_limits() {
    for (code, cpu_millis, error) in [
        ("try { pbkdf2('SHA-512', '', '', 2 ** 31 - 1, 65536) } catch {}", 200, "CPU time"),
        (
            "[new ArrayBuffer(30 << 20),
              Array.from({ length: 40 }, () => pbkdf2('SHA-256', '', '', 1, 65536))].length",
            10_000,
            "out of memory",
        ),
    ] {
        let report = Worker::load_within(EVALUATOR, cpu_millis).0.call("f", json!(code));
        assert_error(&report, error);
        assert_eq!(report["exit"], true);
    }
}

#[test]
fn an_app_can_replace_a_global() {
    let report = workflow("globalThis.URL = 1; globalThis.URL++; return URL").call("f", json!(0));
    assert_eq!(report, json!({"reply": 2}));
}

#[test]
fn a_workflow_gets_random_values_only_where_they_are_recorded() {
    for body in ["crypto.randomUUID()", "await 0; crypto.getRandomValues(new Uint8Array(1))"] {
        assert_error(&workflow(body).call("f", json!(0)), "only within a step");
    }
    let mut worker = workflow("await flow.step('a', () => flow.fetch(crypto.randomUUID()))");
    worker.call("f", json!(0));
    assert_error(&worker.round_trip(json!({})), "in an earlier step");

    let [first, second] = [(); 2].map(|()| {
        let mut worker = workflow("await flow.step('a', () => crypto.randomUUID())");
        worker.call("f", json!(0));
        worker.round_trip(json!({}))["done"]["value"].as_str().unwrap().to_owned()
    });
    assert_ne!(first, second);
    assert_eq!(first.split('-').map(str::len).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
    assert!(&first[14..15] == "4" && "89ab".contains(&first[19..20]), "{first}");
}

#[test]
fn search_parameters_are_sent_as_a_form() {
    let mut worker = workflow(
        "await flow.step('a', () => flow.fetch('https://a/', { body: new URLSearchParams('a=1') }))",
    );
    worker.call("f", json!(0));
    let request = &worker.round_trip(json!({}))["fetch"];
    assert_eq!(request["base64"], "YT0x");
    assert_eq!(request["contentType"], "application/x-www-form-urlencoded");
}

#[test]
fn the_documented_login_works() {
    let page = include_str!("../../../../../docs/apps/javascript.md");
    let code = page.split("```").nth(1).unwrap().strip_prefix("js").unwrap();
    // A debug build needs more than the default limit on a slow machine.
    let (mut worker, _) = Worker::load_within(code, 20_000);
    let report = worker.call("register", json!({"email": "a@b", "password": "right"}));
    let mut login = |password: &str| {
        worker.call("login", json!({"email": "a@b", "password": password}));
        worker.round_trip(json!({"value": report["write"][0]["value"]}))
    };
    assert!(login("right")["reply"]["token"].is_string());
    assert_eq!(login("wrong")["refuse"], 401);
}
