//! `skein group check`, `repair`, `conflicts` and `divergent`.

use super::commands::has;
use super::damage::lose_rows;
use super::world::{World, ended, eventually};
use crate::support::{get, http, put, said};
use serde_json::Value;

#[test]
fn an_operator_finds_and_repairs_lost_rows_and_sees_conflicts_and_divergent_writes() {
    let mut world = World::start(&["ams", "osl"]);
    for key in ["1", "2", "a%20b"] {
        put(&world.server("ams").http, &format!("/orders/{key}"), "1");
    }
    world.join();
    eventually("the cells are equal", || {
        said(&world.group("osl", &["check", "shop"])).contains("equal: 3 rows in osl and ams")
    });
    assert!(ended(0, &world.group("osl", &["status", "shop"])).contains("equal to ams as of"));

    world.kill("osl");
    assert!(ended(1, &world.group("ams", &["check", "shop"])).contains("cannot compare ams with osl"));
    lose_rows(&world.dir("osl"), &["2", "a b"]);
    world.restart("osl");
    world.wait_until_linked();
    let dump = world.dir("dump").display().to_string();
    let text = ended(1, &world.group("ams", &["check", "shop", "--dump", &dump]));
    assert!(text.contains("orders/2  missing in osl") && text.contains("repair shop` in osl"), "{text}");
    assert_eq!(std::fs::read_to_string(&dump).unwrap(), "orders/2\norders/a%20b\n");
    assert!(ended(0, &world.group("ams", &["status", "shop"])).contains("2 rows differ from osl"));

    std::fs::write(&dump, "orders/a%20b\norders/none\n").unwrap();
    let text = ended(0, &world.group("osl", &["repair", "shop", "--keys", &dump]));
    assert!(text.contains("1 repaired") && text.contains("orders/none  unknown"), "{text}");
    // Both the command and the server are killed after the first step of a repair.
    let first = r#"{"with": "ams", "deep": true, "limit": 1}"#;
    let step = http(&world.server("osl").admin, "POST", "/admin/groups/shop/repair", &[], first);
    let step: Value = serde_json::from_str(&step.body).unwrap();
    let resumes =
        format!("osl is resuming an interrupted repair at {}", step["progress"]["next"].as_str().unwrap());
    world.restart("osl");
    let both = ["repair", "shop", "--deep", "--yes-delete", "--url", &world.server("ams").admin_url()];
    has(&ended(0, &world.group("osl", &both)), &[&resumes, "orders/2  missing in osl; repaired"]);
    let report: Value =
        serde_json::from_slice(&world.group("ams", &["check", "shop", "--json"]).stdout).unwrap();
    assert!(report["equal"] == true && report["rows"] == 3 && Some(0) < report["bytes"].as_u64(), "{report}");

    world.cut("ams");
    let lost = put(&world.server("ams").http, "/carts/7", "\"lost\"");
    ended(0, &world.group("osl", &["failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]));
    put(&world.server("osl").http, "/carts/7", "\"won\"");
    put(&world.server("ams").http, "/orders/18", "{\"total\":12}");
    assert!(ended(1, &world.group("osl", &["conflicts", "shop"])).contains("ams did not respond"));
    world.mend("ams");
    eventually("the conflict is listed", || {
        said(&world.group("ams", &["conflicts", "shop"]))
            .contains(&format!("in ams with Read-TxClock: {lost}"))
    });
    let loser =
        http(&world.server("ams").http, "GET", "/carts/7", &[("Read-TxClock", &lost.to_string())], "");
    assert_eq!(loser.body, "\"lost\"");
    eventually("the divergent write is listed", || {
        said(&world.group("osl", &["divergent", "shop"])).contains("{\"total\":12}")
    });
    assert!(
        ended(1, &world.group("ams", &["divergent", "shop", "--reapply", "all"]))
            .contains("osl is the row's writer")
    );
    assert!(
        ended(0, &world.group("osl", &["divergent", "shop", "--reapply", "all"]))
            .contains("rows reapplied: 1")
    );
    assert_eq!(get(&world.server("osl").http, "/orders/18").body, "{\"total\":12}");
    assert!(ended(0, &world.group("ams", &["divergent", "shop"])).contains("no divergent writes"));
}
