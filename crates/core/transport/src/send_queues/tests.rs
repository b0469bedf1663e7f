use super::*;

fn request(id: u64) -> Kind {
    Kind::Request { id, service: 1, deadline: Instant::now() }
}

#[test]
fn the_writer_is_wanted_for_what_is_to_be_said_and_not_for_what_was_heard() {
    let mut queues = SendQueues::default();
    assert!(!queues.wants_writing());
    let (sender, mut receiver) = oneshot::channel();
    let id = queues.call(Bytes::from_static(b"?"), Waiter::Request(sender), request).unwrap();
    assert!(queues.wants_writing());
    let mut out = BytesMut::new();
    queues.gather(&mut out, false, Instant::now());
    assert!(!out.is_empty() && !queues.wants_writing());
    // The response arrives, and then the caller cancels the call, which has already ended.
    queues.settle(id, Answer::Done(Bytes::from_static(b"!")));
    assert_eq!(receiver.try_recv(), Ok(Answer::Done(Bytes::from_static(b"!"))));
    assert_eq!(queues.take_back(id), None);
    assert!(!queues.wants_writing());
}

#[test]
fn a_call_that_is_taken_back_underway_and_a_connection_that_retires_want_the_writer() {
    let mut queues = SendQueues::default();
    let id = queues.call(Bytes::new(), Waiter::Request(oneshot::channel().0), request).unwrap();
    queues.gather(&mut BytesMut::new(), false, Instant::now());
    assert_eq!(queues.take_back(id), Some(true));
    assert!(queues.wants_writing(), "the other end is to be told");
    queues.gather(&mut BytesMut::new(), false, Instant::now());
    assert!(!queues.wants_writing());
    // Once the connection is retiring, any state change may allow it to close.
    queues.retire();
    assert!(queues.wants_writing());
}

#[test]
fn what_is_left_of_an_answer_that_nobody_wants_is_not_sent() {
    let mut queues = SendQueues::default();
    let large = Bytes::from(vec![7; 4 * BATCH_BYTES]);
    queues.reply(5, Status::Done, large.clone());
    queues.reply(6, Status::Done, large);
    let mut out = BytesMut::new();
    queues.gather(&mut out, false, Instant::now());
    queues.cancel(5);
    assert_eq!(queues.served().1, 4 * BATCH_BYTES);
    let mut sent = out.len();
    while queues.wants_writing() {
        out.clear();
        queues.gather(&mut out, false, Instant::now());
        sent += out.len();
    }
    assert!(sent < 5 * BATCH_BYTES, "{sent}");
    assert_eq!(queues.served().1, 0);
}
