//! Tests of large values and indexes in replication groups.

use super::world::{World, ended, eventually};
use crate::cell::large::deleted_chunks;
use crate::support::shared::written;
use crate::support::wire::ask;
use crate::support::{get, http, noise, put, said};

#[test]
fn a_copy_gets_the_parts_of_films_and_keeps_its_own_indexes() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    let write = |method, target, body: &[u8]| {
        written(&ask(&ams.http, method, target, &[("Content-Type", "video/mp4")], body))
    };
    let arrives = |target, film: &[u8]| {
        eventually("the film has arrived", || {
            let reply = ask(&osl.http, "GET", target, &[], b"");
            assert!(reply.whole, "{reply:?}");
            reply.body == film
        });
    };
    let (first, second) = (noise(1, 17 << 20), noise(2, 17 << 20));
    write("PUT", "/orders/before", &first);
    assert_eq!(http(&osl.admin, "PUT", "/admin/tables/orders", &[], r#"{"index":{"n":"/n"}}"#).status, 200);
    world.join();
    arrives("/orders/before", &first);
    write("PUT", "/carts/after", &second);
    write("PATCH", "/orders/before?append", b"end");
    arrives("/carts/after", &second);
    arrives("/orders/before", &[&first[..], b"end"].concat());
    for n in [1, 2] {
        put(&ams.http, "/orders/a", &format!("{{\"n\":{n}}}"));
    }
    eventually("the index has the row", || get(&osl.http, "/orders?by=n&is=2&count").body.contains(":1}"));
    assert_eq!(get(&osl.http, "/orders?by=n&count").body, "{\"count\":1}\n");
    eventually("the cells are equal", || {
        said(&world.group("osl", &["check", "shop"])).contains("equal: 3 rows")
    });
}

#[test]
fn a_divergent_write_append_keeps_the_parts_that_it_shares_with_a_value_that_is_gone() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl, film) = (world.server("ams"), world.server("osl"), noise(3, 17 << 20));
    let write = |method, target, body: &[u8]| {
        written(&ask(&ams.http, method, target, &[("Content-Type", "a/b")], body))
    };
    let arrives = |addr: &str, film: &[u8]| {
        eventually("the value has arrived", || ask(addr, "GET", "/orders/k", &[], b"").body == film)
    };
    write("PUT", "/orders/k", &film);
    world.join();
    arrives(&osl.http, &film);
    world.cut("ams");
    ended(0, &world.group("osl", &["failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]));
    write("PATCH", "/orders/k?append", b"end");
    world.mend("ams");
    arrives(&ams.http, &film);
    put(&osl.http, "/orders/k", "1");
    arrives(&ams.http, b"1");
    eventually("the writer deletes the parts", || deleted_chunks(osl) == 17);
    // The chunk sweep visits the `orders` table before `notes`. Once this note's 18 chunks have
    // been removed, the divergent write's chunks are therefore known to have survived a sweep.
    write("PUT", "/notes/witness", &noise(4, 18 << 20));
    put(&ams.http, "/notes/witness", "1");
    eventually("a sweep has ended", || 18 <= deleted_chunks(ams));
    assert_eq!(deleted_chunks(ams), 18);
    ended(0, &world.group("osl", &["divergent", "shop", "--reapply", "all"]));
    arrives(&osl.http, &[&film[..], b"end"].concat());
}

#[test]
fn an_upload_waits_for_the_copies_that_its_first_request_wants() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    world.kill("osl");
    let ams = &world.server("ams").http;
    let headers = [("Upload-Complete", "?0"), ("Copies", "2; within=1s"), ("Transaction-ID", "7")];
    assert_eq!(ask(ams, "PUT", "/orders/k", &headers, b"1").status, 201);
    let last =
        ask(ams, "PATCH", "/orders/k?upload=7", &[("Upload-Complete", "?1"), ("Upload-Offset", "1")], b"2");
    assert_eq!(last.status, 202, "{last:?}");
}

#[test]
fn a_divergent_write_that_a_unique_index_refuses_does_not_hold_up_the_others() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    assert_eq!(http(&osl.admin, "PUT", "/admin/tables/orders", &[], r#"{"unique":{"n":"/n"}}"#).status, 200);
    world.join();
    world.cut("ams");
    ended(0, &world.group("osl", &["failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]));
    put(&ams.http, "/orders/a", r#"{"n":1}"#);
    put(&ams.http, "/orders/b", r#"{"n":2}"#);
    put(&osl.http, "/orders/c", r#"{"n":1}"#);
    world.mend("ams");
    world.become_equal();
    let text = said(&world.group("osl", &["divergent", "shop", "--reapply", "all"]));
    assert!(text.contains("orders/a") && text.contains("unique"), "{text}");
    assert_eq!(Vec::from_iter(world.rows("osl", "orders").into_keys()), ["b", "c"]);
}
