//! Tests of PATCH, and of the equivalent changes and conditions in batches.

use crate::support::shared::{Table, etag, problem_saying, written};
use crate::support::wire::Reply;
use crate::support::within;

const TEXT: (&str, &str) = ("Content-Type", "text/plain");

fn patch(table: &Table, query: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    table.solo.ask("PATCH", &format!("{}&{query}", table.row("a")), headers, body)
}

#[test]
fn add_answers_the_new_number_and_stays_within_its_bounds() {
    let table = Table::new();
    let first = patch(&table, "add=5", &[], "");
    assert_eq!((first.status, first.text()), (200, "5"), "a missing row counts as 0: {first:?}");
    assert_eq!(first.said("content-type"), "application/json");
    assert_eq!(patch(&table, "add=%2B1", &[], "").text(), "6");
    assert_eq!(patch(&table, "add=+1", &[], "").text(), "7");
    assert_eq!(patch(&table, "add=-7&min=0", &[], "").text(), "0");
    problem_saying(&patch(&table, "add=-1&min=0", &[], ""), 409, "change-refused", "bounds");
    problem_saying(&patch(&table, "add=9&max=8", &[], ""), 409, "change-refused", "bounds");
    assert_eq!(table.get("a").text(), "0");

    table.put("a", "{\"sku\": 12345678901234567890, \"left\": 3}");
    assert_eq!(patch(&table, "add=-1&min=0&at=/left", &[], "").text(), "2");
    assert_eq!(table.get("a").text(), "{\"sku\": 12345678901234567890, \"left\": 2}");
    problem_saying(&patch(&table, "add=1&at=/sku/x", &[], ""), 409, "change-refused", "field");
    for (query, what) in [
        ("add=x", "add"),
        ("add=1.5", "add"),
        ("add=9223372036854775808", "add"),
        ("add=1&at=left", "/left"),
        ("add=1&min=5&max=4", "min"),
        ("min=0", "add"),
        ("ad=1", "add"),
    ] {
        problem_saying(&patch(&table, query, &[], ""), 400, "bad-request", what);
    }
}

#[test]
fn a_repeated_addition_counts_once_and_answers_the_same() {
    let table = Table::new();
    let once = [("Transaction-ID", "01890a5d-ac96-774b-bcce-b302099a8057")];
    let first = patch(&table, "add=1", &once, "");
    assert_eq!(patch(&table, "add=1", &[], "").text(), "2");
    let again = patch(&table, "add=1", &once, "");
    assert_eq!((again.text(), again.number("value-txclock")), ("1", first.number("value-txclock")));
    assert_eq!(table.get("a").text(), "2");
}

#[test]
fn a_merge_patch_and_a_json_patch_change_members() {
    let table = Table::new();
    let created = patch(&table, "create", &[], "{\"name\": \"ann\", \"old\": null}");
    assert!(created.body.is_empty(), "{created:?}");
    written(&created);
    let merge = ("Content-Type", "application/merge-patch+json");
    written(&patch(&table, "", &[merge], "{\"tags\": [1, 2]}"));
    let shown =
        patch(&table, "", &[merge, ("Prefer", "return=representation")], "{\"name\": null, \"n\": 1}");
    assert_eq!(shown.json(), serde_json::json!({"tags": [1, 2], "n": 1}));

    let steps = ("Content-Type", "application/json-patch+json");
    let body = r#"[{"op": "test", "path": "/n", "value": 1}, {"op": "add", "path": "/tags/-", "value": 3}]"#;
    written(&patch(&table, "", &[steps], body));
    assert_eq!(table.get("a").json()["tags"], serde_json::json!([1, 2, 3]));
    let before = table.get("a");
    let failing = r#"[{"op": "remove", "path": "/tags"}, {"op": "test", "path": "/n", "value": 2}]"#;
    problem_saying(&patch(&table, "", &[steps], failing), 409, "change-refused", "a test");
    assert_eq!(table.get("a").text(), before.text());
    for body in ["", "{", "{}", r#"[{"op": "jump", "path": "/n"}]"#] {
        assert_eq!(patch(&table, "", &[steps], body).status, 400, "{body}");
    }
    problem_saying(&patch(&table, "", &[TEXT], "x"), 400, "bad-request", "merge-patch");
    table.ask("PUT", "a", &[TEXT], "plain");
    problem_saying(&patch(&table, "", &[merge], "{}"), 409, "change-refused", "JSON");
}

#[test]
fn bytes_are_appended_to_a_value_that_is_not_json() {
    let table = Table::new();
    written(&patch(&table, "append", &[TEXT], "one "));
    written(&patch(&table, "append", &[TEXT], "two"));
    let read = table.get("a");
    assert_eq!((read.text(), read.said("content-type")), ("one two", "text/plain"));
    written(&patch(&table, "append", &[("Content-Type", "text/csv")], "!"));
    let read = table.get("a");
    assert_eq!((read.text(), read.said("content-type")), ("one two!", "text/plain"), "the type stays");
    problem_saying(&patch(&table, "append", &[], "1"), 400, "bad-request", "Content-Type");
}

