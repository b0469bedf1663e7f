//! Tests for connection rejection and invalid input handling.

use crate::support::*;
use bytes::{Bytes, BytesMut};
use skein_model::{CellId, HostId};
use skein_transport::hello::{Greeting, HEAD_BYTES, Head, Hello, Route};
use skein_transport::memory::MemoryNetwork;
use skein_transport::wire::{Frame, Status};
use skein_transport::{
    CallError, Io, Mark, Network, Options, Reason, Secret, Unreachable, VERSION_MAX, VERSION_MIN,
};
use std::assert_matches;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

/// Sends a request from `a` to `b` that must fail. Returns the reason.
async fn refused(a: &Peer, b: &Peer) -> String {
    a.knows(b);
    match a.ask(b, ECHO, "").await {
        Err(CallError::NotSent { why, .. }) => {
            assert_eq!((a.connected(), b.connected()), (vec![], vec![]));
            assert_eq!(b.notes.requests.load(Ordering::SeqCst), 0);
            why
        }
        other => panic!("{other:?}"),
    }
}

async fn refused_with(change: impl FnOnce(&mut Options)) -> String {
    let network = MemoryNetwork::new();
    let mut changed = options(&network, 1);
    change(&mut changed);
    refused(&Peer::start(changed).await, &Peer::on(&network, 2).await).await
}

