//! Tests of replication links between processes: credentials, TLS and bad addresses.

use super::commands::has;
use super::world::{World, ended, eventually, stub};
use crate::support::wire::ask;
use crate::support::{get, http, put, run, skein};
use serde_json::json;
use std::net::TcpListener;

/// Waits until the link to osl is blocked for the given reason, and checks that no rows have
/// arrived.
fn is_refused(world: &World, why: &str) {
    eventually(&format!("the link waits with {why:?}"), || {
        ended(0, &world.group("osl", &["status", "shop"])).contains(why)
    });
    assert_eq!(get(&world.server("osl").http, "/carts").body.trim(), "[]");
}

#[test]
fn a_link_needs_a_trusted_certificate_and_a_token_for_its_group() {
    let mut world = World::start(&["ams", "osl"]);
    let (tls, addr) = (world.dir("tls").display().to_string(), world.server("ams").http.clone());
    ended(0, &run(&["cert", "ca", &tls]));
    ended(0, &run(&["cert", "peer", "1", "--ca", &tls, "--name", addr.split(':').next().unwrap()]));
    let [cert, key] = ["pem", "key"].map(|ending| format!("{tls}/peer-0000000000000001.{ending}"));
    world.restart_with("ams", &["--http-tls-cert", &cert, "--http-tls-key", &key]);
    eventually("ams serves", || http(&addr, "PUT", "/carts/secret", &[], "1").status == 200);

    let mut document = world.document();
    for (url, why) in
        [("ams:7070", "is not a URL such as https://"), ("http://ams:7070", "in clear text; use https://")]
    {
        document["cells"]["ams"]["at"] = json!([url]);
        let said = ended(1, &world.apply(&document));
        has(&said, &["skein: nothing changed", "because: the \"at\" field of ams: ", url, why]);
        assert!(!said.contains("Nothing changed"), "{said}");
    }
    let direct = http(&world.server("osl").admin, "PUT", "/admin/groups/shop", &[], &document.to_string());
    assert_eq!(direct.status, 400, "{direct:?}");

    document["cells"]["ams"]["at"] = json!([format!("https://{addr}")]);
    let file = world.file(&document);
    ended(0, &world.group("ams", &["apply", &file]));
    let user = |words: &[&str]| {
        let mut command = skein();
        command.arg("user").args(words).args(["--url", &world.server("ams").admin]);
        let output = command.env("SKEIN_DIR", world.dir("ams")).output().unwrap();
        ended(0, &output);
        output.stdout
    };
    let (right, other) =
        (user(&["add", "osl", "--grant", "copy shop"]), user(&["add", "zoo", "--grant", "copy zoo"]));
    has(
        &ended(1, &world.group("osl", &["plan", &file])),
        &["warning: osl cannot replicate from ams", "unknown CA"],
    );
    ended(0, &world.group("osl", &["apply", &file]));
    is_refused(&world, "groups/ams.pem");

    let credentials = world.dir("osl").join("groups");
    std::fs::create_dir(&credentials).unwrap();
    std::fs::copy(format!("{tls}/ca.pem"), credentials.join("ams.pem")).unwrap();
    is_refused(&world, "requires a token");
    for (token, why) in [(&b"nonsense"[..], "rejected the token"), (&other, "403 Forbidden")] {
        std::fs::write(credentials.join("ams.token"), token).unwrap();
        is_refused(&world, why);
    }
    std::fs::write(credentials.join("ams.token"), &right).unwrap();
    eventually("the row arrives", || world.rows("osl", "carts").contains_key("secret"));
    user(&["revoke", "osl"]);
    eventually("the link stops", || {
        ended(0, &world.group("osl", &["status"])).contains("rejected the token")
    });
}

#[test]
fn adjacent_releases_replicate_and_switch_over_before_and_after_finalisation() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    let exchange = |world: &World, phase: &str| {
        world.wait_until_linked();
        for (from, to) in [("ams", "osl"), ("osl", "ams")] {
            let key = format!("{phase}-{from}");
            for table in ["orders", "carts"] {
                let write = || http(&world.server(from).http, "PUT", &format!("/{table}/{key}"), &[], "1");
                eventually("the write succeeds", || write().status == 200);
                eventually("the row arrives", || world.rows(to, table).contains_key(&key));
            }
            ended(0, &world.group(from, &["switchover", "shop", "--to", to]));
        }
    };
    world.upgrade("ams");
    exchange(&world, "upgraded");

    let ams = world.server("ams");
    ams.finalize_upgrade();
    eventually("ams uses the new formats", || ams.has_cell_version(skein_model::version::next::VERSION));
    exchange(&world, "finalised");
    assert!(!world.server("osl").has_cell_version(skein_model::version::next::VERSION));
    world.become_equal();
}

#[test]
fn rows_travel_between_tables_with_different_ids_but_not_between_incompatible_releases() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    let schema = "table orders { id: 7; }; table carts { id: 2; };";
    assert_eq!(http(&osl.admin, "PUT", "/admin/schema", &[], schema).status, 200);
    put(&ams.http, "/carts/a", "1");
    // Simulate a cell that runs an incompatible release. The first byte of a message is its
    // protocol version.
    let (old, why) = (stub(|_, _| (200, "\0\0".to_owned())), "upgrade the cell with the older release");
    let mut document = world.document();
    document["cells"]["ams"]["at"] = json!([format!("http://{old}")]);
    has(&ended(0, &world.group("osl", &["apply", &world.file(&document)])), &["warning", why]);
    is_refused(&world, why);
    let refusal = ask(&osl.http, "POST", "/flock/groups/shop/link", &[], &[0, 0]).body;
    assert!(skein_geo::is_refusal(&refusal) && String::from_utf8_lossy(&refusal).contains(why));

    let (file, both) = (world.file(&world.document()), format!("{},{}", ams.admin, osl.admin));
    ended(0, &run(&["group", "apply", &file, "--url", &both]));
    put(&ams.http, "/orders/b", "2");
    world.wait_until_linked();
    eventually("the row arrives", || world.rows("osl", "orders").contains_key("b"));
}

#[test]
fn a_link_passes_addresses_that_hang_refuse_or_lead_elsewhere() {
    let world = World::start(&["ams", "osl"]);
    put(&world.server("ams").http, "/carts/a", "1");
    // The kernel accepts connections to this listener, but no response is ever sent.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    let mut document = world.document();
    let hangs = format!("http://{}", silent.local_addr().unwrap());
    document["cells"]["ams"]["at"] =
        json!([hangs, "http://127.0.0.1:1", osl.url(), osl.admin_url(), ams.url()]);
    for server in [ams, osl] {
        assert_eq!(http(&server.admin, "PUT", "/admin/groups/shop", &[], &document.to_string()).status, 200);
    }
    eventually("the row arrives", || world.rows("osl", "carts").contains_key("a"));
}
