//! Tests of the `skein group` subcommands and the underlying HTTP requests.

use super::world::{World, ended, eventually};
use crate::support::{get, http, put, run};
use serde_json::json;

#[track_caller]
pub fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
}

#[test]
fn an_operator_plans_applies_watches_and_removes_a_group() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    for key in 0..3 {
        put(&ams.http, &format!("/orders/{key}"), "1234");
    }
    put(&osl.http, "/carts/a", "1");
    let (file, both) = (world.file(&world.document()), format!("{},{}", ams.admin_url(), osl.admin_url()));
    let in_both = |words: &[&str]| ended(0, &run(&[&["group"], words, &["--url", &both]].concat()));
    let plan = in_both(&["plan", &file]);
    assert_eq!(
        plan,
        "orders  ams -> osl  3 rows  15B  about 1 s\ncarts   osl -> ams  1 row   2B   about 1 s\n"
    );
    assert_eq!(get(&ams.admin, "/admin/groups").body, "[]\n");

    let unknown = ended(1, &world.group("ams", &["status", "nosuch"]));
    has(
        &unknown,
        &[
            "cannot show group nosuch",
            "because: the cell does not belong to a group with this name\n  next: ",
        ],
    );

    let first = ended(0, &world.group("ams", &["apply", &file]));
    has(&first, &["ams now has the configuration of group shop", "osl may not have the group document"]);
    eventually("the status says why the link waits", || {
        ended(0, &world.group("ams", &["status"])).contains("is not a member of group shop")
    });
    has(
        &in_both(&["apply", &file]),
        &["ams already had this configuration", "osl now has the configuration"],
    );
    world.wait_until_linked();
    world.become_equal();
    assert_eq!([world.rows("osl", "orders").len(), world.rows("ams", "carts").len()], [3, 1]);
    assert_eq!(in_both(&["plan", &file]), "nothing would change\n");
    has(
        &in_both(&["status", "shop"]),
        &["osl  from ams  ", "ams  from osl  ", "orders by ams, carts by all cells"],
    );
    has(&ended(0, &world.group("ams", &["routes", "shop"])), &[&ams.http, &osl.http, "BEHIND"]);
    has(&ended(0, &run(&["status", "--url", &osl.admin_url()])), &["groups: shop (as osl, with ams)"]);

    let document = get(&ams.admin, "/admin/groups/shop");
    assert_eq!(document.header("etag").as_deref(), Some("\"1\""));
    let mut longer = world.document();
    longer["keep"] = json!("9d");
    let change =
        |tag| http(&ams.admin, "PUT", "/admin/groups/shop", &[("If-Match", tag)], &longer.to_string());
    assert_eq!([change("\"7\"").status, change("\"1\"").status, change("\"1\"").status], [412, 200, 412]);

    for schema in [
        "table carts { id: 2; };",
        "table sales { id: 1; }; table carts { id: 2; };",
        "table orders { id: 3; }; table carts { id: 2; };",
        "table orders { id: 1; expire: 1h idle; }; table carts { id: 2; };",
    ] {
        let refused = http(&ams.admin, "PUT", "/admin/treode/schema", &[], schema);
        assert_eq!(refused.status, 400, "{schema}");
        has(&refused.body, &["orders is in group shop"]);
    }
    assert_eq!(http(&ams.admin, "DELETE", "/admin/tables/orders", &[], "").status, 409);

    assert_eq!(http(&osl.http, "PUT", "/orders/9", &[], "1").status, 409);
    let take_over = ["failover", "shop", "--to", "osl", "--lost", "ams"];
    has(&ended(1, &world.group("ams", &take_over)), &["This cell is ams, not osl"]);
    has(
        &ended(2, &world.group("osl", &take_over)),
        &["writer of orders", "switchover` to avoid losing writes", "--yes"],
    );

    // Links long-poll for a second at a time. These requests must not be logged as slow.
    assert!(!ams.complaints().contains("/flock/groups"), "{}", ams.complaints());
    has(&get(&ams.admin, "/metrics").body, &["skein_http_request_seconds_count{route=\"link\"} 0"]);
    has(&in_both(&["remove", "shop", "--yes"]), &["ams has left", "osl has left"]);
    put(&osl.http, "/orders/9", "1");
    assert_eq!(get(&osl.admin, "/admin/groups/shop").status, 404);
    has(
        &get(&ams.admin, "/admin/audit").body,
        &["group shop: orders, carts in ams, osl", "group shop: left"],
    );
}
