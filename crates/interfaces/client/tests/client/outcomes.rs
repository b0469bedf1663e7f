//! Tests of app calls, locks and schema changes with lost responses and cancelled futures.

use crate::stage::{Asked, Peer, Reply, topology_json};
use skein_client::{
    CallOptions, Client, Config, Error, Index, Lock, Table, TableOptions, TxClock, WriteCertainty, json,
};
use std::assert_matches;
use std::sync::Mutex;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
const TABLE: &str = r#"{"id":"0x5","name":"t","settings":{"expire":"1h"}}"#;

async fn start(play: impl Fn(&Asked) -> Reply + Send + Sync + 'static) -> Peer {
    let peer = Peer::start(play).await;
    peer.set_topology(&topology_json("0xC", &[("0x1", peer.address())], Some("0x1")));
    peer
}

fn config(peer: &Peer) -> Config {
    Config { deadline: PATIENCE, attempt: PATIENCE, connect: PATIENCE, ..Config::new([peer.address()]) }
}

/// Connects to a peer that gives these replies in order, and also acts as the admin port.
async fn scripted(replies: Vec<Reply>) -> (Client, Peer) {
    let replies = Mutex::new(replies.into_iter());
    let peer =
        start(move |_| replies.lock().unwrap().next().unwrap_or(Reply::problem(400, "unscripted"))).await;
    (Client::connect(Config { admin_url: Some(peer.address()), ..config(&peer) }).await.unwrap(), peer)
}

