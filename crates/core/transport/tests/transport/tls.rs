//! Tests for mutual TLS, and for loopback TCP with and without TLS.

use crate::support::*;
use bytes::Bytes;
use futures_util::TryStreamExt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use skein_model::HostId;
use skein_transport::cert::{Pem, make_ca, make_peer};
use skein_transport::hello::{Greeting, Head, Hello, Route};
use skein_transport::memory::MemoryNetwork;
use skein_transport::{
    CallError, Io, Network, Options, Reason, Revocation, StartError, Tcp, Tls, Transport, host_name,
};
use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

fn with(mut options: Options, tls: Tls) -> Options {
    options.tls = Some(tls);
    options
}

async fn refused(a: Options, b: Options) -> String {
    let (a, b) = (Peer::start(a).await, Peer::start(b).await);
    a.knows(&b);
    match a.ask(&b, ECHO, "").await {
        Err(CallError::NotSent { why, .. }) => {
            until("both ends", || a.connected().is_empty() && b.connected().is_empty()).await;
            why
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn peers_with_certificates_of_one_ca_talk() {
    let network = MemoryNetwork::new();
    let ca = make_ca().unwrap();
    let a = Peer::start(with(options(&network, 1), tls(&ca, &ca, 1))).await;
    let b = Peer::start(with(options(&network, 2), tls(&ca, &ca, 2))).await;
    a.knows(&b);
    let body = Bytes::from(vec![5; 3 << 20]);
    assert!(a.ask(&b, ECHO, body.clone()).await == Ok(body));
    b.transport.send_ordered(a.addr(), Bytes::from("back"));
    until("the post", || a.notes.ordered() == ["back"]).await;
    let chunks: Vec<Bytes> =
        a.transport.stream(b.host, COUNT, count(20, 100_000)).try_collect().await.unwrap();
    assert_eq!(chunks.len(), 20);
}

#[tokio::test]
async fn certificates_of_another_ca_are_refused_by_either_end() {
    let network = MemoryNetwork::new();
    let (ours, theirs) = (make_ca().unwrap(), make_ca().unwrap());
    let (a, b) = (options(&network, 1), options(&network, 2));
    let why = refused(with(a, tls(&ours, &ours, 1)), with(b, tls(&theirs, &ours, 2))).await;
    assert!(why.contains("certificate cannot be trusted"), "{why}");
    let (a, b) = (options(&network, 3), options(&network, 4));
    let why = refused(with(a, tls(&theirs, &ours, 3)), with(b, tls(&ours, &ours, 4))).await;
    assert!(why.contains("does not trust this peer's certificate"), "{why}");
}

#[tokio::test]
async fn a_certificate_has_to_name_the_host_that_shows_it() {
    let network = MemoryNetwork::new();
    let ca = make_ca().unwrap();
    // The transport checks its own certificate before it starts.
    let notes = Arc::new(Notes::default());
    let wrong = with(options(&network, 1), tls(&ca, &ca, 9));
    let error = Transport::start(wrong, Arc::new(Recorder(notes))).await.err();
    assert_matches!(error, Some(StartError::Tls(_)));
    // Other peers detect a process that skips this check. Here, the process claims to be host 1 but
    // presents host 9's certificate.
    let b = Peer::start(with(options(&network, 2), tls(&ca, &ca, 2))).await;
    let liar = make_peer(&ca, HostId(9), &[]).unwrap();
    let mut io = connect_tls(&network, &ca, &liar, b.addr()).await;
    let hello = Hello {
        version_min: skein_transport::VERSION_MIN,
        version_max: skein_transport::VERSION_MAX,
        identity: identity(1),
        incarnation: 1,
        expected: None,
        number: 1,
        catalog: 0,
        advertised: addr(1),
        build: String::new(),
        mark: None,
        known: None,
        route: Route::Direct,
    };
    io.write_all(&Greeting::Hello(hello).encode()).await.unwrap();
    let mut response = Vec::new();
    io.read_to_end(&mut response).await.unwrap();
    let (head, body) = response.split_first_chunk().unwrap();
    let Ok(Greeting::Refusal { reason, .. }) = Greeting::decode(Head::decode(head).unwrap(), body) else {
        panic!("a refusal")
    };
    assert_eq!(reason, Reason::CertificateHost);
    // A client without a certificate gets no greeting.
    let mut io =
        connect_tls(&network, &ca, &Pem { certificate: String::new(), key: String::new() }, b.addr()).await;
    assert!(io.read_to_end(&mut Vec::new()).await.is_err());
    assert_eq!(b.notes.events(), []);
}

/// Connects as a plain TLS client rather than a Skein peer. Presents no certificate if `own`
/// contains none.
async fn connect_tls(network: &MemoryNetwork, ca: &Pem, own: &Pem, to: SocketAddr) -> TlsStream<Box<dyn Io>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.certificate.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = if own.key.is_empty() {
        builder.with_no_client_auth()
    } else {
        let certificate = CertificateDer::from_pem_slice(own.certificate.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
        builder.with_client_auth_cert(vec![certificate], key).unwrap()
    };
    let name = ServerName::try_from(host_name(HostId(2))).unwrap();
    let io = network.connect(to).await.unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, io).await.unwrap()
}

#[tokio::test]
async fn with_and_without_tls_do_not_mix_and_the_words_say_so() {
    let network = MemoryNetwork::new();
    let ca = make_ca().unwrap();
    let why = refused(options(&network, 1), with(options(&network, 2), tls(&ca, &ca, 2))).await;
    assert!(why.contains("which this peer requires"), "{why}");
    let why = refused(with(options(&network, 3), tls(&ca, &ca, 3)), options(&network, 4)).await;
    assert!(why.contains("does not use TLS"), "{why}");
}

/// Runs the test over loopback TCP.
async fn over_tcp(ca: Option<&Pem>) {
    let start = |host| {
        let mut options = options(&MemoryNetwork::new(), host);
        options.network = Arc::new(Tcp);
        options.listen = addr(0);
        options.tls = ca.map(|ca| tls(ca, ca, host));
        Peer::start(options)
    };
    let (a, b) = (start(1).await, start(2).await);
    a.knows(&b);
    let asked = (0..200).map(|at| {
        let body = Bytes::from(vec![at as u8; at * at * 5]);
        let asked = a.ask(&b, ECHO, body.clone());
        async move { assert!(asked.await == Ok(body), "{at}") }
    });
    futures_util::future::join_all(asked).await;
    for at in 0..100u8 {
        a.transport.send_ordered(b.addr(), vec![at; 5000].into());
    }
    until("all posts", || b.notes.ordered().len() == 100).await;
    let chunks: Vec<Bytes> =
        b.transport.stream(a.host, COUNT, count(50, 300_000)).try_collect().await.unwrap();
    assert_eq!(chunks.len(), 50);
    let nobody = a.transport.request(HostId(9), ECHO, Bytes::new(), tokio::time::Instant::now());
    assert_matches!(nobody.await, Err(CallError::NotSent { .. }));
    drop(b.transport);
    until("the end", || a.connected().is_empty()).await;
    a.transport.close(std::time::Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_all_works_over_tcp() {
    over_tcp(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_all_works_over_tcp_with_tls() {
    over_tcp(Some(&make_ca().unwrap())).await;
}

/// Starts three peers. The first fetches revocation lists from the others, and from a dead host.
async fn newcomer_and_two_sources() -> [Peer; 3] {
    let (network, ca) = (MemoryNetwork::new(), make_ca().unwrap());
    let start = |host| Peer::start(with(options(&network, host), tls(&ca, &ca, host)));
    let peers = [start(1).await, start(2).await, start(3).await];
    peers[0].notes.sources.lock().unwrap().extend([2, 3, 4].map(addr));
    for other in &peers[1..] {
        peers[0].knows(other);
        other.knows(&peers[0]);
    }
    peers
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_rejects_a_host_or_a_key_that_another_peer_has_revoked() {
    for by_key in [false, true] {
        let [new, honest, stolen] = newcomer_and_two_sources().await;
        let key = Revocation::Key(stolen.transport.own_key().unwrap());
        honest.notes.revoked.lock().unwrap().push(if by_key { key } else { Revocation::Host(stolen.host) });
        assert!(stolen.ask(&new, ECHO, "").await.unwrap_err().to_string().contains("revoked"));
        new.ask(&honest, ECHO, "").await.unwrap();
        assert!(new.ask(&stolen, ECHO, "").await.unwrap_err().to_string().contains("revoked"));
        assert_eq!(new.notes.events(), [Event::Up(honest.host)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stolen_host_gains_no_access_by_accusing_others_and_is_ignored_once_it_is_known() {
    for is_known in [false, true] {
        let [new, honest, stolen] = newcomer_and_two_sources().await;
        honest.notes.revoked.lock().unwrap().push(Revocation::Host(stolen.host));
        stolen.notes.revoked.lock().unwrap().push(Revocation::Host(honest.host));
        new.notes.unwanted.lock().unwrap().extend(is_known.then_some(stolen.host));
        assert!(stolen.ask(&new, ECHO, "").await.is_err());
        assert_eq!(new.ask(&honest, ECHO, "").await.is_ok(), is_known);
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspended_peer_accepts_no_request_from_a_host_that_was_revoked_meanwhile() {
    for was_connected in [false, true] {
        let [paused, honest, stolen] = newcomer_and_two_sources().await;
        paused.ask(&honest, ECHO, "").await.unwrap();
        if was_connected {
            stolen.ask(&paused, ECHO, "").await.unwrap();
        }
        honest.notes.revoked.lock().unwrap().push(Revocation::Host(stolen.host));
        // Unlike a sleep, this advances the clock without running any task in between.
        tokio::time::advance(std::time::Duration::from_secs(4)).await;
        assert!(stolen.ask(&paused, ECHO, "").await.is_err());
        honest.ask(&paused, ECHO, "").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_false_report_ends_when_its_source_is_known_to_be_revoked() {
    let [new, honest, stolen] = newcomer_and_two_sources().await;
    stolen.notes.revoked.lock().unwrap().push(Revocation::Host(honest.host));
    assert!(new.ask(&honest, ECHO, "").await.is_err());
    new.notes.revoked.lock().unwrap().push(Revocation::Host(stolen.host));
    honest.ask(&new, ECHO, "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_peer_admits_nobody_until_a_majority_of_the_voters_has_provided_its_list() {
    let (network, ca) = (MemoryNetwork::new(), make_ca().unwrap());
    let of = |host| with(options(&network, host), tls(&ca, &ca, host));
    let (restarted, outsider) = (Peer::start(of(1)).await, Peer::start(of(9)).await);
    restarted.notes.sources.lock().unwrap().extend([2, 3, 9].map(addr));
    restarted.notes.voters.lock().unwrap().push([1, 2, 3].map(HostId).into());
    outsider.knows(&restarted);
    let why = outsider.ask(&restarted, ECHO, "").await.unwrap_err().to_string();
    assert!(why.contains("cannot check whether"), "{why}");

    // Two of the three voters suffice, so that a cell can start without the third.
    let voter = Peer::start(of(2)).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    outsider.ask(&restarted, ECHO, "").await.unwrap();

    // After a pause, the existing connections also need the lists.
    voter.transport.close(std::time::Duration::ZERO).await;
    tokio::time::advance(std::time::Duration::from_secs(4)).await;
    assert!(outsider.ask(&restarted, ECHO, "").await.is_err());
    assert_eq!(restarted.notes.requests.load(std::sync::atomic::Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_connected_minority_admits_nobody_until_the_partition_heals() {
    let (network, ca) = (MemoryNetwork::new(), make_ca().unwrap());
    let start = |host| Peer::start(with(options(&network, host), tls(&ca, &ca, host)));
    let [cut_off, neighbour, third] = [start(1).await, start(2).await, start(3).await];
    let [stolen, honest] = [start(8).await, start(9).await];
    cut_off.notes.sources.lock().unwrap().extend([2, 3].map(addr));
    cut_off.notes.voters.lock().unwrap().push([1, 2, 3, 4, 5].map(HostId).into());
    [&neighbour, &third].into_iter().for_each(|other| cut_off.knows(other));
    [&stolen, &honest].into_iter().for_each(|other| other.knows(&cut_off));
    cut_off.ask(&neighbour, ECHO, "").await.unwrap();

    network.silence(third.addr(), true);
    third.notes.revoked.lock().unwrap().push(Revocation::Host(stolen.host));
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    let why = stolen.ask(&cut_off, ECHO, "").await.unwrap_err().to_string();
    assert!(why.contains("cannot check whether"), "{why}");
    cut_off.ask(&neighbour, ECHO, "").await.unwrap();

    network.silence(third.addr(), false);
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    honest.ask(&cut_off, ECHO, "").await.unwrap();
    let why = stolen.ask(&cut_off, ECHO, "").await.unwrap_err().to_string();
    assert!(why.contains("reports that"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_new_peer_waits_for_the_list_of_a_seed_unless_it_is_told_not_to() {
    for (seed, trusts_unchecked_peers, admits) in [(2, false, false), (2, true, true), (1, false, true)] {
        let (network, ca) = (MemoryNetwork::new(), make_ca().unwrap());
        let of = |host| with(options(&network, host), tls(&ca, &ca, host));
        let new = Peer::start(Options { trusts_unchecked_peers, ..of(1) }).await;
        new.notes.sources.lock().unwrap().push(addr(seed));
        let other = Peer::start(of(9)).await;
        other.knows(&new);
        assert_eq!(other.ask(&new, ECHO, "").await.is_ok(), admits, "seed {seed}");
    }
}
