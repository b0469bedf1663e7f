//! Tests of the client's range reads, range deletions and patches in transactions.

use super::{config, runtime};
use crate::support::peers::{FIRST, Ground, replicate};
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::{Value as Json, json};
use skein_client::{
    Batch, Client, Error, Index, KeyRange, Patch, Query, Row, ScanOptions, Table, TableOptions, Transaction,
    json,
};
use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Runs a test on a plain and on a partitioned table, in a cell with four cohorts. Each table has
/// the rows `t/1`, `t/3` and `t/5`, whose indexed field `n` is that number.
fn with_tables(test: impl AsyncFn(&Client, &Table)) {
    let ground = Ground::new();
    let peers = [ground.start(FIRST, None)];
    replicate(&peers, 4);
    runtime().block_on(async {
        let client = Client::connect(config(&[&peers[0]])).await.unwrap();
        for (name, partition) in [("plain", None), ("parts", Some('/'))] {
            let options =
                TableOptions { partition, indexes: vec![Index::new("n", "/n")], ..TableOptions::default() };
            let table = client.create_table(name, options).await.unwrap();
            client.commit(&seeded(&table)).await.unwrap();
            test(&client, &table).await;
        }
    });
}

/// A batch that resets a table.
fn seeded(table: &Table) -> Batch {
    let batch = Batch::new().delete_range(table, KeyRange::ALL);
    [1, 3, 5]
        .iter()
        .fold(batch, |batch, n| batch.put(table, format!("t/{n}"), json(&json!({ "n": n })).unwrap()))
}

fn tenant() -> ScanOptions {
    ScanOptions::prefix("t/")
}

fn add(at: &str, by: i64) -> Patch {
    Patch::Add { by, min: Some(0), max: None, at: at.to_owned(), create: true }
}

/// The rows as `KEY=N`, separated by spaces.
fn shown(rows: Vec<(Bytes, Row)>) -> String {
    let n = |row: &Row| row.json::<Json>().unwrap().unwrap()["n"].clone();
    Vec::from_iter(rows.iter().map(|(key, row)| format!("{}={}", key.escape_ascii(), n(row)))).join(" ")
}

/// Whether a transaction runs again if another client writes a row before it commits.
async fn conflicts(
    client: &Client,
    table: &Table,
    (key, n): (&str, u32),
    body: impl AsyncFn(&Transaction) -> Result<(), Error>,
) -> bool {
    client.commit(&seeded(table)).await.unwrap();
    let runs = AtomicU32::new(0);
    let ended = client.transaction(async |tx| {
        body(&tx).await?;
        if runs.fetch_add(1, Relaxed) == 0 {
            client.put(table, key, json(&json!({ "n": n }))?).await?;
        }
        tx.put(table, "t", json(&0)?);
        Ok::<_, Error>(())
    });
    ended.await.unwrap();
    1 < runs.into_inner()
}

#[test]
fn a_range_read_conflicts_with_writes_to_the_part_that_it_returned() {
    with_tables(async |client, table| {
        let check = async |read: &str, write: (&str, u32), expected: bool| {
            let (reverse, by_n) = (ScanOptions { reverse: true, ..tenant() }, Query::by("n").prefix("t/"));
            let body = async |tx: &Transaction| match read {
                "scan" => tx.scan(table, tenant()).await.map(drop),
                "two" => tx.scan(table, tenant()).limit(2).await.map(drop),
                "last" => tx.scan(table, reverse.clone()).first().await.map(drop),
                "count" => tx.count(table, &tenant()).await.map(drop),
                "is" => tx.query(table, by_n.clone().is(4)).await.map(drop),
                "lowest" => tx.query(table, by_n.clone()).first().await.map(drop),
                "many" => tx.get_many(&["t/1", "t/2"].map(|key| (table.clone(), key.into()))).await.map(drop),
                _ => client.get(table, "t/2").await.map(drop),
            };
            assert_eq!(conflicts(client, table, write, body).await, expected, "{read} {write:?} {table:?}");
        };
        for (read, inside, outside) in [
            ("scan", ("t/9", 9), ("u/1", 1)),
            ("two", ("t/2", 2), ("t/4", 4)),
            ("last", ("t/6", 6), ("t/4", 4)),
            ("count", ("t/2", 2), ("u/1", 1)),
            ("is", ("t/2", 4), ("t/2", 2)),
            ("lowest", ("t/9", 0), ("t/0", 9)),
            ("many", ("t/2", 2), ("t/4", 4)),
            ("client", ("t/2", 2), ("t/4", 4)),
        ] {
            check(read, inside, true).await;
            check(read, outside, false).await;
        }
    });
}