#[tokio::test(start_paused = true)]
async fn a_foreign_cell_is_refused() {
    let why = refused_with(|options| options.identity.cell = CellId(99)).await;
    assert!(why.contains("different cells"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_hail_with_a_wrong_host_is_refused() {
    let network = MemoryNetwork::new();
    let (a, b) = (Peer::on(&network, 1).await, Peer::on(&network, 2).await);
    a.transport.learn(HostId(3), b.addr());
    let deadline = Instant::now() + Duration::from_secs(1);
    let asked = a.transport.request(HostId(3), ECHO, Bytes::new(), deadline).await;
    let Err(CallError::NotSent { why, .. }) = asked else { panic!("{asked:?}") };
    assert!(why.contains("0x0000000000000003") && why.contains("0x0000000000000002"), "{why}");
    assert_eq!(b.connected(), []);
    // An ordered message to the address is rejected as well, until the host at that address is
    // known.
    a.transport.send_ordered(b.addr(), Bytes::from("?"));
    until("the refusal", || a.notes.unreachable() == [(b.addr(), Unreachable::Refused)]).await;
    a.knows(&b);
    assert_eq!(a.ask(&b, ECHO, "x").await, Ok(Bytes::from("x")));
}

#[tokio::test(start_paused = true)]
async fn the_newest_common_version_is_spoken_and_none_is_refused() {
    let (min, max) = (skein_transport::VERSION_MIN, skein_transport::VERSION_MAX);
    let why = refused_with(|options| options.versions = max + 1..=max + 2).await;
    let (theirs, ours) = (format!("supports {} to {}", max + 1, max + 2), format!("{min} to {max}"));
    assert!(why.contains(&theirs) && why.contains(&ours), "{why}");
    let network = MemoryNetwork::new();
    let (mut old, mut new) = (options(&network, 1), options(&network, 2));
    old.versions = 2..=5;
    new.versions = 4..=9;
    let (a, b) = (Peer::start(old).await, Peer::start(new).await);
    a.knows(&b);
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    assert_eq!((a.transport.connected()[0].version, b.transport.connected()[0].version), (5, 5));
}

#[tokio::test(start_paused = true)]
async fn either_owner_may_not_want_the_other_and_both_hear_why() {
    for listener in [true, false] {
        let network = MemoryNetwork::new();
        let (a, b) = (Peer::on(&network, 1).await, Peer::on(&network, 2).await);
        let (who, whom) = if listener { (&b, &a) } else { (&a, &b) };
        who.notes.unwanted.lock().unwrap().push(whom.host);
        let why = refused(&a, &b).await;
        assert!(why.contains("its store is not the one we know"), "{why}");
        // The peer can connect once the handler stops rejecting it.
        who.notes.unwanted.lock().unwrap().clear();
        sleep(Duration::from_secs(5)).await;
        assert!(a.ask(&b, ECHO, "").await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn connecting_to_oneself_is_noticed() {
    let network = MemoryNetwork::new();
    let a = Peer::on(&network, 1).await;
    a.transport.send_ordered(a.addr(), Bytes::from("me"));
    until("the refusal", || !a.notes.unreachable().is_empty()).await;
    assert_eq!(a.notes.events(), [Event::Unreachable(a.addr(), Unreachable::Refused)]);
}

#[tokio::test(start_paused = true)]
async fn of_two_processes_with_one_host_id_the_newcomer_is_refused_while_the_other_lives() {
    let network = MemoryNetwork::new();
    let (a, b) = two(&network).await;
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    let mut copy = options(&network, 2);
    copy.listen = addr(22);
    copy.seed += 1;
    let copy = Peer::start(copy).await;
    copy.knows(&a);
    let asked = copy.ask(&a, ECHO, "").await;
    assert_matches!(&asked, Err(CallError::NotSent { why, .. }) if why.contains("another running process"));
    sleep(Duration::from_secs(20)).await;
    assert!(copy.ask(&a, ECHO, "").await.is_err());
    assert_eq!(a.transport.connected()[0].addr, b.addr());
    assert_eq!(a.notes.events(), [Event::Up(b.host)]);
    // The two processes with the same host ID also reject each other.
    copy.transport.send_ordered(b.addr(), Bytes::from("?"));
    until("the refusal", || copy.notes.unreachable() == [(b.addr(), Unreachable::Refused)]).await;
    // Once the original process has exited, the copy is accepted as its replacement.
    drop(b);
    until("the end", || a.connected().is_empty()).await;
    sleep(Duration::from_secs(5)).await;
    assert!(copy.ask(&a, ECHO, "").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_next_life_hastens_the_end_of_a_silent_one() {
    let network = MemoryNetwork::new();
    let (a, b) = two(&network).await;
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    network.silence(b.addr(), true);
    let mut next = options(&network, 2);
    next.listen = addr(22);
    next.seed += 1;
    let next = Peer::start(next).await;
    next.knows(&a);
    let began = Instant::now();
    while next.ask(&a, ECHO, "").await.is_err() {
        sleep(Duration::from_millis(50)).await;
    }
    assert!(began.elapsed() < Duration::from_millis(5500), "{:?}", began.elapsed());
}

// ---- Invalid peers ----

async fn dial(network: &MemoryNetwork, to: SocketAddr) -> Box<dyn Io> {
    network.connect(to).await.unwrap()
}

/// Whether the connection is closed within a tenth of a second.
async fn closed(io: &mut Box<dyn Io>) -> bool {
    let mut rest = Vec::new();
    timeout(Duration::from_millis(100), io.read_to_end(&mut rest)).await.is_ok()
}

async fn hear(io: &mut Box<dyn Io>) -> Greeting {
    let mut head = [0; HEAD_BYTES];
    io.read_exact(&mut head).await.unwrap();
    let head = Head::decode(&head).unwrap();
    let mut body = vec![0; head.body_bytes];
    io.read_exact(&mut body).await.unwrap();
    Greeting::decode(head, &body).unwrap()
}

fn hello() -> Hello {
    Hello {
        version_min: skein_transport::VERSION_MIN,
        version_max: skein_transport::VERSION_MAX,
        identity: identity(66),
        incarnation: 1,
        expected: None,
        number: 1,
        catalog: 0,
        advertised: addr(66),
        build: String::new(),
        mark: None,
        known: None,
        route: Route::Direct,
    }
}

/// Completes a handshake with the test acting as the peer, and returns the connection.
async fn greeted(network: &MemoryNetwork, to: &Peer) -> Box<dyn Io> {
    let mut io = dial(network, to.addr()).await;
    io.write_all(&Greeting::Hello(hello()).encode()).await.unwrap();
    assert_matches!(hear(&mut io).await, Greeting::Hello(_));
    io.write_all(&Greeting::Ready { known: None }.encode()).await.unwrap();
    until("the connection", || to.connected().contains(&HostId(66))).await;
    io
}

#[tokio::test(start_paused = true)]
async fn garbage_is_closed_at_its_first_wrong_byte() {
    let network = MemoryNetwork::new();
    let a = Peer::on(&network, 1).await;
    let mut wrong = Greeting::Hello(hello()).encode();
    wrong[20] ^= 1;
    let ready = Greeting::Ready { known: None }.encode();
    for garbage in [&b"G"[..], b"SK8", b"\x16\x03\x01", &wrong, &ready] {
        let mut io = dial(&network, a.addr()).await;
        io.write_all(garbage).await.unwrap();
        assert!(closed(&mut io).await, "{}", garbage.escape_ascii());
    }
    assert_eq!(a.notes.events(), []);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_lacks_a_mark_that_another_knows_hears_nothing_else() {
    let network = MemoryNetwork::new();
    let mark = |number| Mark { store: identity(1).store, number, id: 7 };
    let a = Peer::on(&network, 1).await;
    *a.notes.last_mark.lock().unwrap() = Some(mark(3));
    // The connecting end includes the listening end's mark in the final greeting.
    let mut io = dial(&network, a.addr()).await;
    io.write_all(&Greeting::Hello(hello()).encode()).await.unwrap();
    let Greeting::Hello(said) = hear(&mut io).await else { panic!("a hello") };
    assert_eq!((said.mark, said.known), (Some(mark(3)), None));
    io.write_all(&Greeting::Ready { known: Some(mark(4)) }.encode()).await.unwrap();
    let mut rest = Vec::new();
    io.read_to_end(&mut rest).await.unwrap();
    assert!(String::from_utf8_lossy(&rest).contains("an older copy"), "{}", rest.escape_ascii());
    assert_eq!(a.notes.events(), []);
    // The listening end's hello includes the connecting end's mark.
    let b = Peer::on(&network, 2).await;
    *b.notes.known_marks.lock().unwrap() = vec![(a.host, mark(4))];
    a.knows(&b);
    let refused = a.ask(&b, ECHO, "").await.unwrap_err().to_string();
    assert!(refused.contains("an older copy"), "{refused}");
    assert_eq!(b.notes.events(), []);
    *b.notes.known_marks.lock().unwrap() = vec![(a.host, mark(3))];
    until("the connection", || {
        a.transport.send_ordered(b.addr(), Bytes::new());
        a.connected() == [b.host]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn refusals_are_said_with_their_reason() {
    let network = MemoryNetwork::new();
    let a = Peer::on(&network, 1).await;
    let mut foreign = hello();
    foreign.identity.cell = CellId(5);
    let cases = [
        (foreign, Reason::Cell),
        (Hello { version_min: u16::MAX, version_max: u16::MAX, ..hello() }, Reason::Version),
        (Hello { expected: Some(HostId(4)), ..hello() }, Reason::Host),
        (Hello { identity: identity(1), ..hello() }, Reason::Duplicate),
    ];
    for (hello, expected) in cases {
        let mut io = dial(&network, a.addr()).await;
        io.write_all(&Greeting::Hello(hello).encode()).await.unwrap();
        let Greeting::Refusal { reason, text } = hear(&mut io).await else { panic!("{expected:?}") };
        assert_eq!(reason, expected, "{text}");
        assert!(closed(&mut io).await);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_handshakes_time_out_and_do_not_keep_a_peer_out() {
    let network = MemoryNetwork::new();
    let mut narrow = options(&network, 1);
    narrow.limits.half_open_max = 3;
    let (a, b) = (Peer::start(narrow).await, Peer::on(&network, 2).await);
    let began = Instant::now();
    let mut slow = Vec::new();
    for _ in 0..3 {
        slow.push(dial(&network, a.addr()).await);
    }
    sleep(Duration::from_millis(1)).await;
    b.knows(&a);
    assert!(b.ask(&a, ECHO, "").await.is_ok());
    assert!(closed(&mut slow.remove(0)).await && began.elapsed().as_secs() == 0, "there is room for three");
    // Sending a byte from time to time does not extend the timeout.
    for byte in &Greeting::Hello(hello()).encode()[..5] {
        sleep(Duration::from_millis(500)).await;
        slow[0].write_all(&[*byte]).await.unwrap();
    }
    for mut io in slow {
        let mut rest = Vec::new();
        io.read_to_end(&mut rest).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_breaks_the_rules_loses_its_connection_and_nobody_else_does() {
    let network = MemoryNetwork::new();
    let (a, b) = two(&network).await;
    assert!(b.ask(&a, ECHO, "").await.is_ok());
    let chunk = &[0; 100][..];
    let part = |id| Frame::Request { id, total: 200, service: ECHO, millis: 1000, chunk };
    let breaches: Vec<Vec<Frame<'_>>> = vec![
        // A body that is longer than its declared length.
        vec![
            part(1),
            Frame::CallChunk { id: 1, chunk },
            Frame::Ping { sent: 1 },
            part(2),
            Frame::CallChunk { id: 2, chunk: &[0; 101] },
        ],
        // Two calls with the same ID.
        vec![part(1), part(1)],
        vec![
            Frame::Request { id: 1, total: 0, service: NEVER, millis: 1000, chunk: b"" },
            Frame::Request { id: 1, total: 0, service: NEVER, millis: 1000, chunk: b"" },
        ],
        // An oversized ordered message, split into parts.
        vec![Frame::Ordered { more: true, chunk: &[0; 32 << 10] }; 33],
        // `Retire` in the middle of a message.
        vec![Frame::Ordered { more: true, chunk }, Frame::Retire],
    ];
    for frames in breaches {
        let mut io = greeted(&network, &a).await;
        let mut bytes = BytesMut::new();
        for frame in &frames {
            frame.encode(&mut bytes, true);
        }
        // The other end may close the connection before everything is written.
        let _ = io.write_all(&bytes).await;
        until("its end", || a.connected() == [b.host]).await;
    }
    for raw in [&[0xFF; 64][..], &[0; 8], b"\x01\0\0\0\0\0\0\0\x0a"] {
        let mut io = greeted(&network, &a).await;
        io.write_all(raw).await.unwrap();
        until("its end", || a.connected() == [b.host]).await;
    }
    assert!(a.ask(&b, ECHO, "").await.is_ok());
    assert_eq!(b.notes.events(), [Event::Up(a.host)]);
}

#[tokio::test(start_paused = true)]
async fn what_belongs_to_nothing_that_is_known_is_passed_over() {
    let network = MemoryNetwork::new();
    let a = Peer::on(&network, 1).await;
    let mut io = greeted(&network, &a).await;
    let mut bytes = BytesMut::new();
    let chunk = b"late";
    for frame in [
        Frame::CallChunk { id: 9, chunk },
        Frame::ReplyChunk { id: 9, chunk },
        Frame::Reply { id: 9, total: 4, status: Status::Done, chunk },
        Frame::Item { id: 9, total: 4, chunk },
        Frame::Cancel { id: 9 },
        Frame::Credit { id: 9, bytes: u32::MAX },
        Frame::Pong { sent: 1, wall: 2 },
        Frame::Retired,
        Frame::Ordered { more: false, chunk },
    ] {
        frame.encode(&mut bytes, true);
    }
    io.write_all(&bytes).await.unwrap();
    until("the message behind them", || a.notes.ordered() == ["late"]).await;
    assert_eq!(a.connected(), [HostId(66)]);
}

#[tokio::test(start_paused = true)]
async fn a_callee_that_sends_more_of_a_stream_than_it_may_loses_its_connection() {
    use futures_util::StreamExt;
    let network = MemoryNetwork::new();
    let a = Peer::on(&network, 1).await;
    let mut io = greeted(&network, &a).await;
    let mut chunks = a.transport.stream(HostId(66), COUNT, count(1, 1));
    let flood = async {
        let mut bytes = BytesMut::new();
        for _ in 0..40 {
            Frame::Item { id: 1, total: 32 << 10, chunk: &[0; 32 << 10] }.encode(&mut bytes, true);
        }
        sleep(Duration::from_millis(50)).await;
        let _ = io.write_all(&bytes).await;
        sleep(Duration::from_millis(50)).await;
        assert_eq!(a.connected(), []);
    };
    let (first, ()) = tokio::join!(chunks.next(), flood);
    assert_matches!(first, Some(Ok(_)));
    assert!(chunks.count().await <= 34, "no more than the window and a chunk was kept");
}

#[tokio::test(start_paused = true)]
async fn answers_that_were_given_up_in_their_midst_take_no_room_from_later_ones() {
    let network = MemoryNetwork::new();
    let mut narrow = options(&network, 1);
    narrow.limits.body_bytes_max = 1 << 20;
    narrow.limits.inbound_bytes_max = 2 << 20;
    let a = Peer::start(narrow).await;
    let mut io = greeted(&network, &a).await;
    let total = 1 << 20;
    let ask = || a.transport.request(HostId(66), ECHO, Bytes::new(), Instant::now() + Duration::from_secs(1));
    let begin = |id| Frame::Reply { id, total, status: Status::Done, chunk: &[7; 16] };
    // Two responses that stay incomplete.
    let callee = async {
        sleep(Duration::from_millis(50)).await;
        let mut bytes = BytesMut::new();
        (1..=2).for_each(|id| begin(id).encode(&mut bytes, true));
        io.write_all(&bytes).await.unwrap();
    };
    let (one, other, ()) = tokio::join!(ask(), ask(), callee);
    assert!(one.is_err() && other.is_err());
    let callee = async {
        sleep(Duration::from_millis(50)).await;
        let mut bytes = BytesMut::new();
        begin(3).encode(&mut bytes, true);
        for chunk in vec![7; total as usize - 16].chunks(32 << 10) {
            Frame::ReplyChunk { id: 3, chunk }.encode(&mut bytes, true);
        }
        io.write_all(&bytes).await.unwrap();
    };
    let (response, ()) = tokio::join!(ask(), callee);
    assert_eq!(response.map(|body| body.len()), Ok(total as usize));
}

async fn with_secret(network: &MemoryNetwork, host: u64, secret: Option<u8>) -> Peer {
    let secret = secret.map(|byte| Secret::new(&[byte; 16]).unwrap());
    Peer::start(Options { secret, ..options(network, host) }).await
}

#[tokio::test(start_paused = true)]
async fn only_peers_with_the_same_secret_connect() {
    for (connector, listener, text) in [
        (None, Some(1), "the connecting peer has no secret"),
        (Some(1), None, "the accepting peer has none"),
        (Some(1), Some(2), "different secrets"),
    ] {
        let network = MemoryNetwork::new();
        let (a, b) = (with_secret(&network, 1, connector).await, with_secret(&network, 2, listener).await);
        let why = refused(&a, &b).await;
        assert!(why.contains(text) && why.contains("--secret-file"), "{why}");
    }
    let network = MemoryNetwork::new();
    let (a, b) = (with_secret(&network, 1, Some(1)).await, with_secret(&network, 2, Some(1)).await);
    a.knows(&b);
    assert_eq!(a.ask(&b, ECHO, "x").await, Ok(Bytes::from("x")));
}

async fn say(io: &mut Box<dyn Io>, greetings: &[&Greeting]) {
    for greeting in greetings {
        io.write_all(&greeting.encode()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_recorded_proof_opens_no_other_connection_and_is_no_proof_of_the_listener() {
    let network = MemoryNetwork::new();
    let (a, b) = (of_release(&network, 1, VERSION_MIN).await, of_release(&network, 2, VERSION_MIN).await);
    let is_refusal = |it: Greeting| matches!(it, Greeting::Refusal { reason: Reason::Secret, .. });
    // The test acts as a man in the middle, and captures a proof that `b` accepts.
    let mut between = network.listen(addr(66)).await.unwrap();
    a.transport.send_ordered(addr(66), Bytes::from("?"));
    let (mut to_a, mut to_b) = (between.accept().await.unwrap().0, dial(&network, b.addr()).await);
    let challenge = hear(&mut to_a).await;
    say(&mut to_b, &[&challenge]).await;
    say(&mut to_a, &[&hear(&mut to_b).await]).await;
    let (proof, hello) = (hear(&mut to_a).await, hear(&mut to_a).await);
    say(&mut to_b, &[&proof, &hello]).await;
    assert_matches!(hear(&mut to_b).await, Greeting::Proof(_));

    say(&mut to_a, &[&proof, &hello]).await;
    assert!(is_refusal(hear(&mut to_a).await));
    let mut again = dial(&network, b.addr()).await;
    say(&mut again, &[&challenge, &proof, &hello]).await;
    assert_matches!(hear(&mut again).await, Greeting::Challenge(_));
    assert!(is_refusal(hear(&mut again).await));
    assert_eq!((a.connected(), b.connected()), (vec![], vec![]));
}

/// Starts a peer with a secret, which supports the versions up to `version`.
async fn of_release(network: &MemoryNetwork, host: u64, version: u16) -> Peer {
    let secret = Some(Secret::new(&[1; 16]).unwrap());
    Peer::start(Options { secret, versions: VERSION_MIN..=version, ..options(network, host) }).await
}

/// Sends a request from `a` to `b` through a proxy, which passes the first greeting in each
/// direction to `change`. Returns the outcome, and the bytes that `a` sent afterwards.
async fn through_proxy(
    network: &MemoryNetwork,
    (a, b): (&Peer, &Peer),
    change: fn(&mut Greeting),
) -> (Result<Bytes, CallError>, Vec<u8>) {
    let (mut listener, mut recorded) = (network.listen(addr(66)).await.unwrap(), Vec::new());
    a.transport.learn(b.host, addr(66));
    let proxy = async {
        let (mut to_a, mut to_b) = (listener.accept().await.unwrap().0, dial(network, b.addr()).await);
        for _ in 0..2 {
            let mut greeting = hear(&mut to_a).await;
            change(&mut greeting);
            say(&mut to_b, &[&greeting]).await;
            std::mem::swap(&mut to_a, &mut to_b);
        }
        let (mut from_a, mut from_b) = ([0; 4096], [0; 4096]);
        loop {
            tokio::select! {
                Ok(read @ 1..) = to_a.read(&mut from_a) => {
                    recorded.extend_from_slice(&from_a[..read]);
                    let _ = to_b.write_all(&from_a[..read]).await;
                }
                Ok(read @ 1..) = to_b.read(&mut from_b) => drop(to_a.write_all(&from_b[..read]).await),
                else => std::future::pending::<()>().await,
            }
        }
    };
    let outcome = tokio::select! {
        outcome = a.ask(b, ECHO, "confidential") => outcome,
        () = proxy => unreachable!(),
    };
    (outcome, recorded)
}

#[tokio::test(start_paused = true)]
async fn peers_with_a_secret_encrypt_unless_one_is_of_the_first_release() {
    for versions in [[VERSION_MAX, VERSION_MAX], [VERSION_MIN, VERSION_MAX], [VERSION_MAX, VERSION_MIN]] {
        let network = MemoryNetwork::new();
        let (a, b) = (of_release(&network, 1, versions[0]).await, of_release(&network, 2, versions[1]).await);
        let (outcome, recorded) = through_proxy(&network, (&a, &b), |_| {}).await;
        assert_eq!(outcome, Ok(Bytes::from("confidential")));
        let is_readable = recorded.windows(12).any(|bytes| bytes == b"confidential");
        assert_eq!(is_readable, versions.contains(&VERSION_MIN), "{versions:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn removing_the_offer_of_tls_fails_the_handshake() {
    let network = MemoryNetwork::new();
    let (a, b) = (of_release(&network, 1, VERSION_MAX).await, of_release(&network, 2, VERSION_MAX).await);
    let remove_offer = |greeting: &mut Greeting| {
        let Greeting::Challenge(nonce) = greeting else { panic!("{greeting:?}") };
        nonce[15] ^= 1;
    };
    let (outcome, _) = through_proxy(&network, (&a, &b), remove_offer).await;
    assert_matches!(outcome, Err(CallError::NotSent { why, .. }) if why.contains("different secrets"));
}
