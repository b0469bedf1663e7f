//! Tests that an app runs as the user of the same name.

use super::*;
use crate::support::{said, skein};

#[test]
fn an_app_has_its_own_rights_and_callers_need_only_call() {
    let ground = Ground::new();
    let peer = lab(&ground);
    upload(&peer, "q", r#"{"on":{"job":[]}}"#);
    let user = |name: &str, permissions: &str| {
        let words = ["user", "add", name, "--grant", permissions, "--url", &peer.server.admin];
        let output = skein().args(words).env("SKEIN_DIR", ground.path("solo")).output().unwrap();
        let token =
            said(&output).split_whitespace().find(|word| word.starts_with("skein_")).map(str::to_owned);
        format!("Bearer {}", token.unwrap_or_else(|| panic!("{}", said(&output))))
    };
    let [ann, bob, q] = [("ann", "call lab"), ("bob", "call lab"), ("q", "observe")]
        .map(|(name, permissions)| user(name, permissions));
    let call = |token: &str, method: &str, target: &str| {
        peer.ask(method, target, &[("Authorization", token)], if method == "POST" { "1" } else { "" })
    };
    problem_saying(&call(&ann, "POST", "/lab@add/a1"), 500, "app-failed", "runs as the user lab");
    user("lab", "get t; write t/\"a\"");
    assert_eq!(ok(call(&ann, "POST", "/lab@add/a1")), 1);
    problem_saying(&call(&ann, "POST", "/lab@add/b1"), 500, "app-failed", "needs the permission \"write\"");
    assert_eq!(ok(call(&bob, "GET", "/lab@who")), "bob");
    assert_eq!(ok(call(&ann, "POST", "/lab@whoCalls")), json!(["ann", "lab"]));
    problem_saying(&call(&ann, "GET", "/lab@find"), 500, "app-failed", "needs the permission \"read\"");
    problem(&call(&q, "POST", "/lab@add/a1"), 403, "forbidden");
    problem_saying(&call(&ann, "POST", "/lab@hear"), 403, "app-refused", "by a table or a schedule");
    let run = call(&ann, "POST", "/lab@add/a1?in=1h").said("location").to_owned();
    assert_eq!(
        [call(&ann, "GET", &run).status, call(&bob, "GET", &run).status, call(&bob, "DELETE", &run).status],
        [202, 404, 404]
    );
    assert_eq!(call(&ann, "DELETE", &run).status, 204);
    let started = call(&ann, "POST", "/lab@nap?in=1ms").said("location").to_owned();
    problem_saying(&call(&ann, "DELETE", &started), 403, "app-refused", "has started");

    let as_q = |method, target, body: &str| {
        ask(&peer.server.admin, method, target, &[("Authorization", &q)], body.as_bytes()).status
    };
    assert_eq!(as_q("PUT", "/admin/apps/q", r#"{"on":{"job":[]}}"#), 200);
    assert_eq!(
        [as_q("PUT", "/admin/apps/q", r#"{"on":{"job":"lab@echo"}}"#), as_q("POST", "/admin/work/lab", "")],
        [403; 2]
    );
}