#[test]
fn range_reads_see_the_writes_of_their_transaction() {
    with_tables(async |client, table| {
        let all = "t/0=0 t/3=4 t/6=6";
        let ended = client.transaction(async |tx| {
            tx.delete(table, "t/1");
            assert_eq!(shown(tx.query(table, Query::by("n")).limit(1).await?), "t/3=3");
            tx.create(table, "t/0", json(&json!({ "n": 0 }))?);
            tx.patch(table, "t/3", add("/n", 1));
            tx.put(table, "t/7", json(&json!({ "n": 7 }))?);
            tx.delete_range(table, KeyRange { start: "t/4".into(), end: Some("t/8".into()) });
            tx.patch(table, "t/6", add("/n", 6));
            assert_eq!(shown(tx.scan(table, tenant()).await?), all);
            assert_eq!(shown(tx.scan(table, tenant()).limit(2).await?), "t/0=0 t/3=4");
            assert_eq!(
                shown(tx.scan(table, ScanOptions { reverse: true, ..tenant() }).limit(2).await?),
                "t/6=6 t/3=4"
            );
            assert_eq!(tx.count(table, &tenant()).await?, 3);
            assert_eq!(tx.get(table, "t/5").await?.value, None);
            assert_matches!(tx.query(table, Query::by("n")).await, Err(Error::Invalid { what: "query", .. }));
            Ok::<_, Error>(())
        });
        ended.await.unwrap();
        let read = client.transaction(async |tx| {
            Ok::<_, Error>((tx.count(table, &tenant()).await?, tx.scan(table, ScanOptions::default()).await?))
        });
        let (count, rows) = read.await.unwrap();
        assert_eq!((count, shown(rows).as_str()), (3, all));
        assert_eq!(client.delete_range(table, KeyRange::of_prefix(b"t/")).await.unwrap().rows, Some(3));
        assert_eq!(client.count(table, &tenant()).await.unwrap(), 0);
    });
}

#[test]
fn a_patch_conflicts_only_if_its_row_was_read_and_keeps_its_bounds() {
    with_tables(async |client, table| {
        for (read, pointer, expected) in [("t/1", "/n", false), ("t/3", "/n", true), ("t/1", "/m", true)] {
            let body = async |tx: &Transaction| {
                tx.get(table, read).await?;
                tx.patch(table, "t/3", add("/n", 1));
                tx.patch(table, "t/3", add(pointer, 1));
                Ok(())
            };
            assert_eq!(conflicts(client, table, ("t/3", 10), body).await, expected, "{read} {pointer}");
            let sum = if pointer == "/n" { json!({ "n": 12 }) } else { json!({ "n": 11, "m": 1 }) };
            assert_eq!(client.get(table, "t/3").await.unwrap().json().unwrap(), Some(sum));
        }
        let overdrawn = client.transaction(async |tx| {
            tx.patch(table, "t/1", add("/n", -2));
            tx.patch(table, "t/1", add("/n", 5));
            Ok::<_, Error>(())
        });
        assert_matches!(overdrawn.await, Err(Error::ChangeRefused(_)));
    });
}

#[test]
fn concurrent_bookings_take_each_slot_once() {
    with_tables(async |client, table| {
        let book = async |_: u32| {
            let booked = client.transaction(async |tx| {
                let slot = tx.count(table, &ScanOptions::prefix("r/slot")).await?;
                tx.create(table, format!("r/slot{slot}"), json(&true)?);
                tx.add(table, "r/total", 1);
                Ok::<_, Error>(slot)
            });
            booked.await
        };
        let mut slots = try_join_all((0..8).map(book)).await.unwrap();
        slots.sort_unstable();
        assert_eq!(slots, Vec::from_iter(0..8));
        assert_eq!(client.get(table, "r/total").await.unwrap().json().unwrap(), Some(8));
    });
}

#[test]
fn a_duplicate_after_a_query_that_is_out_of_date_is_a_conflict() {
    with_tables(async |client, table| {
        client.create_index(table, Index::unique("mail", "/mail")).await.unwrap();
        let user = json(&json!({ "mail": "a@b" })).unwrap();
        let is_new = client.transaction(async |tx| {
            let is_new = tx.query(table, Query::by("mail").is("a@b")).first().await?.is_none();
            if is_new {
                client.put(table, "u/rival", user.clone()).await?;
                tx.create(table, "t/own", user.clone());
            }
            Ok::<_, Error>(is_new)
        });
        assert!(!is_new.await.unwrap());
    });
}

