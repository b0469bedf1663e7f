//! Values in JavaScript handlers. The client's tests cover the encoder that they share.

use serde_json::{Value, json};

use crate::{Worker, assert_error};

#[test]
fn changing_one_field_changes_no_other() {
    let vectors = include_str!("../../../../../clients/vectors/values.json");
    let vectors: Value = serde_json::from_str(vectors).unwrap();
    let mut worker = Worker::start(
        "export function f(_, db) {
          const value = { ...JSON.parse(JSON.stringify(structuredClone(db.get('t', 'k')))), n: 2 }
          db.put('t', 'k', value, { contentType: 'a/b' })
          return [JSON.stringify(value), db.get('t', 'k')]
        }",
    );
    let numbers = vectors["numbers"].as_array().unwrap().iter().filter(|it| it["kind"] != "ordinary");
    let numbers = numbers.map(|it| format!(r#"{{"x":{},"n":1}}"#, it["text"].as_str().unwrap()));
    let documents = vectors["documents"].as_array().unwrap().iter().map(|it| it.as_str().unwrap().to_owned());
    for stored in numbers.chain(documents) {
        worker.call("f", json!(0));
        worker.send(format!(r#"{{"value":{stored}}}"#).as_bytes());
        let written = worker.receive()["write"][0]["base64"].clone();
        let expected = stored.replace(r#""n":1"#, r#""n":2"#);
        let report = worker.round_trip(json!({"base64": written, "contentType": "text/plain"}));
        assert_eq!(report, json!({"reply": [expected, expected]}));
    }
}

#[test]
fn a_value_without_a_faithful_form_is_rejected() {
    let mut worker = Worker::start("export const f = (code, db) => db.put('t', 'k', eval(`(${code})`))");
    for (code, error) in [
        ("{ a: [new Error()] }", r#"an Error in the field "a.0""#),
        ("new (class User { id = 1 })()", "a User"),
        ("[undefined]", "undefined"),
        ("{ f() {} }", "a function"),
        ("new Uint16Array(1)", "Uint16Array"),
        (r"'\ud800'", "surrogate"),
        ("JSON.parse('1234567890123456789')", "rounded"),
        ("Number(9007199254740993n)", "rounded"),
        ("db.emit('e', 0, { at: Date.now() })", "looks like milliseconds"),
    ] {
        let report = worker.call("f", json!(code));
        assert_error(&report, error);
        assert_eq!(report["bug"], true, "{code}");
    }
}

#[test]
fn a_large_double_that_was_read_can_be_written_back() {
    let mut worker = Worker::start(
        "export function f(isRead, db) {
          db.put('t', 'k', { ...(isRead ? db.get('t', 'k') : { g: [-1799541044671520300] }), visits: 2 })
        }",
    );
    for text in ["1.23456789E20", "9007199254740994.0", "-1.7995410446715203e+18"] {
        worker.call("f", json!(true));
        worker.send(format!(r#"{{"value":{{"g":[{text}]}}}}"#).as_bytes());
        let expected = json!({"g": [text.parse::<Value>().unwrap()], "visits": 2});
        assert_eq!(worker.receive()["write"][0]["value"], expected);
    }
    assert_error(&worker.call("f", json!(false)), "rounded");
}

#[test]
fn a_missing_row_in_a_result_is_null() {
    let mut worker = crate::workflow("return [await flow.step('a', () => [undefined]), undefined]");
    worker.call("f", json!(0));
    assert_eq!(worker.round_trip(json!({})), json!({"done": {"value": [null]}}));
    assert_eq!(worker.round_trip(json!({})), json!({"reply": [[null], null]}));
}