#[test]
fn conditions_hold_for_changes_as_for_other_writes() {
    let table = Table::new();
    let time = table.put("a", "1");
    let tag = etag(time);
    assert_eq!(patch(&table, "add=1", &[("If-Match", &tag)], "").text(), "2");
    assert_eq!(patch(&table, "add=1", &[("If-Match", &tag)], "").status, 412);
    assert_eq!(patch(&table, "add=1", &[("If-None-Match", "*")], "").status, 412);
    assert_eq!(table.get("a").text(), "2");
}

#[test]
fn a_batch_takes_the_same_changes_and_a_condition_for_each_row() {
    let table = Table::new();
    let op = |key: &str, rest: &str| format!("{{\"table\": {:?}, \"key\": {key:?}, {rest}}}", table.name());
    let batch = |ops: &[String]| table.solo.batch(&[], &format!("[{}]", ops.join(",")));
    let all = [
        op("n", "\"op\": \"add\", \"by\": 5, \"max\": 9"),
        op("m", "\"op\": \"merge\", \"create\": true, \"value\": {\"a\": 1}"),
        op("t", "\"op\": \"append\", \"base64\": \"aGk=\", \"contentType\": \"text/plain\""),
    ];
    let time = written(&batch(&all));
    assert_eq!((table.get("n").text(), table.get("t").text()), ("5", "hi"));
    assert_eq!(table.get("m").json(), serde_json::json!({"a": 1}));

    // One rejected operation fails the whole batch, and the error names the row.
    let move_all =
        [op("n", "\"op\": \"add\", \"by\": -6, \"min\": 0"), op("k", "\"op\": \"add\", \"by\": 6")];
    problem_saying(&batch(&move_all), 409, "change-refused", "\"n\"");
    assert_eq!(table.get("k").status, 404);

    let tag = etag(time);
    let change = format!(
        "\"op\": \"patch\", \"value\": [{{\"op\": \"remove\", \"path\": \"/a\"}}], \"ifMatch\": {tag:?}"
    );
    written(&batch(&[op("m", &change)]));
    assert_eq!(table.get("m").text(), "{}");
    assert_eq!(batch(&[op("m", &change)]).status, 412);

    // With `orSkip`, only the row whose condition fails is skipped.
    let skip = format!("{change}, \"orSkip\": true");
    written(&batch(&[op("m", &skip), op("n", "\"op\": \"add\", \"by\": 1")]));
    assert_eq!((table.get("m").text(), table.get("n").text()), ("{}", "6"));

    problem_saying(&batch(&[op("n", "\"op\": \"add\"")]), 400, "bad-request", "'by'");
    problem_saying(&batch(&[op("n", "\"op\": \"increase\"")]), 400, "bad-request", "append");
}

#[test]
fn a_patch_of_a_field_creates_a_row_only_on_request() {
    let table = Table::new();
    let merge = ("Content-Type", "application/merge-patch+json");
    let steps = ("Content-Type", "application/json-patch+json");
    let in_batch =
        |rest: &str| table.solo.batch(&[], &format!(r#"[{{"table":"{}","key":"a",{rest}}}]"#, table.name()));
    let all_are_rejected = || {
        for reply in [
            patch(&table, "add=1&at=/n", &[], ""),
            patch(&table, "", &[], r#"{"n":1}"#),
            patch(&table, "", &[merge], r#"{"n":1}"#),
            patch(&table, "", &[steps], r#"[{"op":"add","path":"/n","value":1}]"#),
            in_batch(r#""op":"add","by":1,"at":"/n""#),
            in_batch(r#""op":"merge","value":{"n":1}"#),
        ] {
            problem_saying(&reply, 404, "row-not-found", "create");
        }
        assert_eq!(table.get("a").status, 404);
    };
    all_are_rejected();
    assert_eq!(patch(&table, "add=1&at=/n&create", &[], "").text(), "1");
    table.delete("a");
    all_are_rejected();
    written(&patch(&table, "create", &[merge, ("Expires-In", "1")], r#"{"n":1}"#));
    within(|| (table.get("a").status == 404).then_some(()));
    all_are_rejected();
    written(&in_batch(r#""op":"add","by":2,"at":"/n","create":true"#));
    assert_eq!(table.get("a").text(), r#"{"n":2}"#);
    problem_saying(&patch(&table, "create", &[steps], "[]"), 400, "bad-request", "create");
}

#[test]
fn a_patch_whose_format_is_in_doubt_is_rejected() {
    let table = Table::new();
    let time = table.put("a", r#"{"n":1}"#);
    let step = r#"{"op":"replace","path":"/n","value":2}"#;
    for body in [&*format!("[{step}]"), step, "[]", "null", "2"] {
        for headers in [&[][..], &[("Content-Type", "application/json")]] {
            problem_saying(&patch(&table, "", headers, body), 400, "bad-request", "json-patch+json");
        }
    }
    problem_saying(&patch(&table, "add=1&at=/n", &[], r#"{"m":1}"#), 400, "bad-request", "body");
    assert_eq!(table.get("a").number("value-txclock"), time);
    // With an explicit content type, the full RFC 7396 semantics apply.
    written(&patch(&table, "", &[("Content-Type", "application/merge-patch+json; charset=utf-8")], "[1]"));
    let steps = ("Content-Type", "Application/JSON-Patch+JSON;charset=UTF-8");
    written(&patch(&table, "", &[steps], r#"[{"op":"add","path":"/-","value":2}]"#));
    assert_eq!(table.get("a").text(), "[1,2]");
}
