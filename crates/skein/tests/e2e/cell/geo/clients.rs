//! Tests of the Rust client against multiple cells.

use super::world::{World, ended, eventually, stub};
use crate::support::{get, http};
use skein_client::{Client, Config, Copies, CopyStatus, Error, GroupClient, Table, TxId, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::runtime::Runtime;

/// Connects to the named cells, with a failover timeout in seconds.
fn connect(runtime: &Runtime, world: &World, names: [&str; 2], patience: u64) -> GroupClient {
    let mut config = Config::cells(names.map(|name| (name, [world.server(name).url()])));
    config.switch_reads_after = Duration::from_secs(patience);
    config.switch_writes_after = config.switch_reads_after;
    config.return_after = Duration::from_millis(300);
    config.deadline = Duration::from_secs(50);
    config.cells.iter_mut().for_each(|(_, cell)| cell.attempt = Duration::from_secs(45));
    runtime.block_on(GroupClient::connect(config)).unwrap()
}

fn is_behind<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(refused)) if refused.kind == "behind")
}

/// Increments a row in a transaction.
async fn count(client: &GroupClient, table: &Table, key: &str) -> Result<u64, Error> {
    let body = |tx: skein_client::Transaction| async move {
        let number = tx.get(table, key).await?.json::<u64>()?.unwrap_or(0) + 1;
        tx.put(table, key, json(&number)?);
        Ok(number)
    };
    client.transaction(body).await
}

/// Tests a transaction status query through a proxy that has been redirected from cell `ams` to
/// cell `osl`, which would report every write from `ams` as aborted.
fn ask_for_an_outcome_behind_a_proxy(runtime: &Runtime, world: &World) {
    let [ams, osl] = ["ams", "osl"].map(|name| world.server(name).http.clone());
    let refusals = Arc::new(AtomicU64::new(0));
    let counted = refusals.clone();
    let proxy = stub(move |line, headers| {
        let path = line.split(' ').nth(1).unwrap();
        let of = |name: &str| headers.iter().copied().filter(|it| it.0 == name).collect::<Vec<_>>();
        let passed = [of("cell"), of("transaction-id")].concat();
        let response = http(if path == "/flock" { &ams } else { &osl }, "GET", path, &passed, "");
        counted.fetch_add(u64::from(response.body.contains("other-cell")), SeqCst);
        (response.status, response.body.replace(&ams, of("host")[0].1))
    });
    let client = runtime.block_on(Client::connect(Config::new([proxy]))).unwrap();
    // Use a short deadline. The client keeps retrying until the deadline passes, because the next
    // request might reach cell `ams`.
    let brief = client.within(Duration::from_millis(300));
    eventually("osl refuses the question", || {
        let outcome = runtime.block_on(brief.tx_status(&TxId::from_be_bytes(&[7])));
        assert!(outcome.is_err(), "{outcome:?}");
        0 < refusals.load(SeqCst)
    });
}

