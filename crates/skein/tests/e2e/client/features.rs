//! Tests of the client's schema changes, app calls and locks.

use super::{PATIENCE, config, runtime};
use crate::support::peers::Ground;
use crate::support::{Server, http, run, said, within};
use skein_client::{
    CallOptions, Client, Config, Error, Index, Query, Table, TableOptions, TransactionOptions,
    WriteCertainty, json, typed,
};
use std::assert_matches;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(600);
const APP: &str = r#"
export const table = "counts"
export function add(n, db) {
  db.put("counts", "n", (db.get("counts", "n") ?? 0) + n)
  return db.get("counts", "n")
}
export function claim(name, db) { db.put("counts", db.key, { name }) }
export function echo(value) { return value }
export function reject(status) { throw refuse(status, "not today") }
export function crash() { throw new Error("a bug") }
export async function partial(_, flow) {
  await flow.transaction((db) => db.put("counts", "step", 1))
  throw refuse(409, "too late")
}
export async function slow(_, flow) {
  const n = await flow.transaction((db) => add(1, db))
  await flow.sleep("1s")
  return n
}"#;

/// Asserts that a future fails with a matching error.
macro_rules! fails {
    ($future:expr, $($pattern:tt)+) => {{
        let error = $future.await.unwrap_err();
        assert_matches!(&error, $($pattern)+);
    }};
}

fn with_solo(test: impl AsyncFnOnce(&Server, &Client)) {
    let ground = Ground::new();
    let server = Server::solo(&ground.path("db"));
    let config = Config { deadline: PATIENCE, cache_bytes_max: 1 << 20, ..Config::new([server.url()]) };
    runtime().block_on(async { test(&server, &Client::connect(config).await.unwrap()).await });
}

#[test]
fn tables_and_indexes_are_created_and_dropped_but_never_altered() {
    with_solo(async |_, client| {
        let options = |ttl: &str, exist_ok| TableOptions {
            indexes: vec![Index::unique("email", "/email")],
            ttl: Some(ttl.into()),
            partition: None,
            retain: Some("1w".into()),
            exist_ok,
        };
        fails!(client.create_table("users", options("soon", false)), Error::Refused(_));
        fails!(client.create_table("0x7", options("1h", false)), Error::Invalid { .. });
        let users = client.create_table("users", options("1h", false)).await.unwrap();
        client.create_table("users", options("60m", true)).await.unwrap();
        fails!(client.create_table("users", options("1h", false)), Error::Refused(it) if it.kind == "table-exists");
        fails!(client.create_table("users", options("1h idle", true)), Error::SchemaMismatch { .. });

        let user = |email: &str| json(&serde_json::json!({ "email": email, "city": "Oslo" })).unwrap();
        client.put(&users, "a", user("a")).await.unwrap();
        fails!(client.put(&users, "b", user("a")), Error::Refused(it) if it.kind == "duplicate");
        client.put(&users, "b", user("b")).await.unwrap();
        let unique = Index::unique("city", "/city");
        fails!(client.create_index(&users, unique), Error::IndexNotReady { blocked: true, .. });
        fails!(client.create_index(&users, Index::new("city", "/city")), Error::SchemaMismatch { .. });
        assert!(client.drop_index(&users, "city").await.unwrap());
        assert!(!client.drop_index(&users, "city").await.unwrap());
        for _ in 0..2 {
            client.create_index(&users, Index::new("city", "/city")).await.unwrap();
        }
        // Of two concurrent definitions, exactly one takes effect.
        let [a, b] = ["/a", "/b"].map(|pointer| client.create_index(&users, Index::new("raced", pointer)));
        let (a, b) = tokio::join!(a, b);
        assert_ne!(a.is_ok(), b.is_ok());
        fails!(std::future::ready(a.and(b)), Error::SchemaMismatch { .. });
        let mut rows = client.query(&users, Query::by("city").is("Oslo")).await.unwrap();
        assert_eq!(rows.next().await.unwrap().unwrap().value, Some(user("a")));

        assert!(client.drop_table("users").await.unwrap());
        assert!(!client.drop_table("users").await.unwrap());
        client.create_table("users", TableOptions::default()).await.unwrap();
        let cached = TransactionOptions { max_age: TTL, ..TransactionOptions::default() };
        let row = client.transaction_with(cached, async |tx| tx.get(&users, "a").await).await;
        assert_eq!(row.unwrap().value, None);
    });
}

