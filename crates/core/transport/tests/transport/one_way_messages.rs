//! One-way messages.

use crate::support::*;
use bytes::Bytes;
use skein_transport::SendError;
use skein_transport::memory::MemoryNetwork;
use std::time::Duration;
use tokio::time::sleep;

fn received(peer: &Peer) -> Vec<Bytes> {
    let body = |event| if let Event::Received(_, 7, body) = event { Some(body) } else { None };
    peer.notes.events().into_iter().filter_map(body).collect()
}

#[tokio::test(start_paused = true)]
async fn what_is_told_in_line_arrives_in_order_and_the_rest_may_overtake_it() {
    let (a, b) = two(&MemoryNetwork::new()).await;
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    let large = Bytes::from(vec![1; 3 << 20]);
    for (line, body) in [(1, large.clone()), (1, Bytes::from("after it")), (2, Bytes::from("another line"))] {
        assert_eq!(a.transport.send(b.host, 7, body, Some(line)), Ok(()));
    }
    assert_eq!(a.transport.send(b.host, 7, Bytes::from("urgent"), None), Ok(()));
    until("all of it", || received(&b).len() == 4).await;
    let expected = ["urgent".into(), "another line".into(), large, "after it".into()];
    assert_eq!(received(&b), expected);
}

#[tokio::test]
async fn a_thread_that_is_not_the_runtimes_may_be_the_first_to_want_a_connection() {
    let (a, b) = two(&MemoryNetwork::new()).await;
    let (transport, host) = (a.transport.clone(), b.host);
    let first = std::thread::spawn(move || transport.send(host, 7, Bytes::from("lost"), None));
    assert_eq!(first.join().unwrap(), Err(SendError::Connecting));
    until("the connection", || a.connected() == [b.host]).await;
    assert_eq!(a.transport.send(host, 7, Bytes::from("there"), None), Ok(()));
    until("the message", || received(&b) == ["there"]).await;
}

#[tokio::test(start_paused = true)]
async fn whoever_tells_hears_that_nobody_is_there_or_too_much_waits() {
    let network = MemoryNetwork::new();
    let mut narrow = options(&network, 1);
    narrow.limits.one_way_queue_bytes_max = 10_000;
    let (a, b) = (Peer::start(narrow).await, Peer::on(&network, 2).await);
    let nobody = skein_model::HostId(9);
    assert_eq!(a.transport.send(nobody, 7, Bytes::new(), None), Err(SendError::Unreachable));
    a.transport.learn(nobody, addr(9));
    assert_eq!(a.transport.send(nobody, 7, Bytes::new(), None), Err(SendError::Connecting));
    sleep(Duration::from_millis(50)).await;
    assert_eq!(a.transport.send(nobody, 7, Bytes::new(), None), Err(SendError::Unreachable));
    a.knows(&b);
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    let results: Vec<_> =
        (0..9).map(|_| a.transport.send(b.host, 7, Bytes::from(vec![0; 2000]), Some(1))).collect();
    assert_eq!(results.iter().filter(|result| **result == Ok(())).count(), 5);
    assert_eq!(results[8], Err(SendError::QueueFull));
    // A single message may exceed the limit if the queue is empty.
    until("what there was room for", || received(&b).len() == 5).await;
    assert_eq!(a.transport.send(b.host, 7, Bytes::from(vec![0; 20_000]), Some(1)), Ok(()));
}
