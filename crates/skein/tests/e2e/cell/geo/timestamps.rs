//! Tests that timestamps stay in their cell, and that they follow the order of a client's writes.

use super::world::{World, eventually, stub_with_headers};
use crate::support::{get, http, put};
use skein_client::{Client, Config, Error, Table, json};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;

#[test]
fn the_etag_of_a_replica_matches_only_there_and_a_write_follows_a_given_timestamp() {
    let world = World::start(&["ams", "osl"]);
    let [ams, osl] = ["ams", "osl"].map(|name| world.server(name).http.clone());
    world.join();
    put(&ams, "/orders/a", "1");
    eventually("the row arrives", || get(&osl, "/orders/a").status == 200);
    let of_replica = get(&osl, "/orders/a").header("etag").unwrap();
    assert_eq!(http(&osl, "GET", "/orders/a", &[("If-None-Match", &of_replica)], "").status, 304);

    // This is the replica's ETag if its timestamp happens to equal the writer's.
    let of_writer = get(&ams, "/orders/a").header("etag").unwrap();
    let coinciding = format!("{}-{}", of_writer.trim_end_matches('"'), of_replica.split_once('-').unwrap().1);
    assert_eq!(http(&ams, "PUT", "/orders/a", &[("If-Match", &coinciding)], "2").status, 412);

    let after = get(&ams, "/orders/a").header("read-txclock").unwrap().parse::<u64>().unwrap() + 500_000;
    let headers = [("If-Match", &of_writer[..]), ("After-TxClock", &after.to_string())];
    let written = http(&ams, "PUT", "/orders/a", &headers, "2");
    assert!(written.status == 200 && after < written.header("value-txclock").unwrap().parse().unwrap());
    assert_eq!(http(&ams, "PUT", "/orders/a", &[("After-TxClock", "soon")], "3").status, 400);
}

#[test]
fn a_client_behind_a_proxy_takes_no_rows_from_another_cell_and_orders_its_writes() {
    let (world, runtime) = (World::start(&["ams", "osl"]), Runtime::new().unwrap());
    let [ams, osl] = ["ams", "osl"].map(|name| world.server(name).http.clone());
    world.join();
    let (is_diverted, sent) = (Arc::new(AtomicBool::new(true)), Arc::new(Mutex::new(Vec::new())));
    let (diverts, record) = (is_diverted.clone(), sent.clone());
    let proxy = stub_with_headers(move |line, headers| {
        let [method, path] = [0, 1].map(|at| line.split(' ').nth(at).unwrap());
        let of = |name: &str| Vec::from_iter(headers.iter().copied().filter(|it| it.0 == name));
        let passed = [of("cell"), of("after-txclock"), of("transaction-id")].concat();
        if method == "PUT" {
            record.lock().unwrap().extend(passed.iter().map(|it| format!("{}: {}", it.0, it.1)));
        }
        let cell = if path != "/flock" && diverts.load(SeqCst) { &osl } else { &ams };
        let response = http(cell, method, path, &passed, if method == "PUT" { "1" } else { "" });
        let returned = ["content-type", "cell", "value-txclock", "read-txclock", "origin-txclock"];
        let lines =
            returned.iter().filter_map(|name| Some(format!("{name}: {}\r\n", response.header(name)?)));
        (response.status, lines.collect(), response.body.replace(&ams, of("host")[0].1))
    });
    let (client, orders) =
        (runtime.block_on(Client::connect(Config::new([proxy]))).unwrap(), Table::named("orders"));
    let read = runtime.block_on(client.get(&orders, "a"));
    assert!(matches!(read, Err(Error::WrongCell { .. })), "{read:?}");

    is_diverted.store(false, SeqCst);
    runtime.block_on(client.put(&orders, "a", json(&1).unwrap())).unwrap();
    let first = client.seen();
    runtime.block_on(client.put(&orders, "b", json(&1).unwrap())).unwrap();
    let sent = sent.lock().unwrap();
    assert!(sent.contains(&format!("after-txclock: {first}")), "{sent:?}");
    assert!(sent.iter().any(|line| line.starts_with("cell: ")), "{sent:?}");
}
