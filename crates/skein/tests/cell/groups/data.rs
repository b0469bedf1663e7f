//! Large values and indexes in groups.

use super::world::{World, eventually};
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