#[test]
fn a_client_leaves_a_cell_that_is_killed_reads_its_own_writes_and_returns() {
    let (mut world, runtime) = (World::start(&["ams", "osl"]), Runtime::new().unwrap());
    world.join();
    ask_for_an_outcome_behind_a_proxy(&runtime, &world);
    let client = connect(&runtime, &world, ["ams", "osl"], 2);
    let [orders, carts, local] = [Table::named("orders"), Table::named("carts"), Table::id(9)];
    let one = || json(&1).unwrap();
    let everywhere = client.with_copies(Copies::All, Duration::from_secs(40));
    let copies = runtime.block_on(everywhere.put(&orders, "both", one())).unwrap().written.copies;
    assert!(copies.reached && copies.cells["osl"] == CopyStatus::Written, "{copies:?}");
    runtime.block_on(everywhere.put(&orders, "last", one())).unwrap();

    world.cut("osl");
    let hurried = client.with_copies(Copies::All, Duration::from_millis(100));
    let last = runtime.block_on(hurried.put(&orders, "last", json(&2).unwrap())).unwrap();
    assert!(!last.written.copies.reached && last.cell == "ams");
    let in_osl = connect(&runtime, &world, ["osl", "ams"], 2);
    eventually("both cells respond", || {
        let latest = runtime.block_on(in_osl.latest(&orders, "last"));
        latest.is_ok_and(|it| it.missing.is_empty() && it.newest.origin == last.written.origin)
    });

    // Each transaction is either applied exactly once or reported as having an unknown outcome.
    let (stops, done, unknown) =
        (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let load = runtime.spawn({
        let (client, orders) = (client.within(Duration::from_secs(3)), orders.clone());
        let (stops, done, unknown) = (stops.clone(), done.clone(), unknown.clone());
        async move {
            while !stops.load(SeqCst) {
                match count(&client, &orders, "counter").await {
                    Ok(_) => _ = done.fetch_add(1, SeqCst),
                    Err(Error::Unknown { cell, .. }) => {
                        assert!(cell.is_some());
                        unknown.fetch_add(1, SeqCst);
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    });
    eventually("the load runs", || 5 < done.load(SeqCst));
    world.kill("ams");
    let read = runtime.block_on(client.get(&orders, "both")).unwrap();
    assert!(read.cell == "osl" && read.row.value == Some(one()) && read.lag.is_some(), "{read:?}");
    assert!(is_behind(&runtime.block_on(client.get(&orders, "last"))));
    eventually("only osl responds", || {
        let Ok(latest) = runtime.block_on(client.latest(&orders, "last")) else { return false };
        assert_eq!((latest.newest.row.value, &latest.missing[..]), (Some(one()), &["ams".to_owned()][..]));
        true
    });
    assert_eq!(runtime.block_on(client.put(&carts, "k", one())).unwrap().cell, "osl");
    // Requests for an unreplicated table must not fail over, because its ID denotes a different
    // table in cell `osl`.
    let brief = client.within(Duration::from_millis(500));
    assert!(runtime.block_on(brief.put(&local, "k", one())).is_err());
    assert!(runtime.block_on(brief.get(&local, "k")).is_err());
    assert_eq!(get(&world.server("osl").http, "/table/9?key=k").status, 404);

    let before = done.load(SeqCst);
    world.restart("ams");
    world.mend("osl");
    eventually("the client is back home", || client.reads_in() == "ams" && before < done.load(SeqCst));
    stops.store(true, SeqCst);
    runtime.block_on(load).unwrap();
    assert_eq!(runtime.block_on(client.get(&carts, "k")).unwrap().row.value, Some(one()));
    let counter: u64 = world.rows("ams", "orders")["counter"].parse().unwrap();
    assert!((done.load(SeqCst)..=done.load(SeqCst) + unknown.load(SeqCst)).contains(&counter), "{counter}");
}

#[test]
fn a_client_under_load_follows_hand_overs_and_loses_nothing() {
    let (world, runtime) = (World::start(&["ams", "osl"]), Runtime::new().unwrap());
    world.join();
    let client = connect(&runtime, &world, ["ams", "osl"], 30);
    let (stops, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let lane = |lane: u32| {
        let (client, stops, rounds) = (client.clone(), stops.clone(), rounds.clone());
        runtime.spawn(async move {
            let (orders, mut cells) = (Table::named("orders"), std::collections::BTreeSet::new());
            let mut number = 0;
            while !stops.load(SeqCst) {
                number += 1;
                assert_eq!(count(&client, &orders, &format!("counter{lane}")).await.unwrap(), number);
                let (key, value) = (format!("{lane}-{number}"), json(&number).unwrap());
                cells.insert(client.put(&orders, &key, value.clone()).await.unwrap().cell);
                assert_eq!(client.get(&orders, &key).await.unwrap().row.value, Some(value));
                rounds.fetch_add(1, SeqCst);
            }
            (number, cells)
        })
    };
    let lanes = [0, 1, 2].map(lane);
    let go_on = || {
        let before = rounds.load(SeqCst);
        eventually("the load goes on", || {
            before + 9 < rounds.load(SeqCst) || lanes.iter().any(|it| it.is_finished())
        });
    };
    for (from, to) in [("ams", "osl"), ("osl", "ams"), ("ams", "osl")] {
        go_on();
        ended(0, &world.group(from, &["switchover", "shop", "--to", to]));
    }
    go_on();
    stops.store(true, SeqCst);
    let (numbers, cells): (Vec<u64>, Vec<_>) =
        lanes.into_iter().map(|it| runtime.block_on(it).unwrap()).unzip();
    assert!(cells.iter().any(|cells| cells.len() == 2));
    world.become_equal();
    assert_eq!(world.rows("ams", "orders").len() as u64, numbers.iter().sum::<u64>() + 3);
}
