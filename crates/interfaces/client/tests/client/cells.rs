//! Tests of the group client against mock cells.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests are tests")]

use crate::stage::{Peer, Reply, topology_json};
use skein_client::{Batch, Config, Error, GroupClient, Table, TxClock, json};
use std::assert_matches;
use std::time::Duration;

/// A client whose home cell always gives this reply, and whose other cell accepts everything.
async fn connect(home: Reply) -> (GroupClient, Peer, Peer) {
    let accept = Reply::ok("1").header("value-txclock", 7).header("read-txclock", 9).header("cell", "0xB");
    let ams = Peer::start(move |_| home.clone()).await;
    let osl = Peer::start(move |_| accept.clone()).await;
    ams.set_topology(&topology_json("0xA", &[("0x1", ams.address())], Some("0x1")));
    osl.set_topology(&topology_json("0xB", &[("0x1", osl.address())], Some("0x1")));
    let mut config = Config::cells([("ams", [ams.address()]), ("osl", [osl.address()])]);
    config.switch_writes_after = Duration::from_secs(1);
    config.switch_reads_after = Duration::from_secs(1);
    (GroupClient::connect(config).await.unwrap(), ams, osl)
}

#[tokio::test]
async fn a_write_that_may_have_happened_stays_in_its_cell() {
    let (client, ams, osl) = connect(Reply::problem(504, "outcome-unknown")).await;
    let error = client.within(Duration::from_secs(2)).put(&Table::id(1), "k", json(&1).unwrap()).await;
    let Err(Error::Unknown { cell, id, .. }) = error else { panic!("{error:?}") };
    assert_eq!((cell.as_deref(), osl.rows().len()), (Some("ams"), 0));
    for asked in ams.rows().iter().filter(|asked| asked.method == "PUT") {
        assert_eq!(asked.header("transaction-id"), Some(&id.to_string()[..]));
        assert_eq!(asked.header("cell"), Some("0x000000000000000A"));
    }
}

#[tokio::test]
async fn a_put_that_may_happen_twice_goes_on_to_the_next_cell() {
    let (client, _ams, _osl) = connect(Reply::problem(504, "outcome-unknown")).await;
    let written = client.repeat_elsewhere(true).put(&Table::id(1), "k", json(&1).unwrap()).await;
    assert_eq!(written.unwrap().cell, "osl");
}

#[tokio::test]
async fn a_time_of_one_cell_is_not_sent_to_another() {
    let (client, ams, osl) = connect(Reply::problem(503, "overloaded")).await;
    let batch = Batch::new().delete(&Table::id(1), "k").unchanged_since(TxClock(5));
    assert_matches!(client.commit(&batch).await, Err(Error::Invalid { what: "batch", .. }));
    assert_eq!((ams.rows().len(), osl.rows().len()), (0, 0));
}

#[tokio::test]
async fn reads_with_short_deadlines_switch_too() {
    let (client, _ams, _osl) = connect(Reply::problem(503, "overloaded")).await;
    for _ in 0..100 {
        if let Ok(read) = client.within(Duration::from_millis(300)).get(&Table::id(1), "k").await {
            return assert_eq!(read.cell, "osl");
        }
    }
    panic!("the client has stayed in ams");
}