#[test]
fn app_calls_take_effect_once_and_have_typed_errors() {
    with_solo(async |server, client| {
        let options =
            TableOptions { indexes: vec![Index::unique("name", "/name")], ..TableOptions::default() };
        let counts = client.create_table("counts", options).await.unwrap();
        let deployed = http(&server.admin, "PUT", "/admin/apps/app", &[], APP);
        assert!(deployed.status < 300, "{}", deployed.body);
        for value in [json(&[1, 2]).unwrap(), typed("image/png", vec![255; 200_000])] {
            assert_eq!(client.call("app", "echo", value.clone()).await.unwrap().value, Some(value));
        }
        let claim = |key: &'static str| {
            client.call_with(
                "app",
                "claim",
                json("ann").unwrap(),
                CallOptions { key: Some(key.into()), id: None },
            )
        };
        assert_eq!(claim("a/ø?").await.unwrap().value, None);
        assert!(client.get(&counts, "a/ø?").await.unwrap().value.is_some());
        fails!(claim("b"), Error::AppRefused { index: Some(index), .. } if index == "name");
        fails!(claim(""), Error::Invalid { what: "key", .. });

        let call = |handler| client.call("app", handler, json(&429).unwrap());
        fails!(call("reject"), Error::AppRefused { status: 429, detail, .. } if detail == "not today");
        fails!(call("crash"), Error::AppFailed(it) if it.detail.contains("a bug"));
        fails!(call("partial"), it @ Error::AppFailed(_) if it.certainty() == WriteCertainty::Unknown);
        fails!(call("none"), Error::Refused(it) if it.kind == "app-not-found");

        let options = CallOptions { id: client.draw_tx_id().ok(), key: None };
        let (hasty, null) = (client.within(Duration::from_millis(300)), json(&()).unwrap());
        fails!(hasty.call_with("app", "slow", null.clone(), options.clone()), Error::Unknown { .. });
        for _ in 0..2 {
            let reply = client.call_with("app", "slow", null.clone(), options.clone()).await.unwrap();
            assert_eq!(reply.json::<u32>().unwrap(), 1);
        }
    });
}

#[test]
fn locks_exclude_each_other_and_fence_transactions() {
    with_solo(async |server, client| {
        let locks = client.create_table("locks", TableOptions::default()).await.unwrap();
        let created =
            run(&["table", "create", "cache", "--keep=memory", "--size=16MiB", "--url", &server.admin_url()]);
        assert!(created.status.success(), "{}", said(&created));
        fails!(client.lock(&Table::named("cache"), "k", TTL, PATIENCE), Error::Invalid { what: "table", .. });
        for ttl in [Duration::ZERO, Duration::from_millis(1500), Duration::from_secs(u64::MAX)] {
            fails!(client.lock(&locks, "k", ttl, PATIENCE), Error::Invalid { what: "TTL", .. });
        }

        // The cached row makes the transaction's first snapshot predate the lock.
        client.get(&locks, "k").await.unwrap();
        let first = client.lock(&locks, "k", TTL, Duration::MAX).await.unwrap();
        first.renew().await.unwrap();
        let cached = TransactionOptions { max_age: TTL, ..TransactionOptions::default() };
        client.transaction_with(cached, async |tx| first.guard(&tx).await).await.unwrap();
        fails!(client.lock(&locks, "k", TTL, Duration::from_millis(50)), Error::LockTimeout { .. });
        assert_eq!(http(&server.http, "POST", "/locks/k", &[], "1").status, 409);
        let first_token = first.token();
        drop(first);

        // This lock expires between the guard and the commit.
        let second = client.lock(&locks, "k", Duration::from_secs(1), PATIENCE).await.unwrap();
        let late = client.transaction(async |tx| {
            second.guard(&tx).await?;
            tx.put(&locks, "result", json(&1)?);
            while client.outside_transaction().get(&locks, "k").await?.value.is_some() {
                assert!(client.seen().0 < second.token().0 + 60_000_000, "the lock did not expire");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok::<_, Error>(())
        });
        fails!(late, Error::LockLost { .. });
        assert_eq!(client.get(&locks, "result").await.unwrap().value, None);
        fails!(second.renew(), Error::LockLost { .. });

        let third = client.lock(&locks, "k", TTL, Duration::ZERO).await.unwrap();
        assert!(first_token < second.token() && second.token() < third.token());
        assert!(second.remaining().is_zero() && !third.remaining().is_zero());
        client.put(&locks, "k", json("another holder").unwrap()).await.unwrap();
        fails!(third.release(), Error::LockLost { .. });
        assert!(client.get(&locks, "k").await.unwrap().value.is_some());
    });
}

#[test]
fn locks_and_schema_changes_survive_the_loss_of_the_contact() {
    let ground = Ground::new();
    let [first, _second, _third] = ground.cell_of_three(&[]);
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(config(&[&first]))).unwrap();
    within(|| (client.topology().peers.len() == 3).then_some(()));
    let locks = runtime.block_on(client.create_table("locks", TableOptions::default())).unwrap();
    let lock = runtime.block_on(client.lock(&locks, "k", TTL, PATIENCE)).unwrap();
    first.server.kill();
    // Spawning also checks that the futures are `Send`.
    let task = runtime.spawn(async move {
        client.create_table("later", TableOptions::default()).await?;
        client.create_index(&locks, Index::new("n", "/n")).await?;
        lock.renew().await?;
        lock.release().await?;
        client.lock(&locks, "k", TTL, Duration::ZERO).await?.release().await
    });
    runtime.block_on(task).unwrap().unwrap();
}
