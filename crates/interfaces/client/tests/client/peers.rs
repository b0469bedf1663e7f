//! Tests of the client against mock peers that fail, send invalid responses or disconnect.

use crate::stage::{Asked, Peer, Reply, topology_json};
use skein_client::{
    Batch, Client, Config, Error, Pick, ScanOptions, Table, TransactionOptions, TxClock, WriteCertainty, json,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A timeout far longer than any test should take.
const PATIENCE: Duration = Duration::from_secs(60);

fn config(peers: &[&Peer]) -> Config {
    let mut config = Config::new(peers.iter().map(|peer| peer.address()));
    config.deadline = PATIENCE;
    config.attempt = PATIENCE;
    // Refresh the topology only after failures, so that the tests control when refreshes happen.
    config.refresh = PATIENCE;
    config
}

/// Responds to a read with the value `1`, and acknowledges a write, both at timestamp 7.
fn row(asked: &Asked) -> Reply {
    match asked.method.as_str() {
        "GET" => Reply::ok("1").header("value-txclock", 7).header("read-txclock", 9),
        _ => Reply::ok("").header("value-txclock", 7),
    }
}

/// An address at which nothing listens. A port that was just closed might go to another test.
const NOWHERE: &str = "127.0.0.1:1";

/// A peer that rejects every write. After two retries, it asks for a pause of a minute, so that no
/// attempt is in flight at the client's deadline. That would make the outcome unknown.
async fn overloaded_peer() -> Peer {
    let attempts = AtomicU32::new(0);
    let peer = Peer::start(move |_| match attempts.fetch_add(1, Ordering::Relaxed) {
        0 | 1 => Reply::problem(503, "overloaded"),
        _ => Reply::problem(503, "overloaded").header("retry-after", 60),
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    peer
}

#[tokio::test]
async fn a_write_goes_to_the_leader_under_an_id() {
    let other = Peer::start(row).await;
    let leader = Peer::start(row).await;
    let topology =
        topology_json("0xC", &[("0x1", &other.address()), ("0x2", &leader.address())], Some("0x2"));
    for peer in [&other, &leader] {
        peer.set_topology(&topology);
    }
    let client = Client::connect(config(&[&other])).await.unwrap();
    let written = client.put(&Table::id(1), "a/b", json(&1).unwrap()).await.unwrap();
    assert_eq!(written.time, TxClock(7));
    let asked = leader.rows();
    assert_eq!(asked.len(), 1);
    assert_eq!(
        (asked[0].method.as_str(), asked[0].target.as_str()),
        ("PUT", "/table/0x0000000000000001?key=a%2Fb")
    );
    assert_eq!(asked[0].header("transaction-id"), Some(written.id.to_string().as_str()));
    assert!(asked[0].header("x-request-id").is_some());
    assert!(other.rows().is_empty());
}

#[tokio::test]
async fn after_a_lost_answer_a_write_is_repeated_elsewhere_under_the_same_id() {
    let leader = Peer::start(|_| Reply::cut()).await;
    let other = Peer::start(row).await;
    let topology =
        topology_json("0xC", &[("0x1", &leader.address()), ("0x2", &other.address())], Some("0x1"));
    for peer in [&leader, &other] {
        peer.set_topology(&topology);
    }
    let client = Client::connect(config(&[&leader])).await.unwrap();
    client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap();
    let (first, second) = (leader.rows(), other.rows());
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_eq!(first[0].header("transaction-id"), second[0].header("transaction-id"));
    assert_eq!(first[0].body, second[0].body);
}

#[tokio::test]
async fn an_outcome_that_stays_unknown_is_reported_with_its_id_and_a_refusal_without_sending_as_not_done() {
    let peer = Peer::start(|_| Reply::problem(504, "outcome-unknown")).await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap().within(Duration::from_secs(2));
    let error = client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap_err();
    let Error::Unknown { id, .. } = &error else { panic!("{error}") };
    assert_eq!(error.certainty(), WriteCertainty::Unknown);
    assert!(peer.rows().iter().all(|asked| asked.header("transaction-id") == Some(id.to_string().as_str())));

    let busy = overloaded_peer().await;
    let client = Client::connect(config(&[&busy])).await.unwrap().within(Duration::from_secs(4));
    let error = client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert_eq!(error.certainty(), WriteCertainty::NotDone);
}

#[tokio::test]
async fn a_refusal_after_a_lost_answer_is_settled_by_asking_what_became_of_the_transaction() {
    for (status, wanted) in [(200, true), (409, false)] {
        let turn = AtomicU32::new(0);
        let peer =
            Peer::start(move |asked| match (asked.target.as_str(), turn.fetch_add(1, Ordering::SeqCst)) {
                ("/tx-status", _) if status == 200 => Reply::ok("").header("value-txclock", 7),
                ("/tx-status", _) => Reply::problem(409, "transaction-aborted"),
                (_, 0) => Reply::cut(),
                _ => Reply::problem(404, "table-not-found"),
            })
            .await;
        peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
        let client = Client::connect(config(&[&peer])).await.unwrap();
        let outcome = client.put(&Table::named("gone"), "a", json(&1).unwrap()).await;
        match outcome {
            Ok(written) => assert!(wanted && written.time == TxClock(7)),
            Err(Error::Refused(refused)) => assert!(!wanted && refused.kind == "table-not-found"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn a_peer_of_another_cell_gets_no_rows() {
    let ours = Peer::start(row).await;
    let theirs = Peer::start(row).await;
    // The topology even lists the peer from the other cell as the leader.
    ours.set_topology(&topology_json(
        "0xC",
        &[("0x1", &ours.address()), ("0x2", &theirs.address())],
        Some("0x2"),
    ));
    theirs.set_topology(&topology_json("0xD", &[("0x2", &theirs.address())], Some("0x2")));
    let client = Client::connect(config(&[&ours])).await.unwrap();
    client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap();
    assert_eq!((ours.rows().len(), theirs.rows().len()), (1, 0));

    let mut wanted = config(&[&theirs]);
    wanted.cell = Some(skein_client::CellId(0xC));
    let refused = Client::connect(wanted).await.unwrap_err();
    assert!(matches!(refused, Error::WrongCell { .. }), "{refused}");
}

#[tokio::test]
async fn an_address_that_another_cell_took_over_between_two_requests_gets_no_rows() {
    let ours = Peer::start(row).await;
    let address = ours.address();
    ours.set_topology(&topology_json("0xC", &[("0x1", &address)], Some("0x1")));
    let client = Client::connect(config(&[&ours])).await.unwrap().within(Duration::from_secs(2));
    client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap();
    drop(ours);
    // Let the runtime close the sockets.
    tokio::task::yield_now().await;
    let theirs = Peer::start_at(&address, row).await;
    theirs.set_topology(&topology_json("0xD", &[("0x1", &address)], Some("0x1")));
    let refused = client.put(&Table::id(1), "a", json(&2).unwrap()).await.unwrap_err();
    assert_eq!(refused.certainty(), WriteCertainty::NotDone, "{refused}");
    assert!(theirs.rows().is_empty());
}

#[tokio::test]
async fn a_batch_under_an_id_that_was_given_may_have_been_written_before() {
    let busy = overloaded_peer().await;
    let client = Client::connect(config(&[&busy])).await.unwrap().within(Duration::from_secs(4));
    let batch = Batch::new().put(&Table::id(1), "a", json(&1).unwrap());
    let error = client.commit(&batch).await.unwrap_err();
    assert_eq!(error.certainty(), WriteCertainty::NotDone, "{error}");
    let error = client.commit(&batch.id(client.draw_tx_id().unwrap())).await.unwrap_err();
    assert_eq!(error.certainty(), WriteCertainty::Unknown, "{error}");
}

#[tokio::test]
async fn a_write_whose_id_was_given_up_by_the_cell_goes_on_under_another_unless_the_id_was_given() {
    let turn = AtomicU32::new(0);
    let peer = Peer::start(move |asked| match turn.fetch_add(1, Ordering::SeqCst) {
        0 => Reply::problem(503, "rows-locked"),
        1 | 3 => Reply::problem(409, "transaction-aborted"),
        _ => row(asked),
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let batch = Batch::new().put(&Table::id(1), "a", json(&1).unwrap());
    client.commit(&batch).await.unwrap();
    let asked = peer.rows();
    let ids: Vec<_> = asked.iter().map(|asked| asked.header("transaction-id")).collect();
    assert!(ids.len() == 3 && ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
    let aborted = client.commit(&batch.id(client.draw_tx_id().unwrap())).await;
    assert!(matches!(aborted, Err(Error::Aborted { .. })), "{aborted:?}");
}

#[tokio::test]
async fn lies_about_leaders_and_addresses_cost_time_only() {
    let honest = Peer::start(row).await;
    honest.set_topology(&topology_json(
        "0xC",
        &[("0x1", NOWHERE), ("0x2", "999.999.999.999:1")],
        Some("0x1"),
    ));
    let client = Client::connect(config(&[&honest])).await.unwrap();
    client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap();
    assert_eq!(honest.rows().len(), 1);
}

#[tokio::test]
async fn a_restart_finds_the_cell_by_its_topology_file_and_ignores_a_damaged_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cell");
    let (first, second) = (Peer::start(row).await, Peer::start(row).await);
    let topology = topology_json("0xC", &[("0x1", NOWHERE), ("0x2", &second.address())], Some("0x1"));
    first.set_topology(&topology);
    second.set_topology(&topology);
    let with_topology_file = |peers: &[&Peer]| Config { topology_file: Some(path.clone()), ..config(peers) };
    drop(Client::connect(with_topology_file(&[&first])).await.unwrap());

    drop(first);
    let mut later = with_topology_file(&[]);
    later.contacts = vec![NOWHERE.to_owned()];
    let client = Client::connect(later.clone()).await.unwrap();
    client.put(&Table::id(1), "a", json(&1).unwrap()).await.unwrap();
    assert_eq!(second.rows().len(), 1);
    drop(client);

    std::fs::write(&path, "nonsense").unwrap();
    later.deadline = Duration::from_secs(2);
    let error = Client::connect(later).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    Client::connect(with_topology_file(&[&second])).await.unwrap();
    assert!(std::fs::read_to_string(&path).unwrap().contains(&second.address()), "it was written anew");
}

#[tokio::test]
async fn a_transaction_reads_at_one_time_holds_what_it_read_and_runs_again_when_overtaken() {
    let runs = Arc::new(AtomicU32::new(0));
    let commits = AtomicU32::new(0);
    let peer = Peer::start(move |asked| match asked.method.as_str() {
        "GET" => {
            let time = asked.header("read-txclock").map_or(100, |time| time.parse().unwrap());
            Reply::ok("1").header("value-txclock", 7).header("read-txclock", time)
        }
        _ if commits.fetch_add(1, Ordering::SeqCst) == 0 => {
            Reply::problem(412, "stale").header("value-txclock", 101)
        }
        _ => Reply::ok("").header("value-txclock", 200),
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    let sum = client
        .transaction(|tx| {
            let (table, runs) = (table.clone(), runs.clone());
            async move {
                runs.fetch_add(1, Ordering::SeqCst);
                let a: i64 = tx.get(&table, "a").await?.json()?.unwrap_or(0);
                let b: i64 = tx.get(&table, "b").await?.json()?.unwrap_or(0);
                tx.put(&table, "a", json(&(a + b))?);
                assert_eq!(tx.get(&table, "a").await?.json()?, Some(a + b), "its own write");
                Ok::<_, Error>(a + b)
            }
        })
        .await
        .unwrap();
    assert_eq!((sum, runs.load(Ordering::SeqCst)), (2, 2));
    let asked = peer.rows();
    let said: Vec<_> = asked.iter().map(|a| (a.method.as_str(), a.header("read-txclock"))).collect();
    // The second run reads at 101, just after the timestamp in the rejection.
    let get = |at| ("GET", at);
    assert_eq!(
        said,
        [
            get(None),
            get(Some("100")),
            ("POST", None),
            get(None),
            get(Some("101")),
            get(Some("101")),
            ("POST", None)
        ]
    );
    assert_eq!(asked[2].header("condition-txclock"), Some("100"));
    assert_eq!(asked[6].header("condition-txclock"), Some("101"));
    assert_ne!(asked[2].header("transaction-id"), asked[6].header("transaction-id"));
    let ops: serde_json::Value = serde_json::from_slice(&asked[6].body).unwrap();
    assert_eq!((&ops[0]["op"], &ops[0]["key"], &ops[0]["value"]), (&"update".into(), &"a".into(), &2.into()));
    assert_eq!(
        (&ops[1]["op"], &ops[1]["key"], ops.as_array().unwrap().len()),
        (&"hold".into(), &"b".into(), 2)
    );
}

#[tokio::test]
async fn a_transaction_that_only_reads_misses_nothing_though_a_cohort_has_a_clock_that_is_ahead() {
    // Row b is in a cohort whose clock is ahead. It was written at 105, long before the transaction
    // begins, while the clock of row a's cohort shows 100.
    let peer = Peer::start(|asked| {
        let at = asked.header("read-txclock").map(|at| at.parse::<u64>().unwrap());
        let (time, now) = if asked.target.ends_with("=a") { (7, 100) } else { (105, 110) };
        match at {
            Some(at) if at < time => {
                Reply::ok("\"old\"").header("value-txclock", 5).header("read-txclock", at)
            }
            _ => Reply::ok("\"new\"").header("value-txclock", time).header("read-txclock", at.unwrap_or(now)),
        }
    })
    .await;
    // In the client's topology both rows are in one cohort with one clock. The client does not know
    // about the split yet.
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    let body = |tx: skein_client::Transaction| {
        let table = table.clone();
        async move {
            tx.get(&table, "a").await?;
            tx.get(&table, "b").await?.json::<String>()
        }
    };
    assert_eq!(client.transaction(body).await.unwrap().as_deref(), Some("new"));
}

#[tokio::test]
async fn a_transaction_that_only_reads_is_never_overtaken_however_busy_its_rows_are() {
    // The mock peer creates a new version of every row after each request, and returns a different
    // version for each past timestamp.
    let clock = std::sync::atomic::AtomicU64::new(1_000);
    let peer = Peer::start(move |asked| {
        let now = clock.fetch_add(10, Ordering::SeqCst);
        if asked.target.contains("limit=0") {
            return Reply::ok("[]").header("read-txclock", now);
        }
        let at = asked.header("read-txclock").map_or(now, |at| at.parse().unwrap());
        Reply::ok(&at.to_string()).header("value-txclock", at).header("read-txclock", at)
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    for tries in [1, 16] {
        let runs = AtomicU32::new(0);
        let options = TransactionOptions { tries, ..TransactionOptions::default() };
        let read = client.transaction_with(options, |tx| {
            runs.fetch_add(1, Ordering::SeqCst);
            let table = table.clone();
            async move {
                let mut all = Vec::new();
                for key in ["a", "b", "c"] {
                    all.push(tx.get(&table, key).await?.json::<u64>()?.unwrap());
                }
                Ok::<_, Error>(all)
            }
        });
        let read = read.await.unwrap();
        assert!(read.iter().all(|value| *value == read[0]), "all rows as of one time: {read:?}");
        assert_eq!(runs.load(Ordering::SeqCst), 2);
    }
}

#[tokio::test]
async fn a_table_known_by_name_is_found_by_the_id_that_the_peers_tell() {
    let (other, leader) = (Peer::start(row).await, Peer::start(row).await);
    let (a, b) = (other.address(), leader.address());
    let hash = skein_model::row_hash(skein_model::TableId(7), b"x") & 1;
    let (first, second) = if hash == 0 { ("0x2", "0x1") } else { ("0x1", "0x2") };
    let topology = serde_json::json!({
        "cell": "0xC", "atlasVersion": 1, "catalog": {}, "tables": { "fruit": "0x7" },
        "peers": [{ "host": "0x1", "httpAddr": a }, { "host": "0x2", "httpAddr": b }],
        "cohorts": [{ "leader": first, "hosts": ["0x1", "0x2"] }, { "leader": second, "hosts": ["0x1", "0x2"] }],
    });
    other.set_topology(&topology.to_string());
    leader.set_topology(&topology.to_string());
    let client = Client::connect(config(&[&other])).await.unwrap();
    for _ in 0..4 {
        client.put(&Table::named("fruit"), "x", json(&1).unwrap()).await.unwrap();
    }
    assert_eq!((other.rows().len(), leader.rows().len()), (0, 4));
}

#[tokio::test]
async fn a_transaction_that_is_always_overtaken_ends_and_one_of_unknown_outcome_is_not_run_again() {
    let peer = Peer::start(|asked| match asked.method.as_str() {
        "GET" => Reply::ok("1").header("value-txclock", 7).header("read-txclock", 100),
        _ => Reply::problem(412, "stale").header("value-txclock", 100),
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    let run = |client: Client, tries| {
        let (table, runs) = (table.clone(), Arc::new(AtomicU32::new(0)));
        async move {
            let counted = runs.clone();
            let body = move |tx: skein_client::Transaction| {
                let table = table.clone();
                counted.fetch_add(1, Ordering::SeqCst);
                async move {
                    tx.get(&table, "a").await?;
                    tx.put(&table, "a", json(&2)?);
                    Ok::<_, Error>(())
                }
            };
            let options = TransactionOptions { tries, ..TransactionOptions::default() };
            let error = client.transaction_with(options, body).await.unwrap_err();
            (error, runs.load(Ordering::SeqCst))
        }
    };
    let (error, runs) = run(client, 3).await;
    assert!(matches!(error, Error::Contention { tries: 3 }), "{error}");
    assert_eq!(runs, 3);

    let peer = Peer::start(|asked| match asked.method.as_str() {
        "GET" => Reply::ok("1").header("value-txclock", 7).header("read-txclock", 100),
        _ => Reply::cut(),
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap().within(Duration::from_secs(2));
    let (error, runs) = run(client, 3).await;
    assert_eq!((error.certainty(), runs), (WriteCertainty::Unknown, 1), "{error}");
}

#[tokio::test]
async fn the_cache_serves_a_snapshot_only_from_rows_that_were_true_together() {
    // Row a is known to be valid from 10 to 50. Row b changed at 60.
    let peer = Peer::start(|asked| {
        let at = asked.header("read-txclock").map(|at| at.parse::<u64>().unwrap());
        let (time, now) = if asked.target.ends_with("=a") { (10, 50) } else { (60, 70) };
        // Before 60, row b had another version.
        let (time, value) = if at.is_some_and(|at| at < time) { (5, "\"old\"") } else { (time, "\"new\"") };
        let condition = asked.header("condition-txclock").map(|c| c.parse::<u64>().unwrap());
        let reply = if condition.is_some_and(|c| time <= c) { Reply::status(304) } else { Reply::ok(value) };
        reply
            .header("value-txclock", time)
            .header("read-txclock", at.unwrap_or(now))
            .header("server-txclock", 70)
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(Config { cache_bytes_max: 1 << 20, ..config(&[&peer]) }).await.unwrap();
    let table = Table::id(1);
    assert_eq!(client.get(&table, "a").await.unwrap().read_time, TxClock(50));
    assert_eq!(client.get(&table, "b").await.unwrap().time, TxClock(60));
    let before = peer.rows().len();
    let options = TransactionOptions { max_age: Duration::from_secs(3600), ..TransactionOptions::default() };
    let read = client
        .transaction_with(options, |tx| {
            let table = table.clone();
            async move {
                let a: Option<String> = tx.get(&table, "a").await?.json()?;
                let b: Option<String> = tx.get(&table, "b").await?.json()?;
                Ok::<_, Error>((a, b, tx.snapshot()))
            }
        })
        .await
        .unwrap();
    // The cached version of row b was not yet valid at 50.
    assert_eq!(read, (Some("new".to_owned()), Some("old".to_owned()), Some(TxClock(50))));
    let asked = &peer.rows()[before..];
    assert_eq!(asked.len(), 1, "a came from the cache: {asked:?}");
    assert_eq!((asked[0].header("read-txclock"), asked[0].header("condition-txclock")), (Some("50"), None));

    // An unchanged value is not sent again.
    assert_eq!(client.get(&table, "b").await.unwrap().value.unwrap().bytes, "\"new\"");
    assert_eq!(peer.rows().last().unwrap().header("condition-txclock"), Some("60"));
}

#[tokio::test]
async fn a_cached_row_that_has_changed_since_does_not_overtake_a_transaction_again_and_again() {
    // Row a is valid from 10, row b changed at 200, and the current timestamp is 300.
    let peer = Peer::start(|asked| {
        if asked.method == "POST" {
            let condition: u64 = asked.header("condition-txclock").unwrap().parse().unwrap();
            return match condition < 200 {
                true => Reply::problem(412, "stale").header("value-txclock", 200),
                false => Reply::ok("").header("value-txclock", 301),
            };
        }
        let at = asked.header("read-txclock").map_or(300, |at| at.parse::<u64>().unwrap());
        let time = if asked.target.ends_with("=a") {
            10
        } else if at < 200 {
            5
        } else {
            200
        };
        Reply::ok(&time.to_string())
            .header("value-txclock", time)
            .header("read-txclock", at)
            .header("server-txclock", 300)
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(Config { cache_bytes_max: 1 << 20, ..config(&[&peer]) }).await.unwrap();
    let table = Table::id(1);
    assert_eq!(client.get_at(&table, "b", TxClock(100)).await.unwrap().time, TxClock(5));
    let options = TransactionOptions { tries: 2, max_age: Duration::from_secs(60) };
    let seen = client.transaction_with(options, |tx| {
        let table = table.clone();
        async move {
            tx.get(&table, "a").await?;
            let b: Option<u64> = tx.get(&table, "b").await?.json()?;
            tx.put(&table, "a", json(&0)?);
            Ok::<_, Error>(b)
        }
    });
    assert_eq!(seen.await.unwrap(), Some(200));
}

#[tokio::test]
async fn operations_on_one_row_add_up() {
    // Only the row "there" has a value.
    let peer = Peer::start(|asked| match asked.method.as_str() {
        "GET" if asked.target.ends_with("=there") => {
            Reply::ok("1").header("value-txclock", 7).header("read-txclock", 9)
        }
        "GET" => Reply::problem(404, "row-not-found").header("value-txclock", 0).header("read-txclock", 9),
        _ => match String::from_utf8_lossy(&asked.body).contains("create") {
            true => Reply::problem(409, "collision"),
            false => Reply::ok("").header("value-txclock", 10),
        },
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    let run = async |body: fn(&skein_client::Transaction, &Table), read: Option<&'static str>| {
        let ended = client.transaction(|tx| {
            let table = table.clone();
            async move {
                if let Some(key) = read {
                    tx.get(&table, key).await?;
                }
                body(&tx, &table);
                Ok::<_, Error>(())
            }
        });
        let ended = ended.await;
        let last = peer.rows().into_iter().rfind(|asked| asked.method == "POST");
        let ops = last.map(|asked| serde_json::from_slice::<serde_json::Value>(&asked.body).unwrap());
        (ended, ops.map_or(serde_json::Value::Null, |ops| ops[0]["op"].clone()))
    };
    // A delete followed by a create becomes an update.
    let (ended, op) = run(
        |tx, table| {
            tx.delete(table, "there");
            tx.create(table, "there", json(&1).unwrap());
        },
        Some("there"),
    )
    .await;
    assert!(ended.is_ok() && op == "update", "{ended:?} {op}");
    // If the transaction has read a row and found that it exists, creating it fails regardless of
    // retries.
    let (ended, _) = run(|tx, table| tx.create(table, "there", json(&1).unwrap()), Some("there")).await;
    assert!(matches!(ended, Err(Error::Collision(_))), "{ended:?}");
    // A create followed by a delete requires that the row did not exist, so the client reads the
    // row if the transaction has not.
    let undo = |tx: &skein_client::Transaction, table: &Table| {
        tx.create(table, "gone", json(&1).unwrap());
        tx.delete(table, "gone");
        tx.put(table, "other", json(&1).unwrap());
    };
    let (ended, op) = run(undo, Some("gone")).await;
    assert!(ended.is_ok() && op == "update", "{ended:?} {op}");
    let (ended, op) = run(undo, None).await;
    assert!(ended.is_ok() && op == "update", "{ended:?} {op}");
}

#[tokio::test]
async fn a_scan_goes_on_after_a_broken_connection_without_repeating_or_skipping_a_row() {
    const ROWS: usize = 500;
    let key = |n: usize| format!("k{n:04}");
    let turn = AtomicU32::new(0);
    let peer = Peer::start(move |asked| {
        if asked.target.contains("limit=0") {
            return Reply::ok("[]").header("read-txclock", 1000);
        }
        assert!(asked.target.contains("until=1000"), "{}", asked.target);
        let from = asked.target.split("&key=").nth(1).unwrap().split('&').next().unwrap().to_owned();
        let line = |n| format!("{{\"key\":\"{}\",\"time\":{n},\"value\":{n}}}\n", key(n));
        let body: String = (0..ROWS).filter(|n| from <= key(*n)).map(line).collect();
        let terminated =
            |body: &str| Reply::ok(body).header("content-type", "application/x-ndjson; end=blank-line");
        // Drop the connection in the middle of a row, seven times. Then end between two rows, as a
        // proxy may.
        match turn.fetch_add(1, Ordering::SeqCst) {
            broken @ 0..7 => Reply::ok(&body).cut_at(body.len() / (5 + broken as usize)),
            7 => terminated(&body.split_inclusive('\n').take(5).collect::<String>()),
            _ => terminated(&(body + "\n")),
        }
    })
    .await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let options = ScanOptions { pick: Pick::Between, ..ScanOptions::default() };
    let mut scan = client.scan(&Table::id(1), options).await.unwrap();
    assert_eq!(scan.until(), TxClock(1000));
    let mut seen = Vec::new();
    while let Some(row) = scan.next().await {
        seen.push(String::from_utf8(row.unwrap().key.to_vec()).unwrap());
    }
    assert_eq!(seen, (0..ROWS).map(key).collect::<Vec<_>>());
    assert_eq!(peer.rows().len(), 1 + 9);
}

#[tokio::test]
async fn arguments_that_cannot_be_are_refused_before_anything_is_sent() {
    let peer = Peer::start(row).await;
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    let client = Client::connect(config(&[&peer])).await.unwrap();
    let table = Table::id(1);
    let key = vec![0; 16 * 1024 + 1];
    assert!(matches!(client.get(&table, &key).await, Err(Error::Invalid { what: "key", .. })));
    let bad = skein_client::typed("a\nb", "x");
    assert!(matches!(client.put(&table, "k", bad).await, Err(Error::Invalid { what: "content type", .. })));
    let slices = ScanOptions { slices: 3, ..ScanOptions::default() };
    assert!(matches!(client.scan(&table, slices).await, Err(Error::Invalid { what: "slices", .. })));
    // Either key would fit in the URL on its own, but together they exceed the length limit.
    let (start, end) = (vec![0; 16 * 1024].into(), Some(vec![1; 16 * 1024].into()));
    let keys = ScanOptions { start, end, until: Some(TxClock(1)), ..ScanOptions::default() };
    let first = client.scan(&table, keys).await.unwrap().next().await;
    assert!(matches!(first, Some(Err(Error::Invalid { what: "keys", .. }))), "{first:?}");
    let nothing = client.commit(&Batch::new().put(&table, &key, json(&1).unwrap())).await;
    assert!(matches!(nothing, Err(Error::Invalid { what: "key", .. })));
    assert!(peer.rows().is_empty());
}