#[test]
fn a_read_that_cannot_join_the_transaction_fails() {
    with_tables(async |client, table| {
        let ended = client.transaction(async |_| {
            assert_matches!(client.scan(table, tenant()).await.err(), Some(Error::Invalid { .. }));
            assert_matches!(client.count(table, &tenant()).await, Err(Error::Invalid { .. }));
            assert_matches!(client.query(table, Query::by("n")).await, Err(Error::Invalid { .. }));
            let nested = client.transaction(async |_| Ok::<_, Error>(())).await;
            assert_matches!(nested, Err(Error::Invalid { .. }));
            assert_eq!(client.outside_transaction().count(table, &tenant()).await?, 3);
            let (clone, table) = (client.clone(), table.clone());
            let spawned = tokio::spawn(async move { clone.get(&table, "t/1").await }).await.unwrap();
            assert_matches!(spawned, Err(Error::Invalid { .. }));
            Ok::<_, Error>(client.clone())
        });
        assert_eq!(ended.await.unwrap().count(table, &tenant()).await.unwrap(), 3);
    });
}

#[test]
fn a_row_that_is_created_and_deleted_must_have_been_missing() {
    with_tables(async |client, table| {
        let create_and_delete = async |key: &str| {
            let ended = client.transaction(async |tx| {
                tx.create(table, key, json(&1)?);
                tx.delete(table, key);
                tx.add(table, "t/sum", 1);
                Ok::<_, Error>(())
            });
            ended.await
        };
        create_and_delete("t/2").await.unwrap();
        assert_matches!(create_and_delete("t/1").await, Err(Error::Collision(_)));
        assert_eq!(client.get(table, "t/2").await.unwrap().value, None);
        assert_eq!(client.get(table, "t/sum").await.unwrap().json().unwrap(), Some(1));
    });
}

#[test]
fn a_reading_transaction_runs_again_if_one_of_its_rows_has_changed() {
    with_tables(async |client, table| {
        // The rival's key and value, and whether the transaction also reads a range.
        let cases =
            [("t/3", Some(0), false), ("t/3", None, false), ("t/2", Some(2), false), ("t/2", Some(2), true)];
        for (key, n, with_range) in cases.into_iter().chain([("u", Some(0), true)]) {
            client.commit(&seeded(table)).await.unwrap();
            let runs = AtomicU32::new(0);
            let ended = client.transaction(async |tx| {
                tx.get(table, "t/1").await?;
                tx.get_many(&["t/2", "t/3"].map(|key| (table.clone(), key.into()))).await?;
                if with_range {
                    tx.count(table, &ScanOptions::prefix("v/")).await?;
                }
                match (runs.fetch_add(1, Relaxed), n) {
                    (0, Some(n)) => client.put(table, key, json(&json!({ "n": n }))?).await.map(drop),
                    (0, None) => client.delete(table, key).await.map(drop),
                    _ => Ok(()),
                }
            });
            ended.await.unwrap();
            assert_eq!(runs.into_inner(), if key == "u" { 1 } else { 2 }, "{key} {n:?}");
        }
    });
}

#[test]
fn a_slow_transaction_commits_although_another_client_keeps_writing_its_range() {
    with_tables(async |client, table| {
        let rival = client.outside_transaction();
        let (written, writes) = tokio::sync::watch::channel(0);
        let keep_writing = async {
            for n in 1.. {
                let since = rival.get(table, "t/1").await?.read_time;
                let batch = Batch::new().hold_range(table, KeyRange::of_prefix(b"t/")).unchanged_since(since);
                match rival.commit(&batch.put(table, "t/1", json(&json!({ "n": n }))?)).await {
                    Ok(_) | Err(Error::Stale { .. }) => written.send_replace(n),
                    Err(error) => return Err(error),
                };
            }
            Ok(())
        };
        let slow = client.transaction(async |tx| {
            let (rows, mut writes) = (tx.count(table, &tenant()).await?, writes.clone());
            // The rival's next write but one starts after this read, and conflicts unless it waits.
            let overtaken = *writes.borrow() + 2;
            let _ =
                tokio::time::timeout(Duration::from_millis(500), writes.wait_for(|n| overtaken <= *n)).await;
            tx.put(table, "t/rows", json(&rows)?);
            Ok::<_, Error>(())
        });
        tokio::select! {
            ended = keep_writing => panic!("{ended:?}"),
            ended = slow => ended.unwrap(),
        }
        assert_eq!(client.get(table, "t/rows").await.unwrap().json().unwrap(), Some(3));
    });
}
