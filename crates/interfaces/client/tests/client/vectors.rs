//! Runs the test vectors that all clients share. `clients/vectors/README.md` describes their
//! format.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests are tests")]

use crate::stage::{Asked, Peer, Reply, topology_json};
use serde_json::{Value as Json, json};
use skein_client::{
    Batch, Client, Config, Error, Table, TableId, TransactionOptions, TxClock, TxId, Value, WatchOptions,
};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

fn load(name: &str) -> Json {
    let usual = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../clients/vectors");
    let folder = std::env::var_os("SKEIN_VECTORS").map_or_else(usual, PathBuf::from);
    serde_json::from_slice(&std::fs::read(folder.join(format!("{name}.json"))).unwrap()).unwrap()
}

fn list(json: &Json) -> &[Json] {
    json.as_array().map_or(&[], Vec::as_slice)
}

fn members(json: &Json) -> impl Iterator<Item = (&String, &Json)> {
    json.as_object().into_iter().flatten()
}

fn text(json: &Json) -> &str {
    json.as_str().unwrap()
}

fn bytes(hex: &Json) -> Vec<u8> {
    let hex = text(hex);
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn id(json: &Json) -> TxId {
    text(json).parse().unwrap()
}

fn decoded(value: Option<Value>) -> Json {
    value.map_or(Json::Null, |value| serde_json::from_slice(&value.bytes).unwrap())
}

async fn connect(peer: &Peer) -> Client {
    peer.set_topology(&topology_json("0xC", &[("0x1", &peer.address())], Some("0x1")));
    Client::connect(Config::new([peer.address()])).await.unwrap()
}

#[test]
fn rows_and_transaction_ids_have_the_shared_hashes() {
    let vectors = load("hash");
    for row in vectors["rows"].as_array().unwrap() {
        let table = TableId(u64::from_str_radix(&text(&row["table"])[2..], 16).unwrap());
        assert_eq!(row["hash"], skein_model::row_hash(table, &bytes(&row["hex"])), "{row}");
    }
    for case in vectors["anchors"].as_array().unwrap() {
        assert_eq!(case["anchor"], id(&case["id"]).anchor(), "{case}");
    }
    for case in vectors["anchored"].as_array().unwrap() {
        let anchor = u32::try_from(case["anchor"].as_u64().unwrap()).unwrap();
        assert_eq!(id(&case["id"]).with_anchor(anchor), id(&case["result"]));
    }
}

#[tokio::test]
async fn keys_have_the_shared_spelling() {
    let peer = Peer::start(|_| Reply::ok("").header("value-txclock", 7)).await;
    let (client, table) = (connect(&peer).await, Table::named("t"));
    for case in load("keys").as_array().unwrap() {
        let key = bytes(&case["hex"]);
        client.delete(&table, &key).await.unwrap();
        assert_eq!(peer.rows().last().unwrap().target, format!("/table/t?key={}", text(&case["query"])));
        client.commit(&Batch::new().delete(&table, &key)).await.unwrap();
        let mut wanted = case["member"].clone();
        wanted["table"] = json!("t");
        wanted["op"] = json!("delete");
        let sent: Json = serde_json::from_slice(&peer.rows().last().unwrap().body).unwrap();
        assert_eq!(sent, json!([wanted]));
    }
}

#[tokio::test]
async fn problems_become_the_shared_errors() {
    play("problems").await;
}

#[tokio::test]
async fn requests_are_repeated_by_the_shared_rules() {
    play("retries").await;
}

#[tokio::test]
async fn transactions_follow_the_shared_rules() {
    play("transactions").await;
}

#[tokio::test]
async fn watches_resume_by_the_shared_rules() {
    play("watch").await;
}

/// The server side of one test case.
#[derive(Default)]
struct Dialogue {
    case: Json,
    done: usize,
    /// The transaction IDs, keyed by label.
    ids: BTreeMap<String, String>,
    unexpected: Vec<Asked>,
}

impl Dialogue {
    fn reply(&mut self, asked: &Asked) -> Reply {
        let case = self.case.clone();
        let next = &case["exchanges"][self.done];
        if self.matches(&next["request"], asked) {
            self.done += 1;
            return reply(&next["answer"]);
        }
        if let Some(other) = list(&case["optional"]).iter().find(|it| self.matches(&it["request"], asked)) {
            return reply(&other["answer"]);
        }
        self.unexpected.push(asked.clone());
        Reply::problem(400, "unexpected")
    }

    fn matches(&mut self, wanted: &Json, asked: &Asked) -> bool {
        let (path, query) = asked.target.split_once('?').unwrap_or((&asked.target, ""));
        let query: BTreeMap<_, _> =
            query.split('&').map(|it| it.split_once('=').unwrap_or((it, ""))).collect();
        let batch: Json = serde_json::from_slice(&asked.body).unwrap_or_default();
        let ops: Json = list(&batch).iter().map(|op| (text(&op["key"]), op["op"].clone())).collect();
        let fits = wanted["method"] == asked.method
            && wanted["path"] == path
            && members(&wanted["query"]).all(|(name, it)| query.get(name.as_str()).copied() == it.as_str())
            && members(&wanted["headers"]).all(|(name, it)| asked.header(name) == it.as_str())
            && (wanted["ops"].is_null() || wanted["ops"] == ops);
        let (true, Some(label)) = (fits, wanted["id"].as_str()) else { return fits };
        let Some(sent) = asked.header("transaction-id") else { return false };
        if !self.ids.values().any(|known| known == sent) {
            self.ids.entry(label.to_owned()).or_insert_with(|| sent.to_owned());
        }
        self.ids.get(label).is_some_and(|known| known == sent)
    }
}

fn reply(scripted: &Json) -> Reply {
    if scripted == "lost" {
        return Reply::cut();
    }
    let status = u16::try_from(scripted["status"].as_u64().unwrap()).unwrap();
    let reply = match scripted["problem"].as_str() {
        Some(kind) => Reply::problem(status, kind),
        None => Reply::status(status).body(scripted["body"].as_str().unwrap_or_default()),
    };
    members(&scripted["headers"]).fold(reply, |reply, (name, value)| reply.header(name, text(value)))
}

async fn play(file: &str) {
    for case in load(file).as_array().unwrap() {
        let dialogue = Arc::new(Mutex::new(Dialogue { case: case.clone(), ..Dialogue::default() }));
        let played = dialogue.clone();
        let peer = Peer::start(move |asked| played.lock().unwrap().reply(asked)).await;
        let deadline = Duration::from_millis(case["deadlineMillis"].as_u64().unwrap_or(60_000));
        let client = connect(&peer).await.within(deadline);
        let mut result = json!({});
        let outcome = call(&client, &case["call"], &mut result).await;
        let (dialogue, name) = (dialogue.lock().unwrap(), &case["name"]);
        if let Err(error) = &outcome {
            describe(error, &dialogue.ids, &mut result);
        }
        assert!(dialogue.unexpected.is_empty(), "{name}: {:?}", dialogue.unexpected);
        assert_eq!(dialogue.done, list(&case["exchanges"]).len(), "{name}: {outcome:?}");
        assert_eq!(result["error"], case["result"]["error"], "{name}: {outcome:?}");
        for (member, wanted) in members(&case["result"]) {
            assert_eq!(result.get(member), Some(wanted), "{name}: {member}");
        }
    }
}

fn describe(error: &Error, ids: &BTreeMap<String, String>, result: &mut Json) {
    let debug = format!("{error:?}");
    let name = debug.split(|c: char| !c.is_alphabetic()).next().unwrap();
    result["error"] = json!(if name == "Unknown" { "OutcomeUnknown" } else { name });
    match error {
        Error::Unknown { id, .. } | Error::Aborted { id } => {
            result["id"] = json!(ids.iter().find(|(_, it)| **it == id.to_string()).map(|(label, _)| label));
        }
        Error::Stale { latest } => result["latest"] = json!(latest.0),
        Error::Refused(refused) => {
            result["status"] = json!(refused.status);
            result["kind"] = json!(refused.kind);
        }
        _ => {}
    }
}

/// Performs a test case's call and records the result.
async fn call(client: &Client, call: &Json, result: &mut Json) -> Result<(), Error> {
    let table = &Table::named("t");
    let value = skein_client::json(&call["value"])?;
    let time = |name: &str| call[name].as_u64().map(TxClock);
    match text(&call["op"]) {
        "get" => {
            let row = match time("at") {
                Some(at) => client.get_at(table, "a", at).await?,
                None => client.get(table, "a").await?,
            };
            *result = json!({"value": decoded(row.value), "time": row.time.0, "readTime": row.read_time.0});
        }
        "put" => {
            let written = match time("unchanged") {
                Some(since) => client.put_if(table, "a", value, since).await?,
                None => client.put(table, "a", value).await?,
            };
            result["time"] = json!(written.time.0);
        }
        "create" => result["time"] = json!(client.create(table, "a", value).await?.time.0),
        "add" => result["value"] = json!(client.add(table, "a", call["by"].as_i64().unwrap()).await?),
        "batch" => {
            let batch = Batch::new().put(table, "a", value).id(id(&call["id"]));
            result["time"] = json!(client.commit(&batch).await?.time.0);
        }
        "outcome" => result["time"] = json!(client.tx_status(&id(&call["id"])).await?.map(|time| time.0)),
        "transact" => {
            let tries = u32::try_from(call["tries"].as_u64().unwrap_or(u32::MAX.into())).unwrap();
            let options = TransactionOptions { tries, ..TransactionOptions::default() };
            let mut runs = 0;
            let values = client.transaction_with(options, |tx| {
                runs += 1;
                async move {
                    let mut values = Vec::new();
                    for step in list(&call["steps"]) {
                        let (key, value) = (text(&step[1]), skein_client::json(&step[2])?);
                        match text(&step[0]) {
                            "get" => values.push(decoded(tx.get(table, key).await?.value)),
                            "put" => tx.put(table, key, value),
                            "create" => tx.create(table, key, value),
                            "delete" => tx.delete(table, key),
                            other => panic!("unknown step {other}"),
                        }
                    }
                    Ok::<_, Error>(values)
                }
            });
            let values = values.await;
            result["runs"] = json!(runs);
            result["values"] = json!(values?);
        }
        "watch" => {
            let options = WatchOptions { since: time("since"), ..WatchOptions::default() };
            let mut watch = client.watch(table, options).await?;
            let mut seen = Vec::new();
            while let Some(changes) = watch.next().await {
                result["changes"] = json!(seen);
                for row in changes?.rows {
                    seen.push(json!([String::from_utf8_lossy(&row.key), row.time.0, decoded(row.value)]));
                }
            }
        }
        other => panic!("unknown call {other}"),
    }
    Ok(())
}