/// Waits for the first request with this method.
async fn received(peer: &Peer, method: &str) -> Asked {
    let poll = async {
        loop {
            match peer.rows().into_iter().find(|asked| asked.method == method) {
                Some(asked) => return asked,
                None => tokio::time::sleep(Duration::from_millis(2)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, poll).await.unwrap()
}

fn id_of(asked: &Asked) -> &str {
    asked.header("transaction-id").unwrap()
}

fn committed(time: u64) -> Reply {
    Reply::ok("").header("value-txclock", time)
}

fn forbidden() -> Reply {
    Reply::problem(403, "forbidden")
}

fn durable() -> Reply {
    Reply::problem(410, "history-gone")
}

async fn acquire(client: &Client) -> Result<Lock, Error> {
    client.lock(&Table::id(1), "k", 10 * PATIENCE, Duration::ZERO).await
}

#[tokio::test]
async fn a_call_is_retried_with_the_same_id_until_its_run_finishes() {
    let running = Reply::problem(504, "outcome-unknown").header("location", "/a@?run=1");
    let (client, peer) = scripted(vec![Reply::cut(), running, Reply::ok("3")]).await;
    assert_eq!(client.call("a", "h", json(&1).unwrap()).await.unwrap().json::<u32>().unwrap(), 3);
    let asked = peer.rows();
    assert_eq!(asked.iter().map(id_of).collect::<Vec<_>>(), [id_of(&asked[0]); 3]);
}

#[tokio::test]
async fn only_the_result_of_the_run_settles_a_lost_call() {
    for (reply, expected) in [
        (forbidden(), "Unknown"),
        (Reply::problem(500, "app-failed"), "Unknown"),
        (Reply::problem(500, "app-failed").header("location", "/a@?run=1"), "AppFailed"),
        (Reply::problem(500, "run-failed"), "AppFailed"),
        (Reply::problem(429, "app-refused"), "AppRefused"),
    ] {
        let (client, peer) = scripted(vec![Reply::cut(), reply.clone(), reply]).await;
        let error = client.call("a", "h", json(&1).unwrap()).await.unwrap_err();
        assert!(format!("{error:?}").starts_with(expected), "{error:?}");
        // The caller may have lost the response to an earlier call with its own ID.
        let options = skein_client::CallOptions { id: client.draw_tx_id().ok(), key: None };
        let error = client.call_with("a", "h", json(&1).unwrap(), options).await.unwrap_err();
        assert!(format!("{error:?}").starts_with(expected), "{error:?}");
        assert_eq!(peer.rows().len(), 3, "/tx-status must not be queried");
    }
}

#[tokio::test]
async fn a_reply_of_the_wrong_type_is_not_reported_as_a_call_without_effect() {
    let (client, _peer) = scripted(vec![Reply::ok("3")]).await;
    let error = client.call("a", "h", json(&1).unwrap()).await.unwrap().json::<String>().unwrap_err();
    assert_eq!(error.certainty(), WriteCertainty::Unknown, "{error}");
}

#[tokio::test]
async fn an_oversized_reply_is_not_reported_as_a_rejection() {
    let reply = Reply::ok(&"x".repeat(17 << 20)).header("accept-ranges", "bytes");
    let (client, _peer) = scripted(vec![reply]).await;
    let error = client.call("a", "h", json(&1).unwrap()).await.unwrap_err();
    assert_eq!(error.certainty(), WriteCertainty::Unknown, "{error}");
}

#[tokio::test]
async fn an_unsent_call_is_unknown_only_if_the_caller_chose_its_id() {
    let client = scripted(vec![]).await.0.within(Duration::ZERO);
    for (id, expected) in
        [(None, WriteCertainty::NotDone), (client.draw_tx_id().ok(), WriteCertainty::Unknown)]
    {
        let result = client.call_with("a", "h", json(&1).unwrap(), CallOptions { id, key: None }).await;
        assert_eq!(result.unwrap_err().certainty(), expected);
    }
}

#[tokio::test]
async fn an_unknown_renewal_is_resolved_before_the_release() {
    for (status, version) in [(committed(8), "\"8\""), (Reply::problem(409, "transaction-aborted"), "\"7\"")]
    {
        // The renewal's response is lost, and both its retry and its status query are rejected.
        let replies =
            vec![durable(), committed(7), Reply::cut(), forbidden(), forbidden(), status, committed(9)];
        let (client, peer) = scripted(replies).await;
        let lock = acquire(&client).await.unwrap();
        assert_matches!(lock.renew().await, Err(Error::Unknown { .. }));
        lock.release().await.unwrap();
        let asked = peer.rows();
        assert_eq!((&*asked[5].target, id_of(&asked[5])), ("/tx-status", id_of(&asked[2])));
        assert_eq!(asked[6].header("if-match"), Some(version));
    }
}

#[tokio::test]
async fn an_unknown_acquisition_is_undone() {
    let replies = vec![durable(), Reply::cut(), forbidden(), forbidden(), committed(7), committed(8)];
    let (client, peer) = scripted(replies).await;
    assert_matches!(acquire(&client).await, Err(Error::Unknown { .. }));
    assert_eq!(received(&peer, "DELETE").await.header("if-match"), Some("\"7\""));
}

#[tokio::test]
async fn a_lock_is_released_after_a_cancelled_acquisition_or_renewal() {
    for stalled in ["POST", "PUT"] {
        let peer = start(move |asked| match &*asked.target {
            "/tx-status" => committed(8),
            _ if asked.method == stalled => Reply::cut(),
            _ => committed(7),
        })
        .await;
        let client = Client::connect(config(&peer)).await.unwrap();
        let cancelled = tokio::select! {
            result = async { acquire(&client).await?.renew().await } => panic!("{result:?}"),
            asked = received(&peer, stalled) => asked,
        };
        assert_eq!(received(&peer, "DELETE").await.header("if-match"), Some("\"8\""));
        assert!(peer.rows().iter().any(|it| it.target == "/tx-status" && id_of(it) == id_of(&cancelled)));
    }
}

#[tokio::test]
async fn a_lock_that_expired_during_its_acquisition_is_not_returned() {
    let busy = Reply::problem(503, "overloaded").header("retry-after", 1);
    let stale = Reply::problem(412, "stale").header("value-txclock", 8);
    let (client, _peer) = scripted(vec![durable(), busy, committed(7), stale]).await;
    let result = client.lock(&Table::id(1), "k", Duration::from_secs(1), Duration::ZERO).await;
    assert_matches!(result, Err(Error::LockTimeout { .. }));
}

#[tokio::test]
async fn an_aborted_acquisition_is_retried_with_a_new_id() {
    let (client, peer) =
        scripted(vec![durable(), Reply::problem(409, "transaction-aborted"), committed(7)]).await;
    assert_eq!(acquire(&client).await.unwrap().token(), TxClock(7));
    assert_ne!(id_of(&peer.rows()[1]), id_of(&peer.rows()[2]));
}

#[tokio::test]
async fn a_creation_accepts_only_a_table_that_its_lost_attempt_may_have_created() {
    for (is_lost, ttl, expected) in
        [(true, "60m", "Ok"), (true, "2h", "Err(SchemaMismatch"), (false, "1h", "Err(Refused")]
    {
        let mut replies = vec![Reply::problem(404, "table-not-found")];
        replies.extend(is_lost.then(Reply::cut));
        replies.extend([Reply::problem(409, "table-exists"), Reply::ok(TABLE)]);
        let (client, _peer) = scripted(replies).await;
        let options = TableOptions { ttl: Some(ttl.into()), ..TableOptions::default() };
        let result = client.create_table("t", options).await;
        assert!(format!("{result:?}").starts_with(expected), "{result:?}");
    }
}

#[tokio::test]
async fn a_lost_drop_is_retried_by_id() {
    let (client, peer) =
        scripted(vec![Reply::ok(TABLE), Reply::cut(), Reply::problem(404, "table-not-found")]).await;
    assert!(client.drop_table("t").await.unwrap());
    assert_eq!(peer.rows()[2].target, "/admin/tables/0x5");
}

#[tokio::test]
async fn a_rejection_does_not_hide_an_earlier_schema_change() {
    for (first, expected) in [
        (Reply::cut(), WriteCertainty::Unknown),
        (Reply::problem(503, "overloaded"), WriteCertainty::Unknown),
        (Reply::ok(""), WriteCertainty::Unknown),
        (Reply::status(429), WriteCertainty::NotDone),
    ] {
        let (client, _peer) = scripted(vec![Reply::ok(TABLE), first, forbidden()]).await;
        let error = client.create_index(&Table::named("t"), Index::new("n", "/n")).await.unwrap_err();
        assert_eq!(error.certainty(), expected, "{error}");
    }
}

#[tokio::test]
async fn the_token_is_sent_only_to_the_admin_port_of_the_same_process() {
    let serve = |ports: String| start(move |_| Reply::ok(TABLE).header("skein-ports", &ports));
    let port = |peer: &Peer| peer.address().rsplit_once(':').unwrap().1.to_owned();
    let admin = serve("role=admin, other=1, advertised=1, instance=1".into()).await;
    let unrelated = serve("role=admin, other=1, advertised=1, instance=2".into()).await;
    let data =
        serve(format!("role=data, other={}, advertised={}, instance=1", port(&admin), port(&unrelated)))
            .await;
    let client = Client::connect(Config { token: Some("secret".into()), ..config(&data) }).await.unwrap();
    assert!(client.drop_table("t").await.unwrap());
    assert_eq!(unrelated.rows().iter().map(|it| it.header("authorization")).collect::<Vec<_>>(), [None]);
    assert_eq!(received(&admin, "DELETE").await.header("authorization"), Some("Bearer secret"));

    let mixed = Config { admin_url: Some(format!("https://{}", admin.address())), ..config(&data) };
    assert_matches!(Client::connect(mixed).await, Err(Error::Invalid { what: "admin_url", .. }));
}

#[test]
fn a_client_outlives_the_runtime_that_opened_its_connections() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let server = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let peer = server.block_on(start(|_| committed(7)));
    let (first, second) = (runtime(), runtime());
    let client = first.block_on(Client::connect(config(&peer))).unwrap();
    let put = || async { client.put(&Table::named("t"), "k", json(&1).unwrap()).await.unwrap().time };
    assert_eq!(first.block_on(put()), TxClock(7));
    assert_eq!(second.block_on(put()), TxClock(7), "the first runtime is idle");
    drop(first);
    assert_eq!(runtime().block_on(put()), TxClock(7), "the first runtime has ended");
}
